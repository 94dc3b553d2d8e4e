//! The machine's wall time and uptime.

use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// Time since the machine booted. Process restarts and wall clock changes do not affect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Uptime {
    /// The boot id, which changes with every boot.
    pub run: u128,
    /// Milliseconds since boot, including sleep.
    pub ms: u64,
}

/// A source of physical time.
pub trait PhysicalClock: Send + Sync + 'static {
    /// Returns the machine's uptime, or `None` if it is unavailable.
    fn uptime(&self) -> Option<Uptime>;
    /// Milliseconds since the Unix epoch: the wall time at startup plus the monotonic time since. Never steps or goes
    /// back.
    fn unix_ms(&self) -> u64;
    /// The current wall time, in milliseconds since the Unix epoch. May step in either direction.
    fn wall_unix_ms(&self) -> u64;
    /// Monotonic time that also passes while the machine is suspended. Without it, a leader takes no lease.
    fn lease_time(&self) -> Option<Duration> {
        None
    }
}

/// Monotonic time plus the wall clock's offset at startup. Later wall clock steps do not affect it.
pub struct SystemClock {
    started: Instant,
    started_unix_ms: u64,
}

impl SystemClock {
    /// Starts at the current wall time.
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
    /// Reads `/proc` on Linux, with a resolution of 10 ms.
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

    fn lease_time(&self) -> Option<Duration> {
        #[cfg(target_os = "linux")]
        let clock = Some(ClockId::Boottime);
        #[cfg(not(target_os = "linux"))]
        let clock = cfg!(target_os = "macos").then_some(ClockId::Monotonic);
        clock_gettime(clock?).try_into().ok()
    }
}
