//! Decides when a replica sleeps and wakes. Pure: the time and the election timeout are arguments.
//!
//! ```text
//! leader:    awake ──idle──> offering <──declined── asleep
//!                                └──a quorum accepts, and nobody declines──^
//! follower:  awake ──idle, and offered its own mark──> asleep
//! ```
//!
//! Any use, or a new mark, wakes either. A leader also wakes when its quorum is silent, and a follower when its leader is.
//!
//! Invariant: a silent replica never keeps a leader awake, unless the quorum needs it.

use crate::settings::ElectionTimers;
use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The idle time after which a leader offers to sleep, unless elections are slower.
const MIN_IDLE: Duration = Duration::from_secs(2);

/// The position of a replica that has applied its whole log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The current term.
    pub term: u64,
    /// The leader of that term.
    pub leader: StoreId,
    /// The last entry.
    pub index: u64,
}

/// A leader's part of a store heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The leader's position.
    pub mark: Mark,
    /// The region's voters and learners, including the leader.
    pub replicas: Arc<[StoreId]>,
    /// The send time of the last heartbeat that a quorum accepted.
    pub confirmed_at: Option<Instant>,
}

/// The members of a region.
pub(super) struct Group {
    pub(super) voters: Vec<StoreId>,
    pub(super) replicas: Arc<[StoreId]>,
}

pub(super) struct State {
    timers: ElectionTimers,
    mark: Option<Mark>,
    idle_since: Instant,
    phase: Phase,
    /// It outlasts the phase, as a Raft lease outlasts the last heartbeat.
    lease: Option<Lease>,
}

enum Phase {
    Awake,
    Leading(Leading),
    Following,
}

struct Leading {
    group: Group,
    offered_at: Instant,
    /// Initially the time of the offer, so that every replica has time to decline.
    declined_at: Instant,
    /// The send time of the last heartbeat that each replica accepted.
    accepted: BTreeMap<StoreId, Instant>,
    is_asleep: bool,
}

/// The last store heartbeat that a follower received, or that a quorum accepted from a leader.
#[derive(Clone, Copy)]
struct Lease {
    term: u64,
    renewed_at: Instant,
    /// Zero for a leader.
    election_timeout: Duration,
}

impl Leading {
    fn confirmed_at(&self, me: StoreId, now: Instant) -> Option<Instant> {
        let voters = self.group.voters.iter();
        let at = |id: &StoreId| if *id == me { Some(now) } else { self.accepted.get(id).copied() };
        let mut times: Vec<Option<Instant>> = voters.map(at).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        *times.get(times.len() / 2)?
    }
}

impl State {
    pub(super) fn new(timers: ElectionTimers, now: Instant) -> State {
        State { timers, mark: None, idle_since: now, phase: Phase::Awake, lease: None }
    }

    fn idle_time(&self) -> Duration {
        MIN_IDLE.max(*self.timers.wait().end() * 2)
    }

    pub(super) fn wake(&mut self, now: Instant) {
        (self.phase, self.idle_since) = (Phase::Awake, now);
    }

    /// Records the replica's position, which is `None` while it has work to do.
    pub(super) fn observe(&mut self, mark: Option<Mark>, now: Instant) {
        if mark.is_none() || mark != self.mark {
            self.mark = mark;
            self.wake(now);
        }
    }

    /// Checks the timeouts. `led_group` returns the members if this replica leads and has a quorum.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        led_group: impl FnOnce() -> Option<Group>,
    ) -> Option<Offer> {
        let mark = self.mark?;
        match self.phase {
            Phase::Following if !self.has_lease(now) => self.wake(now),
            Phase::Awake if now - self.idle_since >= self.idle_time() => {
                self.phase = Phase::Leading(Leading {
                    group: led_group()?,
                    offered_at: now,
                    declined_at: now,
                    accepted: BTreeMap::new(),
                    is_asleep: false,
                });
            }
            _ => {}
        }
        let Phase::Leading(leading) = &mut self.phase else { return None };
        let (confirmed_at, timeout) =
            (leading.confirmed_at(mark.leader, now), *self.timers.wait().start());
        if now - confirmed_at.unwrap_or(leading.offered_at) >= timeout {
            self.wake(now);
            return None;
        }
        if let Some(renewed_at) = confirmed_at {
            leading.is_asleep = now - leading.declined_at >= timeout;
            let election_timeout = Duration::ZERO;
            self.lease = Some(Lease { term: mark.term, renewed_at, election_timeout });
        }
        Some(Offer { mark, replicas: leading.group.replicas.clone(), confirmed_at })
    }

    /// Handles a leader's offer, and returns whether it is accepted. `None` if the marks differ.
    pub(super) fn on_heartbeat(
        &mut self,
        offered: Mark,
        now: Instant,
        draw_timeout: impl FnOnce() -> Duration,
    ) -> Option<bool> {
        if self.mark != Some(offered) {
            return None;
        }
        let known = self.lease.filter(|lease| lease.term == offered.term);
        let election_timeout = known.map_or_else(draw_timeout, |lease| lease.election_timeout);
        self.lease = Some(Lease { term: offered.term, renewed_at: now, election_timeout });
        // A follower learns of the last entry later than the leader, so it waits less.
        let is_idle = now - self.idle_since >= self.idle_time() / 2;
        if is_idle {
            self.phase = Phase::Following;
        }
        Some(is_idle)
    }

    /// Handles a response to an offer. `accepted` is the offer's send time, or `None` if it was declined.
    pub(super) fn on_answer(
        &mut self,
        from: StoreId,
        offered: Mark,
        accepted: Option<Instant>,
        now: Instant,
    ) {
        let Phase::Leading(leading) = &mut self.phase else { return };
        match accepted {
            _ if self.mark != Some(offered) => {}
            Some(sent_at) => {
                let last = leading.accepted.entry(from).or_insert(sent_at);
                *last = sent_at.max(*last);
            }
            None => (leading.declined_at, leading.is_asleep) = (now, false),
        }
    }

    /// Whether the replica sleeps or offers to.
    pub(super) fn is_resting(&self) -> bool {
        !matches!(self.phase, Phase::Awake)
    }

    pub(super) fn is_asleep(&self) -> bool {
        matches!(self.phase, Phase::Following | Phase::Leading(Leading { is_asleep: true, .. }))
    }

    pub(super) fn has_lease(&self, now: Instant) -> bool {
        self.lease.is_some_and(|lease| now - lease.renewed_at < self.timers.lease())
    }

    pub(super) fn needs_ticks(&self, term: u64, now: Instant) -> bool {
        match (&self.phase, self.lease) {
            (Phase::Leading(leading), _) => !leading.is_asleep,
            (_, Some(lease)) if lease.term == term => {
                now >= lease.renewed_at + lease.election_timeout
            }
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests;
