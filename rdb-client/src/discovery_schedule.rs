//! Decides when a client runs its background discovery.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The minimum interval between discoveries. They run only while calls are made.
const INTERVAL: Duration = Duration::from_secs(3);

pub(crate) struct DiscoverySchedule {
    enabled: AtomicBool,
    /// Whether the task that follows the members has yet to be started.
    must_follow: AtomicBool,
    began: Instant,
    /// The time of the next discovery, in milliseconds after `began`.
    next_ms: AtomicU64,
}

impl DiscoverySchedule {
    /// With a single endpoint, discovery starts only once that store leaves the cluster.
    pub(crate) fn new(wanted: bool, endpoints: usize) -> DiscoverySchedule {
        DiscoverySchedule {
            enabled: AtomicBool::new(wanted && endpoints > 1),
            must_follow: AtomicBool::new(wanted),
            began: Instant::now(),
            next_ms: AtomicU64::new(0),
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Relaxed)
    }

    pub(crate) fn enable(&self) {
        self.enabled.store(true, Ordering::Relaxed);
    }

    /// Whether to start the task that follows the members. Returns `true` at most once.
    pub(crate) fn start_following(&self) -> bool {
        self.must_follow.load(Ordering::Relaxed) && self.must_follow.swap(false, Ordering::Relaxed)
    }

    /// Whether a discovery is due. Returns `true` to only one caller per interval.
    pub(crate) fn is_due(&self) -> bool {
        if !self.is_enabled() {
            return false;
        }
        let now_ms = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let next_ms = self.next_ms.load(Ordering::Relaxed);
        let later_ms = now_ms.saturating_add(INTERVAL.as_millis() as u64);
        now_ms >= next_ms
            && self
                .next_ms
                .compare_exchange(next_ms, later_ms, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }
}
