//! Tests how the committer ends: by a shutdown, with its last handle, or by a panic.

use super::{Fatal, OUTCOMES, SlowEngine, block_on, next, next_ok, put, report};
use rdb_storage::{
    Committer, Durability, Engine, EngineStats, Family, KeyRange, MemoryEngine, Scan, StorageError,
    View, WriteBatch,
};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

/// An engine that has disk space only for small groups.
struct NearlyFullEngine(MemoryEngine);

impl View for NearlyFullEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<bytes::Bytes>, StorageError> {
        self.0.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.0.scan(family, range, reverse)
    }
}

impl Engine for NearlyFullEngine {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.0.set_full(batch.size_bytes() > 1000);
        self.0.write(batch)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.0.sync()
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.0.snapshot()
    }

    fn stats(&self) -> EngineStats {
        self.0.stats()
    }
}

/// Regression: closing on a full disk left a gap in the log, and the store could not start again.
#[test]
fn no_writes_after_enospc_at_shutdown() {
    let engine = Arc::new(NearlyFullEngine(MemoryEngine::new()));
    let committer = Committer::start(Arc::clone(&engine) as _, Fatal::default().hook());
    let (to, from) = mpsc::sync_channel(OUTCOMES);
    committer.submit(put(vec![b'l'; 2000]), Durability::Synced, report(&to, "large"));
    while !committer.is_stalled() {
        thread::sleep(Duration::from_millis(1));
    }
    committer.submit(put("behind"), Durability::Synced, report(&to, "behind"));
    committer.shutdown();
    for _ in 0..2 {
        let (name, result) = next(&from);
        assert!(matches!(result, Err(StorageError::NoSpace { .. })), "{name}");
    }
    assert_eq!(engine.get(Family::Data, b"behind").expect("memory"), None);
    assert_eq!(committer.queued_bytes(), 0);
}

#[test]
fn shutdown_drains_the_queue_and_runs_all_callbacks() {
    let engine = Arc::new(SlowEngine::new());
    let committer = Committer::start(Arc::clone(&engine) as _, Fatal::default().hook());
    let (to, from) = mpsc::sync_channel(OUTCOMES);
    committer.submit(put("first"), Durability::Synced, report(&to, "first"));
    engine.wait_for_sync(1);
    for _ in 0..100 {
        committer.submit(put("queued"), Durability::Synced, report(&to, "queued"));
    }
    engine.let_syncs_pass(100);
    committer.shutdown();
    // All were called before `shutdown` returned.
    assert_eq!(from.try_iter().filter(|(_, result)| result.is_ok()).count(), 101);

    committer.submit(put("late"), Durability::Synced, report(&to, "late"));
    let (name, result) = from.try_recv().expect("called on this thread");
    assert_eq!(name, "late");
    assert!(matches!(result, Err(StorageError::Closed)));
    assert_eq!(engine.get(Family::Data, b"late").expect("memory"), None);
    committer.clone().shutdown();
    assert_eq!(Arc::strong_count(&engine), 1, "the engine is let go of");
}

#[test]
fn the_thread_ends_with_the_last_committer() {
    let engine = Arc::new(MemoryEngine::new());
    let committer = Committer::start(Arc::clone(&engine) as _, Fatal::default().hook());
    let (to, from) = mpsc::sync_channel(OUTCOMES);
    let other = committer.clone();
    drop(committer);
    other.submit(put("a"), Durability::Synced, report(&to, "a"));
    drop(other);
    assert_eq!(next_ok(&from), "a");
    let mut waited = 0;
    while Arc::strong_count(&engine) > 1 {
        waited += 1;
        assert!(waited < 2_000, "the thread does not end");
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn shutdown_from_a_callback_does_not_wait_for_itself() {
    let engine = Arc::new(MemoryEngine::new());
    let committer = Committer::start(Arc::clone(&engine) as _, Fatal::default().hook());
    let (to, from) = mpsc::sync_channel(OUTCOMES);
    let inner = committer.clone();
    committer.submit(
        put("a"),
        Durability::Written,
        Box::new(move |result| {
            inner.shutdown();
            let _ = to.send(("a", result));
        }),
    );
    assert_eq!(next_ok(&from), "a");
    committer.shutdown();
    assert_eq!(Arc::strong_count(&engine), 1);
}

#[test]
fn a_panic_in_a_callback_does_not_leave_others_waiting() {
    let fatal = Fatal::default();
    let committer = Committer::start(Arc::new(MemoryEngine::new()), fatal.hook());
    committer.submit(
        put("a"),
        Durability::Written,
        Box::new(|_| panic!("a bug in a callback, planted by this test")),
    );
    let late = block_on(committer.commit(put("b"), Durability::Synced));
    assert!(matches!(late, Err(StorageError::Internal { .. })), "{late:?}");
    committer.shutdown();
    assert_eq!(fatal.calls(), 1);
}
