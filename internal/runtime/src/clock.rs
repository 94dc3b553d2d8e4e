//! The store's clock, its only source of wall time and HLC timestamps.
//!
//! It maintains the hybrid clock, a persisted upper bound on issued timestamps, the offset from
//! monotonic to wall time, and the clock lead. The caller supplies readings of
//! other stores' clocks, and [`skew`] evaluates them.
//!
//! # Invariants
//!
//! - A timestamp is issued only after a higher bound is synced. None is reused, even if the wall
//!   clock changes while the store is down.
//! - The offset changes only in agreement with a majority of the stores. Cluster time never follows it back.
//! - With three or more stores, local time is used for the bound and for a strong region's
//!   timestamps only after a majority has agreed with it, and never while a majority disagrees.
//! - A majority's agreement holds until the machine reboots, even for a process that restarts
//!   without its peers.

mod lead;
mod physical;
pub mod skew;
mod timestamps;

pub use physical::{PhysicalClock, SystemClock, Uptime};

use crate::store_keys as layout;
use parking_lot::Mutex;
use rdb_storage::{Committer, Durability, Engine, Family, StorageError, WriteBatch};
use rdb_types::{HybridClock, Shift, StoreId, Timestamp};
use skew::{Readings, Report, Skew, Verdict};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Distance from the present to the persisted bound. A restart continues above the bound, and may have to wait for most
/// of this window.
const BOUND_WINDOW_MS: u64 = 500;
/// How long a store that has just joined waits for a majority to confirm its clock before it issues timestamps.
const CONFIRM: Duration = Duration::from_secs(2);

/// The agreed time is persisted again when it has moved by more than this.
const AGREED_WITHIN_MS: u64 = 20;
/// The row of a recent cluster time. With a lead, a reboot would otherwise go back to the last timestamp.
const TIME_ROW: &str = "cluster-time";
/// The row of the clock lead at that time.
const LEAD_ROW: &str = "clock-lead";

/// The last known skew state. It changes only on new evidence, so a skewed store that is then
/// partitioned stays skewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkewState {
    /// No majority has evaluated the clock since the store joined. The store waits for one until this deadline.
    Unconfirmed(Instant),
    /// Local time may be used.
    Fine,
    /// A majority disagrees with the clock.
    Skewed(Skew),
}

/// The persisted cluster time that a majority last agreed to, as the time at which the machine booted.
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

    /// Whether both give the same time, within the error of reading a clock.
    fn is_near(self, other: Agreed) -> bool {
        self.run == other.run
            && self.began_unix_ms.abs_diff(other.began_unix_ms) <= AGREED_WITHIN_MS
    }
}

/// The readings of other stores' clocks, and the state derived from them.
struct Comparison {
    readings: Readings,
    skew_state: SkewState,
    /// The time that a majority last agreed to. `None` if none has since the data directory was created.
    agreed: Option<Agreed>,
    /// Whether a majority had this store's time at the last comparison.
    has_majority: bool,
    /// Adjustment added to monotonic time since startup, in milliseconds.
    offset_ms: i64,
    /// Cluster time minus wall time, in milliseconds.
    lead_ms: i64,
    /// The cluster time to which an operator has advanced the timestamps, or 0.
    advanced_ms: u64,
    /// The value of [`TIME_ROW`].
    stored_time_ms: u64,
    /// The value of [`LEAD_ROW`].
    stored_lead_ms: i64,
    /// Whether an ignored wall clock step was already logged.
    step_logged: bool,
}

impl Comparison {
    /// The offset of wall time, which is that of the other stores if this one is skewed.
    fn corrected_offset_ms(&self) -> i64 {
        match self.skew_state {
            SkewState::Skewed(Skew(ms)) => self.offset_ms.saturating_sub(ms),
            _ => self.offset_ms,
        }
    }

    fn cluster_offset_ms(&self) -> i64 {
        self.corrected_offset_ms().saturating_add(self.lead_ms)
    }

    fn tolerance_ms(&self) -> u64 {
        tolerance_ms(self.readings.max_skew_ms())
    }

    fn change_state(&mut self, skew_state: SkewState) {
        match (self.skew_state, skew_state) {
            (SkewState::Skewed(_), SkewState::Skewed(_)) => {}
            (_, SkewState::Skewed(skew)) => tracing::warn!(
                skew_ms = skew.0,
                "the clock of this store is {skew} (a majority of the stores); it rejects \
                 eventual writes and transfers leadership until the system clock is corrected \
                 (NTP)"
            ),
            (SkewState::Skewed(_), _) => {
                tracing::info!("the clock of this store agrees with the others again");
            }
            _ => {}
        }
        self.skew_state = skew_state;
    }
}

