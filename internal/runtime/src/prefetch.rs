//! Loads records into the engine's caches on the blocking pool, so that the reads that follow are hits.
//!
//! It only saves time and threads: a read that still misses is correct, and does not hold up the runtime either.

use crate::tasks;
use bytes::Bytes;
use futures::future::join_all;
use rdb_storage::Engine;
use rdb_types::GlobalKey;
use std::sync::{Arc, LazyLock};
use tokio::sync::Semaphore;

/// One prefetch stops after this much, which fits in the smallest cache.
const MAX_BYTES: usize = 4 << 20;
/// A batch of gets may end after this much. Values that are loaded beyond it could be evicted before the next batch.
const MAX_GET_BYTES: usize = 1 << 20;
/// Fewer keys are not worth waking another thread.
const MIN_KEYS_PER_READER: usize = 4;

/// Bounds the threads of the process that load at one time, because each has its own heap.
static MAX_READERS: LazyLock<usize> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (2 * cores).clamp(8, 64)
});
static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*MAX_READERS));

/// The number of threads that share the keys of one [`prefetch`].
#[derive(Clone, Copy, Debug)]
pub enum Readers {
    /// For gets. Requests overlap already, and more threads only cost time when the files are in the page cache.
    One,
    /// For writes. Their batches run one after another, so one reader would limit them to one disk read at a time.
    Many,
}

/// Whether [`prefetch`] would have to wait.
pub fn is_needed(engine: &dyn Engine, keys: impl Iterator<Item = GlobalKey>) -> bool {
    !engine.uncached(&mut keys.map(GlobalKey::into_bytes)).is_empty()
}

/// Loads the records of `keys`. While all reads hit the caches, it does not even iterate over the keys.
pub fn prefetch(
    engine: &Arc<dyn Engine>,
    keys: &mut dyn Iterator<Item = GlobalKey>,
    readers: Readers,
) -> impl Future<Output = ()> + Send + use<> {
    let missing = engine.uncached(&mut keys.map(GlobalKey::into_bytes));
    let engine = (!missing.is_empty()).then(|| engine.clone());
    async move {
        let Some(engine) = engine else { return };
        load_in_parts(&missing, readers, move |keys, bytes| engine.load(keys, bytes)).await;
    }
}

/// Divides `keys` and the byte limit among the readers.
async fn load_in_parts(
    keys: &[Bytes],
    readers: Readers,
    load: impl Fn(&[Bytes], usize) + Clone + Send + 'static,
) {
    let (share, max_bytes) = match readers {
        Readers::One => (keys.len(), MAX_GET_BYTES),
        Readers::Many => (keys.len().div_ceil(*MAX_READERS), MAX_BYTES),
    };
    let parts = keys.chunks(share.max(MIN_KEYS_PER_READER));
    let max_bytes = max_bytes / parts.len().max(1);
    let loads = parts.map(|part| {
        let (part, load) = (part.to_vec(), load.clone());
        async move {
            let permit = PERMITS.acquire().await;
            let load = move || {
                load(&part, max_bytes);
                drop(permit);
            };
            let _ = tasks::blocking(load).await;
        }
    });
    join_all(loads).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::{Condvar, Mutex};
    use std::time::Duration;

    #[tokio::test]
    async fn readers_run_at_once_and_share_the_keys_and_the_byte_limit() {
        for (count, readers, threads) in [
            (100, Readers::One, 1),
            (4, Readers::Many, 1),
            (5, Readers::Many, 2),
            (*MAX_READERS * 10, Readers::Many, *MAX_READERS),
        ] {
            let keys = Vec::from_iter((0..count).map(|number| Bytes::from(format!("{number:03}"))));
            let calls = Arc::new((Mutex::new(Vec::new()), Condvar::new()));
            let shared = calls.clone();
            // Each call waits until all have begun.
            let load = move |keys: &[Bytes], max_bytes| {
                let (mut calls, begun) = (shared.0.lock(), &shared.1);
                calls.push((keys.to_vec(), max_bytes));
                begun.notify_all();
                let timeout = Duration::from_secs(30);
                let waited = begun.wait_while_for(&mut calls, |it| it.len() < threads, timeout);
                if waited.timed_out() {
                    calls.clear();
                }
            };
            load_in_parts(&keys, readers, load).await;

            let mut calls = calls.0.lock().clone();
            calls.sort();
            let (parts, limits): (Vec<_>, Vec<_>) = calls.into_iter().unzip();
            assert_eq!(parts.concat(), keys);
            let max_bytes = if matches!(readers, Readers::One) { MAX_GET_BYTES } else { MAX_BYTES };
            assert_eq!(limits, vec![max_bytes / threads; threads]);
        }
    }
}
