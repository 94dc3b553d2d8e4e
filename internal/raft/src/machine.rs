//! The interface between Raft and the state that it replicates.
//!
//! A [`StateMachine`] is durable, so its current state is always its newest snapshot. Taking a snapshot only freezes
//! a view, and no snapshot file is kept.

use crate::{EntryResponder, LogId, Snapshot, SnapshotData, SnapshotMeta, StoredMembership};
use futures::Stream;
use std::io;

/// Replicated state. An error from any method stops the replica.
pub trait StateMachine: Send + Sync + 'static {
    /// The last applied entry, and the membership at that entry.
    fn applied_state(&self) -> (Option<LogId>, StoredMembership);

    /// Applies committed entries in order and answers their proposers. The machine may jump ahead by fetching a
    /// snapshot, and must then skip the entries that it covers.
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
