//! Confirms leadership with a round of heartbeats for each batch of reads.
//!
//! # Invariants
//!
//! - A response counts only for the round in which its heartbeat was sent.
//! - Each follower has at most one heartbeat of a [`Followers`] in flight across all rounds, so they cannot
//!   pile up ahead of entries on a follower with a slow disk.

use crate::network::{RegionNetwork, RpcError};
use crate::{TypeConfig, Vote};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use rdb_types::StoreId;
use std::collections::BTreeSet;
use std::time::Duration;

/// A follower's response, and the round in which the heartbeat was sent.
struct HeartbeatResult {
    from: u64,
    round: u64,
    response: Result<AppendResult<TypeConfig>, RpcError>,
}

/// A leader's in-flight confirmation heartbeats, by follower.
pub struct Followers {
    network: RegionNetwork,
    round: u64,
    /// The followers with a heartbeat in flight. `responses` yields their responses.
    awaiting_response: BTreeSet<u64>,
    responses: FuturesUnordered<BoxFuture<'static, HeartbeatResult>>,
}

impl Followers {
    /// Creates a tracker with no heartbeats in flight.
    pub fn new(network: RegionNetwork) -> Followers {
        Followers {
            network,
            round: 0,
            awaiting_response: BTreeSet::new(),
            responses: FuturesUnordered::new(),
        }
    }

    /// Confirms that `me`, the leader with `vote`, still has a quorum of each set in `voters` (two sets during a
    /// membership change).
    ///
    /// `true` means that there was no other leader when the call began. Returns `false` on a higher vote, or if too few
    /// followers respond within `timeout`.
    pub async fn confirm_leadership(
        &mut self,
        me: u64,
        vote: Vote,
        voters: &[BTreeSet<u64>],
        timeout: Duration,
    ) -> bool {
        self.round += 1;
        let heartbeat = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            leader_commit: None,
            entries: Vec::new(),
        };
        let follower_ids: BTreeSet<u64> = voters.iter().flatten().copied().collect();
        let follower_ids: BTreeSet<u64> = follower_ids.into_iter().filter(|id| *id != me).collect();
        for id in &follower_ids {
            self.send_heartbeat(*id, &heartbeat, timeout);
        }
        let mut acknowledged = BTreeSet::from([me]);
        while !is_quorum(&acknowledged, voters) {
            let Some(result) = self.responses.next().await else {
                return false;
            };
            self.awaiting_response.remove(&result.from);
            if result.round < self.round {
                // The old heartbeat is answered, so this round's can be sent now.
                if follower_ids.contains(&result.from) {
                    self.send_heartbeat(result.from, &heartbeat, timeout);
                }
                continue;
            }
            match result.response {
                // A follower with a conflicting log still acknowledges the leader.
                Ok(Ok(_) | Err(AppendError::Conflict { .. })) => {
                    acknowledged.insert(result.from);
                }
                Ok(Err(AppendError::HigherVote(_))) => return false,
                Err(_) => {}
            }
        }
        true
    }

    fn send_heartbeat(
        &mut self,
        id: u64,
        heartbeat: &AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) {
        let Some(to) = StoreId::new(id) else { return };
        if !self.awaiting_response.insert(id) {
            return;
        }
        let round = self.round;
        let response = self.network.heartbeat(to, heartbeat, timeout);
        let result = response.map(move |response| HeartbeatResult { from: id, round, response });
        self.responses.push(result.boxed());
    }
}

/// Whether `acknowledged` has a majority of each set of voters.
pub fn is_quorum(acknowledged: &BTreeSet<u64>, voters: &[BTreeSet<u64>]) -> bool {
    let has_majority = |voter_set: &BTreeSet<u64>| {
        2 * voter_set.intersection(acknowledged).count() > voter_set.len()
    };
    voters.iter().all(has_majority)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::{Lane, Transport, TransportError};
    use crate::{NetworkSettings, QuorumView};
    use parking_lot::Mutex;
    use rdb_proto::raft::{AppendReply, peer_request, peer_response};
    use rdb_types::RegionId;
    use std::collections::BTreeMap;
    use std::sync::Arc;

    /// Store 2 responds immediately, and store 3 after 30 s.
    #[derive(Default)]
    struct OneIsSlow(Mutex<BTreeMap<StoreId, usize>>);

    impl Transport for OneIsSlow {
        fn call(
            &self,
            to: StoreId,
            _lane: Lane,
            _region: RegionId,
            _request: peer_request::Body,
            _timeout: Duration,
        ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
            *self.0.lock().entry(to).or_default() += 1;
            let pause = Duration::from_secs(if to.get() == 3 { 30 } else { 0 });
            async move {
                tokio::time::sleep(pause).await;
                Ok(peer_response::Body::Append(AppendReply::default()))
            }
            .boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_follower_has_one_heartbeat_in_flight() {
        let transport = Arc::new(OneIsSlow::default());
        let (quorum, settings) = (Arc::new(QuorumView::new()), NetworkSettings::default());
        let network =
            RegionNetwork::new(RegionId(2), transport.clone(), quorum, settings, Arc::new(|_| ()));
        let calls_to = |id| transport.0.lock()[&StoreId::new(id).unwrap()];
        let (vote, timeout) = (Vote::new_committed(1, 1), Duration::from_secs(1));
        let mut followers = Followers::new(network);
        for _ in 0..100 {
            let voters = [BTreeSet::from([1, 2, 3])];
            assert!(followers.confirm_leadership(1, vote, &voters, timeout).await);
        }
        assert_eq!((calls_to(2), calls_to(3)), (100, 1));
        // A response to an earlier round does not count, so a new heartbeat is sent.
        let needs_slow_store = [BTreeSet::from([1, 3])];
        let began = tokio::time::Instant::now();
        assert!(followers.confirm_leadership(1, vote, &needs_slow_store, timeout).await);
        assert_eq!(calls_to(3), 2);
        assert!(began.elapsed() >= Duration::from_secs(59));
    }
}
