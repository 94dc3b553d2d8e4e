//! The state that a region's state machine publishes to readers.

use crate::change::Change;
use crate::history::History;
use crate::history::ring::{Head, Ring};
use crate::layout::ranges::Runs;
use crate::meta::MetaState;
use crate::sharding::Bounds;
use crate::sharding::staging::{Changed, Locked, Staging};
use crate::state::{Pause, RegionState, Summary};
use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, RwLock};
use rdb_proto::raft::{PendingSplit, RegionDescriptor};
use rdb_runtime::watch;
use rdb_storage::{Committer, Engine, StorageError, WriteBatch};
use rdb_types::NamespaceId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

/// The readers' view of a region: its [`Summary`], the applied index to wait on, and its recent changes.
pub struct SummaryCell {
    descriptor: Arc<RegionDescriptor>,
    summary: RwLock<Summary>,
    /// `summary.meta`, which every request of the store reads. It changes only while `summary` is locked.
    tables: ArcSwapOption<MetaState>,
    applied: watch::Sender<u64>,
    owner: tokio::sync::Mutex<()>,
    history: History,
    staging: Staging,
    /// The changes of namespaces that were split off, until their children open.
    bequests: Mutex<BTreeMap<NamespaceId, Ring>>,
    /// Whether the state machine has been dropped.
    has_stopped: watch::Sender<bool>,
}

impl SummaryCell {
    pub(crate) fn new(state: &RegionState, history: History) -> SummaryCell {
        let mut summary = state.summary();
        // Start the timeout of any seal that was in progress before this restart.
        let sealing = summary.namespaces.iter();
        let sealing = sealing.filter(|(_, state)| state.sealing.is_some());
        let sealing: Vec<_> = sealing.map(|(namespace, _)| *namespace).collect();
        for namespace in sealing {
            track_pause(&mut summary, namespace, true);
        }
        let (applied, _) = watch::channel(summary.applied_index);
        SummaryCell {
            descriptor: state.descriptor.clone(),
            tables: ArcSwapOption::new(summary.meta.clone()),
            summary: RwLock::new(summary),
            applied,
            owner: tokio::sync::Mutex::new(()),
            history,
            staging: Staging::default(),
            bequests: Mutex::default(),
            has_stopped: watch::channel(false).0,
        }
    }

    /// The region's id and key range.
    pub fn descriptor(&self) -> &RegionDescriptor {
        &self.descriptor
    }

    /// Locks ownership of eventual data. Held while writing it and while a namespace changes owner, so that the log and
    /// the eventual writer never modify each other's data.
    pub async fn lock_owner(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.owner.lock().await
    }

    /// The region's recent changes.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// This replica's preparation of a split.
    pub fn staging(&self) -> &Staging {
        &self.staging
    }

