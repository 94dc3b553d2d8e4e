//! Timestamps and the hybrid logical clock (HLC) that issues them.
//!
//! A timestamp packs 42 bits of milliseconds since 2024-01-01 UTC, a 12-bit counter and a 10-bit
//! store id into a `u64` (Kulkarni et al., "Logical Physical Clocks"). Timestamps are unique and
//! totally ordered, and serve as record versions.
//!
//! # Invariants
//!
//! - Each timestamp from a [`HybridClock`] exceeds all that it has issued or observed.
//! - Timestamps stay below the persisted bound and a restart resumes at that bound, so none is
//!   reused.
//! - By itself, the clock runs at most half the permitted skew ahead of physical time. If it has
//!   observed a later time, the limit is relative to that time plus the time elapsed since.

use crate::StoreId;
use std::fmt;

/// The origin of timestamps, 2024-01-01T00:00:00Z, in Unix milliseconds.
pub const EPOCH_UNIX_MS: u64 = 1_704_067_200_000;

const STORE_BITS: u32 = 10;
const COUNTER_BITS: u32 = 12;
/// The largest tick (milliseconds and counter) that a timestamp can hold.
const MAX_TICK: u64 = u64::MAX >> STORE_BITS;

/// A record's version: time, counter and store in one number. 0 means "none".
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The absent timestamp, which is smaller than all others.
    pub const ZERO: Timestamp = Timestamp(0);

    /// Packs milliseconds since the Unix epoch, a counter below 4096 and a store.
    pub fn pack(unix_ms: u64, counter: u64, store: StoreId) -> Timestamp {
        let ticks = (unix_ms.saturating_sub(EPOCH_UNIX_MS) << COUNTER_BITS) + counter;
        Timestamp::from_tick(ticks, store)
    }

    fn from_tick(tick: u64, store: StoreId) -> Timestamp {
        Timestamp((tick.min(MAX_TICK) << STORE_BITS) | u64::from(store.get()))
    }

    /// The milliseconds and counter as one number, without the store id.
    fn tick(self) -> u64 {
        self.0 >> STORE_BITS
    }

    /// Milliseconds since the Unix epoch.
    pub fn unix_ms(self) -> u64 {
        (self.0 >> (STORE_BITS + COUNTER_BITS)) + EPOCH_UNIX_MS
    }

    /// The counter within the millisecond.
    pub fn counter(self) -> u64 {
        self.tick() & ((1 << COUNTER_BITS) - 1)
    }

    /// The store id bits. They are 0 only in [`Timestamp::ZERO`] and other timestamps that no store issued.
    pub fn store_bits(self) -> u16 {
        (self.0 & ((1 << STORE_BITS) - 1)) as u16
    }

    /// The store that issued the timestamp.
    pub fn store(self) -> Option<StoreId> {
        StoreId::new(u64::from(self.store_bits()))
    }

    /// The later of this timestamp and the same store's first timestamp at `unix_ms`.
    #[must_use]
    pub fn at_unix_ms_or_later(self, unix_ms: u64) -> Timestamp {
        let ticks = unix_ms.saturating_sub(EPOCH_UNIX_MS) << COUNTER_BITS;
        Timestamp(self.0.max(ticks.min(MAX_TICK) << STORE_BITS | u64::from(self.store_bits())))
    }

    /// The same store's next timestamp. Increments the counter, and carries into the next millisecond if it is full.
    #[must_use]
    pub fn next(self) -> Timestamp {
        Timestamp(self.0.saturating_add(1 << STORE_BITS))
    }

    /// Returns `self` if it exceeds `last`, and otherwise the same store's smallest timestamp above `last`. This keeps
    /// timestamps in log order.
    #[must_use]
    pub fn at_least_after(self, last: Timestamp) -> Timestamp {
        if self > last {
            return self;
        }
        let same_tick = Timestamp((last.tick() << STORE_BITS) | u64::from(self.store_bits()));
        if same_tick > last { same_tick } else { same_tick.next() }
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}@{}", self.unix_ms(), self.counter(), self.store_bits())
    }
}

/// Why the clock cannot issue a timestamp yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockWait {
    /// The persisted bound is exhausted. The timestamps starting at this one are reserved, and may be used once the
    /// bound from [`HybridClock::next_bound_ms`] is durable. A new reservation at that point might exceed the new bound
    /// too.
    Bound(Timestamp),
    /// The clock is too far ahead of physical time.
    Ahead {
        /// Milliseconds to wait before retrying.
        wait_ms: u64,
    },
}

/// Physical time counts as set back if it drops by more than this margin plus the borrowing limit. The margin exceeds
/// the distance from the present to a persisted bound, so resuming at the bound counts as borrowing. Otherwise a store
/// that keeps restarting would run ahead of physical time.
const SET_BACK_MS: u64 = 1_000;

