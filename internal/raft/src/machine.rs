//! The interface between Raft and the state that it replicates.
//!
//! A [`StateMachine`] is durable, so its current state is always its newest snapshot. Taking a snapshot only freezes
//! a view, and no snapshot file is kept.

use crate::{
    EntryResponder, LogId, Snapshot, SnapshotData, SnapshotMeta, StoredMembership, TypeConfig,
};
use futures::Stream;
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use std::io;

/// Replicated state. An error from any method stops the replica.
pub trait StateMachine: Send + Sync + 'static {
    /// The last applied entry, and the membership at that entry.
    fn applied_state(&self) -> (Option<LogId>, StoredMembership);

    /// Applies committed entries in order and answers their proposers.
    fn apply(
        &mut self,
        entries: impl Stream<Item = io::Result<EntryResponder>> + Unpin + Send,
    ) -> impl Future<Output = io::Result<()>> + Send;

    /// Whether applied entries may be purged from the log now. Must be true when `force` is.
    fn may_compact_log(&self, force: bool) -> bool;

    /// Freezes the current state.
    fn snapshot(&self) -> impl Future<Output = io::Result<Snapshot>> + Send;

    /// Durably accepts the leader's snapshot as the new state. The replica cannot vote until this returns, so slow work
    /// belongs in [`StateMachine::finish_install`].
    fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> impl Future<Output = io::Result<()>> + Send;

    /// Completes the install of an accepted snapshot, if there is one. Called before any other use of the state.
    fn finish_install(&mut self) -> impl Future<Output = io::Result<()>> + Send {
        std::future::ready(Ok(()))
    }
}

/// Presents a [`StateMachine`] to openraft.
pub struct Adapter<M>(pub M);

impl<M: StateMachine> RaftStateMachine<TypeConfig> for Adapter<M> {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Prebuilt;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok(self.0.applied_state())
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder>> + Unpin + Send,
    {
        self.0.finish_install().await?;
        self.0.apply(entries).await
    }

    /// A built snapshot only permits log compaction. Followers receive the one from `get_current_snapshot`.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Prebuilt> {
        if !self.0.may_compact_log(force) {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Prebuilt {
        Prebuilt(Some(match self.0.finish_install().await {
            Ok(()) => self.0.snapshot().await,
            Err(error) => Err(error),
        }))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        self.0.finish_install().await?;
        self.0.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.0.finish_install().await?;
        match self.0.applied_state().0 {
            Some(_) => self.0.snapshot().await.map(Some),
            None => Ok(None),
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
