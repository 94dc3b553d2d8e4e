//! The Raft state machine of a region, and the only writer of the region's state.
//!
//! Entries arrive in log order, become one batch ([`Applier`]), and are answered once it is written. The batch is
//! not synced. The Raft log is, and a log purge always follows the batch in the write-ahead log, so a crash can
//! cause a replay but cannot lose an entry.

pub use crate::cell::SummaryCell;

use crate::apply::Applier;
use crate::eventual::EventualState;
use crate::history::History;
use crate::install::Installer;
use crate::meta::MetaState;
use crate::owned;
use crate::replicas;
use crate::sharding;
use crate::state::RegionState;
use crate::switching;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use rand::Rng;
use rdb_proto::raft::{self, SwitchStep, command, switch_step::Step};
use rdb_raft::snapshot::{FrozenSnapshot, InFlightSnapshots, SnapshotData};
use rdb_raft::{
    Adapter, EntryPayload, EntryResponder, LogId, Outcome, Snapshot, SnapshotMeta, SnapshotSpool,
    StateMachine, StoredMembership,
};
use rdb_runtime::prefetch::{self, Readers, prefetch};
use rdb_runtime::tasks::in_place;
use rdb_storage::{Committer, Durability, Engine, StorageError, WriteBatch};
use rdb_types::{GlobalKey, Mode, NamespaceId, RegionId, StoreId};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tokio::sync::Notify;

/// The maximum number of entries applied in one batch.
const ENTRIES_PER_BATCH: usize = 256;
/// A batch of this size takes no further entry.
const BATCH_BYTES: usize = 8 << 20;

/// Fetches a snapshot of the region from another replica.
pub trait SnapshotSource: Send + Sync {
    /// Spools into `slot` a snapshot from any replica that can provide it. Retries until it succeeds, the replica stops or
    /// the local disk fails.
    fn fetch(&self, wanted: Wanted, slot: RegionId) -> BoxFuture<'_, io::Result<SnapshotMeta>>;
}

/// Which snapshot a replica needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// One that includes the entry at this index.
    Through(u64),
    /// A new replica's first: taken after the entry that adds the replica, and this index, with [`owned::local`].
    First(u64),
}

/// Receives the index of an entry that changed the meta region's tables, and the tables before and after it. It must not
/// block. An entry may be reported again after a crash, and those in an installed snapshot are not reported.
pub type MetaObserver = Box<dyn Fn(u64, &MetaState, &MetaState) + Send + Sync>;

/// A region's state machine.
pub struct RegionMachine {
    me: StoreId,
    state: RegionState,
    engine: Arc<dyn Engine>,
    committer: Committer,
    installer: Installer,
    /// The source for snapshot resyncs, if there are other replicas.
    source: Option<Box<dyn SnapshotSource>>,
    cell: Arc<SummaryCell>,
    snapshots_in_flight: InFlightSnapshots,
    /// A snapshot from the leader that is accepted but not installed yet.
    received: Option<SnapshotMeta>,
    meta_observer: Option<MetaObserver>,
    /// Notified when a split may have created a replica.
    births: Arc<Notify>,
}

impl Drop for RegionMachine {
    fn drop(&mut self) {
        self.cell.record_stop();
    }
}