/// A timestamp may be twice the skew ahead of cluster time, and a restart continues above the bound.
fn tolerance_ms(max_skew_ms: u64) -> u64 {
    2 * (max_skew_ms + BOUND_WINDOW_MS)
}

/// Reads a row with a time. A missing one is 0.
fn time_in(engine: &dyn Engine, row: &str, what: &'static str) -> Result<u64, StorageError> {
    let Some(stored) = engine.get(Family::Region, &layout::row(row))? else { return Ok(0) };
    let corrupt =
        |_| StorageError::corruption(what, format!("{} bytes instead of 8", stored.len()));
    stored.as_ref().try_into().map(u64::from_be_bytes).map_err(corrupt)
}

/// Issues HLC timestamps.
pub struct StoreClock {
    store: StoreId,
    physical: Arc<dyn PhysicalClock>,
    compared: Mutex<Comparison>,
    /// Notified when the skew state becomes known.
    confirmed: Notify,
    /// A lower bound on cluster time at monotonic time zero. The store uses it until its clock is confirmed.
    known_since_ms: i64,
    /// [`TIME_ROW`] at monotonic time zero, and [`LEAD_ROW`], as they were at the start.
    last_run: (i64, i64),
    /// Whether the lower bound is an agreed time, rather than derived from the last timestamps.
    knows_time: bool,
    hybrid: Mutex<HybridClock>,
    committer: Committer,
    raising: Arc<AtomicBool>,
    /// The largest bound created. The lock is held until the committer has the bound, so that the largest one is
    /// written last.
    made: Mutex<u64>,
}

impl StoreClock {
    /// Opens the clock above the persisted bound. It acts as the clock of a single store until [`StoreClock::joined`].
    pub fn open(
        store: StoreId,
        physical: Arc<dyn PhysicalClock>,
        engine: &dyn Engine,
        committer: Committer,
        max_clock_skew: Duration,
    ) -> Result<Arc<StoreClock>, StorageError> {
        let bound_ms = time_in(engine, "clock", "the clock's bound")?;
        let stored_time_ms = time_in(engine, TIME_ROW, "the last cluster time")?;
        let max_skew_ms = max_clock_skew.as_millis() as u64;
        let agreed = engine
            .get(Family::Region, &layout::row("agreed-time"))?
            .and_then(|stored| Agreed::from_bytes(&stored));
        // Within the same boot, the agreed time has advanced with the uptime. After a reboot, or in a container whose
        // uptime restarts, all that is known is that the last timestamps are in the past.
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
        let last_lead_ms = time_in(engine, LEAD_ROW, "the last clock lead")?;
        // The bound is one window ahead of the agreed time, or slightly more if timestamps were borrowed from the
        // future.
        let known_ms = if agreed_ms.saturating_add(2 * BOUND_WINDOW_MS) >= bound_ms {
            agreed_ms
        } else {
            bound_ms
        };
        let known_since_ms =
            (known_ms.max(stored_time_ms) as i64).saturating_sub_unsigned(physical.unix_ms());
        let last_run = (
            (stored_time_ms as i64).saturating_sub_unsigned(physical.unix_ms()),
            last_lead_ms as i64,
        );
        let clock = StoreClock {
            store,
            physical,
            compared: Mutex::new(Comparison {
                readings: Readings::new(1, max_skew_ms),
                skew_state: SkewState::Fine,
                agreed,
                has_majority: false,
                offset_ms: 0,
                lead_ms: 0,
                advanced_ms: 0,
                stored_time_ms,
                stored_lead_ms: last_lead_ms as i64,
                step_logged: false,
            }),
            confirmed: Notify::new(),
            known_since_ms,
            last_run,
            knows_time: known_ms == agreed_ms && agreed_ms > 0,
            hybrid: Mutex::new(HybridClock::new(store, bound_ms, max_skew_ms)),
            committer,
            raising: Arc::default(),
            made: Mutex::new(bound_ms),
        };
        let starting = (SkewState::Unconfirmed(Instant::now()), 0);
        clock.update_lead(&mut clock.compared.lock(), starting, clock.monotonic_ms());
        Ok(Arc::new(clock))
    }

