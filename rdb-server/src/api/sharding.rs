//! Makes a namespace sharded, and splits it at a key. The regions' leaders carry a split out in the background.

use super::ApiResult;
use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use super::modes::impact;
use super::namespaces::{explicit_name, find_row};
use super::placement::PlacementService;
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::stores::Stores;
use bytes::Bytes;
use rdb_proto::placement::{
    ShardNamespaceRequest, ShardNamespaceResponse, SplitNamespaceRequest, SplitNamespaceResponse,
};
use rdb_proto::raft::change_placement::{Change, SplitShard};
use rdb_proto::raft::{CancelSplit, NamespaceRow, command};
use rdb_region::meta::{MetaState, shards};
use rdb_request::access::Authorize;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_runtime::disk_space::Level;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, RegionId, group};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The longest time that one call waits for a split.
const SPLIT_WAIT: Duration = Duration::from_secs(1);
/// What changes for callers, and cannot be counted.
const WARNINGS: [&str; 3] = [
    "a session token covers one region: sessions across regions need rdb-client, or one token for each key group",
    "a scan has one snapshot for each region, and revisions are comparable only within a key group",
    "a sharded namespace cannot be converted back",
];

/// Divides namespaces by key.
pub(crate) struct ShardService {
    gate: Arc<Gate>,
    placement: Arc<PlacementService>,
    regions: Regions,
    namespaces: Namespaces,
    stores: Stores,
    access: Arc<Access>,
}

