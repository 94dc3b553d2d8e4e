//! Lets an idle replica stop its Raft timers.
//!
//! The leader of an idle region lists it in the heartbeats between stores, which then replace its own. [`state`] decides
//! when a replica sleeps and wakes. This module shares that state among the replica's tasks.
//!
//! openraft does not know about sleep, and its leases expire meanwhile. Three rules make up for that:
//!
//! - A follower that wakes keeps its ticks stopped until its election timeout has passed since the last store heartbeat.
//!   It would otherwise campaign at once.
//! - A replica rejects pre-votes while the lease of a store heartbeat lasts.
//! - A leader that wakes renews its lease before it proposes.
//!
//! # Invariants
//!
//! - Raft's safety does not depend on sleep. A sleeping replica handles every message, and only its timers stop.
//! - A replica that has voted or campaigned in a later term accepts no store heartbeat of an earlier one. A quorum of
//!   acceptances therefore proves that nothing else was committed before the heartbeat was sent.

mod state;

pub use state::{Mark, Offer};

use crate::RaftStatus;
use crate::settings::ElectionTimers;
use parking_lot::Mutex;
use rand::RngExt;
use rdb_runtime::{tasks, watch};
use rdb_types::StoreId;
use state::{Group, State};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The sleep state of one replica. It stays awake unless [`Sleep::poll`] is called regularly.
pub struct Sleep {
    timers: ElectionTimers,
    state: Mutex<State>,
    /// Set by requests, which therefore take no lock while the replica is awake.
    was_used: AtomicBool,
    is_resting: AtomicBool,
    /// The replica has slept since it last renewed its lease as leader.
    has_slept: AtomicBool,
    /// The highest term of a vote that it has requested or answered with. openraft publishes its term later.
    voted_term: AtomicU64,
    is_asleep: watch::Sender<bool>,
}

/// A follower's answer to a store heartbeat that has its own term and index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// It sleeps.
    Accepted,
    /// It was used recently.
    Busy,
}

impl Sleep {
    pub(crate) fn new(timers: ElectionTimers) -> Sleep {
        Sleep {
            timers,
            state: Mutex::new(State::new(timers, Instant::now())),
            was_used: AtomicBool::new(false),
            is_resting: AtomicBool::new(false),
            has_slept: AtomicBool::new(false),
            voted_term: AtomicU64::new(0),
            is_asleep: watch::channel(false).0,
        }
    }

    /// Whether the replica sleeps.
    pub fn is_asleep(&self) -> bool {
        self.is_resting.load(Ordering::Relaxed) && *self.is_asleep.borrow()
    }

    /// Wakes the replica, and restarts its idle time.
    pub fn wake(&self) {
        // A poll that races with this call sees the flag next time.
        if !self.was_used.load(Ordering::Relaxed) {
            self.was_used.store(true, Ordering::Relaxed);
        }
        if self.is_resting.load(Ordering::Relaxed) {
            self.update(State::wake);
        }
    }

    /// Creates a timer for a background loop of the replica.
    pub fn pacer(self: &Arc<Self>) -> Pacer {
        Pacer { changes: self.is_asleep.subscribe(), was_asleep: false, _sleep: self.clone() }
    }

    /// Lets the replica fall asleep or wake. `mark` is `None` if it must stay awake. Returns the store heartbeat that it
    /// sends as leader.
    pub fn poll(&self, status: &RaftStatus, mark: Option<Mark>) -> Option<Offer> {
        self.update(|state, now| {
            self.observe(state, mark, now);
            state.poll(now, || {
                let has_quorum = status.quorum_age()? < *self.timers.wait().start();
                let voters = has_quorum.then(|| status.voters())?;
                Some(Group { voters, replicas: status.replicas().into_iter().collect() })
            })
        })
    }

    /// Handles a leader's store heartbeat for `offered`. Returns `None` if this replica is not at that mark.
    pub fn answer(&self, offered: Mark, mark: Option<Mark>) -> Option<Answer> {
        self.update(|state, now| {
            self.observe(state, mark, now);
            let timeout = || tasks::random().random_range(self.timers.wait());
            let is_accepted = state.on_heartbeat(offered, now, timeout)?;
            Some(if is_accepted { Answer::Accepted } else { Answer::Busy })
        })
    }

    /// Records a follower's response to the store heartbeat that was sent at `sent_at`.
    pub fn record_answer(&self, from: StoreId, mark: Mark, sent_at: Instant, is_accepted: bool) {
        self.update(|state, now| state.on_answer(from, mark, is_accepted.then_some(sent_at), now));
    }

    /// Whether the Raft timers must run, in the replica's current `term`.
    pub fn needs_ticks(&self, term: u64) -> bool {
        self.state.lock().needs_ticks(term, Instant::now())
    }

    /// Whether a recent store heartbeat shows that the region has a leader.
    pub(crate) fn has_lease(&self) -> bool {
        self.state.lock().has_lease(Instant::now())
    }

    /// Records a vote before it is sent.
    pub(crate) fn record_vote(&self, term: u64) {
        self.voted_term.fetch_max(term, Ordering::SeqCst);
        self.wake();
    }

    /// Runs `renew` if the replica has slept since it last did.
    pub(crate) async fn renew_lease<F: Future>(&self, renew: impl FnOnce() -> F) {
        if self.has_slept.load(Ordering::Relaxed) {
            renew().await;
            self.has_slept.store(false, Ordering::Relaxed);
        }
    }

    fn observe(&self, state: &mut State, mark: Option<Mark>, now: Instant) {
        if self.was_used.swap(false, Ordering::Relaxed) {
            state.wake(now);
        }
        let voted_term = self.voted_term.load(Ordering::SeqCst);
        state.observe(mark.filter(|mark| mark.term >= voted_term), now);
    }

    fn update<T>(&self, change: impl FnOnce(&mut State, Instant) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state, Instant::now());
        self.is_resting.store(state.is_resting(), Ordering::Relaxed);
        let is_asleep = state.is_asleep();
        if is_asleep {
            self.has_slept.store(true, Ordering::Relaxed);
        }
        self.is_asleep.send_if_modified(|known| std::mem::replace(known, is_asleep) != is_asleep);
        result
    }
}

/// Slows a polling loop down while its replica sleeps. One more pass runs after the replica has fallen asleep.
pub struct Pacer {
    changes: watch::Receiver<bool>,
    was_asleep: bool,
    /// Keeps the channel open.
    _sleep: Arc<Sleep>,
}

impl Pacer {
    /// Waits for `awake`. If the replica slept during the last pass, waits for `asleep` instead, or until it wakes.
    pub async fn wait(&mut self, awake: Duration, asleep: Duration) {
        match self.was_asleep {
            true => drop(timeout(asleep, self.changes.changed()).await),
            false => sleep(awake).await,
        }
        self.was_asleep = *self.changes.borrow_and_update();
    }

    /// Whether the replica slept when the last wait ended.
    pub fn was_asleep(&self) -> bool {
        self.was_asleep
    }

    /// Resolves when the replica falls asleep or wakes.
    pub async fn changed(&mut self) {
        let _ = self.changes.changed().await;
    }
}
