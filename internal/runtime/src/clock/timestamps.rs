//! Issues timestamps, each below a bound that is on disk.

use super::skew::Skew;
use super::{BOUND_WINDOW_MS, CONFIRM, SkewState, StoreClock};
use crate::error::{Error, Outcome};
use crate::store_keys as layout;
use rdb_storage::{Durability, Family, StorageError, WriteBatch};
use rdb_types::timestamp::ClockWait;
use rdb_types::{Reason, Timestamp};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout_at;

/// The window for a hybrid clock that is ahead of physical time. Its timestamps are consecutive, and a restart must not
/// push it further ahead.
const BOUND_WINDOW_AHEAD_MS: u64 = 20;
/// The part of [`CONFIRM`] for which an eventual write waits. Reachable stores have answered by then. The write needs no
/// confirmation, and an isolated store must accept it within the shortest client deadlines.
pub(super) const CONFIRM_WRITES: Duration = Duration::from_millis(500);

impl StoreClock {
    /// Reserves `count` consecutive timestamps for a strong region's log entries and returns the first.
    ///
    /// Waits for the disk if the bound is exhausted, and for physical time if the clock is too far ahead of it. A
    /// skewed clock issues the smallest timestamps after the last one, so the log advances without skewed times. An
    /// unconfirmed clock continues from the previously agreed time.
    pub async fn reserve(self: &Arc<Self>, count: u64) -> Result<Timestamp, StorageError> {
        self.wait_confirmed(CONFIRM).await;
        self.issue_timestamps(count, || Ok(self.own_time_ms())).await
    }

    /// Reserves `count` consecutive timestamps for eventual writes and returns the first. Waits like
    /// [`StoreClock::reserve`], but less long for confirmation.
    ///
    /// An isolated store's wall time is never used. The same hybrid clock also timestamps Raft entries, which other
    /// stores apply unconditionally. After that they would no longer pause its streams.
    ///
    /// # Errors
    /// `CLOCK_SKEW` while the clock is skewed, because nothing else would bound its timestamps. Also fails if the disk
    /// does.
    pub async fn timestamps_for_writes(self: &Arc<Self>, count: u64) -> Result<Timestamp, Error> {
        self.compared_for_writes().await;
        let time = || match self.excess_skew() {
            Some(skew) => Err(self.skew_error(skew)),
            None => Ok(self.own_time_ms()),
        };
        self.issue_timestamps(count, time).await
    }

    /// Reserves the `count` timestamps that follow the last one, for writes that must not advance the time. Any store may issue those.
    pub async fn successors(self: &Arc<Self>, count: u64) -> Result<Timestamp, Error> {
        self.issue_timestamps(count, || Ok(None)).await
    }

    fn skew_error(&self, skew: Skew) -> Error {
        let store = self.store;
        Error::new(
            Reason::ClockSkew,
            format!(
                "the clock of store {store} is {skew}, so it rejects eventual writes; {}. Correct \
                 that machine's clock (NTP) and the store recovers automatically; until then, \
                 write to another store",
                Outcome::NotApplied.clause("the write")
            ),
        )
        .with("store", store)
        .with("skew_ms", skew.0)
        .outcome(Outcome::NotApplied)
    }

    /// Waits until a majority has evaluated this clock, or until `at_most` after the store joined. `at_most` must not
    /// exceed [`CONFIRM`].
    pub(super) async fn wait_confirmed(&self, at_most: Duration) {
        loop {
            let woken = self.confirmed.notified();
            let SkewState::Unconfirmed(until) = self.skew_state() else {
                return;
            };
            if timeout_at(until - (CONFIRM - at_most), woken).await.is_err() {
                return;
            }
        }
    }

    /// Issues timestamps at the physical time that `time` returns. If it returns `None`, issues the successors of the
    /// last timestamp.
    async fn issue_timestamps<E: From<StorageError>>(
        self: &Arc<Self>,
        count: u64,
        time: impl Fn() -> Result<Option<u64>, E>,
    ) -> Result<Timestamp, E> {
        loop {
            let now_ms = time()?;
            let reserved = {
                let mut hybrid = self.hybrid.lock();
                match now_ms {
                    Some(now_ms) => hybrid.reserve(now_ms, count),
                    None => hybrid.reserve_next(count),
                }
            };
            match reserved {
                Ok(timestamp) => {
                    self.raise_ahead(now_ms);
                    return Ok(timestamp);
                }
                Err(ClockWait::Bound(timestamp)) => {
                    let (bound_ms, committed) = {
                        let mut made = self.made.lock();
                        let (bound_ms, batch) = self.next_bound(&mut made, now_ms);
                        (bound_ms, self.committer.commit(batch, Durability::Synced))
                    };
                    committed.await?;
                    self.hybrid.lock().raise_bound(bound_ms);
                    return Ok(timestamp);
                }
                Err(ClockWait::Ahead { wait_ms }) => {
                    tokio::time::sleep(Duration::from_millis(wait_ms)).await
                }
            }
        }
    }

    /// Creates the next bound, which is above all reserved timestamps. `now_ms` is the physical time if timestamps use
    /// it. A wrong time must not become the bound, because a restart continues above it.
    fn next_bound(&self, made: &mut u64, now_ms: Option<u64>) -> (u64, WriteBatch) {
        let window_ms = self.window_ms(now_ms);
        let now_ms = now_ms.unwrap_or_default();
        let bound_ms = self.hybrid.lock().next_bound_ms(now_ms, window_ms);
        let bound_ms = bound_ms.max(*made);
        *made = bound_ms;
        let mut batch = WriteBatch::new();
        batch.put(Family::Region, layout::row("clock"), bound_ms.to_be_bytes());
        (bound_ms, batch)
    }

    /// The distance from the last timestamp to the next bound.
    fn window_ms(&self, now_ms: Option<u64>) -> u64 {
        let last_ms = self.last_ms();
        match now_ms {
            Some(now_ms) if last_ms <= now_ms + BOUND_WINDOW_MS => BOUND_WINDOW_MS,
            _ => BOUND_WINDOW_AHEAD_MS,
        }
    }

    /// Raises the bound in the background when half of the window is left, so that callers need not wait.
    fn raise_ahead(self: &Arc<Self>, now_ms: Option<u64>) {
        let enough_ms = self.window_ms(now_ms) / 2;
        if self.hybrid.lock().bound_left_ms() > enough_ms
            || self.raising.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let clock = Arc::clone(self);
        let mut made = self.made.lock();
        let (bound_ms, batch) = self.next_bound(&mut made, now_ms);
        let done = move |result: Result<(), StorageError>| {
            if result.is_ok() {
                clock.hybrid.lock().raise_bound(bound_ms);
            }
            clock.raising.store(false, Ordering::Release);
        };
        self.committer.submit(batch, Durability::Synced, Box::new(done));
    }
}
