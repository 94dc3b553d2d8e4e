//! Tracks whether a region has a leader with a quorum.
//!
//! A leader knows from its acknowledgements. A follower knows from the leader's requests, which carry the age of
//! the leader's last quorum contact, so it also detects a leader in a minority partition. openraft never makes an
//! isolated leader step down; this module keeps its callers from hanging.

use crate::config::LiveConfig;
use parking_lot::Mutex;
use rdb_raft::contacts::Contacts;
use rdb_raft::{QuorumView, RaftStatus};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The current destination of a region's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// This replica leads.
    Lead,
    /// Another replica leads.
    Follow(StoreId),
    /// No leader is known, but `quorum_timeout` has not passed yet.
    Wait,
    /// There has been no leader with a quorum for `quorum_timeout`.
    Lost,
}

/// Watches one region's quorum.
pub struct QuorumWatch {
    me: StoreId,
    region: RegionId,
    config: LiveConfig,
    status: RaftStatus,
    contacts: Arc<Contacts>,
    view: Arc<QuorumView>,
    /// The region's initial voters.
    founders: Vec<StoreId>,
    /// The last time that a leader is known to have had a quorum. Initially the start time.
    last_quorum_at: Mutex<Instant>,
    /// Whether a leader with a quorum has been seen since the start.
    has_seen_quorum: AtomicBool,
}

impl QuorumWatch {
    /// Creates the watch. The timeout for finding a leader starts now.
    pub fn new(
        me: StoreId,
        region: RegionId,
        config: LiveConfig,
        status: RaftStatus,
        contacts: Arc<Contacts>,
        view: Arc<QuorumView>,
        founders: Vec<StoreId>,
    ) -> QuorumWatch {
        QuorumWatch {
            me,
            region,
            config,
            status,
            contacts,
            view,
            founders,
            last_quorum_at: Mutex::new(Instant::now()),
            has_seen_quorum: AtomicBool::new(false),
        }
    }

    /// Records a request from the leader. `quorum_age` is the age of its last quorum acknowledgement when it sent the
    /// request. A leader that this store cannot call is of no use to its clients, and does not count.
    pub(crate) fn record_leader_contact(&self, leader: StoreId, quorum_age: Duration) {
        if let Some(at) = Instant::now().checked_sub(quorum_age)
            && !self.contacts.is_one_way(leader)
        {
            let mut last_quorum = self.last_quorum_at.lock();
            *last_quorum = last_quorum.max(at);
            self.has_seen_quorum.store(true, Ordering::Relaxed);
        }
    }

    /// How long ago a leader is known to have had a quorum.
    pub fn age(&self) -> Duration {
        let acked = self.status.quorum_age();
        let mut last_quorum = self.last_quorum_at.lock();
        if let Some(at) = acked.and_then(|age| Instant::now().checked_sub(age)) {
            *last_quorum = last_quorum.max(at);
            self.has_seen_quorum.store(true, Ordering::Relaxed);
        }
        last_quorum.elapsed()
    }

    fn timeout(&self) -> Duration {
        self.config.load().consistency.quorum_timeout
    }

    /// Whether there is a leader with a quorum, or was within `quorum_timeout`.
    pub fn available(&self) -> bool {
        self.age() < self.timeout()
    }

    /// Whether `quorum_timeout` is long enough for the slower heartbeats of a sleeping region.
    pub(super) fn allows_sleep(&self) -> bool {
        let config = self.config.load();
        config.consistency.quorum_timeout >= config.raft.election_max * 2
    }

    /// How long the quorum still counts as available if nothing more is heard.
    pub(crate) fn time_left(&self) -> Duration {
        self.timeout().saturating_sub(self.age())
    }

    /// Whether a leader with a quorum is available and has actually been seen since the start.
    pub fn confirmed(&self) -> bool {
        self.available() && self.has_seen_quorum.load(Ordering::Relaxed)
    }

    /// Returns where a request should go now.
    pub fn route(&self) -> Route {
        if !self.available() {
            return Route::Lost;
        }
        match self.leader() {
            Some(leader) if leader == self.me => Route::Lead,
            Some(leader) => Route::Follow(leader),
            None => Route::Wait,
        }
    }

    /// Estimates the network delay of a write from this store: the round trips to the leader and to the nearest quorum.
    /// A follower uses its own distances to the voters in place of the leader's.
    pub(crate) fn commit_round_trip(&self) -> Duration {
        let to = |store: StoreId| match store == self.me {
            true => Some(Duration::ZERO),
            false => self.contacts.round_trip(store),
        };
        let voters = self.voters();
        let majority = voters.len() / 2 + 1;
        let mut to_voters: Vec<Duration> = voters.into_iter().filter_map(to).collect();
        to_voters.sort();
        let to_quorum = to_voters.into_iter().take(majority).max();
        self.leader().and_then(to).unwrap_or_default() + to_quorum.unwrap_or_default()
    }

    /// The last known leader.
    pub fn leader(&self) -> Option<StoreId> {
        self.status.position().leader
    }

    /// Whether `store` was heard from too recently for its silence to have caused an election.
    pub(crate) fn is_responsive(&self, store: StoreId) -> bool {
        let raft = &self.config.load().raft;
        let wait = raft.election_min + raft.election_max;
        self.contacts.age(store).is_some_and(|age| age < wait)
    }

