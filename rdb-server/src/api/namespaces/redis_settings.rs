//! Changes a namespace's keyspace notifications and functions.
//!
//! Redis clients expect a change to apply at once, so its reply waits for the reachable stores.

use super::{ApiResult, NamespaceService, explicit_name, find_row};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use rdb_proto::raft::{self, ChangeLibraries, SyncSettings, peer_request};
use rdb_raft::transport::Lane;
use rdb_request::context::{Caller, RequestContext};
use rdb_request::operation::Operation;
use rdb_runtime::error::Error;
use rdb_types::RegionId;
use rdb_types::keyspace::Classes;
use std::time::Duration;
use tokio::time::Instant;

/// A store that takes longer follows the metadata by itself.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

impl NamespaceService {
    pub(crate) async fn set_keyspace_events(
        &self,
        context: &RequestContext,
        name: &str,
        classes: &str,
    ) -> ApiResult<raft::Namespace> {
        let detail = format!("keyspace_events={}", classes.parse::<Classes>().unwrap_or_default());
        self.change_setting(context, name, detail, |deadline| {
            self.namespaces.set_keyspace_events(name, classes, deadline).boxed()
        })
        .await
    }

    pub(in crate::api) async fn change_libraries(
        &self,
        context: &RequestContext,
        change: ChangeLibraries,
    ) -> ApiResult<raft::Namespace> {
        let (name, added) = (
            change.namespace.clone(),
            Vec::from_iter(change.add.iter().map(|it| &*it.name)).join(","),
        );
        let deleted = if change.flush { "*" } else { change.delete() };
        let detail = format!("libraries: delete={deleted:.256} add={added:.256}");
        self.change_setting(context, &name, detail, |deadline| {
            self.namespaces.change_libraries(change, deadline).boxed()
        })
        .await
    }

    async fn change_setting<'a>(
        &self,
        context: &RequestContext,
        name: &str,
        detail: String,
        propose: impl FnOnce(Instant) -> BoxFuture<'a, Result<(), Error>> + Send,
    ) -> ApiResult<raft::Namespace> {
        let work = |deadline| async move {
            explicit_name(name)?;
            // A Redis database exists before its first write.
            if context.caller == Caller::Resp {
                self.namespaces.find_or_create(name, |_| true, deadline).await?;
            }
            propose(deadline).await?;
            self.sync_stores().await;
            let tables = self.namespaces.tables();
            Ok(self.describe_anywhere(find_row(&tables, name)?).await)
        };
        self.gate.run(context, Operation::UpdateNamespace.on(name).detail(detail), work).await
    }

    /// Makes the reachable stores apply the current metadata. Returns the serving stores that have not confirmed it.
    pub(super) async fn sync_stores(&self) -> Vec<u32> {
        let (tables, me) = (self.namespaces.tables(), self.regions.context().me);
        let behind = join_all(tables.stores.iter().map(|(&store, row)| async move {
            let request = peer_request::Body::SyncSettings(SyncSettings {});
            let is_synced = (store == me || !self.regions.is_silent(store))
                && self
                    .stores
                    .ask(store, Lane::Forward, RegionId(0), request, SYNC_TIMEOUT)
                    .await
                    .is_ok();
            (!is_synced && row.state() == raft::MemberState::Up).then_some(store.get().into())
        }));
        behind.await.into_iter().flatten().collect()
    }
}