impl ShardService {
    pub(super) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        placement: &Arc<PlacementService>,
    ) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            placement: placement.clone(),
            regions: handles.regions.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            access: handles.access.clone(),
        })
    }

    /// Lets a namespace split by key, and reports the recent operations that it then rejects.
    pub(crate) async fn shard_namespace(
        &self,
        context: &RequestContext,
        request: &ShardNamespaceRequest,
    ) -> ApiResult<ShardNamespaceResponse> {
        let (name, operation) = (&request.namespace, Operation::ShardNamespace);
        let work = |deadline| async move {
            explicit_name(name)?;
            let caller = self.access.authenticate(context, operation)?;
            let tables = self.placement.confirmed_tables(deadline).await?;
            let row = find_row(&tables, name).map_err(|it| it.outcome(Outcome::NotApplied))?;
            shards::check_splits(row)?;
            if row.shard.is_some() {
                return Ok(ShardNamespaceResponse { was_sharded: true, ..Default::default() });
            }
            let statuses = self.stores.timed_statuses(&tables, Some(row.id)).await;
            let no_space =
                self.stores.check_split(&tables, self.regions.region_of(row)).await.err();
            let no_space =
                no_space.map(|why| format!("its splits will wait for disk space: {why}"));
            let commit_deadline = (!request.dry_run).then_some(deadline);
            self.placement
                .change_map(&tables, Change::MakeSharded(name.clone()), commit_deadline)
                .await?;
            Ok(ShardNamespaceResponse {
                was_sharded: false,
                usage: Some(impact::of_sharding(&caller, &statuses)),
                warnings: no_space.into_iter().chain(WARNINGS.map(str::to_owned)).collect(),
            })
        };
        self.gate.run(context, operation.on(name).audited_if(!request.dry_run), work).await
    }

    /// Starts a split at a key's group unless a shard begins there, and waits briefly for its end.
    pub(crate) async fn split_namespace(
        &self,
        context: &RequestContext,
        request: &SplitNamespaceRequest,
    ) -> ApiResult<SplitNamespaceResponse> {
        if request.cancel {
            let call = Operation::SplitNamespace.on(&request.namespace).detail("cancel".to_owned());
            return self
                .gate
                .run(context, call, |deadline| self.cancel_splits(request, deadline))
                .await;
        }
        let (name, start) = (&request.namespace, &request.key.slice_ref(group::of(&request.key)));
        let work = |deadline: Instant| async move {
            explicit_name(name)?;
            self.check_split_key(start)?;
            let until =
                Instant::now() + SPLIT_WAIT.min(deadline.duration_since(Instant::now()) / 2);
            self.placement.confirmed_tables(deadline).await?;
            let mut was_recorded = false;
            loop {
                let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
                let root = find_row(&tables, name).map_err(|it| it.outcome(Outcome::NotApplied))?;
                shards::check_splits(root)?;
                let shard = shard_from(&tables, root, start);
                if shard.is_some_and(shards::is_automatic) {
                    // No merge may remove this bound from now on.
                    let split = SplitShard {
                        namespace_id: root.id,
                        key: start.clone(),
                        is_automatic: false,
                    };
                    self.placement
                        .change_map(&tables, Change::SplitShard(split), Some(deadline))
                        .await?;
                }
                if std::mem::replace(&mut was_recorded, shard.is_some()) && shard.is_none() {
                    let text = "the split was cancelled, by an operator or for lack of disk space";
                    return Err(Error::new(Reason::Refused, text).outcome(Outcome::NotApplied));
                }
                let is_finished = shard.is_some_and(|row| !shards::is_pending(row));
                if is_finished || Instant::now() >= until {
                    return Ok(SplitNamespaceResponse {
                        start: start.clone(),
                        region_id: shard.map_or(0, |row| row.region_id),
                        is_finished,
                        obstacles: if is_finished {
                            Vec::new()
                        } else {
                            self.split_obstacles(&tables, root, start)
                        },
                    });
                }
                if shard.is_none() {
                    if let Err(why) = self
                        .stores
                        .check_split(&tables, self.parent_region(&tables, root, start))
                        .await
                    {
                        tokio::time::sleep_until(until).await;
                        return Ok(SplitNamespaceResponse {
                            start: start.clone(),
                            obstacles: vec![why],
                            ..Default::default()
                        });
                    }
                    let split = Change::SplitShard(SplitShard {
                        namespace_id: root.id,
                        key: start.clone(),
                        is_automatic: false,
                    });
                    // An earlier split of these keys has to finish first.
                    match self.placement.change_map(&tables, split, Some(deadline)).await {
                        Err(error) if error.reason != Reason::NotReady => return Err(error),
                        _ => {}
                    }
                }
                self.namespaces.changed(index, until.duration_since(Instant::now())).await;
            }
        };
        let tables = self.namespaces.tables();
        let is_new = tables
            .namespace(name)
            .is_none_or(|root| shard_from(&tables, root, start).is_none_or(shards::is_automatic));
        self.gate.run(context, Operation::SplitNamespace.on(name).audited_if(is_new), work).await
    }

    /// Asks the parents to cancel their splits. Their leaders then correct the map.
    async fn cancel_splits(
        &self,
        request: &SplitNamespaceRequest,
        deadline: Instant,
    ) -> Result<SplitNamespaceResponse, Error> {
        let tables = self.placement.confirmed_tables(deadline).await?;
        let root = find_row(&tables, explicit_name(&request.namespace)?.as_str())
            .map_err(|it| it.outcome(Outcome::NotApplied))?;
        if !request.key.is_empty() {
            return Err(
                Error::invalid("key", "a cancellation takes no key").outcome(Outcome::NotApplied)
            );
        }
        let (tables, mut offers) = (&tables, Vec::new());
        for parent in tables.shards_of(root) {
            let Some(child) = tables.pending_child(parent) else { continue };
            let cancel = CancelSplit { namespace_id: parent.id, child_region_id: child.region_id };
            let region = RegionId(parent.region_id);
            offers.push(async move {
                match self.stores.offer(tables, region, command::Kind::CancelSplit(cancel), SPLIT_WAIT).await {
                    true => format!("the split of region {region} is being cancelled, or has committed and must finish"),
                    false => format!("region {region} has no leader"),
                }
            });
        }
        let obstacles = futures::future::join_all(offers).await;
        Ok(SplitNamespaceResponse {
            is_finished: obstacles.is_empty(),
            obstacles,
            ..Default::default()
        })
    }

    fn parent_region(&self, tables: &MetaState, root: &NamespaceRow, key: &Bytes) -> RegionId {
        let parent = tables
            .last_shard(root.id, Bound::Included(key.clone()), |row| !shards::is_pending(row));
        self.regions.region_of(parent.unwrap_or(root))
    }

    fn check_split_key(&self, key: &[u8]) -> Result<(), Error> {
        let limit = self.regions.context().config.load().limits.max_key.as_bytes();
        match key.len() as u64 {
            0 => Err(Error::invalid("key", "the key is empty, so nothing comes before it")),
            bytes if bytes > limit => {
                Err(Error::invalid("key", format!("the key is longer than {limit} bytes")))
            }
            _ => Ok(()),
        }
        .map_err(|error| error.outcome(Outcome::NotApplied))
    }

    /// Every replica of the region with the key must copy the new region's keys.
    fn split_obstacles(&self, tables: &MetaState, root: &NamespaceRow, key: &Bytes) -> Vec<String> {
        let region = self.parent_region(tables, root, key);
        let obstacle = |store| match self.regions.context().disk_levels.of(store) {
            _ if self.regions.is_silent(store) => Some(format!("store {store} does not respond")),
            Level::Normal => None,
            _ => Some(format!("store {store} is short of disk space")),
        };
        tables.holders(region).into_iter().filter_map(obstacle).collect()
    }
}

/// The shard that begins at `start`.
fn shard_from<'t>(
    tables: &'t MetaState,
    root: &NamespaceRow,
    start: &Bytes,
) -> Option<&'t NamespaceRow> {
    let last = tables.last_shard(root.id, Bound::Included(start.clone()), |_| true);
    last.filter(|row| shards::start(row) == start)
}