    /// Whether `store` has been silent for the shortest election timeout.
    pub(super) fn may_hang(&self, store: StoreId) -> bool {
        self.contacts.age(store).is_none_or(|age| age >= self.config.load().raft.election_min)
    }

    /// Whether this replica leads.
    pub fn is_leader(&self) -> bool {
        self.leader() == Some(self.me)
    }

    /// The voters, including this replica if it is one. Returns the initial voters until a membership is known.
    pub fn voters(&self) -> Vec<StoreId> {
        let voters = self.status.voters();
        if voters.is_empty() {
            return self.founders.clone();
        }
        voters
    }

    /// All replicas, including learners.
    pub fn replicas(&self) -> BTreeSet<StoreId> {
        self.status.replicas()
    }

    /// Returns the number of voters with recent contact, including this one, and the quorum size. Recent means half of
    /// `quorum_timeout`, so that the stores that caused a quorum loss are not counted when it is reported.
    pub(crate) fn reached_and_needed(&self) -> (u32, u32) {
        let (voters, recent_window) = (self.voters(), self.timeout() / 2);
        let reached = voters
            .iter()
            .filter(|store| {
                **store == self.me
                    || self.contacts.age(**store).is_some_and(|age| age < recent_window)
            })
            .count();
        (reached as u32, (voters.len() / 2 + 1) as u32)
    }

    /// Refreshes the quorum age that is sent to followers with every request.
    pub(crate) fn refresh_view(&self) {
        self.view.set(self.age().as_millis() as u64);
    }

    /// The `NO_QUORUM` error. `change` is `None` for a read. For a write it holds the outcome, and a name for the write
    /// if the message should state that outcome.
    pub fn lost(&self, change: Option<(Option<&str>, Outcome)>) -> Error {
        let (reached, needed) = self.reached_and_needed();
        let leader = self.leader().map_or_else(|| "none".to_owned(), |leader| leader.to_string());
        let region = self.region;
        let seconds = self.age().as_secs_f32();
        let tail = match change {
            Some((Some(what), outcome)) => format!("; {}", outcome.clause(what)),
            Some((None, _)) => String::new(),
            // The cluster metadata has no stale reads.
            None if region == RegionId::META => String::new(),
            None => "; stale reads of keys still work (consistency STALE, `flaredb get --stale`)"
                .to_owned(),
        };
        let no_leader_clause = if reached >= needed { ", but no leader" } else { "" };
        let message = format!(
            "region {region} has had no leader with a quorum for {seconds:.1} s: store {} reaches {reached} of {needed} needed replicas{no_leader_clause}{tail}. Check the stores and the network between them with `flaredb status`",
            self.me
        );
        let error = Error::new(Reason::NoQuorum, message)
            .with("region", region)
            .with("reached", reached)
            .with("needed", needed)
            .with("leader", leader);
        match change {
            Some((_, outcome)) => error.outcome(outcome),
            None => error,
        }
    }

    /// The error for a request that was forwarded to a store that does not lead.
    pub(crate) fn not_leader(&self) -> Error {
        let leader = self.leader();
        let address = leader.and_then(|leader| self.status.address(leader)).unwrap_or_default();
        Error::new(
            Reason::NotLeader,
            format!("store {} does not lead region {}", self.me, self.region),
        )
        .with("leader", leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string()))
        .with("leader_address", address)
        .with("region", self.region)
        .outcome(Outcome::NotApplied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use arc_swap::ArcSwap;

    #[tokio::test(start_paused = true)]
    async fn replica_without_a_membership_counts_the_initial_voters() {
        let store = |id| StoreId::new(id).unwrap();
        let status = RaftStatus::initial(store(2));
        let contacts = Arc::new(Contacts::new());
        let watch = QuorumWatch::new(
            store(2),
            RegionId(2),
            Arc::new(ArcSwap::from_pointee(Config::default())),
            status,
            contacts.clone(),
            Arc::new(QuorumView::default()),
            (1..=3).map(store).collect(),
        );
        let rejection = watch.lost(None);
        let counted = |error: &Error| {
            let field = |key| error.metadata[key].clone();
            (field("reached"), field("needed"))
        };
        assert_eq!(counted(&rejection), ("1".into(), "2".into()), "{rejection}");
        contacts.record_contact(store(3));
        assert_eq!(counted(&watch.lost(None)), ("2".into(), "2".into()));
    }

    #[tokio::test(start_paused = true)]
    async fn stale_reads_are_advised_only_for_data_regions() {
        let me = StoreId::new(1).unwrap();
        for (region, advised) in [(RegionId::META, false), (RegionId(2), true)] {
            let status = RaftStatus::initial(me);
            let watch = QuorumWatch::new(
                me,
                region,
                Arc::new(ArcSwap::from_pointee(Config::default())),
                status,
                Arc::new(Contacts::new()),
                Arc::new(QuorumView::default()),
                vec![me],
            );
            let text = watch.lost(None).message;
            assert_eq!(text.contains("flaredb get --stale"), advised, "{text}");
            assert_eq!(text.contains("stale"), advised, "{text}");
        }
    }
}
