//! The store's clock, its only source of wall time and HLC timestamps.
//!
//! It maintains the hybrid clock, a persisted upper bound on issued timestamps, and the offset from
//! monotonic to wall time. The caller supplies readings of other stores' clocks, and [`skew`]
//! evaluates them.
//!
//! # Invariants
//!
//! - A timestamp is issued only after a higher bound is synced. None is reused, even if the wall
//!   clock changes while the store is down.
//! - The offset changes only in agreement with a majority of the stores.
//! - With three or more stores, local time is used for the bound and for a strong region's
//!   timestamps only after a majority has agreed with it, and never while a majority disagrees.
//! - A majority's agreement holds until the machine reboots, even for a process that restarts
//!   without its peers.

pub mod skew;

use crate::error::{Error, Outcome};
use crate::store_keys as layout;
use parking_lot::Mutex;
use rdb_storage::{Committer, Durability, Engine, Family, StorageError, WriteBatch};
use rdb_types::stamp::ClockWait;
use rdb_types::{HybridClock, Reason, StoreId, Timestamp};
use skew::{Readings, Skew, Verdict};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// How far beyond the present the persisted bound lies. A restart goes on above the bound, and may have to wait for most
/// of it.
const BOUND_WINDOW_MS: u64 = 500;
/// The same for a clock that is ahead of time: its stamps follow each other, and a restart must take it no further ahead.
const BOUND_WINDOW_AHEAD_MS: u64 = 20;
/// How long a store that has just joined waits for a majority's word on its clock before it stamps.
const CONFIRM: Duration = Duration::from_secs(2);
/// How long of that an eventual write waits. Who can be asked has answered by then; it needs nobody's word,
/// and a store that is alone has to take it within the shortest deadlines that callers have.
const CONFIRM_WRITES: Duration = Duration::from_millis(500);

/// Time since the machine booted. Process restarts and wall clock changes do not affect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Uptime {
    /// Which run of which machine: another one for each start of it.
    pub run: u128,
    /// Milliseconds since then, sleep included.
    pub ms: u64,
}

/// What was agreed to is written again when it has moved by more than this.
const AGREED_WITHIN_MS: u64 = 20;

/// A source of physical time.
pub trait PhysicalClock: Send + Sync + 'static {
    /// How long the machine has run; `None`: it does not say.
    fn uptime(&self) -> Option<Uptime>;
    /// Milliseconds since the Unix epoch: monotonic time, counted on from the wall clock at the start.
    /// Never goes back, never steps.
    fn unix_ms(&self) -> u64;
    /// What the wall clock shows now, in milliseconds since the Unix epoch. May step either way.
    fn wall_unix_ms(&self) -> u64;
}

/// Monotonic time plus the offset that the wall clock had at the start: a step of the wall clock
/// while the store runs does not move it.
pub struct SystemClock {
    started: Instant,
    started_unix_ms: u64,
}

impl SystemClock {
    /// Begins at what the wall clock shows.
    pub fn new() -> SystemClock {
        SystemClock { started: Instant::now(), started_unix_ms: wall_unix_ms() }
    }
}

#[allow(clippy::disallowed_methods, reason = "this is the one reader of wall time")]
fn wall_unix_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_millis() as u64
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl PhysicalClock for SystemClock {
    /// As Linux tells it in `/proc`, to hundredths of a second.
    fn uptime(&self) -> Option<Uptime> {
        let run = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let passed = std::fs::read_to_string("/proc/uptime").ok()?;
        let seconds: f64 = passed.split(' ').next()?.parse().ok()?;
        Some(Uptime {
            run: uuid::Uuid::parse_str(run.trim()).ok()?.as_u128(),
            ms: (seconds * 1000.0) as u64,
        })
    }

    fn unix_ms(&self) -> u64 {
        self.started_unix_ms + self.started.elapsed().as_millis() as u64
    }

    fn wall_unix_ms(&self) -> u64 {
        wall_unix_ms()
    }
}

/// The last known skew state. It changes only on new evidence, so a skewed store that is then
/// partitioned stays skewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// No majority has had its say since the store joined; until this moment that is waited for.
    Unconfirmed(Instant),
    /// Its own time may be used.
    Fine,
    /// A majority is against it.
    Off(Skew),
}