    /// Sets the cluster size. With three or more stores, the clock must be confirmed before timestamps use local time.
    /// Call this before any timestamp is issued.
    pub fn joined(&self, stores: usize) {
        let mut compared = self.compared.lock();
        compared.readings = Readings::new(stores, compared.readings.max_skew_ms());
        compared.skew_state = SkewState::Unconfirmed(Instant::now() + CONFIRM);
        drop(compared);
        self.compare();
    }

    /// Follows a membership change: majorities are now of this store and `others`.
    pub fn set_others(&self, others: &[StoreId]) {
        self.compared.lock().readings.set_others(others);
    }

    /// The store that owns this clock.
    pub fn store(&self) -> StoreId {
        self.store
    }

    /// Wall time, in milliseconds since the Unix epoch. It may be wrong, so do not use it for timestamps.
    pub fn unix_ms(&self) -> u64 {
        self.unix_ms_at(self.compared.lock().offset_ms)
    }

    fn unix_ms_at(&self, offset_ms: i64) -> u64 {
        self.physical.unix_ms().saturating_add_signed(offset_ms)
    }

    /// Monotonic time, in milliseconds from an arbitrary beginning: for [`StoreClock::record_reading`].
    pub fn monotonic_ms(&self) -> u64 {
        self.physical.unix_ms()
    }

    /// See [`PhysicalClock::lease_time`].
    pub fn lease_time(&self) -> Option<std::time::Duration> {
        self.physical.lease_time()
    }

    /// What this store tells the others about its clock.
    pub fn report(&self) -> Report {
        let compared = self.compared.lock();
        Report {
            unix_ms: self.unix_ms_at(compared.offset_ms),
            wall_unix_ms: self.physical.wall_unix_ms(),
            lead_ms: (compared.skew_state == SkewState::Fine).then_some(compared.lead_ms),
        }
    }

    /// Records another store's report, from a response that has just arrived. `asked_ms` is the
    /// [`StoreClock::monotonic_ms`] at which the request was sent.
    pub fn record_reading(&self, store: StoreId, asked_ms: u64, report: Report) {
        let answered_ms = self.monotonic_ms();
        let readings = &mut self.compared.lock().readings;
        readings.note(store, asked_ms, answered_ms, report);
    }

    /// Adopts a wall clock step if a majority agrees with it, and updates the skew state and the clock lead.
    pub fn compare(&self) {
        // Read in this order, so that a delay between the two reads never puts the agreed time ahead.
        let (before_ms, uptime) = (self.physical.unix_ms(), self.physical.uptime());
        let mut compared = self.compared.lock();
        let now_ms = self.physical.unix_ms();
        let before = (compared.skew_state, compared.cluster_offset_ms());
        self.check_wall_clock(&mut compared, now_ms);
        let verdict = compared.readings.evaluate_skew(now_ms, compared.offset_ms);
        match verdict {
            Verdict::Unknown => {}
            Verdict::Fine => compared.change_state(SkewState::Fine),
            Verdict::Skewed(skew) => compared.change_state(SkewState::Skewed(skew)),
        }
        self.update_lead(&mut compared, before, now_ms);
        let agreed = uptime
            .filter(|_| compared.has_majority)
            .map(|uptime| Agreed {
                run: uptime.run,
                began_unix_ms: before_ms
                    .saturating_add_signed(compared.cluster_offset_ms())
                    .saturating_sub(uptime.ms),
            })
            .filter(|now| !compared.agreed.is_some_and(|before| before.is_near(*now)));
        compared.agreed = agreed.or(compared.agreed);
        drop(compared);
        if let Some(agreed) = agreed {
            let mut batch = WriteBatch::new();
            batch.put(Family::Region, layout::row("agreed-time"), agreed.to_bytes());
            // No sync is needed: a lost value is determined again.
            self.committer.submit(batch, Durability::Written, Box::new(drop));
        }
        if verdict != Verdict::Unknown {
            self.confirmed.notify_waiters();
        }
    }

