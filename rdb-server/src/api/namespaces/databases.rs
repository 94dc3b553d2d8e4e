//! Declares, changes and follows the cluster's mapping of Redis databases. `rdb_region::meta::databases` has the rules.

use super::NamespaceService;
use crate::api::ApiResult;
use crate::api::handles::Handles;
use crate::namespace::{databases, declared_databases};
use rdb_proto::migrations::{SetDatabasesRequest, SetDatabasesResponse};
use rdb_proto::raft::command;
use rdb_redis_server::Redis;
use rdb_region::meta::MetaState;
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_types::RegionId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl NamespaceService {
    pub(crate) async fn set_databases(
        &self,
        context: &RequestContext,
        request: &SetDatabasesRequest,
    ) -> ApiResult<SetDatabasesResponse> {
        let work = |deadline| async move {
            let tables = self.namespaces.refresh(deadline).await?;
            MetaState::clone(&tables).set_databases(request)?;
            // One that missed the change would give a lock to a second client.
            let missing = self.sync_stores().await;
            if !missing.is_empty() {
                return Err(rdb_region::meta::members::refused(format!(
                    "the change must reach every member, but stores {missing:?} do not respond: start or remove them first"
                )));
            }
            let command = command::Kind::SetDatabases(request.clone());
            self.regions.require(RegionId::META)?.propose(command, deadline).await?;
            Ok(SetDatabasesResponse { pending_stores: self.sync_stores().await })
        };
        let pairs = request.namespaces.iter().map(|(number, name)| format!("{number}={name}"));
        let detail = format!("{:.520}", Vec::from_iter(pairs).join(","));
        self.gate.run(context, Call::from(Operation::SetDatabases).detail(detail), work).await
    }
}

/// Proposes this store's declaration while it would change anything, and closes the connections to a namespace that has lost its
/// number. Never returns.
pub(in crate::api) async fn follow_databases(handles: Handles, redis: Arc<Redis>) {
    let (mut last, mut warned, mut reloads) = (None, Vec::new(), handles.reloader.subscribe());
    let access = &handles.access;
    access.startup().databases_refreshed.get_or_init(|| access.refresh_after_start()).await;
    loop {
        let Some(meta) = handles.regions.get(RegionId::META) else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        let mut applied = meta.subscribe();
        let (config, tables) = (handles.config.load_full(), handles.namespaces.tables());
        let declared = declared_databases(&config, handles.store_id);
        let now = databases(&config, handles.store_id, &tables);
        if let Some((before, now)) = std::mem::replace(&mut last, now.clone()).zip(now.as_ref()) {
            let moved = before.into_iter().filter(|(number, name)| now.get(number) != Some(name));
            moved.for_each(|(_, name)| redis.close_connections_to(&name));
        }
        let ignored = now.iter().flat_map(|now| declared.differences(now));
        let ignored = Vec::from_iter(ignored);
        if ignored != std::mem::replace(&mut warned, ignored.clone()) && !ignored.is_empty() {
            let ignored = ignored.join(", ");
            tracing::warn!(
                "ignoring {ignored} in the configuration: the cluster holds the mapping of Redis databases, and `flaredb cluster databases` changes it"
            );
        }
        if tables.with_declared(&declared) != tables.cluster {
            let deadline = Instant::now() + config.consistency.request_timeout;
            // A failure is retried.
            let _ = meta.propose(command::Kind::DeclareDatabases(declared), deadline).await;
            sleep(RETRY_INTERVAL).await;
            continue;
        }
        drop((meta, tables));
        tokio::select! {
            biased;
            changed = applied.changed() => if changed.is_err() {
                sleep(RETRY_INTERVAL).await;
            },
            Ok(()) = reloads.changed() => {}
        }
    }
}
