//! The `Migrations` gRPC service.

use super::services::{Services, service};
use super::{Reply, accept, reply};
use rdb_proto::migrations::migrations_server::Migrations;
use rdb_proto::migrations::{
    ListDatabasesRequest, ListDatabasesResponse, RecordMigrationRequest, RecordMigrationResponse,
    SetDatabasesRequest, SetDatabasesResponse,
};
use tonic::Request;

service!(impl Migrations for Services {
    async fn list_databases(services: &Services, request: Request<ListDatabasesRequest>) -> Reply<ListDatabasesResponse> {
        let (context, _) = accept(request);
        reply(services.api().migrations.list_databases(&context).await)
    }

    async fn set_databases(services: &Services, request: Request<SetDatabasesRequest>) -> Reply<SetDatabasesResponse> {
        let (context, request) = accept(request);
        reply(services.api().catalog.set_databases(&context, &request).await)
    }

    async fn record_migration(services: &Services, request: Request<RecordMigrationRequest>) -> Reply<RecordMigrationResponse> {
        let (context, request) = accept(request);
        reply(services.api().migrations.record_migration(&context, request).await)
    }
});
