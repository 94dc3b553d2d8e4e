//! Confirms leadership with a round of heartbeats for each batch of reads.
//!
//! A round first asks only the followers that confirmed the last one. It asks the others if one of those fails or is late.
//!
//! # Invariants
//!
//! - A response counts only for the round in which its heartbeat was sent.
//! - Each follower has at most one heartbeat of a [`Followers`] in flight across all rounds, so they cannot
//!   pile up ahead of entries on a follower with a slow disk.

use crate::network::RegionNetwork;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use rdb_proto::raft::Vote;
use rdb_proto::raft::append_reply::Result as Answer;
use rdb_types::StoreId;
use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

/// The other followers are asked this long after the usual time of a round.
const HEDGE_DELAY: Duration = Duration::from_millis(3);
/// A round asks all followers at least this often, to find the fastest.
const SURVEY_INTERVAL: Duration = Duration::from_millis(100);

/// What a round must confirm.
#[derive(Clone, Copy)]
pub struct Round<'a> {
    /// The leader's vote.
    pub vote: Vote,
    /// It needs a quorum of each set. There are two during a membership change.
    pub voters: &'a [BTreeSet<u64>],
    /// The timeout of each heartbeat.
    pub timeout: Duration,
    /// The time on the clock of the leader's lease, if the round should renew that.
    pub lease_time: Option<Duration>,
}

/// A follower's response, and the round in which the heartbeat was sent.
struct HeartbeatResult {
    from: u64,
    round: u64,
    answer: Option<Answer>,
}

/// A leader's in-flight confirmation heartbeats, by follower.
pub struct Followers {
    network: RegionNetwork,
    round: u64,
    /// The followers with a heartbeat in flight. `responses` yields their responses.
    awaiting_response: BTreeSet<u64>,
    responses: FuturesUnordered<BoxFuture<'static, HeartbeatResult>>,
    /// The quorum of the last round that succeeded, including the leader.
    fastest: BTreeSet<u64>,
    /// The start and the duration of the last round that began by asking all followers.
    survey: Option<(Instant, Duration)>,
    /// It is kept between rounds, because postponing a timer is cheaper than starting one.
    hedge: Pin<Box<Sleep>>,
}

impl Followers {
    /// Creates a tracker with no heartbeats in flight.
    pub fn new(network: RegionNetwork) -> Followers {
        Followers {
            network,
            round: 0,
            awaiting_response: BTreeSet::new(),
            responses: FuturesUnordered::new(),
            fastest: BTreeSet::new(),
            survey: None,
            hedge: Box::pin(sleep(Duration::ZERO)),
        }
    }

    /// Confirms that the leader still has a quorum. The caller checks the leader's own vote.
    ///
    /// `true` means that there was no other leader when the call began. Returns `false` on a higher vote, or if too few
    /// followers respond in time.
    pub async fn confirm_leadership(&mut self, round: Round<'_>) -> bool {
        self.round += 1;
        let (me, began) = (round.vote.node, Instant::now());
        let all = || round.voters.iter().flatten().copied().filter(move |id| *id != me);
        let fastest = std::mem::take(&mut self.fastest);
        let usual_time = self
            .survey
            .filter(|(at, _)| began - *at < SURVEY_INTERVAL && is_quorum(&fastest, round.voters))
            .map(|(_, took)| took);
        let mut asks_all = usual_time.is_none();
        if let Some(usual_time) = usual_time {
            self.hedge.as_mut().reset(began + usual_time + HEDGE_DELAY);
        }
        let (mut asked, mut acknowledged) = (BTreeSet::new(), BTreeSet::from([me]));
        while !is_quorum(&acknowledged, round.voters) {
            // A follower that owes the response to an earlier round is asked once that has arrived.
            for id in all().filter(|id| asks_all || fastest.contains(id)) {
                if !asked.contains(&id) && self.awaiting_response.insert(id) {
                    asked.insert(id);
                    self.send_heartbeat(id, round);
                }
            }
            let result = tokio::select! {
                biased;
                result = self.responses.next() => result,
                () = &mut self.hedge, if !asks_all => {
                    asks_all = true;
                    continue;
                }
            };
            let Some(result) = result else { return false };
            self.awaiting_response.remove(&result.from);
            match result.answer {
                _ if result.round < self.round => {}
                Some(Answer::HigherVote) => return false,
                // A follower with a conflicting log still acknowledges the leader.
                Some(_) => _ = acknowledged.insert(result.from),
                None => asks_all = true,
            }
        }
        self.fastest = acknowledged;
        if usual_time.is_none() {
            self.survey = Some((began, began.elapsed()));
        }
        true
    }

