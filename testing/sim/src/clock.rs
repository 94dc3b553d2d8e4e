//! Simulated wall clocks with arbitrary skew, and the process clocks derived from them.
//!
//! A machine's clock keeps its offset from simulated time across store restarts. Like
//! [`rdb_runtime::clock::SystemClock`], a process reads the wall clock at startup and counts from there. A clock
//! step affects only the wall reading. Drift affects both the wall reading and the count.

use parking_lot::Mutex;
use rdb_runtime::clock::{PhysicalClock, Uptime};
use std::sync::Arc;
use tokio::time::Instant;

/// The start of simulated time, in Unix milliseconds. It is over ten years after the HLC epoch, so that a clock can be
/// that far behind.
pub const EPOCH_MS: u64 = 2_100_000_000_000;
/// A time by which every record with a TTL has expired.
pub const ANY_TIME_MS: u64 = u64::MAX / 2;

/// A machine's clock, which can jump and drift.
pub struct MachineClock {
    state: Mutex<State>,
}

struct State {
    /// The machine's monotonic count at `since`, in milliseconds.
    counted_ms: u64,
    since: Instant,
    /// Drift in parts per million. Positive runs fast.
    drift_ppm: i64,
    /// The sum of all clock steps, in milliseconds.
    offset_ms: i64,
    /// The number of boots, and the monotonic count at the last one.
    boots: u128,
    started_ms: u64,
}

impl MachineClock {
    /// Creates a clock without skew or drift.
    pub fn new(began: Instant) -> Arc<MachineClock> {
        Arc::new(MachineClock {
            state: Mutex::new(State {
                counted_ms: 0,
                since: began,
                drift_ppm: 0,
                offset_ms: 0,
                boots: 1,
                started_ms: 0,
            }),
        })
    }

    /// Steps the wall clock forward or back.
    pub fn jump(&self, by_ms: i64) {
        let mut state = self.state.lock();
        state.offset_ms = state.offset_ms.saturating_add(by_ms);
    }

    /// Sets the drift from now on, in parts per million.
    pub fn drift(&self, ppm: i64) {
        let mut state = self.state.lock();
        state.counted_ms = state.count_ms();
        state.since = Instant::now();
        state.drift_ppm = ppm;
    }

    /// The time that it shows, in milliseconds since the Unix epoch.
    pub fn wall_ms(&self) -> u64 {
        self.state.lock().wall_ms()
    }

    /// Reboots the machine after a power loss, which resets its uptime.
    pub fn restart(&self) {
        let mut state = self.state.lock();
        state.boots += 1;
        state.started_ms = state.count_ms();
    }

    /// Returns the clock for a process that starts now.
    pub fn of_process(self: &Arc<Self>) -> ProcessClock {
        let state = self.state.lock();
        ProcessClock {
            began_wall_ms: state.wall_ms(),
            began_count_ms: state.count_ms(),
            machine: self.clone(),
        }
    }
}

impl State {
    /// Monotonic, because no drift is large enough to reverse it.
    fn count_ms(&self) -> u64 {
        let passed_ms = self.since.elapsed().as_millis() as i64;
        let gained_ms = passed_ms * self.drift_ppm / 1_000_000;
        self.counted_ms.saturating_add_signed(passed_ms + gained_ms)
    }

    fn wall_ms(&self) -> u64 {
        (EPOCH_MS + self.count_ms()).saturating_add_signed(self.offset_ms)
    }
}

/// The clock of one process.
pub struct ProcessClock {
    machine: Arc<MachineClock>,
    began_wall_ms: u64,
    began_count_ms: u64,
}

impl PhysicalClock for ProcessClock {
    fn uptime(&self) -> Option<Uptime> {
        let state = self.machine.state.lock();
        Some(Uptime { run: state.boots, ms: state.count_ms() - state.started_ms })
    }

    fn unix_ms(&self) -> u64 {
        let counted_ms = self.machine.state.lock().count_ms();
        self.began_wall_ms + counted_ms.saturating_sub(self.began_count_ms)
    }

    fn wall_unix_ms(&self) -> u64 {
        self.machine.state.lock().wall_ms()
    }

    fn lease_time(&self) -> Option<std::time::Duration> {
        Some(std::time::Duration::from_millis(self.machine.state.lock().count_ms()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn a_step_affects_only_the_wall_clock_and_drift_affects_both() {
        let machine = MachineClock::new(Instant::now());
        let first = machine.of_process();
        machine.jump(-3_600_000);
        advance(Duration::from_secs(10)).await;
        assert_eq!(first.unix_ms(), EPOCH_MS + 10_000);
        assert_eq!(first.wall_unix_ms(), EPOCH_MS + 10_000 - 3_600_000);
        let second = machine.of_process();
        assert_eq!(second.unix_ms(), EPOCH_MS + 10_000 - 3_600_000);
        machine.drift(50_000);
        advance(Duration::from_secs(100)).await;
        assert_eq!(first.unix_ms(), EPOCH_MS + 10_000 + 105_000);
        let up = second.uptime();
        machine.restart();
        let after_reboot = machine.of_process().uptime();
        assert!(after_reboot.map(|up| up.run) > up.map(|up| up.run));
        assert_eq!(after_reboot.map(|up| up.ms), Some(0));
        machine.drift(-50_000);
        advance(Duration::from_secs(100)).await;
        assert_eq!(first.unix_ms(), EPOCH_MS + 10_000 + 105_000 + 95_000);
    }
}