impl RegionMachine {
    /// Opens the region from disk, first completing any interrupted install.
    pub fn open(
        me: StoreId,
        descriptor: raft::RegionDescriptor,
        engine: Arc<dyn Engine>,
        committer: Committer,
        spool: Arc<dyn SnapshotSpool>,
        source: Option<Box<dyn SnapshotSource>>,
    ) -> BoxFuture<'static, Result<RegionMachine, io::Error>> {
        Box::pin(async move {
            let descriptor = Arc::new(descriptor);
            let installer = Installer {
                me,
                descriptor: descriptor.clone(),
                engine: engine.clone(),
                committer: committer.clone(),
                spool: spool.clone(),
            };
            let interrupted = installer.resume().await?;
            let mut state =
                RegionState::load(descriptor, engine.as_ref()).map_err(io::Error::other)?;
            if let Some(meta) = interrupted {
                state.membership = meta.last_membership;
            }
            // A spooled snapshot is either fully installed by now, or was never started.
            spool.discard(state.id())?;
            spool.discard(installer.fetched_slot())?;
            let history = History::open(&state, |namespace| {
                EventualState::load(state.home(), namespace, engine.as_ref())
            })
            .map_err(io::Error::other)?;
            let cell = Arc::new(SummaryCell::new(&state, history));
            Ok(RegionMachine {
                me,
                state,
                engine,
                committer,
                installer,
                source,
                cell,
                snapshots_in_flight: InFlightSnapshots::default(),
                received: None,
                meta_observer: None,
                births: Arc::default(),
            })
        })
    }

    /// Reports each later change of the meta region's tables to `observer`.
    pub fn observe_meta(&mut self, observer: MetaObserver) {
        self.meta_observer = Some(observer);
    }

    /// Notifies `births` whenever a split may have created a replica on this store.
    pub fn observe_splits(&mut self, births: Arc<Notify>) {
        self.births = births;
    }

    /// Wraps the machine for Raft. Doing so here compiles its futures in this crate only.
    pub fn into_adapter(self) -> Adapter {
        Adapter::new(self)
    }

    /// Durably deletes the replica. `may_return` says whether the region still exists.
    pub async fn erase(self, may_return: bool) -> Result<(), StorageError> {
        let batch = replicas::erase(self.engine.as_ref(), self.me, &self.state, may_return)?;
        self.committer.commit(batch, Durability::Synced).await
    }

    /// The last entry that was applied.
    pub fn applied(&self) -> Option<LogId> {
        self.state.applied
    }

    /// The summary that readers use.
    pub fn cell(&self) -> Arc<SummaryCell> {
        self.cell.clone()
    }

    /// The outgoing snapshots in flight, for which the log is retained.
    pub fn snapshots_in_flight(&self) -> InFlightSnapshots {
        self.snapshots_in_flight.clone()
    }

    /// The reason why this replica needs a resync before it applies a seal. `None` if it needs none, or if the step is
    /// not a valid seal.
    fn resync_reason(&self, step: &SwitchStep) -> io::Result<Option<String>> {
        let Some(Step::Seal(seal)) = &step.step else {
            return Ok(None);
        };
        let namespace = NamespaceId(step.namespace_id);
        let Some(state) = self.state.namespaces.get(&namespace) else {
            return Ok(None);
        };
        if switching::take(&mut state.clone(), &self.state.members(), step).is_err() {
            return Ok(None);
        }
        let local = EventualState::load(self.state.home(), namespace, self.engine.as_ref())
            .map_err(io::Error::other)?;
        Ok(switching::check_can_seal(state, self.me, seal, &local).err())
    }

    /// Replaces the region with a snapshot from a replica that has applied at least `index`. Nothing is applied until
    /// it completes.
    async fn resync(&mut self, why: &str, index: u64) -> io::Result<()> {
        let region = self.state.id();
        tracing::warn!(
            region = region.0,
            index,
            why,
            "this replica needs a snapshot resync; writes that no other replica has will be quarantined"
        );
        self.cell.begin_resync(why);
        self.fetch(Wanted::Through(index), std::future::pending()).await?;
        tracing::info!(region = region.0, index, "snapshot resync complete");
        Ok(())
    }

    /// Fills a new replica from a snapshot, unless that was done before.
    ///
    /// It must not start from the log instead. The log does not hold eventual data, and origin logs alone could bring back
    /// a record whose tombstone the others have collected.
    /// The snapshot includes the entry at `min_index`. If `cancelled` resolves before it has arrived, this fails.
    pub async fn take_first_snapshot(
        &mut self,
        min_index: u64,
        cancelled: impl Future<Output = ()>,
    ) -> io::Result<()> {
        if self.state.applied.is_some() {
            return Ok(());
        }
        let region = self.state.id().0;
        tracing::info!(region, "fetching the region's data from another store");
        // A replica that missed its split has a namespace already, and perhaps eventual writes that only it holds.
        let is_heir = self.state.meta.is_none() && !self.state.namespaces.is_empty();
        let wanted = if is_heir { Wanted::Through(min_index) } else { Wanted::First(min_index) };
        self.fetch(wanted, cancelled).await?;
        tracing::info!(region, "installed the region's data");
        Ok(())
    }

    async fn fetch(
        &mut self,
        wanted: Wanted,
        cancelled: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let Some(source) = &self.source else {
            return Err(io::Error::other(format!(
                "region {} needs a snapshot, but there is no other replica",
                self.state.id()
            )));
        };
        let slot = self.installer.fetched_slot();
        let meta = tokio::select! {
            biased;
            () = cancelled => return Err(io::Error::other("the replica is no longer wanted")),
            meta = source.fetch(wanted, slot) => meta?,
        };
        self.install(&meta, slot, matches!(wanted, Wanted::First(_))).await
    }

    /// Replaces the region with a spooled snapshot.
    fn install<'a>(
        &'a mut self,
        meta: &'a SnapshotMeta,
        slot: RegionId,
        first: bool,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let plan = match self.installer.plan(meta, slot, first).await {
                Ok(plan) => plan,
                Err(error) => {
                    self.cell.begin_installing(BTreeSet::new());
                    return Err(error);
                }
            };
            let replacing = plan.replacing();
            {
                let mut staging = self.cell.lock_staging().await;
                let _owner = self.cell.lock_owner().await;
                self.cell.begin_installing(replacing.clone());
                staging.reset();
            }
            self.installer.fill(plan).await?;
            let mut state = RegionState::load(self.state.descriptor.clone(), self.engine.as_ref())
                .map_err(io::Error::other)?;
            state.membership = meta.last_membership.clone();
            self.state = state;
            self.reset_history(&replacing).await?;
            self.cell.replace(&self.state);
            self.births.notify_one();
            Ok(())
        })
    }

    /// Resets the watch history after an install, except for eventual namespaces that kept their local data.
    async fn reset_history(&self, replaced: &BTreeSet<NamespaceId>) -> io::Result<()> {
        // Block eventual writes between reading a namespace's state and using it.
        let _owner = self.cell.lock_owner().await;
        let states = self.state.namespaces.keys();
        let kept = states.filter(|namespace| !replaced.contains(namespace));
        let load =
            |namespace| EventualState::load(self.state.home(), namespace, self.engine.as_ref());
        let result = self.cell.history().replace(&self.state, &kept.copied().collect(), load);
        result.map_err(io::Error::other)
    }

    fn apply_one(applier: &mut Applier<'_>, payload: Decoded) -> Result<Outcome, StorageError> {
        match payload {
            Decoded::Command(command) => applier.command(&command).map(Outcome),
            Decoded::Nothing => Ok(Outcome::default()),
        }
    }
}