/// A store's hybrid logical clock. It is pure: the caller supplies physical time and persists the
/// bounds.
#[derive(Clone, Debug)]
pub struct HybridClock {
    store: StoreId,
    /// The highest tick issued or observed.
    last_tick: u64,
    /// The tick from which borrowing is measured, usually the last observed tick that moved this clock forward.
    base_tick: u64,
    /// The physical tick of the first reservation since `base_tick` was set, if any. The base advances with physical
    /// time from then on, so it keeps its offset.
    base_physical: Option<u64>,
    /// The highest physical tick of any reservation since then.
    latest_physical: u64,
    /// Ticks below this may be issued, because the persisted bound is at least this high.
    bound_tick: u64,
    /// The limit on borrowing from the future.
    max_ahead_ms: u64,
}

impl HybridClock {
    /// Creates a clock that resumes above `persisted_bound_ms` (Unix time, 0 on a new disk), regardless of physical
    /// time. It runs at most half of `max_clock_skew_ms` ahead of physical time.
    pub fn new(store: StoreId, persisted_bound_ms: u64, max_clock_skew_ms: u64) -> HybridClock {
        let tick = persisted_bound_ms.saturating_sub(EPOCH_UNIX_MS) << COUNTER_BITS;
        HybridClock {
            store,
            last_tick: tick,
            base_tick: 0,
            base_physical: None,
            latest_physical: tick,
            bound_tick: tick,
            max_ahead_ms: max_clock_skew_ms / 2,
        }
    }

    /// Reserves `count` consecutive timestamps (at least one) and returns the first. [`Timestamp::next`] yields the
    /// others. A request larger than the borrowing limit succeeds once physical time reaches its first timestamp.
    pub fn reserve(&mut self, physical_unix_ms: u64, count: u64) -> Result<Timestamp, ClockWait> {
        let physical = physical_unix_ms.saturating_sub(EPOCH_UNIX_MS) << COUNTER_BITS;
        let first = physical.max(self.last_tick + 1);
        let last = first + count.max(1) - 1;
        // If physical time was set back, continue above the issued timestamps instead of waiting for it to catch up.
        // Callers read the time before this call and may be reordered, so a small drop does not count.
        let set_back = (self.max_ahead_ms + SET_BACK_MS) << COUNTER_BITS;
        if physical + set_back < self.latest_physical {
            self.reset_borrowing();
        }
        self.latest_physical = self.latest_physical.max(physical);
        // Observed timestamps may be ahead. Only the clock's own borrowing is limited.
        let since = *self.base_physical.get_or_insert(physical);
        let present = self.base_tick + physical.saturating_sub(since);
        let borrowed_ms = last.saturating_sub(physical.max(present)) >> COUNTER_BITS;
        let allowed_ms = self.max_ahead_ms.max((last - first + 1) >> COUNTER_BITS);
        if borrowed_ms > allowed_ms {
            return Err(ClockWait::Ahead { wait_ms: borrowed_ms - allowed_ms });
        }
        self.take(first, last)
    }

    /// Reserves the next `count` timestamps after the last one and returns the first. This is for a store whose
    /// physical time must not enter any timestamp. Never returns [`ClockWait::Ahead`].
    pub fn reserve_next(&mut self, count: u64) -> Result<Timestamp, ClockWait> {
        let first = self.last_tick + 1;
        let last = first + count.max(1) - 1;
        let taken = self.take(first, last);
        self.reset_borrowing();
        taken
    }

    fn take(&mut self, first_tick: u64, last_tick: u64) -> Result<Timestamp, ClockWait> {
        self.last_tick = last_tick;
        let first = Timestamp::from_tick(first_tick, self.store);
        if last_tick >= self.bound_tick {
            return Err(ClockWait::Bound(first));
        }
        Ok(first)
    }

    /// Stops counting the timestamps issued so far as borrowing, because physical time was set back or was not used.
    pub fn reset_borrowing(&mut self) {
        self.base_tick = self.last_tick;
        self.base_physical = None;
        self.latest_physical = 0;
    }

    /// Advances the clock past a timestamp observed elsewhere.
    pub fn observe(&mut self, seen: Timestamp) {
        // A timestamp above all that were issued here is another clock's time, even if it carries this store's id.
        if seen.tick() > self.last_tick {
            self.last_tick = seen.tick();
            self.reset_borrowing();
        }
    }

