//! The heartbeats between stores: one message to each other store for all idle regions that this store leads.
//!
//! Each message lists its regions in full, so a store that restarts, or a leader that
//! wakes, only has to leave a region out. See [`rdb_raft::sleep`].
//!
//! Invariant: a heartbeat is built after the reply whose clock it echoes. A follower can therefore bound its age, however
//! long it was delayed.

use super::PeerManager;
use crate::peer::Peer;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use rand::RngExt;
use rdb_proto::raft::{
    IdleRegion, StoreHeartbeat, StoreHeartbeatReply, peer_request, peer_response,
};
use rdb_raft::sleep::Offer;
use rdb_raft::transport::Lane;
use rdb_runtime::tasks;
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

/// A learner of the meta region gets this many heartbeats per `quorum_timeout`.
const LEARNER_HEARTBEATS: u32 = 4;

/// A monotonic clock with a random origin, so that a reading from before a restart is not valid.
pub(super) struct EchoClock {
    started: Instant,
    origin: u64,
}

impl EchoClock {
    fn read(&self, now: Instant) -> u64 {
        self.origin.wrapping_add((now - self.started).as_millis() as u64)
    }

    /// The earliest time at which this clock can have shown `reading`.
    fn time_of(&self, reading: u64, now: Instant) -> Option<Instant> {
        let elapsed = Duration::from_millis(reading.wrapping_sub(self.origin));
        self.started.checked_add(elapsed).filter(|at| *at <= now)
    }
}

impl PeerManager {
    /// Sends heartbeats, and wakes the replicas that miss theirs. Never returns while the meta region is open.
    pub(crate) async fn send_heartbeats(self: Arc<Self>) {
        let Some(meta) = self.peer(RegionId::META) else { return };
        let (started, origin) = (Instant::now(), tasks::random().random());
        self.echo_clock.get_or_init(|| EchoClock { started, origin });
        let mut rounds = tokio::time::interval(self.context.raft.store_heartbeat());
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut echoes, mut in_flight) = (BTreeMap::new(), FuturesUnordered::new());
        loop {
            tokio::select! {
                biased;
                Some(echo) = in_flight.next() => echoes.extend(echo),
                _ = rounds.tick() => {
                    let quorum_timeout = self.context.config.load().consistency.quorum_timeout;
                    meta.slow_down_learners(quorum_timeout / LEARNER_HEARTBEATS);
                    for (to, offers) in self.offers() {
                        in_flight.push(self.send_heartbeat(to, offers, echoes.get(&to).copied()));
                    }
                }
            }
        }
    }

    /// Polls the data replicas, and groups the leaders' offers by recipient.
    fn offers(&self) -> BTreeMap<StoreId, Vec<(Arc<Peer>, Offer)>> {
        let mut offers: BTreeMap<StoreId, Vec<_>> = BTreeMap::new();
        for peer in self.peers().into_iter().filter(|peer| peer.id() != RegionId::META) {
            let Some(offer) = peer.poll_sleep() else { continue };
            for to in offer.replicas.iter().filter(|to| **to != self.context.me) {
                offers.entry(*to).or_default().push((peer.clone(), offer.clone()));
            }
        }
        offers
    }

    /// Sends one heartbeat. The future records the response, and yields the recipient's clock.
    fn send_heartbeat(
        &self,
        to: StoreId,
        offers: Vec<(Arc<Peer>, Offer)>,
        echo: Option<u64>,
    ) -> BoxFuture<'static, Option<(StoreId, u64)>> {
        let sent_at = Instant::now();
        let regions = offers.iter().map(|(peer, Offer { mark, confirmed_at, .. })| IdleRegion {
            region_id: peer.id().0,
            term: mark.term,
            index: mark.index,
            quorum_age_ms: confirmed_at.map(|at| (sent_at - at).as_millis() as u64 + 1),
        });
        let request =
            peer_request::Body::StoreHeartbeat(StoreHeartbeat { regions: regions.collect(), echo });
        let timeout = self.context.raft.election_max * 2;
        let call = self.context.transport.call(to, Lane::Control, RegionId(0), request, timeout);
        Box::pin(async move {
            let Ok(peer_response::Body::StoreHeartbeat(reply)) = call.await else { return None };
            let declined = BTreeSet::from_iter(reply.declined);
            for (peer, offer) in offers {
                peer.record_answer(to, offer.mark, sent_at, !declined.contains(&peer.id().0));
            }
            Some((to, reply.clock))
        })
    }

    /// Answers another store's heartbeat. No replica sleeps before [`PeerManager::send_heartbeats`] can wake it.
    pub(super) fn answer_heartbeat(
        &self,
        from: StoreId,
        heartbeat: &StoreHeartbeat,
    ) -> StoreHeartbeatReply {
        let (clock, now) = (self.echo_clock.get(), Instant::now());
        let built_after = heartbeat.echo.and_then(|echo| clock?.time_of(echo, now));
        let accepts = |idle: &IdleRegion| {
            let peer = clock.and_then(|_| self.peer(RegionId(idle.region_id)));
            peer.is_some_and(|peer| peer.answer_heartbeat(from, idle, built_after))
        };
        let declined = heartbeat.regions.iter().filter(|idle| !accepts(idle));
        StoreHeartbeatReply {
            declined: self.context.tasks.within(|| declined.map(|idle| idle.region_id).collect()),
            clock: clock.map_or(0, |clock| clock.read(now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_echo_is_never_later_than_its_reading_and_ends_with_the_process() {
        let started = Instant::now();
        let (read_at, now) =
            (started + Duration::from_micros(2500), started + Duration::from_secs(60));
        let clock = EchoClock { started, origin: u64::MAX };
        let echo = clock.read(read_at);
        assert_eq!(clock.time_of(echo, now), Some(started + Duration::from_millis(2)));
        assert_eq!(EchoClock { started, origin: 1 << 40 }.time_of(echo, now), None);
        assert_eq!(clock.time_of(clock.read(now), read_at), None);
    }
}