    /// Takes the skew state and the offset of cluster time from before the comparison.
    fn update_lead(&self, compared: &mut Comparison, before: (SkewState, i64), now_ms: u64) {
        let (wall_ms, is_fine) =
            (compared.corrected_offset_ms(), compared.skew_state == SkewState::Fine);
        let has_majority = compared.readings.agree_with(now_ms, compared.offset_ms);
        let had_majority = std::mem::replace(&mut compared.has_majority, has_majority);
        let (stored_ms, last_lead_ms) = self.last_run;
        let (continued_ms, usual_ms) = match before {
            // The clock is between its last reading and the cluster time of then, so the store has been off for the difference. Stores
            // that stayed up have counted that time.
            (SkewState::Unconfirmed(_), _)
                if is_fine && (1..=last_lead_ms).contains(&stored_ms.saturating_sub(wall_ms)) =>
            {
                // Within one boot, the uptime shows how much of it was a step instead.
                let least_ms = if self.knows_time { 0 } else { last_lead_ms };
                (self.known_since_ms.saturating_sub(wall_ms).max(least_ms), last_lead_ms)
            }
            (SkewState::Unconfirmed(_), _) => (self.known_since_ms.saturating_sub(wall_ms), 0),
            (_, offset_ms) => (offset_ms.saturating_sub(wall_ms), compared.lead_ms),
        };
        let ahead_ms = self.last_ms().checked_signed_diff(now_ms.saturating_add_signed(wall_ms));
        let evidence = lead::Evidence {
            continued_ms,
            usual_ms,
            others_ms: compared.readings.lead_ms(now_ms, wall_ms),
            is_trusted: had_majority && has_majority && before.0 == SkewState::Fine,
            observed_ms: ahead_ms.filter(|_| is_fine),
        };
        let lead_ms = evidence.lead_ms(compared.tolerance_ms());
        if std::mem::replace(&mut compared.lead_ms, lead_ms) != lead_ms && is_fine {
            tracing::info!(lead_ms, "the clock lead has changed");
        }
        let time_ms = now_ms.saturating_add_signed(wall_ms.saturating_add(lead_ms));
        // A lead that has been used up is stored once as 0, or a later start would assume it again.
        let has_lead = lead_ms > 0 || compared.stored_lead_ms > 0;
        if is_fine && has_lead && time_ms > compared.stored_time_ms + BOUND_WINDOW_MS {
            (compared.stored_time_ms, compared.stored_lead_ms) = (time_ms, lead_ms);
            let mut batch = WriteBatch::new();
            batch.put(Family::Region, layout::row(TIME_ROW), time_ms.to_be_bytes());
            batch.put(Family::Region, layout::row(LEAD_ROW), lead_ms.to_be_bytes());
            self.committer.submit(batch, Durability::Written, Box::new(drop));
        }
    }