/// What a majority last agreed to, as it is kept on disk: the machine's time of day at the start of a run of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Agreed {
    run: u128,
    began_unix_ms: u64,
}

impl Agreed {
    fn to_bytes(self) -> Vec<u8> {
        [&self.run.to_be_bytes()[..], &self.began_unix_ms.to_be_bytes()[..]].concat()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Agreed> {
        let (run, began_unix_ms) = bytes.split_first_chunk()?;
        Some(Agreed {
            run: u128::from_be_bytes(*run),
            began_unix_ms: u64::from_be_bytes(began_unix_ms.try_into().ok()?),
        })
    }

    /// Whether it tells the same time as another, but for what reading a clock costs.
    fn is_near(self, other: Agreed) -> bool {
        self.run == other.run
            && self.began_unix_ms.abs_diff(other.began_unix_ms) <= AGREED_WITHIN_MS
    }
}

/// What the clock has heard from others, and made of it.
struct Comparison {
    readings: Readings,
    standing: Standing,
    /// What a majority last agreed to; `None`: nothing since the disk was new.
    agreed: Option<Agreed>,
    /// What was added to monotonic time since the start, in milliseconds.
    offset_ms: i64,
    /// A step of the wall clock was told of that was not followed.
    told_step: bool,
}

/// Issues HLC timestamps.
pub struct StoreClock {
    store: StoreId,
    physical: Arc<dyn PhysicalClock>,
    compared: Mutex<Comparison>,
    /// Woken when the standing was found out for the first time.
    confirmed: Notify,
    /// What the time of day was at the least when monotonic time was zero: what a store goes by that nobody has
    /// confirmed since it started.
    known_since_ms: i64,
    /// That was agreed to, and is not only what the last stamps tell.
    knows_time: bool,
    hybrid: Mutex<HybridClock>,
    committer: Committer,
    raising: Arc<AtomicBool>,
    /// The largest bound that was made; held until the committer has it, so that the disk ends with it.
    made: Mutex<u64>,
}

impl StoreClock {
    /// Goes on above the bound that is on disk. It takes itself for the clock of a store alone until
    /// [`StoreClock::joined`].
    pub fn open(
        store: StoreId,
        physical: Arc<dyn PhysicalClock>,
        engine: &dyn Engine,
        committer: Committer,
        max_clock_skew: Duration,
    ) -> Result<Arc<StoreClock>, StorageError> {
        let bound_ms = match engine.get(Family::Region, &layout::row("clock"))? {
            None => 0,
            Some(stored) => stored.as_ref().try_into().map(u64::from_be_bytes).map_err(|_| {
                StorageError::corruption(
                    "the clock's bound",
                    format!("{} bytes instead of 8", stored.len()),
                )
            })?,
        };
        let max_skew_ms = max_clock_skew.as_millis() as u64;
        let agreed = engine
            .get(Family::Region, &layout::row("agreed-time"))?
            .and_then(|stored| Agreed::from_bytes(&stored));
        // On the same run of the machine the time that was agreed to has gone on. Else, and where a container counts its
        // uptime anew, nothing is known but that the last stamps are past.
        let uptime = physical.uptime();
        if uptime.is_none() {
            tracing::info!(
                "system uptime is unavailable; if this store starts without its peers, it will \
                 rely on its last timestamps"
            );
        }
        let agreed_ms = match (agreed, uptime) {
            (Some(agreed), Some(now)) if agreed.run == now.run => {
                agreed.began_unix_ms.saturating_add(now.ms)
            }
            _ => 0,
        };
        // The bound lies a window beyond it, and a little where stamps were borrowed.
        let known_ms = if agreed_ms.saturating_add(2 * BOUND_WINDOW_MS) >= bound_ms {
            agreed_ms
        } else {
            bound_ms
        };
        let known_since_ms = (known_ms as i64).saturating_sub_unsigned(physical.unix_ms());
        Ok(Arc::new(StoreClock {
            store,
            physical,
            compared: Mutex::new(Comparison {
                readings: Readings::new(1, max_skew_ms),
                standing: Standing::Fine,
                agreed,
                offset_ms: 0,
                told_step: false,
            }),
            confirmed: Notify::new(),
            known_since_ms,
            knows_time: known_ms == agreed_ms && agreed_ms > 0,
            hybrid: Mutex::new(HybridClock::new(store, bound_ms, max_skew_ms)),
            committer,
            raising: Arc::default(),
            made: Mutex::new(bound_ms),
        }))
    }