    fn send_heartbeat(&mut self, from: u64, round: Round<'_>) {
        let number = self.round;
        let response = StoreId::new(from).map(|to| self.network.confirm(to, round));
        let result = async move {
            let answer = futures::future::OptionFuture::from(response).await.flatten();
            HeartbeatResult { from, round: number, answer }
        };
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

    /// Counts each store's calls, and answers them after its delay. A store without one is unreachable.
    #[derive(Default)]
    struct Stores {
        calls: Mutex<BTreeMap<u16, usize>>,
        delays: Mutex<BTreeMap<u16, Duration>>,
    }

    impl Transport for Stores {
        fn call(
            &self,
            to: StoreId,
            _lane: Lane,
            _region: RegionId,
            _request: peer_request::Body,
            _timeout: Duration,
        ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
            *self.calls.lock().entry(to.get()).or_default() += 1;
            let delay = self.delays.lock().get(&to.get()).map(|delay| sleep(*delay));
            async move {
                delay.ok_or(TransportError::Unreachable { to, why: String::new() })?.await;
                Ok(peer_response::Body::Append(AppendReply::default()))
            }
            .boxed()
        }
    }

    struct Leader(Followers, Arc<Stores>);

    impl Leader {
        fn with_delays(ms: [u64; 2]) -> Leader {
            let stores = Arc::new(Stores::default());
            stores.delays.lock().extend((2..).zip(ms.map(Duration::from_millis)));
            let (quorum, settings) = (Arc::new(QuorumView::new()), NetworkSettings::default());
            let network =
                RegionNetwork::new(RegionId(2), stores.clone(), quorum, settings, Arc::new(|_| ()));
            Leader(Followers::new(network), stores)
        }

        /// Returns the milliseconds of a round that succeeds.
        async fn confirm(&mut self, voters: &[u64]) -> Option<u128> {
            let round = Round {
                vote: Vote { term: 1, node: 1, committed: true },
                voters: &[voters.iter().copied().collect()],
                timeout: Duration::from_secs(1),
                lease_time: None,
            };
            let began = Instant::now();
            self.0.confirm_leadership(round).await.then(|| began.elapsed().as_millis())
        }

        fn calls(&self) -> Vec<usize> {
            self.1.calls.lock().values().copied().collect()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_follower_has_one_heartbeat_in_flight() {
        let mut leader = Leader::with_delays([0, 30_000]);
        for _ in 0..100 {
            assert!(leader.confirm(&[1, 2, 3]).await.is_some());
            sleep(SURVEY_INTERVAL).await;
        }
        assert_eq!(leader.calls(), [100, 1]);
        // A response to an earlier round does not count, so a new heartbeat is sent.
        assert!(leader.confirm(&[1, 3]).await >= Some(49_000));
        assert_eq!(leader.calls(), [100, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_ask_the_fastest_follower_and_now_and_then_all() {
        let mut leader = Leader::with_delays([2, 1]);
        for _ in 0..250 {
            assert_eq!(leader.confirm(&[1, 2, 3]).await, Some(1));
        }
        assert_eq!(leader.calls(), [3, 250]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_or_failed_follower_delays_only_one_round() {
        for (delay, slow_round_ms) in [(Some(Duration::from_secs(30)), 6), (None, 2)] {
            let mut leader = Leader::with_delays([2, 1]);
            leader.confirm(&[1, 2, 3]).await.unwrap();
            sleep(Duration::from_millis(5)).await;
            leader.1.delays.lock().remove(&3);
            leader.1.delays.lock().extend(delay.map(|delay| (3, delay)));
            assert_eq!(leader.confirm(&[1, 2, 3]).await, Some(slow_round_ms));
            assert_eq!(leader.confirm(&[1, 2, 3]).await, Some(2));
        }
        let mut leader = Leader::with_delays([2, 1]);
        leader.confirm(&[1, 2, 3]).await.unwrap();
        leader.1.delays.lock().clear();
        assert_eq!(leader.confirm(&[1, 2, 3]).await, None);
    }
}
