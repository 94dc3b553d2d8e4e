//! A replica's part in membership changes. [`crate::store`] decides which change to make.

use super::Peer;
use rdb_raft::{LogId, MemberChange};
use rdb_region::layout::eventual as layout;
use rdb_runtime::error::Error;
use rdb_storage::Family;
use rdb_types::{NamespaceId, StoreId};
use std::collections::BTreeMap;

/// A learner that lacks more entries than this is catching up.
const CATCHING_UP_ENTRIES: u64 = 16;

impl Peer {
    /// Commits a change of the Raft group. See [`rdb_raft::Replica::change_members`].
    pub(crate) async fn change_members(
        &self,
        change: MemberChange,
        after: Option<LogId>,
    ) -> Result<(), Error> {
        self.raft.change_members(change, after).await
    }

    /// Starts the first election of a new region, unless it has had one.
    pub(crate) async fn campaign(&self) {
        if self.quorum.leader().is_none() {
            self.raft.campaign().await;
        }
    }

    /// Whether this replica is leaving its region, and so accepts no eventual writes.
    pub(crate) fn is_retired(&self) -> bool {
        self.cell.with(|summary| summary.retired.contains(&self.me))
    }

    /// Fails with [`Error::moved`] if this replica has handed the namespace to a child, or is being deleted. What was read
    /// before a successful check was this replica's.
    pub fn check_holds(&self, namespace: NamespaceId) -> Result<(), Error> {
        match self.cell.with(|it| it.is_closed || it.splits.contains_key(&namespace)) {
            true => Err(Error::moved(self.home())),
            false => Ok(()),
        }
    }

    /// Stops the replica for good, and waits until it writes nothing more.
    pub(crate) async fn close(&self) {
        self.cell.close().await;
        self.shutdown().await;
        self.cell.stopped().await;
    }

    /// Publishes what membership changes are waiting for, in this replica's report.
    pub(crate) fn set_member_waits(&self, waits: BTreeMap<StoreId, String>) {
        *self.member_waits.lock() = waits;
    }

    /// Whether this replica is installing a snapshot or waiting for one.
    pub(crate) fn is_resyncing(&self) -> bool {
        self.begin_read().is_err() || self.cell.with(|summary| summary.resync_reason.is_some())
    }

    /// Whether this replica is retired and holds quarantined writes that it has not put into the Raft log.
    pub(super) fn has_unreported_writes(&self) -> bool {
        let namespaces: Vec<NamespaceId> = self.cell.with(|summary| {
            let namespaces = summary.namespaces.keys().copied();
            namespaces.filter(|_| summary.retired.contains(&self.me)).collect()
        });
        namespaces.into_iter().any(|namespace| {
            let rows = layout::all_unreported(self.home(), namespace);
            self.engine.scan(Family::Conflicts, &rows, false).next().is_some()
        })
    }

    /// On a leader, keeps the log for a learner that is catching up, which would otherwise need a second snapshot.
    pub(super) fn keep_log_for_learners(&self) {
        let (voters, applied) = (self.quorum.voters(), self.cell.applied_index());
        let is_catching_up = |(store, matched): &(StoreId, Option<u64>)| {
            let is_behind = matched.is_none_or(|matched| matched + CATCHING_UP_ENTRIES < applied);
            is_behind && !voters.contains(store) && !self.is_silent(*store)
        };
        if self.raft.status().followers().iter().any(is_catching_up) {
            // Recording an instant snapshot transfer retains the log for a few more seconds.
            self.snapshots_in_flight.begin().record_installed();
        }
    }
}
