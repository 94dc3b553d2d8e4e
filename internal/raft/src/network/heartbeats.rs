//! Sends a leader's periodic heartbeats to one follower.
//!
//! openraft sends one heartbeat at a time and waits for its response, so a slow link or a lost message
//! would let the leases expire. Here each call returns within one heartbeat interval. Its heartbeat
//! stays in flight, and a late response is reported as the response to the current heartbeat.
//!
//! That overstates how recently the follower acknowledged the leader, by at most
//! [`ElectionTimers::response_timeout`]. Only availability depends on that time: reads confirm
//! leadership with [`Followers`](crate::Followers), and heartbeats commit nothing.
//!
//! # Invariants
//!
//! - A response is reported at most once, and only for a heartbeat with the same vote.
//! - A heartbeat that is answered promptly gets its own response.

use super::{Outbound, RpcError, unreachable_error};
use crate::TypeConfig;
use crate::settings::ElectionTimers;
use crate::transport::Lane;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use rdb_types::StoreId;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

type Response = Result<AppendResult<TypeConfig>, RpcError>;

/// The heartbeats in flight to one follower. openraft creates one for each term of leadership.
pub(super) struct Heartbeats {
    elected_at: Instant,
    sent_at: Option<Instant>,
    /// The number of the latest heartbeat.
    latest: u64,
    /// Each yields its number, when it was sent and its response.
    in_flight: FuturesUnordered<BoxFuture<'static, (u64, Instant, Response)>>,
}

impl Heartbeats {
    pub(super) fn new() -> Heartbeats {
        Heartbeats {
            elected_at: Instant::now(),
            sent_at: None,
            latest: 0,
            in_flight: FuturesUnordered::new(),
        }
    }

    /// Sends a heartbeat and waits up to `interval` for its response. After half of that, the response
    /// to an earlier heartbeat will do.
    pub(super) async fn send(
        &mut self,
        outbound: &Outbound,
        to: StoreId,
        heartbeat: &AppendEntriesRequest<TypeConfig>,
        interval: Duration,
    ) -> Response {
        let (timers, now) = (outbound.settings.election, Instant::now());
        if self.sent_at.is_some_and(|at| now - at < outbound.quorum.min_heartbeat_interval(to)) {
            return Err(unreachable_error("this learner needs no heartbeat yet"));
        }
        self.sent_at = Some(now);
        let timeout = timers.response_timeout();
        self.latest += 1;
        let own_number = self.latest;
        let quorum_age = Duration::from_millis(outbound.quorum.quorum_age_ms());
        if !is_silent(timers, quorum_age.min(now - self.elected_at)) {
            let response = outbound.append(to, Lane::Control, heartbeat, None, timeout);
            let response = response.map(move |response| (own_number, now, response));
            self.in_flight.push(response.boxed());
        }
        let mut late = None;
        loop {
            let next = self.in_flight.next();
            let next = match late {
                None => timeout_at(now + interval, next)
                    .await
                    .map_err(|_| unreachable_error("the heartbeat is still in flight"))?,
                Some(_) => timeout_at(now + interval / 2, next).await.unwrap_or(None),
            };
            match next {
                Some((number, _, response)) if number == own_number => {
                    self.in_flight.clear();
                    return response;
                }
                // openraft would attribute the conflict to the current heartbeat's log position.
                Some((_, _, Ok(Err(AppendError::Conflict { .. })))) => {}
                Some((_, sent, Ok(result))) if sent.elapsed() < timeout => late = Some(result),
                Some(_) => {}
                None => {
                    return late.ok_or_else(|| {
                        unreachable_error("heartbeats are suspended: no quorum has responded")
                    });
                }
            }
        }
    }
}

/// Whether a leader that has had no quorum for `quorum_age` withholds its heartbeats.
///
/// A leader that can send but not receive would otherwise keep its followers from electing another
/// one. It alternates between silence that is long enough for an election and probing. openraft's
/// `quorum_loss_probe_interval` does the same, but starts as soon as the lease expires, which turns
/// a pause of `election_max` into an election.
fn is_silent(timers: ElectionTimers, quorum_age: Duration) -> bool {
    let wait = timers.wait();
    quorum_age
        .checked_sub(*wait.start())
        .is_some_and(|lost| (lost.as_millis() / wait.end().as_millis().max(1)).is_multiple_of(2))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RaftSettings;

    #[test]
    fn a_leader_without_a_quorum_alternates_between_silence_and_probing() {
        let timers = RaftSettings::default().election_timers();
        for (age_ms, silent) in
            [(0, false), (449, false), (450, true), (1049, true), (1050, false), (1650, true)]
        {
            let age = Duration::from_millis(age_ms);
            assert_eq!(is_silent(timers, age), silent, "{age:?}");
        }
    }
}