    fn check_wall_clock(&self, compared: &mut Comparison, now_ms: u64) {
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
            compared.step_logged = false;
            // After a backward step, continue above the issued timestamps without waiting for physical time to catch
            // up.
            self.hybrid.lock().reset_borrowing();
        } else if step_ms.unsigned_abs() <= readings.max_skew_ms() {
            compared.step_logged = false;
        } else if !std::mem::replace(&mut compared.step_logged, true) {
            tracing::warn!(
                step_ms,
                "the system clock changed but does not agree with a majority of the stores; \
                 ignored the change. Correct the system clock (NTP)"
            );
        }
    }

    /// The current skew state.
    pub fn skew_state(&self) -> SkewState {
        self.compared.lock().skew_state
    }

    /// Returns the skew if a majority of the stores disagrees with this clock.
    pub fn excess_skew(&self) -> Option<Skew> {
        match self.skew_state() {
            SkewState::Skewed(skew) => Some(skew),
            _ => None,
        }
    }

    /// The distance from the median of the recently read clocks, or `None` without recent readings.
    pub fn skew(&self) -> Option<Skew> {
        let compared = self.compared.lock();
        let now_ms = self.physical.unix_ms();
        compared.readings.skew(now_ms, compared.offset_ms)
    }

    /// Advances the clock past an observed timestamp.
    pub fn observe(&self, seen: Timestamp) {
        self.hybrid.lock().observe(seen);
    }

    /// Records the cluster time to which an operator has advanced the timestamps. The stores report it with their leads, so that
    /// none takes such a lead for a correction.
    pub fn record_advance(&self, to_ms: u64) {
        let mut compared = self.compared.lock();
        compared.advanced_ms = compared.advanced_ms.max(to_ms);
    }

    /// The latest such time, or 0. Dates up to it have passed, whatever the clock lead.
    pub fn advanced_ms(&self) -> u64 {
        self.compared.lock().advanced_ms
    }

    /// The hybrid clock's current time: the later of the largest timestamp seen and [`StoreClock::cluster_ms`].
    pub fn hybrid_ms(&self) -> u64 {
        self.last_ms().max(self.cluster_ms())
    }

    /// Wall time in milliseconds since the Unix epoch, corrected to the other stores' time if this one is skewed.
    pub fn corrected_ms(&self) -> u64 {
        self.unix_ms_at(self.compared.lock().corrected_offset_ms())
    }

    /// Cluster time, in milliseconds. Compare timestamps and the deadlines of records with it.
    pub fn cluster_ms(&self) -> u64 {
        self.unix_ms_at(self.compared.lock().cluster_offset_ms())
    }

    /// Turns wall time into cluster time.
    pub fn lead(&self) -> Shift {
        Shift(self.compared.lock().lead_ms)
    }

    /// The clock lead, if stored dates may follow it: a majority has this wall time, and cluster time has reached every timestamp.
    /// With a lead that is too small, dates would pass at once.
    pub fn agreed_lead(&self) -> Option<Shift> {
        let (last_ms, compared) = (self.last_ms(), self.compared.lock());
        let latest_ms = self.unix_ms_at(compared.cluster_offset_ms()) + compared.tolerance_ms();
        let is_agreed = compared.skew_state == SkewState::Fine && compared.has_majority;
        (is_agreed && last_ms <= latest_ms).then_some(Shift(compared.lead_ms))
    }

    fn last_ms(&self) -> u64 {
        self.hybrid.lock().last().unix_ms()
    }

    /// Returns how many milliseconds another store's timestamp is ahead of the hybrid clock, if that exceeds twice
    /// `max_clock_skew`. Such a timestamp must not be observed, and its origin's stream is paused.
    pub fn excessive_skew_ms(&self, timestamp: Timestamp) -> Option<u64> {
        let ahead_ms = timestamp.unix_ms().saturating_sub(self.hybrid_ms());
        let max_skew_ms = self.compared.lock().readings.max_skew_ms();
        (ahead_ms > 2 * max_skew_ms).then_some(ahead_ms)
    }

    /// Whether a client can have seen this timestamp, that is, it is no further ahead than another store's clock may
    /// be. Observed timestamps are ignored, or clients could push the clock forward.
    pub fn is_near(&self, seen: Timestamp) -> bool {
        let compared = self.compared.lock();
        let offset_ms = compared.offset_ms.saturating_add(compared.lead_ms);
        let offset_ms = match compared.skew_state {
            SkewState::Unconfirmed(_) => offset_ms.max(self.known_since_ms),
            _ => offset_ms,
        };
        let skew_ms = 2 * compared.readings.max_skew_ms();
        seen.unix_ms() <= self.unix_ms_at(offset_ms) + skew_ms
    }

    /// The time of a strong region's next timestamp, in milliseconds since the Unix epoch. Expiry is evaluated against
    /// it, so a skewed clock has no effect.
    pub fn next_timestamp_ms(&self) -> u64 {
        self.own_time_ms().unwrap_or_else(|| self.last_ms())
    }

    /// The earliest start for a TTL, in milliseconds since the Unix epoch, or 0 if timestamps are current.
    ///
    /// A store that starts alone after a reboot issues timestamps in the past, so its writes could expire before they
    /// arrive. It then has only its wall clock to rely on.
    pub fn ttl_start_ms(&self) -> u64 {
        match self.skew_state() {
            SkewState::Unconfirmed(_) if !self.knows_time => self.cluster_ms(),
            _ => 0,
        }
    }

    /// Cluster time, if strong regions may use it for timestamps. Until a majority confirms the clock, this is the
    /// previously agreed time or a lower bound on the present.
    fn own_time_ms(&self) -> Option<u64> {
        let compared = self.compared.lock();
        match compared.skew_state {
            SkewState::Fine => Some(self.unix_ms_at(compared.cluster_offset_ms())),
            SkewState::Unconfirmed(_) => {
                drop(compared);
                Some(self.unix_ms_at(self.known_since_ms).max(self.last_ms()))
            }
            SkewState::Skewed(_) => None,
        }
    }

    /// Waits briefly for the first comparison with the other stores, which [`StoreClock::corrected_ms`] needs.
    pub async fn compared(&self) {
        self.wait_confirmed(CONFIRM).await
    }

    /// Like [`StoreClock::compared`], but no longer than an eventual write may wait.
    pub async fn compared_for_writes(&self) {
        self.wait_confirmed(timestamps::CONFIRM_WRITES).await
    }
}

#[cfg(test)]
mod tests;
