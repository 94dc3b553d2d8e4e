//! Holds requests while their namespace is being sealed, so that a healthy switch is only a pause.
//!
//! A held request stays on its caller's task, and wakes when this replica applies the entry that ends the seal.
//!
//! Invariant: a request is given up before its deadline, so that its caller learns that it was not applied.

use super::route::{Route, resolve_route};
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::NamespaceRow;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::NamespaceId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The time that is left to serve or reject a held request. The batch stream rounds timeouts up by as much as 100 ms.
const DEADLINE_MARGIN: Duration = Duration::from_millis(150);

tokio::task_local! {
    static ON_HOLD: Arc<Notify>;
}

/// Runs `work`, and notifies `listener` whenever a seal holds one of its requests.
pub(crate) async fn notify_on_hold<T>(listener: Arc<Notify>, work: impl Future<Output = T>) -> T {
    ON_HOLD.scope(listener, work).await
}

/// Notifies the listener of the enclosing [`notify_on_hold`], if there is one.
pub(crate) fn announce_hold() {
    let _ = ON_HOLD.try_with(|listener| listener.notify_one());
}

/// Why a hold ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    /// The route has changed. Resolve it again.
    Released,
    TimedOut,
    QuorumLost,
}

/// The time until which a request that arrives at `now` may be held.
pub(crate) fn hold_limit(now: Instant, deadline: Instant) -> Instant {
    let left = deadline.saturating_duration_since(now);
    now + (left - DEADLINE_MARGIN.min(left / 2))
}

/// The writes that a switch has rejected on a route.
pub(crate) struct Paused {
    pub(super) route: Route,
    /// The leader's epoch. A lagging replica must not accept the writes in an eventual period that has ended.
    pub(super) min_epoch: u64,
    pub(super) count: usize,
    pub(super) bytes: usize,
}

impl Paused {
    /// Waits for the next route. Returns false if the time is up, and the rejections stand.
    pub(crate) async fn hold(&self, row: &NamespaceRow, limit: Instant) -> Result<bool, Error> {
        let peer = &self.route.peer;
        let _permit = peer.held_writes().take_for(NamespaceId(row.id), self.count, self.bytes)?;
        match hold(&self.route, row, self.min_epoch, limit).await {
            Hold::QuorumLost => {
                Err(peer.quorum().lost(Some((Some("the write"), Outcome::NotApplied))))
            }
            ended => Ok(ended == Hold::Released),
        }
    }
}

/// Waits until this replica no longer serves the namespace on `route`, and has reached `min_epoch`.
pub(super) async fn hold(
    route: &Route,
    row: &NamespaceRow,
    min_epoch: u64,
    limit: Instant,
) -> Hold {
    let peer = &route.peer;
    announce_hold();
    let mut applied = peer.cell().subscribe();
    loop {
        let now = Instant::now();
        if now >= limit {
            return Hold::TimedOut;
        }
        let must_wait = |current: Route| {
            (current.mode, current.epoch) == (route.mode, route.epoch) || current.epoch < min_epoch
        };
        if !resolve_route(peer.clone(), row, 0).is_ok_and(must_wait) {
            return Hold::Released;
        }
        let quorum_left = peer.quorum().time_left();
        if quorum_left.is_zero() {
            return Hold::QuorumLost;
        }
        // The channel stays open, because `peer` owns its sender.
        let _ = timeout_at(now + quorum_left.min(limit - now), applied.changed())
            .during(Phase::Switch)
            .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_ends_before_the_deadline() {
        let (now, ms) = (Instant::now(), Duration::from_millis);
        for (timeout, held) in [(0, 0), (20, 10), (300, 150), (10_000, 9_850)] {
            assert_eq!(hold_limit(now, now + ms(timeout)), now + ms(held));
        }
        assert_eq!(hold_limit(now + ms(1), now), now + ms(1), "the deadline has passed");
    }
}
