//! Splits shards by key. Every replica copies the child's keys, and the region's leader takes the steps:
//!
//! ```text
//! too large ──> pending in the map ──> PrepareSplit ──> all replicas ready ──> CommitSplit ──> finished in the map
//! ```
//!
//! Each step follows from the map and the region's state, so any leader can continue. A split is planned only if the disks have
//! space for its copy, and is cancelled if one fills before it commits.

use super::membership::{BUSY_INTERVAL, IDLE_INTERVAL, STEP_TIMEOUT};
use super::{StoreCore, merges};
use crate::peer::Peer;
use crate::stores::Query;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rdb_proto::raft::change_placement::{Change, FinishSplit, SplitShard};
use rdb_proto::raft::{self, NamespaceRow, PendingSplit, command, command_outcome};
use rdb_region::meta::modes::is_switching;
use rdb_region::meta::{MetaState, shards};
use rdb_region::sharding::{check_key, discarding, middle};
use rdb_runtime::disk_space::Level;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{Mode, NamespaceId, Reason, RegionId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between slices of a copy that has caught up. It bounds what is left for the split itself.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);

/// The next step of a shard's leader.
enum Step {
    /// Choose a key, given the shard's bytes and whether it has rows.
    Plan(u64, bool),
    Prepare(PendingSplit),
    Commit(PendingSplit),
    Finish(raft::Split),
    /// Cancel the split of the child with this region id.
    Cancel(u64),
    /// Remove the cancelled child with this namespace id from the map.
    Drop(u32),
    /// Finish a merge that was interrupted after this shard had closed.
    Replace(Box<raft::ClosedShard>),
}

impl StoreCore {
    /// Never returns.
    pub(super) async fn split_shards(&self) {
        tokio::join!(self.copy_keys(), self.lead_splits(), self.move_quarantined_writes());
    }

