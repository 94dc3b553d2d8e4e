//! Records the migrations of `flaredb import` and `export`, and tells them the numbers of the databases.

use super::ApiResult;
use super::gate::Gate;
use super::handles::Handles;
use super::namespaces::explicit_name;
use crate::namespace::Namespaces;
use crate::region::Regions;
use rdb_proto::migrations::{
    ListDatabasesResponse, Migration, RecordMigrationRequest, RecordMigrationResponse,
};
use rdb_proto::raft::command;
use rdb_redis_server::Redis;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{NamespaceName, Reason, RegionId};
use std::sync::Arc;
use tokio::time::Instant;

const MAX_URL_BYTES: usize = 300;

pub(crate) struct MigrationService {
    gate: Arc<Gate>,
    redis: Arc<Redis>,
    namespaces: Namespaces,
    regions: Regions,
}

/// Leaves out the ids, with which another caller could end or block the migration.
pub(super) fn redacted(migration: &Migration) -> Migration {
    Migration { id: 0, address_id: 0, server_ids: Vec::new(), ..migration.clone() }
}

fn validate(Migration { namespace, server, server_ids, .. }: &Migration) -> Result<(), Error> {
    explicit_name(namespace)?;
    if server.len() > MAX_URL_BYTES || !server.bytes().all(|it| it.is_ascii_graphic() && it != b'@')
    {
        return Err(Error::invalid("server", "the server must be a URL without a login"));
    }
    match (server_ids.len() as u64, Migration::MAX_SERVER_IDS as u64) {
        (count, limit) if count > limit => Err(Error::over_limit("server_ids", limit, count)),
        _ => Ok(()),
    }
}

impl MigrationService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>, redis: &Arc<Redis>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            redis: redis.clone(),
            namespaces: handles.namespaces.clone(),
            regions: handles.regions.clone(),
        })
    }

    pub(crate) async fn list_databases(
        &self,
        context: &RequestContext,
    ) -> ApiResult<ListDatabasesResponse> {
        let (caller, mut namespaces) =
            self.gate.run_as(context, Operation::ReadLimits, |_| self.redis.databases()).await?;
        for (number, name) in &mut namespaces {
            if !caller.can_list(name)
                && name != NamespaceName::DEFAULT
                && *name != format!("db{number}")
            {
                name.clear();
            }
        }
        let clock = &self.regions.context().clock;
        Ok(ListDatabasesResponse {
            namespaces,
            now_ms: clock.unix_ms(),
            clock_lead_ms: clock.lead().0,
        })
    }

    pub(crate) async fn record_migration(
        &self,
        context: &RequestContext,
        request: RecordMigrationRequest,
    ) -> ApiResult<RecordMigrationResponse> {
        let migration = request.migration.unwrap_or_default();
        let operation =
            if migration.is_export { Operation::RecordExport } else { Operation::RecordImport };
        let work =
            |deadline| self.record(migration.clone(), (request.is_new, request.is_query), deadline);
        let call = operation.on(&migration.namespace).prefix(&[]);
        let (caller, mut response) = self.gate.run_as(context, call, work).await?;
        if let Some(rival) = response.rival.as_mut().filter(|it| !caller.can_list(&it.namespace)) {
            rival.namespace.clear();
        }
        Ok(response)
    }

    async fn record(
        &self,
        mut migration: Migration,
        (is_new, is_query): (bool, bool),
        deadline: Instant,
    ) -> Result<RecordMigrationResponse, Error> {
        let not_applied = |error: Error| error.outcome(Outcome::NotApplied);
        validate(&migration).map_err(not_applied)?;
        self.namespaces.refresh(deadline).await.map_err(not_applied)?;
        migration.renewed_at_ms = self.regions.context().clock.unix_ms();
        let request =
            RecordMigrationRequest { migration: Some(migration.clone()), is_new, is_query };
        let meta = self.regions.require(RegionId::META)?;
        let is_recorded = !is_query
            && match meta.propose(command::Kind::RecordMigration(request), deadline).await {
                Err(error) if error.reason == Reason::Refused => false,
                proposed => proposed.map(|_| true)?,
            };
        let tables = self.namespaces.refresh(deadline).await?;
        Ok(RecordMigrationResponse {
            is_recorded,
            is_flushed: tables.migrations.get(&migration.id).is_some_and(|it| it.is_flushed),
            rival: tables.rival_of(&migration).map(redacted),
            earlier: tables.followers_before(&migration).iter().map(redacted).collect(),
        })
    }
}
