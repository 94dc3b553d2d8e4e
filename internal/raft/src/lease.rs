//! Decides when a voter may vote, and when a leader may read without a round trip. Pure: times are arguments.
//!
//! A follower's [`Ballot`] promises the leader not to vote for another candidate for a while. The leader's [`Lease`] holds
//! while those promises make up a quorum, because no successor can be elected until then.
//!
//! ```text
//! leader     sent ├───────── 90% of the promise ───────┤
//! follower          received ├────────── promise ──────────┤ may vote
//! ```
//!
//! # Invariants
//!
//! - A replica that has begun to save a vote confirms no earlier leader, and its own lease is void.
//! - A promise is made only under a saved vote, so a replica that restarts knows that it may have made one.
//! - A leader ends its lease for the rest of its term before it announces a transfer. Only that announcement, or the
//!   leader's own candidacy, releases a promise early.
//! - The quorum is that of the current voters, not of those at the time of the promises.

use crate::is_quorum;
use rdb_proto::raft::Vote;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest promise. It is no setting, because a restarted replica must outwait the promises of its last run.
pub const MAX_PROMISE: Duration = Duration::from_millis(250);
/// A leader's clock may count this much less than a follower's, in percent.
pub const MAX_DRIFT_PERCENT: u32 = 10;

/// A replica's vote, and its promise to a leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Ballot {
    /// The latest vote, which may not be saved yet.
    vote: Vote,
    is_saved: bool,
    /// The leader's vote, and the end of the promise.
    promise: Option<(Vote, Duration)>,
    /// The leaders up to this term get no promises.
    released_term: u64,
}

impl Ballot {
    /// The ballot of a log that has saved `vote`.
    pub fn new(vote: Vote) -> Ballot {
        Ballot { vote, is_saved: true, promise: None, released_term: 0 }
    }

    /// Assumes that replica `me` made the longest promise just before it started.
    pub fn restart(&mut self, me: u64, now: Duration) {
        if self.vote.committed && self.vote.node != me {
            self.promise = Some((self.vote, now + MAX_PROMISE));
        }
    }

    /// The latest vote. No other store has seen a later one.
    pub fn vote(&self) -> Vote {
        self.vote
    }

    /// Records a new vote. It must be neither saved nor sent before [`Ballot::blocked_until`].
    pub fn begin(&mut self, vote: Vote) {
        (self.vote, self.is_saved) = (vote, false);
    }

    /// The end of the promise that the latest vote would break. Following an elected leader breaks none.
    pub fn blocked_until(&self) -> Option<Duration> {
        let (leader, until) = self.promise?;
        (!self.vote.committed && self.vote.node != leader.node).then_some(until)
    }

    /// Records that the latest vote is durable.
    pub fn saved(&mut self) {
        self.is_saved = true;
        self.promise.take_if(|(leader, _)| *leader != self.vote);
    }

    /// Confirms a leader, and promises it up to `wanted`. Returns the promise, or `None` if it is not this replica's leader.
    pub fn confirm(&mut self, leader: Vote, wanted: Duration, now: Duration) -> Option<Duration> {
        if !(self.is_saved && leader.committed && leader == self.vote) {
            return None;
        }
        if wanted.is_zero() || leader.term <= self.released_term {
            return Some(Duration::ZERO);
        }
        let length = wanted.min(MAX_PROMISE);
        let earlier = self.promise.map_or(Duration::ZERO, |(_, until)| until);
        self.promise = Some((leader, earlier.max(now + length)));
        Some(length)
    }

    /// Records that the leader of `term` has begun a transfer.
    pub fn release(&mut self, term: u64) {
        self.released_term = self.released_term.max(term);
        self.promise.take_if(|(leader, _)| leader.term <= term);
    }
}

/// The promises that a leader has received, with times on its own clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Lease {
    term: u64,
    expiries: BTreeMap<u64, Duration>,
    /// The leaders up to this term have no lease.
    ended_term: u64,
}

impl Lease {
    /// Records a follower's response to a request that the leader of `term` sent no earlier than `sent_at`.
    pub fn record(&mut self, term: u64, from: u64, sent_at: Duration, promise: Duration) {
        if term > self.term {
            (self.term, self.expiries) = (term, BTreeMap::new());
        }
        // Without a promise, the follower may have voted before `sent_at`, and a reader's time can be that old.
        if term == self.term && !promise.is_zero() {
            let expiry = self.expiries.entry(from).or_default();
            *expiry = (sent_at + promise * (100 - MAX_DRIFT_PERCENT) / 100).max(*expiry);
        }
    }

    /// Ends the lease for the rest of `term`.
    pub fn end(&mut self, term: u64) {
        self.ended_term = self.ended_term.max(term);
    }

    /// Whether no other leader can be elected before `at`, as long as `leader` keeps its own vote.
    pub fn holds(&self, leader: Vote, voters: &[BTreeSet<u64>], at: Duration) -> bool {
        let promised = self.expiries.iter().filter(|(_, expiry)| at < **expiry).map(|it| *it.0);
        leader.term == self.term
            && leader.term > self.ended_term
            && is_quorum(&promised.chain([leader.node]).collect(), voters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_without_a_promise_gives_no_lease_to_an_earlier_read() {
        let (leader, voters) = (Vote { term: 5, node: 1, committed: true }, [[1, 2, 3].into()]);
        let (mut lease, sent_at) = (Lease::default(), Duration::from_millis(10));
        lease.record(5, 2, sent_at, Duration::ZERO);
        assert!(!lease.holds(leader, &voters, sent_at / 2));
        lease.record(5, 2, sent_at, MAX_PROMISE);
        assert!(lease.holds(leader, &voters, sent_at / 2));
    }
}