#[expect(clippy::large_enum_variant, reason = "nearly every entry is a command")]
enum Decoded {
    Command(raft::Command),
    Nothing,
}

impl Decoded {
    /// Whether the entry may take a namespace's data from the eventual writer, or concerns a split.
    fn changes_owner(&self) -> bool {
        let dropped = match self {
            Decoded::Command(command) => {
                matches!(
                    command.kind,
                    Some(
                        command::Kind::DropNamespace(_)
                            | command::Kind::SplitOff(_)
                            | command::Kind::PrepareSplit(_)
                            | command::Kind::CommitSplit(_)
                            | command::Kind::CancelSplit(_)
                    )
                )
            }
            Decoded::Nothing => false,
        };
        dropped || self.switch_step().is_some()
    }

    fn writes(&self) -> &[raft::WriteOp] {
        match self {
            Decoded::Command(raft::Command { kind: Some(command::Kind::Writes(writes)) }) => {
                &writes.ops[..]
            }
            _ => &[],
        }
    }

    /// The keys that its single-key writes read. A restore mostly reads none, and a rewrite may be postponed.
    fn keys(&self) -> impl Iterator<Item = GlobalKey> {
        let ops = self.writes().iter().filter(|op| op.restore_id == 0 && op.rewrite_budget == 0);
        ops.map(|op| GlobalKey::new(NamespaceId(op.namespace_id), &op.key))
    }

