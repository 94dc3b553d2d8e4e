//! Writes on the submitter's thread keep the committer's order and error handling.

use std::{
    sync::{Arc, Mutex, mpsc},
    time::{Duration, Instant},
};

use rdb_storage::{
    Committer, CommitterStats, Durability, Engine, EngineStats, Family, KeyRange, MemoryEngine,
    Scan, StorageError, Submission, View, WriteBatch,
};

use super::{Fatal, OUTCOMES, block_on, next_ok, put, report, staged};

type Verdict = Box<dyn FnOnce() -> Result<bool, StorageError> + Send>;

/// Accepts writes without waiting, unless the test has set a verdict for the next one.
struct InlineEngine {
    memory: MemoryEngine,
    verdict: Mutex<Option<Verdict>>,
    attempts: Mutex<usize>,
}

impl InlineEngine {
    fn new() -> Arc<Self> {
        let (verdict, attempts) = (Mutex::default(), Mutex::default());
        Arc::new(Self { memory: MemoryEngine::new(), verdict, attempts })
    }

    fn set_verdict(&self, verdict: impl FnOnce() -> Result<bool, StorageError> + Send + 'static) {
        *self.verdict.lock().expect("not poisoned") = Some(Box::new(verdict));
    }

    fn attempts(&self) -> usize {
        *self.attempts.lock().expect("not poisoned")
    }
}

impl View for InlineEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<bytes::Bytes>, StorageError> {
        self.memory.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.memory.scan(family, range, reverse)
    }
}

impl Engine for InlineEngine {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.memory.write(batch)
    }

    fn write_without_waiting(&self, batch: &WriteBatch) -> Result<bool, StorageError> {
        *self.attempts.lock().expect("not poisoned") += 1;
        let verdict = self.verdict.lock().expect("not poisoned").take();
        match verdict.map_or(Ok(true), |verdict| verdict())? {
            true => self.memory.write(batch).map(|()| true),
            false => Ok(false),
        }
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.memory.sync()
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.memory.snapshot()
    }

    fn stats(&self) -> EngineStats {
        self.memory.stats()
    }
}

fn set(value: &[u8]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(Family::Data, "key", value);
    batch
}

#[test]
fn an_idle_committer_writes_inline_and_syncs_on_its_threads() {
    let engine = InlineEngine::new();
    let committer = Committer::start(engine.clone(), Fatal::default().hook());
    let (to, from) = mpsc::sync_channel(OUTCOMES);
    for (key, defers_sync) in [("a", false), ("b", true), ("c", true)] {
        let submission = staged(put(key), report(&to, "written"), report(&to, "synced"));
        committer.submit_inline(Submission { defers_sync, ..submission });
        assert!(matches!(from.try_recv(), Ok(("written", Ok(())))));
        assert_eq!(next_ok(&from), "synced");
        assert!(engine.memory.durable().get(Family::Data, key.as_bytes()).unwrap().is_some());
    }
    block_on(committer.write_inline(set(&vec![0; 1 << 20]))).unwrap();
    assert_eq!(engine.attempts(), 3, "a large batch is queued");
    // The committer counts a group after its written callbacks have run.
    let expected = CommitterStats { submissions: 4, groups: 4, queued_bytes: 0 };
    let deadline = Instant::now() + Duration::from_secs(20);
    while committer.stats() != expected {
        assert!(Instant::now() < deadline, "{:?}", committer.stats());
        std::thread::yield_now();
    }

    committer.shutdown();
    assert_eq!(Arc::strong_count(&engine), 1);
    assert!(matches!(block_on(committer.write_inline(put("d"))), Err(StorageError::Closed)));
}

#[test]
fn a_batch_stays_ahead_of_those_submitted_during_its_inline_write() {
    let no_space = StorageError::NoSpace { doing: "writing", detail: "full".into() };
    for verdict in [Ok(true), Ok(false), Err(no_space)] {
        let (engine, fatal) = (InlineEngine::new(), Fatal::default());
        let committer = Committer::start(engine.clone(), fatal.hook());
        let (to, from) = mpsc::sync_channel(OUTCOMES);
        let submission = |name: &'static str| {
            Submission::new(set(name.as_bytes()), Durability::Written, report(&to, name))
        };
        let (other, second) = (committer.clone(), submission("second"));
        engine.set_verdict(move || {
            other.submit_inline(second);
            verdict
        });
        committer.submit_inline(submission("first"));
        assert_eq!([next_ok(&from), next_ok(&from)], ["first", "second"]);
        assert_eq!(engine.get(Family::Data, b"key").unwrap().unwrap(), "second");
        committer.shutdown();
        assert_eq!((engine.attempts(), committer.queued_bytes(), fatal.calls()), (1, 0, 0));
    }
}

#[test]
fn a_failed_or_panicking_inline_write_is_fatal() {
    let verdicts: [fn() -> Result<bool, StorageError>; 2] = [
        || Err(StorageError::Io { doing: "writing", detail: "broken".into() }),
        || panic!("planted"),
    ];
    for verdict in verdicts {
        let (engine, fatal) = (InlineEngine::new(), Fatal::default());
        let committer = Committer::start(engine.clone(), fatal.hook());
        engine.set_verdict(verdict);
        assert!(block_on(committer.write_inline(put("a"))).is_err());
        assert!(block_on(committer.write_inline(put("b"))).is_err());
        committer.shutdown();
        assert_eq!((fatal.calls(), engine.stats().writes), (1, 0));
    }
}

#[test]
fn a_manual_committer_never_writes_inline() {
    let engine = InlineEngine::new();
    let (committer, mut driver) = Committer::manual(engine.clone(), Fatal::default().hook());
    let outcome = committer.write_inline(put("a"));
    let group = driver.try_group().unwrap();
    driver.run(group);
    block_on(outcome).unwrap();
    assert_eq!(engine.attempts(), 0);
}
