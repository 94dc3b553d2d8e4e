//! The statistics of a store's Redis ports that no single connection keeps.

mod commands;

pub(super) use commands::{Ending, Entry};

use crate::Redis;
use crate::clients::Totals;
use parking_lot::Mutex;
use rdb_types::Reason;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The error codes of a store. A script can make up any other, even from a value, so those count as the first.
static CODES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let of_redis = "ERR BUSYGROUP CLUSTERDOWN EXECABORT INVALIDOBJ LOADING MOVED NOAUTH NOGROUP NOPERM NOPROTO NOREPLICAS NOSCRIPT NOTBUSY TRYAGAIN UNBLOCKED WRONGPASS WRONGTYPE";
    let reasons = Reason::IN_STORES.iter().map(|reason| reason.as_str().replace('_', ""));
    of_redis.split(' ').map(str::to_owned).chain(reasons).collect()
});

pub(crate) struct Stats {
    pub(super) commands: commands::Commands,
    pub(super) spikes: super::latency::Spikes,
    /// In the order of [`CODES`].
    errors: Vec<AtomicU64>,
    commands_per_second: AtomicU64,
    /// Hits and misses.
    lookups: [AtomicU64; 2],
    /// The connections' totals at the last reset.
    baseline: Mutex<Totals>,
}

impl Default for Stats {
    fn default() -> Stats {
        let errors = CODES.iter().map(|_| AtomicU64::new(0)).collect();
        let (commands, commands_per_second, lookups, baseline) = Default::default();
        Stats {
            spikes: Default::default(),
            commands,
            errors,
            commands_per_second,
            lookups,
            baseline,
        }
    }
}

impl Stats {
    pub(super) fn count_lookups(&self, hits: u64, misses: u64) {
        for (counter, count) in self.lookups.iter().zip([hits, misses]).filter(|it| it.1 > 0) {
            counter.fetch_add(count, Ordering::Relaxed);
        }
    }

    /// Hits and misses.
    pub(super) fn lookups(&self) -> [u64; 2] {
        self.lookups.each_ref().map(|it| it.load(Ordering::Relaxed))
    }

    /// The connections' totals since the last reset.
    pub(super) fn totals(&self, redis: &Redis) -> Totals {
        let (before, now) = (*self.baseline.lock(), redis.clients.totals());
        Totals {
            connections: now.connections - before.connections,
            commands: now.commands - before.commands,
            received_bytes: now.received_bytes - before.received_bytes,
            sent_bytes: now.sent_bytes - before.sent_bytes,
        }
    }

    pub(super) fn reset(&self, redis: &Redis) {
        *self.baseline.lock() = redis.clients.totals();
        self.errors.iter().chain(&self.lookups).for_each(|it| it.store(0, Ordering::Relaxed));
        self.commands.reset();
        redis.control.removals().reset();
    }

    /// Counts an error reply, and returns its code.
    pub(super) fn count_error(&self, text: &str) -> &'static str {
        let code = text.split(' ').next().unwrap_or_default();
        let at = CODES.iter().position(|known| known == code).unwrap_or(0);
        self.errors[at].fetch_add(1, Ordering::Relaxed);
        &CODES[at]
    }

    /// The codes that have occurred, with their counts.
    pub(super) fn errors(&self) -> impl Iterator<Item = (&str, u64)> {
        let counts = self.errors.iter().map(|count| count.load(Ordering::Relaxed));
        CODES.iter().map(String::as_str).zip(counts).filter(|(_, count)| *count > 0)
    }

    pub(super) fn commands_per_second(&self) -> u64 {
        self.commands_per_second.load(Ordering::Relaxed)
    }

    /// Keeps the command rate up to date. Never returns.
    pub(super) async fn sample(&self, redis: &Redis) {
        let mut last = (Instant::now(), redis.clients.totals().commands);
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let now = (Instant::now(), redis.clients.totals().commands);
            let rate = (now.1 - last.1) as f64 / (now.0 - last.0).as_secs_f64();
            self.commands_per_second.store(rate.round() as u64, Ordering::Relaxed);
            last = now;
        }
    }
}