    fn switch_step(&self) -> Option<&SwitchStep> {
        match self {
            Decoded::Command(raft::Command { kind: Some(command::Kind::SwitchStep(step)) }) => {
                Some(step)
            }
            _ => None,
        }
    }
}

fn decode(payload: &EntryPayload) -> io::Result<Decoded> {
    match payload {
        EntryPayload::Normal(command) => {
            command.decode().map(Decoded::Command).map_err(io::Error::other)
        }
        EntryPayload::Blank | EntryPayload::Membership(_) => Ok(Decoded::Nothing),
    }
}

impl StateMachine for RegionMachine {
    fn applied_state(&self) -> (Option<LogId>, StoredMembership) {
        (self.state.applied, self.state.membership.clone())
    }

    async fn apply(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder>> + Unpin + Send,
    ) -> io::Result<()> {
        let mut carried_over = None;
        loop {
            let first = match carried_over.take() {
                Some(carried_over) => carried_over,
                None => match entries.next().await {
                    Some(item) => {
                        let item = item?;
                        let decoded = decode(&item.0.payload)?;
                        (item, decoded)
                    }
                    None => return Ok(()),
                },
            };
            let index = first.0.0.log_id.index;
            if self.state.applied.is_some_and(|applied| applied.index >= index) {
                // A snapshot resync already covers this entry. The caller gets an unknown outcome.
                if let Some(responder) = first.0.1 {
                    responder.send(Outcome::default());
                }
                continue;
            }
            let loaded = prefetch(&self.engine, &mut first.1.keys(), Readers::Many);
            loaded.await;
            // A mode switch transfers ownership of the namespace's data.
            let cell = self.cell.clone();
            let mut owner = None;
            if first.1.changes_owner() {
                owner = Some((cell.lock_staging().await, cell.lock_owner().await));
            }
            if let Some(step) = first.1.switch_step()
                && let Some(why) = self.resync_reason(step)?
            {
                drop(owner);
                self.resync(&why, index).await?;
                carried_over = Some(first);
                continue;
            }
            let split = match &first.1 {
                Decoded::Command(command) => sharding::split_by(&self.state, command),
                Decoded::Nothing => None,
            };
            let mut staged = None;
            if let (Some((_, expired_through_ms)), Some((staging, _))) = (split, &mut owner) {
                let finished = staging.finish(&self.engine, &self.committer, expired_through_ms);
                let closed = || io::Error::other("the replica was closed during a split");
                staged = Some(finished.await.map_err(io::Error::other)?.ok_or_else(closed)?);
            }
            let mut answers = Vec::new();
            let may_place_rows = self.state.has_deferred_rows();
            let (batch, touched, changes) = {
                let mut applier = Applier::new(self.me, &mut self.state, self.engine.as_ref());
                applier.staged = staged;
                let mut next = Some(first);
                while let Some(((entry, responder), decoded)) = next.take() {
                    let membership = match entry.payload {
                        EntryPayload::Membership(membership) => Some(membership),
                        _ => None,
                    };
                    applier.applied(entry.log_id, membership);
                    let before = applier.tables().cloned();
                    // A watch of the namespace must not pass the position at which the child continues.
                    let ends_batch = split.is_some()
                        || matches!(
                            &decoded,
                            Decoded::Command(raft::Command {
                                kind: Some(command::Kind::SplitOff(_))
                            })
                        );
                    let is_costly = may_place_rows || crate::txn::is_costly(decoded.writes());
                    let outcome = in_place(is_costly, || Self::apply_one(&mut applier, decoded));
                    let outcome = outcome.map_err(io::Error::other)?;
                    if let (Some(before), Some(after)) = (&before, applier.tables())
                        && !Arc::ptr_eq(before, after)
                        && let Some(observer) = &self.meta_observer
                    {
                        observer(entry.log_id.index, before, after);
                    }
                    if let Some(responder) = responder {
                        answers.push((responder, outcome));
                    }
                    // Take only entries that are ready. A batch never waits for one.
                    if applier.entries() < ENTRIES_PER_BATCH
                        && applier.size_bytes() < BATCH_BYTES
                        && !ends_batch
                        && let Some(Some(item)) = entries.next().now_or_never()
                    {
                        let item = item?;
                        let decoded = decode(&item.0.payload)?;
                        match &decoded {
                            Decoded::Command(command) if Applier::starts_batch(command) => {
                                carried_over = Some((item, decoded))
                            }
                            _ if prefetch::is_needed(self.engine.as_ref(), decoded.keys()) => {
                                carried_over = Some((item, decoded))
                            }
                            _ => next = Some((item, decoded)),
                        }
                    }
                }
                let changes = applier.take_changes();
                let (batch, touched) = applier.finish().map_err(io::Error::other)?;
                (batch, touched, changes)
            };
            if let Some((namespace, _)) = split {
                cell.narrow(namespace, &self.state);
            }
            let changed =
                if split.is_some() { Default::default() } else { cell.changed_by(&batch) };
            self.committer.write_inline(batch).await.map_err(io::Error::other)?;
            cell.staging().record(changed);
            self.cell.publish(&self.state, &touched, changes);
            if let Some((staging, _)) = &mut owner {
                if cell.pending_split().is_none() {
                    staging.reset();
                }
                self.births.notify_one();
            }
            drop(owner);
            for (responder, outcome) in answers {
                responder.send(outcome);
            }
        }
    }