    /// The store belongs to a cluster of `stores`: with three or more it has to be confirmed before its
    /// own time gets into a stamp. Called before anything is stamped.
    pub fn joined(&self, stores: usize) {
        let mut compared = self.compared.lock();
        compared.readings = Readings::new(stores, compared.readings.max_skew_ms());
        compared.standing = Standing::Unconfirmed(Instant::now() + CONFIRM);
        drop(compared);
        self.compare();
    }

    /// Follows a membership change: majorities are now of this store and `others`.
    pub fn set_others(&self, others: &[StoreId]) {
        self.compared.lock().readings.set_others(others);
    }

    /// Whose clock it is.
    pub fn store(&self) -> StoreId {
        self.store
    }

    /// Physical time, in milliseconds since the Unix epoch. Not to be stamped with: it may be wrong.
    pub fn unix_ms(&self) -> u64 {
        self.unix_ms_at(self.compared.lock().offset_ms)
    }

    fn unix_ms_at(&self, offset_ms: i64) -> u64 {
        self.physical.unix_ms().saturating_add_signed(offset_ms)
    }

    /// Monotonic time, in milliseconds from an arbitrary beginning: for [`StoreClock::heard`].
    pub fn monotonic_ms(&self) -> u64 {
        self.physical.unix_ms()
    }

    /// Another store said that it is `its_unix_ms`, when asked at `asked_ms` of
    /// [`StoreClock::monotonic_ms`]; its answer has just come.
    pub fn heard(&self, store: StoreId, asked_ms: u64, its_unix_ms: u64) {
        let answered_ms = self.monotonic_ms();
        let readings = &mut self.compared.lock().readings;
        readings.note(store, asked_ms, answered_ms, its_unix_ms);
    }

    /// Follows a step of the wall clock if a majority went the same way, and finds out how the clock
    /// stands.
    pub fn compare(&self) {
        // In this order: whatever comes between the two, what is agreed on is never ahead.
        let (before_ms, uptime) = (self.physical.unix_ms(), self.physical.uptime());
        let mut compared = self.compared.lock();
        let now_ms = self.physical.unix_ms();
        self.look_at_wall(&mut compared, now_ms);
        let standing = match compared.readings.judge(now_ms, compared.offset_ms) {
            Verdict::Unknown => return,
            Verdict::Fine => Standing::Fine,
            Verdict::Off(skew) => Standing::Off(skew),
        };
        match (compared.standing, standing) {
            (Standing::Off(_), Standing::Off(_)) => {}
            (_, Standing::Off(skew)) => tracing::warn!(
                skew_ms = skew.0,
                "the clock of this store is {skew} (a majority of the stores); it rejects \
                 eventual writes and transfers leadership until the system clock is corrected \
                 (NTP)"
            ),
            (Standing::Off(_), _) => {
                tracing::info!("the clock of this store agrees with the others again");
            }
            _ => {}
        }
        compared.standing = standing;
        let agreed = uptime
            .filter(|_| standing == Standing::Fine)
            .map(|uptime| Agreed {
                run: uptime.run,
                began_unix_ms: before_ms
                    .saturating_add_signed(compared.offset_ms)
                    .saturating_sub(uptime.ms),
            })
            .filter(|now| !compared.agreed.is_some_and(|before| before.is_near(*now)));
        compared.agreed = agreed.or(compared.agreed);
        drop(compared);
        if let Some(agreed) = agreed {
            let mut batch = WriteBatch::new();
            batch.put(Family::Region, layout::row("agreed-time"), agreed.to_bytes());
            // Lost, it is found out again.
            self.committer.submit(batch, Durability::Written, Box::new(drop));
        }
        self.confirmed.notify_waiters();
    }

