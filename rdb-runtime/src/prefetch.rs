//! Loads records into the engine's caches on the blocking pool, so that the reads that follow are hits.
//!
//! It only saves time and threads: a read that still misses is correct, and does not hold up the runtime either.

use crate::tasks;
use rdb_storage::Engine;
use rdb_types::GlobalKey;
use std::sync::{Arc, LazyLock};
use tokio::sync::Semaphore;

/// Bounds the threads of the process that load at one time, because each has its own heap.
static READERS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new((2 * cores).clamp(8, 64))
});

/// Whether [`prefetch`] would have to wait.
pub fn is_needed(engine: &dyn Engine, keys: impl Iterator<Item = GlobalKey>) -> bool {
    !engine
        .uncached(&mut keys.map(GlobalKey::into_bytes))
        .is_empty()
}

/// Loads the records of `keys`. While the caches hold all that is being read, it does not even look at them.
pub fn prefetch(
    engine: &Arc<dyn Engine>,
    keys: &mut dyn Iterator<Item = GlobalKey>,
) -> impl Future<Output = ()> + Send + use<> {
    let missing = engine.uncached(&mut keys.map(GlobalKey::into_bytes));
    let engine = (!missing.is_empty()).then(|| engine.clone());
    async move {
        let Some(engine) = engine else { return };
        let permit = READERS.acquire().await;
        let load = move || {
            engine.load(&missing);
            drop(permit);
        };
        let _ = tasks::blocking(load).await;
    }
}
