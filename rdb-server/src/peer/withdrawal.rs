//! A replica's part when a store's disk is [slow](rdb_runtime::disk_health): whether it may lead, and the end of the
//! requests in flight.
//!
//! Invariant: the replica keeps its vote and its log, so no guarantee depends on any of this.

use super::Peer;
use rdb_runtime::disk_health::{DiskState, TICK, rejection};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, RegionId};
use std::pin::Pin;

impl Peer {
    /// Whether this store has withdrawn, and the stores with fast disks can elect a leader by themselves.
    pub(crate) fn yields_to_faster_disks(&self) -> bool {
        self.disk_health.withdrawn().is_some_and(|state| {
            let voters = self.quorum.voters();
            voters.iter().filter(|it| state.substitutes.contains(it)).count() * 2 > voters.len()
        })
    }

    /// Gives Raft time for a slow disk. Interrupts the requests that wait here, if the other replicas can serve them.
    pub(crate) fn follow_disk(&self, disk: &DiskState) {
        self.inbound.answer_heartbeats_early(!disk.is_hung && !self.disk_levels.stalled());
        let is_lagging = disk.delay > TICK && !disk.is_hung;
        self.view.set_disk_delay(disk.delay * u32::from(is_lagging));
        if disk.is_grace_over() && self.id() != RegionId::META && self.yields_to_faster_disks() {
            self.interrupted.notify_waiters();
        }
    }

    /// Runs a request until [`Peer::follow_disk`] interrupts it, and then fails it for `reason`.
    pub(super) async fn unless_interrupted<T>(
        &self,
        reason: Reason,
        request: Pin<&mut impl Future<Output = Result<T, Error>>>,
    ) -> Result<T, Error> {
        tokio::select! {
            biased;
            result = request => return result,
            () = self.interrupted.notified() => {}
        }
        if reason == Reason::NotReady {
            return Err(rejection(self.me).without_outcome());
        }
        let (me, clause) = (self.me, Outcome::Unknown.clause("the write"));
        let text = format!("store {me} has stopped waiting for its slow or hung disk; {clause}");
        Err(Error::new(reason, text).outcome(Outcome::Unknown))
    }
}
