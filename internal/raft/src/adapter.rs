//! Presents a [`StateMachine`] to openraft, and hides its type.
//!
//! Invariant: openraft never records a local snapshot beyond the last entry that it has delivered, although a snapshot
//! resync can take the machine further. It would stop applying, to wait for an install that never comes.

use crate::{
    EntryResponder, LogId, RaftLogStore, Snapshot, SnapshotData, SnapshotMeta, StateMachine,
    StoredMembership, TypeConfig, deferred,
};
use futures::future::BoxFuture;
use futures::{Stream, TryStreamExt};
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A [`StateMachine`] of any type.
pub struct Adapter {
    machine: Box<dyn DynMachine>,
    /// The log that holds the [deferred] commands.
    log: Option<RaftLogStore>,
    /// The last entry that openraft has delivered, by itself or in a snapshot.
    delivered: Option<LogId>,
    has_pending_install: bool,
    /// Set while openraft loads its state, which includes the position of the current snapshot.
    is_starting: Arc<AtomicBool>,
}

impl Adapter {
    /// Wraps `machine`. Its futures are compiled in the crate that calls this.
    pub fn new(machine: impl StateMachine) -> Adapter {
        Adapter {
            delivered: StateMachine::applied_state(&machine).0,
            machine: Box::new(machine),
            log: None,
            has_pending_install: false,
            is_starting: Arc::default(),
        }
    }

    pub(crate) fn for_replica(self, log: RaftLogStore, is_starting: Arc<AtomicBool>) -> Adapter {
        Adapter { log: Some(log), is_starting, ..self }
    }

    async fn finish_install(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.has_pending_install) {
            self.machine.finish_install().await?;
        }
        Ok(())
    }

    /// A snapshot of which openraft keeps only the position. It must not be sent.
    async fn compaction_point(&mut self) -> io::Result<Snapshot> {
        self.finish_install().await?;
        let mut snapshot = self.machine.snapshot().await?;
        snapshot.meta.last_log_id = snapshot.meta.last_log_id.min(self.delivered);
        Ok(snapshot)
    }
}

impl RaftStateMachine<TypeConfig> for Adapter {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Prebuilt;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok(self.machine.applied_state())
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder>> + Unpin + Send,
    {
        self.finish_install().await?;
        let entries = entries.inspect_ok(|(entry, _)| self.delivered = Some(entry.log_id));
        match &self.log {
            Some(log) => self.machine.apply(pin!(deferred::restore(entries, log))).await,
            None => self.machine.apply(pin!(entries)).await,
        }
    }

    /// A built snapshot only permits log compaction. Followers receive the one from `get_current_snapshot`.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Prebuilt> {
        if !self.machine.may_compact_log(force) {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Prebuilt {
        Prebuilt(Some(self.compaction_point().await))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        self.finish_install().await?;
        (self.delivered, self.has_pending_install) = (meta.last_log_id, true);
        self.machine.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.finish_install().await?;
        match self.machine.applied_state().0 {
            None => Ok(None),
            Some(_) if self.is_starting.load(Ordering::Relaxed) => {
                self.compaction_point().await.map(Some)
            }
            Some(_) => self.machine.snapshot().await.map(Some),
        }
    }
}

/// A snapshot builder whose snapshot is already taken.
pub struct Prebuilt(Option<io::Result<Snapshot>>);

impl RaftSnapshotBuilder<TypeConfig> for Prebuilt {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.0.take().ok_or_else(|| io::Error::other("a snapshot is built once"))?
    }
}

type Entries<'a> = Pin<&'a mut (dyn Stream<Item = io::Result<EntryResponder>> + Send + 'a)>;
type IoFuture<'a, T> = BoxFuture<'a, io::Result<T>>;

/// [`StateMachine`] as a trait object.
trait DynMachine: Send + Sync {
    fn applied_state(&self) -> (Option<LogId>, StoredMembership);
    fn apply<'a>(&'a mut self, entries: Entries<'a>) -> IoFuture<'a, ()>;
    fn may_compact_log(&self, force: bool) -> bool;
    fn snapshot(&self) -> IoFuture<'_, Snapshot>;
    fn install_snapshot<'a>(
        &'a mut self,
        meta: &'a SnapshotMeta,
        snapshot: SnapshotData,
    ) -> IoFuture<'a, ()>;
    fn finish_install(&mut self) -> IoFuture<'_, ()>;
}

impl<M: StateMachine> DynMachine for M {
    fn applied_state(&self) -> (Option<LogId>, StoredMembership) {
        StateMachine::applied_state(self)
    }

    fn apply<'a>(&'a mut self, entries: Entries<'a>) -> IoFuture<'a, ()> {
        Box::pin(StateMachine::apply(self, entries))
    }

    fn may_compact_log(&self, force: bool) -> bool {
        StateMachine::may_compact_log(self, force)
    }

    fn snapshot(&self) -> IoFuture<'_, Snapshot> {
        Box::pin(StateMachine::snapshot(self))
    }

    fn install_snapshot<'a>(
        &'a mut self,
        meta: &'a SnapshotMeta,
        snapshot: SnapshotData,
    ) -> IoFuture<'a, ()> {
        Box::pin(StateMachine::install_snapshot(self, meta, snapshot))
    }

    fn finish_install(&mut self) -> IoFuture<'_, ()> {
        Box::pin(StateMachine::finish_install(self))
    }
}
