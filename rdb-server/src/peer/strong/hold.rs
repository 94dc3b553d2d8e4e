//! Pauses a leader's proposals, so that several regions can be read at one point in time ([`crate::region`]'s `cut`).
//!
//! A hold only helps that read to succeed. Its safety does not depend on one.
//!
//! # Invariants
//!
//! - A pause ends after [`MAX_HOLD`], however many holders join it.
//! - Writes then run for at least as long as they were paused.

use parking_lot::Mutex;
use rdb_types::StoreId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest pause.
pub(crate) const MAX_HOLD: Duration = Duration::from_secs(1);
const MAX_HOLDERS: usize = 1024;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The store that asked for a hold, and its id there.
pub(crate) type Holder = (StoreId, u64);

/// The holds on one write queue.
#[derive(Default)]
pub(crate) struct Holds {
    pause: Mutex<Pause>,
    /// Spares the queue the lock while there is no holder.
    has_holders: AtomicBool,
    proposals_in_flight: AtomicUsize,
}

/// Counts a proposal as in flight until it is dropped.
pub(super) struct Proposal(Arc<Holds>);

impl Drop for Proposal {
    fn drop(&mut self) {
        self.0.proposals_in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Holds {
    /// Starts or joins a pause, unless the last one ended too recently.
    pub(crate) fn hold(&self, holder: Holder) {
        self.change(|pause, now| pause.join(holder, now));
    }

    pub(crate) fn release(&self, holder: Holder) {
        self.change(|pause, now| pause.leave(holder, now));
    }

    /// Waits until the proposals that began before the pause are applied, or the pause is over.
    pub(crate) async fn drained(&self) {
        while self.proposals_in_flight.load(Ordering::Relaxed) > 0 && self.is_held() {
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.has_holders.load(Ordering::Relaxed) && self.change(Pause::expire)
    }

    pub(super) fn begin_proposal(self: &Arc<Self>) -> Proposal {
        self.proposals_in_flight.fetch_add(1, Ordering::Relaxed);
        Proposal(self.clone())
    }

    /// Returns whether holders remain.
    fn change(&self, change: impl FnOnce(&mut Pause, Instant)) -> bool {
        let mut pause = self.pause.lock();
        change(&mut pause, Instant::now());
        self.has_holders.store(!pause.holders.is_empty(), Ordering::Relaxed);
        !pause.holders.is_empty()
    }
}

#[derive(Default)]
struct Pause {
    holders: BTreeSet<Holder>,
    /// The start of the current pause.
    since: Option<Instant>,
    /// The earliest start of the next one.
    next_at: Option<Instant>,
}

impl Pause {
    fn join(&mut self, holder: Holder, now: Instant) {
        self.expire(now);
        if self.next_at.is_none_or(|at| now >= at) && self.holders.len() < MAX_HOLDERS {
            self.since.get_or_insert(now);
            self.holders.insert(holder);
        }
    }

    fn leave(&mut self, holder: Holder, now: Instant) {
        self.expire(now);
        if self.holders.remove(&holder) && self.holders.is_empty() {
            self.end(now);
        }
    }

    fn expire(&mut self, now: Instant) {
        if let Some(end) = self.since.map(|since| since + MAX_HOLD).filter(|end| now >= *end) {
            self.end(end);
        }
    }

    fn end(&mut self, at: Instant) {
        self.holders.clear();
        self.next_at = self.since.take().map(|since| at + (at - since));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_bounded_and_leaves_writes_half_of_the_time() {
        let (start, store) = (Instant::now(), StoreId::new(1).unwrap());
        let at = |ms| start + Duration::from_millis(ms);
        let mut pause = Pause::default();
        let holders = |pause: &mut Pause, ms| {
            pause.expire(at(ms));
            pause.holders.len()
        };
        pause.join((store, 1), at(0));
        pause.join((store, 2), at(10));
        pause.leave((store, 1), at(20));
        pause.leave((store, 1), at(25));
        assert_eq!(holders(&mut pause, 25), 1);
        pause.leave((store, 2), at(30));
        pause.join((store, 3), at(59));
        assert_eq!(holders(&mut pause, 59), 0, "writes were paused for 30 ms");

        pause.join((store, 4), at(60));
        pause.join((store, 5), at(1000));
        assert_eq!(holders(&mut pause, 1059), 2);
        assert_eq!(holders(&mut pause, 1060), 0, "a later holder does not extend the pause");
        pause.join((store, 6), at(2059));
        assert_eq!(holders(&mut pause, 2059), 0);
        pause.join((store, 7), at(2060));
        assert_eq!(holders(&mut pause, 2060), 1);
    }
}