    pub(crate) async fn lock_staging(&self) -> Locked<'_> {
        self.staging.lock(&self.descriptor, &self.summary).await
    }

    /// The shard that has a pending split. It is alone in its region.
    pub fn pending_split(&self) -> Option<(NamespaceId, PendingSplit)> {
        self.with(Summary::pending_split)
    }

    /// Finds the rows to [record](Staging::record) once a batch is written.
    pub fn changed_by(&self, batch: &WriteBatch) -> Changed {
        self.pending_split().map(|(_, split)| Changed::of(batch, &split)).unwrap_or_default()
    }

    /// Copies a slice of a pending split. Returns whether more is due at once.
    pub async fn prepare_split(
        &self,
        engine: &Arc<dyn Engine>,
        committer: &Committer,
    ) -> Result<bool, StorageError> {
        self.lock_staging().await.advance(engine, committer, &self.owner).await
    }

    /// The keys that a namespace or shard owns. A reader must check them after reading.
    pub fn bounds(&self, namespace: NamespaceId) -> Bounds {
        self.with(|it| Some(it.namespaces.get(&namespace)?.bounds())).unwrap_or_default()
    }

    /// Publishes a shard's new end, before the keys beyond it are deleted.
    pub(crate) fn narrow(&self, namespace: NamespaceId, state: &RegionState) {
        if let Some(known) = self.summary.write().namespaces.get_mut(&namespace) {
            known.shard = state.namespaces.get(&namespace).and_then(|it| it.shard.clone());
        }
    }

    /// Takes over the watch history that the parent on this store kept until the split. Call it before applying entries.
    pub fn inherit(&self, parent: &SummaryCell) {
        for namespace in self.with(|summary| Vec::from_iter(summary.namespaces.keys().copied())) {
            let split_index = parent.with(|it| it.splits.get(&namespace).map(|split| split.index));
            let ring = parent.bequests.lock().remove(&namespace);
            // A replica that begins later lacks the changes in between.
            if let Some(ring) = ring.filter(|_| split_index == Some(self.applied_index())) {
                self.history.adopt(namespace, ring);
            }
        }
    }

    /// Ends all reads, eventual writes and watches, before the replica is deleted.
    pub async fn close(&self) {
        let _staging = self.lock_staging().await;
        let _owner = self.lock_owner().await;
        let namespaces = {
            let mut summary = self.summary.write();
            (summary.is_closed, summary.installs) = (true, summary.installs + 2);
            summary.resync_reason = Some("the replica is being deleted".to_owned());
            Vec::from_iter(summary.namespaces.keys().copied())
        };
        self.history.drop_namespaces(namespaces.iter());
        // Wakes the requests that wait for a seal or a session.
        self.applied.send_if_modified(|_| true);
    }

    /// Resolves once the state machine has been dropped, and so writes nothing more.
    pub async fn stopped(&self) {
        let mut has_stopped = self.has_stopped.subscribe();
        while !*has_stopped.borrow() && has_stopped.changed().await.is_ok() {}
    }

    pub(crate) fn record_stop(&self) {
        self.has_stopped.send_if_modified(|it| !std::mem::replace(it, true));
    }

    pub(crate) fn id_runs(&self) -> Runs {
        self.with(|it| crate::owned::id_runs(&self.descriptor, &it.namespaces, &it.splits))
    }

    /// Returns a receiver of the applied index.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Reads the summary. `read` must be brief, because it blocks apply.
    pub fn with<T>(&self, read: impl FnOnce(&Summary) -> T) -> T {
        read(&self.summary.read())
    }

    /// The cluster metadata, without a lock. Only the meta region has it.
    pub fn tables(&self) -> Option<Arc<MetaState>> {
        self.tables.load_full()
    }

    /// Index of the last entry applied.
    pub fn applied_index(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Resolves once the entry at `index` is applied. That may never happen, so callers need a deadline.
    pub async fn wait_applied(&self, index: u64) {
        let mut applied = self.applied.subscribe();
        // An error means that the region is gone, and its waiters are dropped with it.
        while *applied.borrow() < index && applied.changed().await.is_ok() {}
    }

    pub(crate) fn publish(
        &self,
        state: &RegionState,
        touched: &BTreeSet<NamespaceId>,
        changes: Vec<(NamespaceId, Change)>,
    ) {
        let head = Head {
            next_index: state.applied.map_or(0, |id| id.index + 1),
            revision: state.revision,
        };
        let states = touched
            .iter()
            .filter_map(|namespace| Some((*namespace, state.namespaces.get(namespace)?)));
        self.history.applied(head, states.clone(), changes);
        for (namespace, state) in states.filter(|(_, state)| state.generation > 0) {
            let before = self.with(|it| it.namespaces.get(&namespace).map(|it| it.generation));
            if before.is_some_and(|before| before != state.generation) {
                self.history.interrupt(namespace, state);
            }
        }
        {
            let mut summary = self.summary.write();
            summary.applied_index = state.applied.map_or(0, |id| id.index);
            if summary.membership.log_id() != state.membership.log_id() {
                summary.membership.clone_from(&state.membership);
            }
            if summary.retired != state.retired {
                summary.retired.clone_from(&state.retired);
            }
            summary.last_timestamp = state.last_timestamp;
            summary.revision = state.revision;
            summary.ids = state.ids;
            summary.unswept = !state.unswept.is_empty();
            for namespace in touched {
                if let Some(dropped) = state.dropped.get(namespace) {
                    summary.namespaces.remove(namespace);
                    summary.pauses.remove(namespace);
                    summary.dropped.insert(*namespace, *dropped);
                } else if let Some(split) = state.splits.get(namespace) {
                    summary.namespaces.remove(namespace);
                    summary.pauses.remove(namespace);
                    summary.splits.insert(*namespace, split.clone());
                } else if let Some(namespace_state) = state.namespaces.get(namespace) {
                    let is_paused = namespace_state.sealing.is_some();
                    track_pause(&mut summary, *namespace, is_paused);
                    summary.namespaces.insert(*namespace, namespace_state.clone());
                }
            }
            if state.meta.is_some() {
                summary.meta.clone_from(&state.meta);
                self.tables.store(state.meta.clone());
            }
            summary.checkpoints.clone_from(&state.checkpoints);
        }
        // Do this last, so that a watch that started before now is ended too.
        let touched_ids = touched.iter();
        self.history
            .drop_namespaces(touched_ids.filter(|namespace| state.dropped.contains_key(namespace)));
        for namespace in touched.iter().filter(|namespace| state.splits.contains_key(namespace)) {
            self.bequests.lock().extend(self.history.take(*namespace).map(|it| (*namespace, it)));
        }
        self.announce(state);
    }

    /// Blocks reads of the region's rows, and eventual writes to the namespaces in `replacing`.
    pub(crate) fn begin_installing(&self, replacing: BTreeSet<NamespaceId>) {
        let mut summary = self.summary.write();
        summary.installs += 1;
        summary.replacing = replacing;
    }

    /// Stops serving until a snapshot resync completes.
    pub(crate) fn begin_resync(&self, why: &str) {
        self.summary.write().resync_reason = Some(why.to_owned());
    }

    /// Ends an install and publishes the new state.
    pub(crate) fn replace(&self, state: &RegionState) {
        let mut summary = self.summary.write();
        let installs = summary.installs + 1;
        let pauses = std::mem::take(&mut summary.pauses);
        let is_closed = summary.is_closed;
        let resync_reason = summary.resync_reason.take().filter(|_| is_closed);
        *summary = Summary { installs, pauses, is_closed, resync_reason, ..state.summary() };
        self.tables.store(summary.meta.clone());
        for (namespace, namespace_state) in &state.namespaces {
            track_pause(&mut summary, *namespace, namespace_state.sealing.is_some());
        }
        drop(summary);
        self.announce(state);
    }

    fn announce(&self, state: &RegionState) {
        let index = state.applied.map_or(0, |id| id.index);
        self.applied.send_if_modified(|applied| std::mem::replace(applied, index) != index);
    }
}

/// Tracks how long a namespace's writes are paused.
fn track_pause(summary: &mut Summary, namespace: NamespaceId, is_paused: bool) {
    let known = summary.pauses.get(&namespace).copied().unwrap_or_default();
    let pause = match (known.since, is_paused) {
        (None, true) => Pause { since: Some(Instant::now()), ..known },
        (Some(since), false) => Pause { since: None, last: since.elapsed() },
        _ => return,
    };
    summary.pauses.insert(namespace, pause);
}
