//! The calls with which `flaredb import` and `export` coordinate. `migrations.proto` describes the messages.

use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use rdb_proto::migrations::migrations_client::MigrationsClient;
use rdb_proto::migrations::{
    ListDatabasesRequest, ListDatabasesResponse, RecordMigrationRequest, RecordMigrationResponse,
    SetDatabasesRequest, SetDatabasesResponse,
};
use std::collections::BTreeMap;

impl Client {
    /// Returns the namespace of each Redis database.
    pub async fn list_databases(&self) -> Result<ListDatabasesResponse, ClientError> {
        let call = Call::read("listing databases", "", None);
        self.call_service(
            call,
            MigrationsClient::new,
            ListDatabasesRequest {},
            |mut client, request| async move { client.list_databases(request).await },
        )
        .await
    }

    /// Maps Redis database numbers to namespaces, on all stores. An empty name gives a number its usual meaning.
    pub async fn set_databases(
        &self,
        namespaces: BTreeMap<u32, String>,
    ) -> Result<SetDatabasesResponse, ClientError> {
        let (call, request) =
            (Call::declaration("mapping the databases", ""), SetDatabasesRequest { namespaces });
        self.call_service(call, MigrationsClient::new, request, |mut client, request| async move {
            client.set_databases(request).await
        })
        .await
    }

    /// Starts, renews or ends a migration.
    pub async fn record_migration(
        &self,
        request: RecordMigrationRequest,
    ) -> Result<RecordMigrationResponse, ClientError> {
        let call = Call::declaration("recording the migration", "");
        self.call_service(call, MigrationsClient::new, request, |mut client, request| async move {
            client.record_migration(request).await
        })
        .await
    }
}
