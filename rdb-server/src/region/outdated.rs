//! Keeps a replica that has missed a mode switch from serving.
//!
//! An eventual replica needs no quorum, so its own log may never tell it that its epoch has ended. A store has two other
//! sources: the namespace's row, and the replies of the replicas that it forwards to.
//!
//! Invariant: a request is never served in an older epoch than its store knew when it arrived. Epochs only grow, so one
//! check before the request is enough.

use super::Region;
use super::read::Waits;
use super::route::resolve_route;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::kv::Mode;
use rdb_proto::raft::NamespaceRow;
use rdb_region::switching::has_missed_switch;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{NamespaceId, Reason};
use tokio::time::{Instant, timeout_at};

impl Region {
    /// Whether this replica is behind the row, or below `min_epoch`.
    pub(crate) fn is_outdated(&self, row: &NamespaceRow, min_epoch: u64) -> bool {
        // A namespace that is not installed yet is in its first epoch.
        let is_later_epoch = min_epoch > row.first_epoch.max(1);
        (row.settled_attempt > 0 || is_later_epoch)
            && self.peer.cell().with(|summary| {
                let state = summary.namespaces.get(&NamespaceId(row.id));
                has_missed_switch(row, state)
                    || (is_later_epoch && state.is_none_or(|it| it.epoch.0 < min_epoch))
            })
    }

    /// Waits until this replica is not [outdated](Region::is_outdated). The wait is brief if the request can be forwarded.
    pub(crate) async fn await_known_epoch(
        &self,
        row: &NamespaceRow,
        min_epoch: u64,
        waits: &Waits,
    ) -> Result<(), Error> {
        if !self.is_outdated(row, min_epoch) {
            return Ok(());
        }
        let (peer, is_placed) = (&self.peer, row.region_id != 0);
        let limit = if is_placed { waits.epoch_deadline } else { waits.hold_limit };
        let mut applied = peer.cell().subscribe();
        while self.is_outdated(row, min_epoch) {
            self.check_serving(is_placed)?;
            resolve_route(peer.clone(), row, 0)?;
            let now = Instant::now();
            let left = peer.quorum().time_left().min(limit.saturating_duration_since(now));
            if left.is_zero() {
                return Err(self.outdated_error(row));
            }
            // The channel stays open, because `peer` owns its sender.
            let _ = Box::pin(timeout_at(now + left, applied.changed()).during(Phase::Switch)).await;
        }
        Ok(())
    }

    fn outdated_error(&self, row: &NamespaceRow) -> Error {
        let (quorum, region) = (self.peer.quorum(), self.peer.home());
        let error = if row.mode() == Mode::Strong && !quorum.available() {
            quorum.lost(Some((None, Outcome::NotApplied)))
        } else if row.region_id != 0 {
            Error::moved(region)
        } else {
            Error::new(Reason::StaleReplica, "ask another store").with("region", region)
        };
        let message = format!(
            "store {} has not applied the last mode switch of namespace {:?}: {}",
            self.peer.store_id(),
            row.name,
            error.message
        );
        Error { message, ..error }.outcome(Outcome::NotApplied)
    }
}