    /// The shards that this store holds, and that can split.
    pub(super) fn shards<'t>(&self, tables: &'t MetaState) -> Vec<(Arc<Peer>, &'t NamespaceRow)> {
        let rows = tables.rows().filter(|row| {
            row.shard.is_some() && row.sharding().can_split() && !shards::is_pending(row)
        });
        let own = rows.filter(|row| {
            tables.plans.get(&RegionId(row.region_id)).is_some_and(|it| it.namespace_id == row.id)
        });
        own.filter_map(|row| Some((self.manager.peer(RegionId(row.region_id))?, row))).collect()
    }

    /// Copies a slice for each pending split in turn.
    async fn copy_keys(&self) {
        loop {
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            let mut parents = self.shards(&tables);
            let is_prepared = |peer: &Peer| {
                peer.cell().with(|it| it.namespaces.values().any(|it| it.pending_split.is_some()))
            };
            parents.retain(|(peer, row)| tables.pending_child(row).is_some() || is_prepared(peer));
            let mut has_more = false;
            for (peer, _) in &parents {
                if self.manager.context().disk_levels.local() != Level::Normal {
                    break;
                }
                match peer.cell().prepare_split(&self.engine, &self.committer).await {
                    Ok(is_due) => has_more |= is_due,
                    Err(error) => {
                        tracing::warn!(region = peer.id().0, %error, "could not copy the keys of a split; retrying");
                        sleep(STEP_TIMEOUT).await;
                    }
                }
            }
            match has_more {
                true => tokio::task::yield_now().await,
                false if parents.is_empty() => self.namespaces.changed(index, IDLE_INTERVAL).await,
                false => sleep(CATCH_UP_INTERVAL).await,
            }
        }
    }

    async fn lead_splits(&self) {
        let (mut stepping, mut steps) = (BTreeSet::new(), FuturesUnordered::new());
        // The size at which a region was found to hold a single key group.
        let mut indivisible = BTreeMap::new();
        loop {
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            let mut is_waiting = false;
            for (peer, row) in self.shards(&tables) {
                let id = peer.id();
                if !peer.quorum().is_leader() || stepping.contains(&id) {
                    continue;
                }
                is_waiting |= tables.pending_child(row).is_some();
                let least_bytes = indivisible.get(&id).map_or(0, |bytes| bytes + bytes / 4);
                if let Some(step) = self.next_split_step(&peer, &tables, row, least_bytes) {
                    stepping.insert(id);
                    steps.push(self.try_split_step(peer, row.clone(), step));
                }
            }
            tokio::select! {
                biased;
                Some((region, bytes)) = steps.next() => {
                    stepping.remove(&region);
                    indivisible.extend(bytes.map(|bytes| (region, bytes)));
                }
                () = self.namespaces.changed(index, if is_waiting { BUSY_INTERVAL } else { IDLE_INTERVAL }) => {}
            }
        }
    }

    fn next_split_step(
        &self,
        peer: &Peer,
        tables: &MetaState,
        row: &NamespaceRow,
        least_bytes: u64,
    ) -> Option<Step> {
        let (id, child) = (NamespaceId(row.id), tables.pending_child(row));
        let (done, state) = peer.cell().with(|it| {
            let done = child.and_then(|child| it.splits.get(&NamespaceId(child.id)));
            (done.cloned(), it.namespaces.get(&id).cloned())
        });
        if let Some(split) = done {
            return Some(Step::Finish(split));
        }
        if let Some(closed) = state.as_ref().and_then(|it| it.closed.clone()) {
            return Some(Step::Replace(closed));
        }
        if let Some((child, state)) = child.zip(state.as_ref()) {
            if state.cancelled_child == child.region_id {
                return Some(Step::Drop(child.id));
            }
            let levels = &self.manager.context().disk_levels;
            let is_short = levels.local() != Level::Normal
                || tables.holders(peer.id()).iter().any(|it| levels.of(*it) != Level::Normal);
            if is_short && state.pending_split.as_ref().is_none_or(|it| !it.is_due) {
                return Some(Step::Cancel(child.region_id));
            }
        }
        let state = state.filter(|it| it.shard.is_some() && !row.deleted && !is_switching(row))?;
        match (&state.pending_split, shards::range(row).end) {
            (Some(split), _) => {
                return (!split.is_due && peer.cell().staging().is_ready())
                    .then(|| Step::Commit(split.clone()));
            }
            (None, Some(end)) if check_key(state.end(), &end).is_ok() => {
                return Some(Step::Prepare(discarding(peer.id(), id, end)));
            }
            (None, _) => {}
        }
        let Some(child) = child else {
            let (bytes, has_rows) = match state.mode {
                Mode::Strong => (state.bytes, state.collections.is_some()),
                Mode::Eventual => (peer.eventual().state(id).bytes, peer.has_rows(id)),
            };
            let limit = self.config.load().placement.region_size.as_bytes().max(least_bytes);
            let is_paused = tables.placement().is_paused;
            return (bytes > limit && !is_paused).then_some(Step::Plan(bytes, has_rows));
        };
        let (key, child_namespace_id, child_region_id) =
            (shards::start(child), child.id, child.region_id);
        (child_region_id > state.cancelled_child).then_some(Step::Prepare(PendingSplit {
            key,
            child_namespace_id,
            child_region_id,
            ..PendingSplit::default()
        }))
    }

    /// Also returns the shard's bytes, if it cannot be split.
    async fn try_split_step(
        &self,
        peer: Arc<Peer>,
        row: NamespaceRow,
        step: Step,
    ) -> (RegionId, Option<u64>) {
        let (region, namespace, namespace_id) = (peer.id(), &row.name, row.id);
        let deadline = || Instant::now() + STEP_TIMEOUT;
        if matches!(step, Step::Plan(..)) && !self.wait_for_space(&peer, &row).await {
            return (region, None);
        }
        let result = match step {
            Step::Cancel(child_region_id) => {
                tracing::warn!(
                    region = region.0,
                    namespace,
                    "cancelling a split, because a replica is short of disk space"
                );
                let cancel = raft::CancelSplit { namespace_id, child_region_id };
                propose(&peer, command::Kind::CancelSplit(cancel), deadline()).await
            }
            Step::Replace(closed) => {
                sleep(merges::CLOSE_TIMEOUT + IDLE_INTERVAL).await;
                self.replace_closed(vec![*closed]).await
            }
            Step::Drop(child) => {
                self.namespaces.change_placement(Change::DropSplit(child), deadline()).await
            }
            Step::Plan(bytes, has_rows) => match self.middle_of(&row, (bytes, has_rows)).await {
                Ok(Some(key)) => {
                    let split =
                        SplitShard { namespace_id: shards::root_id(&row), key, is_automatic: true };
                    self.namespaces.change_placement(Change::SplitShard(split), deadline()).await
                }
                Ok(None) => {
                    tracing::warn!(
                        region = region.0,
                        namespace,
                        bytes,
                        "a region is larger than placement.region_size, but holds only one key group"
                    );
                    return (region, Some(bytes));
                }
                Err(error) => Err(error),
            },
            Step::Prepare(split) => {
                let prepare = raft::PrepareSplit { namespace_id, split: Some(split) };
                propose(&peer, command::Kind::PrepareSplit(prepare), deadline()).await
            }
            Step::Commit(_)
                if !self.are_replicas_ready(&peer, NamespaceId(row.id)).await
                    || self.is_releasing(&peer) =>
            {
                sleep(BUSY_INTERVAL).await;
                Ok(())
            }
            Step::Commit(PendingSplit { child_region_id, .. }) => {
                let commit = raft::CommitSplit { namespace_id, child_region_id };
                propose(&peer, command::Kind::CommitSplit(commit), deadline()).await
            }
            Step::Finish(split) => {
                let (child, finish) = (split.child_id, FinishSplit { split: Some(split) });
                let finished =
                    self.namespaces.change_placement(Change::FinishSplit(finish), deadline()).await;
                finished.inspect(|()| {
                    tracing::info!(region = region.0, child, namespace, "split a shard")
                })
            }
        };
        if let Err(error) = result {
            tracing::debug!(region = region.0, %error, "could not split the shard yet");
            sleep(IDLE_INTERVAL).await;
        }
        (region, None)
    }

    /// Returns whether the disks have space for a split at once. Otherwise returns when the next step may have changed.
    async fn wait_for_space(&self, peer: &Peer, row: &NamespaceRow) -> bool {
        let (stores, tables) = (self.stores(), self.namespaces.tables());
        let Err(why) = stores.check_split(&tables, peer.id()).await else { return true };
        tracing::warn!(namespace = row.name, "a split waits for disk space: {why}");
        loop {
            sleep(STEP_TIMEOUT).await;
            let now = self.namespaces.tables();
            let has_changed =
                now.row(NamespaceId(row.id)) != Some(row) || now.pending_child(row).is_some();
            let leads = self.manager.peer(peer.id()).is_some_and(|it| it.quorum().is_leader());
            if has_changed || !leads || stores.check_split(&now, peer.id()).await.is_ok() {
                return false;
            }
        }
    }

    async fn middle_of(
        &self,
        row: &NamespaceRow,
        size: (u64, bool),
    ) -> Result<Option<bytes::Bytes>, Error> {
        let (view, id, keys) =
            (self.engine.snapshot_without_logs(), NamespaceId(row.id), shards::range(row));
        let found = tasks::blocking(move || middle::find(view.as_ref(), id, &keys, size)).await;
        Ok(found.map_err(|error| Error::new(Reason::NotReady, error.to_string()))??)
    }

    /// Whether the region is about to remove a store that leaves the cluster. That store could miss the split, and then be a
    /// member of a child that its replica never creates.
    fn is_releasing(&self, peer: &Peer) -> bool {
        let tables = self.namespaces.tables();
        peer.cell().with(|it| &it.retired & &it.members().all).into_iter().any(|store| {
            let is_leaving =
                tables.member(store).is_ok_and(|it| it.state() == raft::MemberState::Leaving);
            is_leaving && !self.manager.is_silent(store)
        })
    }

    /// A strong shard does not wait for a silent learner, which can fetch the child later. A replica that is not ready
    /// would still split correctly, but pause for the whole copy.
    async fn are_replicas_ready(&self, peer: &Peer, shard: NamespaceId) -> bool {
        let (members, mode) =
            (peer.cell().with(|it| it.members()), peer.namespace(shard).map(|it| it.0));
        let is_needed = |store: &_| {
            mode != Some(Mode::Strong)
                || members.voters.contains(store)
                || !self.manager.is_silent(*store)
        };
        let needed = Vec::from_iter(members.all.iter().copied().filter(is_needed));
        if needed.iter().any(|store| self.manager.is_silent(*store)) {
            return false;
        }
        let statuses = self.stores().query(needed, &Query::brief().of([peer.id()])).await;
        statuses.values().all(|status| {
            let mut reports =
                status.iter().flat_map(|it| &it.regions).flat_map(|it| &it.namespaces);
            reports.any(|report| report.is_ready_to_split)
        })
    }
}

async fn propose(peer: &Peer, kind: command::Kind, deadline: Instant) -> Result<(), Error> {
    match peer.command(raft::Command { kind: Some(kind) }, deadline).await? {
        command_outcome::Outcome::Error(error) => Err(Error::from_wire(error)),
        _ => Ok(()),
    }
}
