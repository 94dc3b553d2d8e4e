//! Limits, counts and closes the watches of a store.

use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// Maximum concurrent watches per store.
pub(crate) const WATCHES: usize = 1024;

/// The watches of a store.
#[derive(Clone)]
pub struct Watches(Arc<Shared>);

struct Shared {
    permits: Arc<Semaphore>,
    stop: CancellationToken,
    events: AtomicU64,
    overruns: AtomicU64,
}

impl Default for Watches {
    fn default() -> Watches {
        Watches(Arc::new(Shared {
            permits: Arc::new(Semaphore::new(WATCHES)),
            stop: CancellationToken::new(),
            events: AtomicU64::new(0),
            overruns: AtomicU64::new(0),
        }))
    }
}

impl Watches {
    /// Ends all watches and rejects new ones. Watches never end by themselves.
    pub fn close(&self) {
        self.0.stop.cancel();
    }

    /// The number of open watches.
    pub fn open(&self) -> u64 {
        (WATCHES - self.0.permits.available_permits()) as u64
    }

    /// The number of events delivered.
    pub fn events(&self) -> u64 {
        self.0.events.load(Ordering::Relaxed)
    }

    /// The number of watches cancelled because they were read too slowly.
    pub fn overruns(&self) -> u64 {
        self.0.overruns.load(Ordering::Relaxed)
    }

    pub(crate) fn count_events(&self, events: u64) {
        self.0.events.fetch_add(events, Ordering::Relaxed);
    }

    pub(crate) fn count_overrun(&self) {
        self.0.overruns.fetch_add(1, Ordering::Relaxed);
    }

    /// Resolves when the store shuts down, with the error that ends a watch.
    pub(crate) async fn closed(&self) -> Error {
        self.0.stop.cancelled().await;
        leaving()
    }

    pub(crate) fn enter(&self) -> Result<OwnedSemaphorePermit, Error> {
        if self.0.stop.is_cancelled() {
            return Err(leaving());
        }
        self.0.permits.clone().try_acquire_owned().map_err(|_| {
            Error::new(
                Reason::Overloaded,
                format!("{WATCHES} watches are open at this store; ask another one, or end some"),
            )
            .with("limit", WATCHES)
            .of_this_store()
        })
    }
}

pub(crate) fn leaving() -> Error {
    Error::new(
        Reason::NotReady,
        "this store is shutting down: watch at another one, from the session token of the last message",
    )
}