    fn look_at_wall(&self, compared: &mut Comparison, now_ms: u64) {
        let wall_ms = i64::try_from(self.physical.wall_unix_ms()).unwrap_or(i64::MAX);
        let wall_offset_ms = wall_ms.saturating_sub_unsigned(now_ms);
        let step_ms = wall_offset_ms.saturating_sub(compared.offset_ms);
        let readings = &compared.readings;
        if readings.agree_to_move(now_ms, compared.offset_ms, wall_offset_ms) {
            tracing::info!(
                step_ms,
                "the system clock changed and agrees with a majority of the stores; adopted the \
                 new time"
            );
            compared.offset_ms = wall_offset_ms;
            compared.told_step = false;
            // Set back, it goes on beyond what it gave out, and does not wait to be overtaken by time.
            self.hybrid.lock().forgive();
        } else if step_ms.unsigned_abs() <= readings.max_skew_ms() {
            compared.told_step = false;
        } else if !std::mem::replace(&mut compared.told_step, true) {
            tracing::warn!(
                step_ms,
                "the system clock changed but does not agree with a majority of the stores; \
                 ignored the change. Correct the system clock (NTP)"
            );
        }
    }

    /// How the clock stands to the others.
    pub fn standing(&self) -> Standing {
        self.compared.lock().standing
    }

    /// How far this store's clock is off, if a majority of the others is against it.
    pub fn off(&self) -> Option<Skew> {
        match self.standing() {
            Standing::Off(skew) => Some(skew),
            _ => None,
        }
    }

    /// How far it is from the middle of all clocks that were read lately; `None`: none was.
    pub fn skew(&self) -> Option<Skew> {
        let compared = self.compared.lock();
        let now_ms = self.physical.unix_ms();
        compared.readings.skew(now_ms, compared.offset_ms)
    }

    /// Moves the clock past a stamp that was seen.
    pub fn observe(&self, seen: Timestamp) {
        self.hybrid.lock().observe(seen);
    }

    /// The hybrid clock's present time, in milliseconds since the Unix epoch: the largest stamp seen, or
    /// [`StoreClock::corrected_ms`].
    pub fn hybrid_ms(&self) -> u64 {
        self.last_ms().max(self.corrected_ms())
    }

    /// Physical time, in milliseconds since the Unix epoch; for a store that is off, what the others make of it. For telling ages.
    pub fn corrected_ms(&self) -> u64 {
        let compared = self.compared.lock();
        let wrong_by_ms = match compared.standing {
            Standing::Off(Skew(ms)) => ms,
            _ => 0,
        };
        self.unix_ms_at(compared.offset_ms.saturating_sub(wrong_by_ms))
    }

    fn last_ms(&self) -> u64 {
        self.hybrid.lock().last().unix_ms()
    }

    /// How many milliseconds a stamp of another store is ahead of the hybrid clock, if that is more than
    /// twice `max_clock_skew`: it must not be observed, and its origin's stream is held.
    pub fn is_wild(&self, stamp: Timestamp) -> Option<u64> {
        let ahead_ms = stamp.unix_ms().saturating_sub(self.hybrid_ms());
        let max_skew_ms = self.compared.lock().readings.max_skew_ms();
        (ahead_ms > 2 * max_skew_ms).then_some(ahead_ms)
    }

    /// Whether a client can have seen this stamp: it is no further ahead of time than another store's clock may be. What was
    /// observed counts for nothing here, or clients could drive the clock on.
    pub fn is_near(&self, seen: Timestamp) -> bool {
        let compared = self.compared.lock();
        let offset_ms = match compared.standing {
            Standing::Unconfirmed(_) => compared.offset_ms.max(self.known_since_ms),
            _ => compared.offset_ms,
        };
        let skew_ms = 2 * compared.readings.max_skew_ms();
        seen.unix_ms() <= self.unix_ms_at(offset_ms) + skew_ms
    }

    /// The time that the next stamp of a strong region would bear, in milliseconds since the Unix epoch:
    /// what time-outs in the data are judged by, so that a clock which is off moves nothing.
    pub fn stamping_ms(&self) -> u64 {
        self.own_time_ms().unwrap_or_else(|| self.last_ms())
    }

    /// From when on times to live count at the least, in milliseconds since the Unix epoch: a store that starts alone after its
    /// machine did stamps with times that are past, and what it takes would be over before it comes. Its wall clock is all
    /// that is left to go by then. 0: stamps tell the time.
    pub fn lives_from_ms(&self) -> u64 {
        match self.standing() {
            Standing::Unconfirmed(_) if !self.knows_time => self.unix_ms(),
            _ => 0,
        }
    }