    fn may_compact_log(&self, force: bool) -> bool {
        force || self.snapshots_in_flight.permit_compaction()
    }

    /// Takes a snapshot of the region, including its metadata rows and eventual namespaces.
    ///
    /// Strong data is the same at a given index, and so is the snapshot id, which lets an interrupted transfer resume.
    /// Eventual data can differ each time, so such snapshots get a random id.
    async fn snapshot(&self) -> io::Result<Snapshot> {
        let index = self.state.applied.map_or(0, |id| id.index);
        let mut id = format!("{}-{}-{index}", self.me, self.state.id());
        let mut states = self.state.namespaces.values();
        let is_eventual = states.any(|state| state.mode == Mode::Eventual);
        if is_eventual {
            id = format!("{id}-{:016x}", rdb_runtime::tasks::random().next_u64());
        }
        let ranges = owned::replicated(&self.state, &BTreeSet::new());
        let view = self.engine.snapshot_without_logs();
        if is_eventual {
            // Nothing leaves a store before it is synced.
            let barrier = self.committer.commit(WriteBatch::new(), Durability::Synced);
            barrier.await.map_err(io::Error::other)?;
        }
        Ok(Snapshot {
            meta: SnapshotMeta {
                last_log_id: self.state.applied,
                last_membership: self.state.membership.clone(),
            },
            snapshot: SnapshotData::Frozen(
                FrozenSnapshot::new(id, view, ranges)
                    .with_in_flight(self.snapshots_in_flight.clone()),
            ),
        })
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        if self.state.applied.is_some_and(|applied| applied.index >= index) {
            // A snapshot resync has passed this index meanwhile.
            return Ok(());
        }
        self.installer.spool_snapshot(snapshot).await?;
        self.installer.accept(meta).await?;
        self.received = Some(meta.clone());
        Ok(())
    }

    async fn finish_install(&mut self) -> io::Result<()> {
        let Some(meta) = self.received.take() else {
            return Ok(());
        };
        self.install(&meta, self.state.id(), false).await?;
        let index = meta.last_log_id.map_or(0, |id| id.index);
        tracing::info!(region = self.state.id().0, index, "installed a snapshot");
        Ok(())
    }
}

#[cfg(test)]
mod tests;