    /// The bound to persist next, in Unix milliseconds: `window_ms` beyond what is needed now.
    pub fn next_bound_ms(&self, physical_unix_ms: u64, window_ms: u64) -> u64 {
        let last_ms = (self.last_tick >> COUNTER_BITS) + EPOCH_UNIX_MS;
        last_ms.max(physical_unix_ms) + window_ms
    }

    /// Records that `bound_ms` is durable. A lower bound than before has no effect.
    pub fn raise_bound(&mut self, bound_ms: u64) {
        self.bound_tick =
            self.bound_tick.max(bound_ms.saturating_sub(EPOCH_UNIX_MS) << COUNTER_BITS);
    }

    /// The milliseconds of timestamps that remain below the bound.
    pub fn bound_left_ms(&self) -> u64 {
        self.bound_tick.saturating_sub(self.last_tick) >> COUNTER_BITS
    }

    /// The highest timestamp issued or observed.
    pub fn last(&self) -> Timestamp {
        Timestamp::from_tick(self.last_tick, self.store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NOW: u64 = EPOCH_UNIX_MS + 1_000_000;

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    #[test]
    fn packed_fields_round_trip() {
        let timestamp = Timestamp::pack(NOW, 4095, store(1023));
        assert_eq!(
            (timestamp.unix_ms(), timestamp.counter(), timestamp.store_bits()),
            (NOW, 4095, 1023)
        );
        let next = timestamp.next();
        assert_eq!((next.unix_ms(), next.counter(), next.store_bits()), (NOW + 1, 0, 1023));
    }

    #[test]
    fn a_full_counter_waits_rather_than_run_away() {
        let mut clock = HybridClock::new(store(1), 0, 500);
        clock.raise_bound(NOW + 100_000);
        let mut given = 0u64;
        let wait = loop {
            match clock.reserve(NOW, 100) {
                Ok(_) => given += 100,
                Err(wait) => break wait,
            }
        };
        assert!(matches!(wait, ClockWait::Ahead { wait_ms: 1.. }), "{wait:?}");
        assert!((250 * 4096..=252 * 4096).contains(&given), "{given}");
        assert!(clock.reserve(NOW + 10, 8192).is_ok());
    }

    /// Regression: a request for more timestamps than the borrowing limit waited forever.
    #[test]
    fn large_reservation_waits_only_for_physical_time() {
        let mut clock = HybridClock::new(store(1), 0, 10);
        clock.raise_bound(NOW + 100_000);
        let (mut now_ms, count) = (NOW, 131_072);
        for _ in 0..3 {
            let first = loop {
                match clock.reserve(now_ms, count) {
                    Ok(first) => break first,
                    Err(ClockWait::Ahead { wait_ms }) => now_ms += wait_ms,
                    Err(wait) => panic!("{wait:?}"),
                }
            };
            assert!(first.unix_ms() <= now_ms + 1);
        }
        assert!((NOW + 60..NOW + 70).contains(&now_ms), "{}", now_ms - NOW);
    }

    #[test]
    fn nothing_is_issued_at_or_above_the_bound() {
        let mut clock = HybridClock::new(store(1), 0, 500);
        let at = |ms| Timestamp::pack(ms, 0, store(1));
        assert_eq!(clock.reserve(NOW, 1), Err(ClockWait::Bound(at(NOW))));
        clock.raise_bound(clock.next_bound_ms(NOW, 3));
        assert_eq!(clock.reserve(NOW, 1), Ok(at(NOW).next()));
        assert_eq!(clock.reserve(NOW + 3, 1), Err(ClockWait::Bound(at(NOW + 3))));
    }

    #[test]
    fn restart_resumes_above_the_bound_despite_clock_regression() {
        let mut before = HybridClock::new(store(1), 0, 500);
        before.raise_bound(NOW + 1000);
        let used = before.reserve(NOW + 999, 4000).unwrap();
        let mut after = HybridClock::new(store(1), NOW + 1000, 500);
        after.raise_bound(NOW + 2000);
        assert!(after.reserve(NOW - 500_000, 1).unwrap() > used);
    }

    /// Each incarnation of a store that keeps restarting resumes above the previous one's bound.
    #[test]
    fn restarts_do_not_accumulate_skew() {
        let (mut bound_ms, mut now_ms) = (0, NOW);
        for life in 0..100 {
            now_ms += 50;
            let mut clock = HybridClock::new(store(1), bound_ms, 500);
            let timestamp = loop {
                match clock.reserve(now_ms, 1) {
                    Ok(timestamp) => break timestamp,
                    Err(ClockWait::Bound(timestamp)) => {
                        bound_ms = clock.next_bound_ms(now_ms, 500);
                        break timestamp;
                    }
                    Err(ClockWait::Ahead { wait_ms }) => now_ms += wait_ms,
                }
            };
            assert!(timestamp.unix_ms() <= now_ms + 250, "life {life}");
        }
    }

    #[test]
    fn reserve_next_follows_the_last_timestamp_without_borrowing() {
        let mut clock = HybridClock::new(store(1), 0, 500);
        clock.raise_bound(NOW + 100_000);
        clock.observe(Timestamp::pack(NOW, 7, store(2)));
        let given = clock.reserve_next(3).unwrap();
        assert_eq!((given.unix_ms(), given.counter()), (NOW, 8));
        assert_eq!(clock.last().counter(), 10);
        // One second of ticks, four times the borrowing limit.
        clock.reserve_next(4096 * 1000).unwrap();
        assert!(clock.reserve(NOW, 1).is_ok());
        let next = clock.last().next();
        assert_eq!(clock.reserve_next(4096 * 100_000), Err(ClockWait::Bound(next)));
    }

    #[test]
    fn clock_that_was_set_back_does_not_wait() {
        let mut clock = HybridClock::new(store(1), 0, 500);
        clock.raise_bound(NOW + 7_200_000);
        clock.reserve(NOW, 1).unwrap();
        let ahead = clock.reserve(NOW + 3_600_000, 1).unwrap();
        assert_eq!(clock.reserve(NOW + 5_000, 1), Ok(ahead.next()));
        // From then on, the limit advances with physical time.
        clock.reserve(NOW + 10_000, 4096 * 5_000).unwrap();
        clock.reserve(NOW + 10_000, 4096 * 200).unwrap();
        let wait = clock.reserve(NOW + 10_000, 4096 * 1_000);
        assert!(matches!(wait, Err(ClockWait::Ahead { .. })), "{wait:?}");
    }

    #[test]
    fn clock_keeps_issuing_after_observing_a_far_future_timestamp() {
        let mut clock = HybridClock::new(store(1), 0, 500);
        clock.raise_bound(NOW + 7_200_000);
        clock.observe(Timestamp::pack(NOW + 3_600_000, 0, store(2)));
        // One second of ticks per second, more than a busy store needs, while staying an hour ahead.
        clock.reserve(NOW, 1).unwrap();
        for second in 1..100 {
            let timestamp = clock.reserve(NOW + second * 1000, 4096 * 1000).unwrap();
            assert!(timestamp.unix_ms() >= NOW + 3_600_000 + (second - 1) * 1000);
        }
        // Ticks beyond the elapsed time count as borrowing, as usual.
        clock.reserve(NOW + 99_000, 4096 * 200).unwrap();
        let wait = clock.reserve(NOW + 99_000, 4096 * 1000);
        assert!(matches!(wait, Err(ClockWait::Ahead { wait_ms: 1.. })), "{wait:?}");
    }

    #[test]
    fn log_order_wins_over_a_slow_clock() {
        let fast = Timestamp::pack(NOW + 50, 7, store(2));
        let slow = Timestamp::pack(NOW, 0, store(1));
        let given = slow.at_least_after(fast);
        assert!(given > fast);
        assert_eq!(given.store_bits(), 1);
        let other = Timestamp::pack(NOW, 0, store(3)).at_least_after(fast);
        assert_eq!((other.unix_ms(), other.counter(), other.store_bits()), (NOW + 50, 7, 3));
    }

    proptest! {
        #[test]
        fn timestamps_increase_and_carry_their_store_id(
            steps in prop::collection::vec((0u64..2000, 1u64..64, prop::option::of(0u64..3000)), 1..200),
        ) {
            let mut clock = HybridClock::new(store(9), 0, 500);
            let mut last = Timestamp::ZERO;
            for (at, count, seen) in steps {
                if let Some(ms) = seen {
                    let seen = Timestamp::pack(NOW + ms, 3, store(4));
                    clock.observe(seen);
                    last = last.max(seen);
                }
                if let Ok(first) = clock.reserve(NOW + at, count) {
                    prop_assert!(first > last, "{:?} after {:?}", first, last);
                    prop_assert_eq!(first.store_bits(), 9);
                    last = (1..count).fold(first, |timestamp, _| timestamp.next());
                } else {
                    clock.raise_bound(clock.next_bound_ms(NOW + at, 100));
                }
            }
        }

        #[test]
        fn at_least_after_is_the_least_such_timestamp(a in any::<u64>(), b in 0u64..u64::MAX - (2 << 10)) {
            let (mine, last) = (Timestamp(a), Timestamp(b));
            let given = mine.at_least_after(last);
            prop_assert!(given > last);
            prop_assert_eq!(given.store_bits(), mine.store_bits());
            prop_assert!(given == mine || Timestamp(given.0 - (1 << 10)) <= last);
        }
    }
}
