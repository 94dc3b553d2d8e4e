//! The statistics of the Redis port that no single connection keeps: error replies by code, and the command rate.

use crate::Redis;
use rdb_types::Reason;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The error codes of a store. A script can make up any other, even from a value, so those count as the first.
static CODES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let of_redis = "ERR BUSYGROUP CLUSTERDOWN EXECABORT LOADING MOVED NOAUTH NOGROUP NOPERM NOPROTO NOSCRIPT NOTBUSY TRYAGAIN UNBLOCKED WRONGPASS WRONGTYPE";
    let reasons = Reason::ALL.iter().map(|reason| reason.as_str().replace('_', ""));
    of_redis.split(' ').map(str::to_owned).chain(reasons).collect()
});

pub(super) struct Stats {
    /// In the order of [`CODES`].
    errors: Vec<AtomicU64>,
    commands_per_second: AtomicU64,
}

impl Default for Stats {
    fn default() -> Stats {
        let errors = CODES.iter().map(|_| AtomicU64::new(0)).collect();
        Stats { errors, commands_per_second: AtomicU64::new(0) }
    }
}

impl Stats {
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