    /// This store's own time, if it may get into the stamps of strong regions. Without a majority's word since the start
    /// it is what was agreed to before, or at least what has passed.
    fn own_time_ms(&self) -> Option<u64> {
        let compared = self.compared.lock();
        match compared.standing {
            Standing::Fine => Some(self.unix_ms_at(compared.offset_ms)),
            Standing::Unconfirmed(_) => {
                drop(compared);
                Some(self.unix_ms_at(self.known_since_ms).max(self.last_ms()))
            }
            Standing::Off(_) => None,
        }
    }

    /// Reserves `count` consecutive stamps for entries of a strong region's log and returns the first.
    /// Waits for the disk when the bound is used up, and for physical time when the clock has run too far
    /// ahead of it. While the clock is off, these are the smallest stamps beyond the last one: the log goes on, and no
    /// wild time gets into it. One that was not confirmed since the start goes on from what was agreed to before.
    pub async fn reserve(self: &Arc<Self>, count: u64) -> Result<Timestamp, StorageError> {
        self.wait_confirmed(CONFIRM).await;
        self.give_out(count, || Ok(self.own_time_ms())).await
    }

    /// Reserves `count` consecutive stamps for eventual writes and returns the first; waits as
    /// [`StoreClock::reserve`] does, but shorter for others. What the wall clock of a store alone shows gets into no stamp:
    /// its hybrid clock gives stamps to logs as well, which others apply whatever they say, and then they hold no
    /// stream of it any more.
    ///
    /// # Errors
    /// `CLOCK_SKEW` while the clock is off: nothing else would bound its stamps. The disk fails.
    pub async fn stamp_writes(self: &Arc<Self>, count: u64) -> Result<Timestamp, Error> {
        self.wait_confirmed(CONFIRM_WRITES).await;
        let time = || match self.off() {
            Some(skew) => Err(self.refusal(skew)),
            None => Ok(self.own_time_ms()),
        };
        self.give_out(count, time).await
    }

    fn refusal(&self, skew: Skew) -> Error {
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

    /// Returns once a majority had its say on this clock, or has taken longer for it, since the store joined,
    /// than `at_most`, which is no more than [`CONFIRM`].
    async fn wait_confirmed(&self, at_most: Duration) {
        loop {
            let woken = self.confirmed.notified();
            let Standing::Unconfirmed(until) = self.standing() else {
                return;
            };
            if timeout_at(until - (CONFIRM - at_most), woken).await.is_err() {
                return;
            }
        }
    }

    /// Gives out stamps at the physical time that `time` says; `None`: none, but the next ones.
    async fn give_out<E: From<StorageError>>(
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
                Ok(stamp) => {
                    self.raise_ahead(now_ms);
                    return Ok(stamp);
                }
                Err(ClockWait::Bound(stamp)) => {
                    let (bound_ms, committed) = {
                        let mut made = self.made.lock();
                        let (bound_ms, batch) = self.next_bound(&mut made, now_ms);
                        (bound_ms, self.committer.commit(batch, Durability::Synced))
                    };
                    committed.await?;
                    self.hybrid.lock().raise_bound(bound_ms);
                    return Ok(stamp);
                }
                Err(ClockWait::Ahead { wait_ms }) => {
                    tokio::time::sleep(Duration::from_millis(wait_ms)).await
                }
            }
        }
    }

    /// `now_ms`: the physical time that stamps bear, if they do: a wrong one must not become a bound,
    /// above which the next start goes on. All that is reserved lies below it.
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

    /// How far beyond the last stamp the next bound lies.
    fn window_ms(&self, now_ms: Option<u64>) -> u64 {
        let last_ms = self.last_ms();
        match now_ms {
            Some(now_ms) if last_ms <= now_ms + BOUND_WINDOW_MS => BOUND_WINDOW_MS,
            _ => BOUND_WINDOW_AHEAD_MS,
        }
    }

    /// Raises the bound before anybody has to wait for it: when half of it is left.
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

#[cfg(test)]
mod tests;
