//! The caches never change what a read returns, and a miss does not hold up the runtime.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use rdb_storage::{Engine, Family, KeyRange, RocksEngine, RocksOptions, View, WriteBatch};

use super::open;

const ROWS: u32 = 3000;

fn key(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn put(engine: &RocksEngine, family: Family, keys: impl IntoIterator<Item = Bytes>, value: &[u8]) {
    let mut batch = WriteBatch::new();
    keys.into_iter().for_each(|key| batch.put(family, key, value));
    engine.write(&batch).expect("writing does not fail");
}

/// Rows in three files, with nothing cached. The files stay unchanged while the guard lives.
/// tmpfs cannot read without waiting, so every block that RocksDB lacks is a miss.
fn cold() -> (Arc<RocksEngine>, impl Sized) {
    let parent = if cfg!(target_os = "linux") { "/dev/shm".into() } else { std::env::temp_dir() };
    cold_in(tempfile::tempdir_in(parent).expect("a temporary directory"))
}

fn cold_in(directory: tempfile::TempDir) -> (Arc<RocksEngine>, impl Sized) {
    let engine = open(directory.path()).expect("a new database");
    // When a scan releases the oldest snapshot, RocksDB rewrites the bottommost files, and the new ones are not cached.
    let oldest = engine.snapshot();
    for first in 0..3 {
        put(&engine, Family::Data, (first..ROWS).step_by(3).map(key), &[7; 100]);
        engine.flush().expect("there is disk space");
    }
    engine.clear_cache();
    (Arc::new(engine), (oldest, directory))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_during_reads_that_miss_the_cache() {
    let reads: [fn(&RocksEngine) -> bool; 4] = [
        |engine| engine.get(Family::Data, &key(5)).unwrap().is_some(),
        |engine| engine.snapshot().get(Family::Data, &key(5)).unwrap().is_some(),
        |engine| engine.scan(Family::Data, &KeyRange::all(), false).next().unwrap().is_ok(),
        |engine| {
            engine.snapshot().scan(Family::Data, &KeyRange::all(), true).next().unwrap().is_ok()
        },
    ];
    for read in reads {
        let (engine, _guard) = cold();
        // This task never yields, so the other one runs only if a read gives up the only worker.
        let reader = tokio::spawn(async move {
            let (other, began) = (tokio::spawn(async {}), Instant::now());
            while !other.is_finished() {
                assert!(began.elapsed() < Duration::from_secs(30), "the runtime is blocked");
                engine.clear_cache();
                assert!(read(&engine));
            }
        });
        reader.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn only_a_miss_leaves_the_runtime() {
    let (engine, _guard) = cold();
    let get = |number| {
        let before = engine.stats().blocking_reads;
        let found = engine.get(Family::Data, &key(number)).unwrap();
        (found.map(|value| value.len()), engine.stats().blocking_reads - before)
    };
    assert_eq!([get(30), get(30), get(ROWS)], [(Some(100), 1), (Some(100), 0), (None, 0)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn scan_keeps_its_position_and_snapshot_across_a_miss() {
    for reverse in [false, true] {
        let (engine, _guard) = cold();
        let range = KeyRange::new(key(10), key(ROWS - 10));
        let scan = || engine.scan(Family::Data, &range, reverse).map(Result::unwrap);
        assert_eq!(scan().take(500).count(), 500);
        let (mut rows, misses) = (scan(), engine.stats().blocking_reads);
        let mut found: Vec<_> = rows.by_ref().take(400).collect();
        assert_eq!(engine.stats().blocking_reads, misses, "these were cached");
        put(&engine, Family::Data, (0..ROWS).map(key), b"later");
        found.extend(rows);
        assert!(engine.stats().blocking_reads > misses);
        if reverse {
            found.reverse();
        }
        let expected = (10..ROWS - 10).map(|number| (key(number), Bytes::from(vec![7; 100])));
        assert!(found.into_iter().eq(expected));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_visitor_gets_each_row_once_across_a_miss() {
    let (engine, _guard) = cold();
    let snapshot = engine.snapshot();
    // The rows of each visit are cached for the next. The last has left the runtime for its length before it misses.
    for (wanted, misses) in [(500, 1), (400, 0), (2000, 1), (1500, 0), (ROWS + 1, 0)] {
        let (mut found, before) = (Vec::new(), engine.stats().blocking_reads);
        let mut visit = |key: &[u8], value: &[u8]| {
            found.push((Bytes::copy_from_slice(key), value.len()));
            found.len() < wanted as usize
        };
        snapshot.visit(Family::Data, &KeyRange::all(), &mut visit).unwrap();
        assert!(found.into_iter().eq((0..wanted.min(ROWS)).map(|number| (key(number), 100))));
        assert_eq!(engine.stats().blocking_reads - before, misses, "{wanted}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn scan_leaves_the_runtime_at_a_long_run_of_tombstones() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    put(&engine, Family::Data, [0, 1, 100, 9000, 9001].map(key), b"");
    let mut batch = WriteBatch::new();
    for number in (2..100).chain(101..9000) {
        batch.delete(Family::Data, key(number));
    }
    engine.write(&batch).unwrap();
    for reverse in [false, true] {
        let scan = |end: u32| {
            let (range, before) = (KeyRange::new(key(0), key(end)), engine.stats().blocking_reads);
            let rows = engine.scan(Family::Data, &range, reverse);
            let mut keys: Vec<Bytes> = rows.map(|row| row.unwrap().0).collect();
            if reverse {
                keys.reverse();
            }
            (keys, engine.stats().blocking_reads > before)
        };
        assert_eq!(scan(101), ([0, 1, 100].map(key).to_vec(), false));
        assert_eq!(scan(9002), ([0, 1, 100, 9000, 9001].map(key).to_vec(), true));
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_read_stays_on_the_runtime_if_the_page_cache_has_its_block() {
    use rustix::io::{Errno, ReadWriteFlags, preadv2};
    use std::fs::{self, File};

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_owned();
    let (engine, _guard) = cold_in(directory);
    let (file, mut byte) = (File::open(path.join("CURRENT")).unwrap(), [0]);
    let read = preadv2(file, &mut [std::io::IoSliceMut::new(&mut byte)], 0, ReadWriteFlags::NOWAIT);
    if read == Err(Errno::OPNOTSUPP) {
        return rdb_skip::skip(rdb_skip::Missing::Optional("a file system with RWF_NOWAIT"));
    }
    let misses = |drops_pages: bool| {
        engine.clear_cache();
        let files = fs::read_dir(&path).unwrap().flat_map(|it| File::open(it?.path()));
        for file in files.filter(|_| drops_pages) {
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        }
        let before = engine.stats().blocking_reads;
        for number in (0..ROWS).step_by(100) {
            assert_eq!(engine.get(Family::Data, &key(number)).unwrap().unwrap(), [7; 100][..]);
        }
        engine.stats().blocking_reads - before
    };
    // A fast disk may answer before the kernel gives up, and another thread of this process may be waiting for the disk.
    assert!((0..100).any(|_| misses(true) > 0));
    assert!((0..100).any(|_| misses(false) == 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn uncached_keys_are_reported_after_a_miss() {
    let (engine, _guard) = cold();
    let keys = [0, 1000, 2000, ROWS].map(key);
    let uncached = || engine.uncached(&mut keys.iter().cloned());
    assert!(uncached().is_empty(), "nothing has missed yet");
    engine.get(Family::Data, &keys[0]).unwrap();
    assert_eq!(uncached(), keys[1..3]);
    engine.load(&keys[1..3], 99);
    assert_eq!(uncached(), keys[2..3]);
    engine.load(&keys[1..3], 200);
    let misses = engine.stats().blocking_reads;
    assert!(uncached().is_empty());
    let found = keys.map(|key| engine.get(Family::Data, &key).unwrap().is_some());
    assert_eq!((found, engine.stats().blocking_reads), ([true, true, true, false], misses));
}

#[test]
fn readers_see_each_batch_whole_and_in_order_while_rows_are_evicted() {
    const KEYS: u32 = 64;
    let directory = tempfile::tempdir().unwrap();
    // The cache holds about half of the rows.
    let options = RocksOptions { record_cache_bytes: 5000, ..RocksOptions::default() };
    let engine = RocksEngine::open(directory.path(), options).unwrap();
    let write = |round: u32| put(&engine, Family::Data, (0..KEYS).map(key), &key(round));
    write(0);
    thread::scope(|scope| {
        let writer = scope.spawn(|| (1..2000).for_each(write));
        let mut seen = key(0);
        for number in (0..KEYS).cycle().step_by(7).take_while(|_| !writer.is_finished()) {
            let round = engine.get(Family::Data, &key(number)).unwrap().unwrap();
            assert!(round >= seen, "{round:?} after {seen:?}");
            seen = round;
        }
    });
    assert!((1..=5000).contains(&engine.stats().record_cache_bytes));
    assert!(
        (0..KEYS).all(|number| engine.get(Family::Data, &key(number)).unwrap() == Some(key(1999)))
    );
}

#[test]
fn request_ids_from_before_a_restart_are_still_found() {
    let id = |generation: u128, number| {
        Bytes::from([&generation.to_be_bytes()[..], &key(number)].concat())
    };
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    put(&engine, Family::RequestIds, [id(1, 1), id(2, 1)], b"");
    engine.sync().unwrap();
    drop(engine);

    let engine = open(directory.path()).unwrap();
    put(&engine, Family::RequestIds, [id(2, 2), id(3, 1)], b"");
    let exists = |id: Bytes| engine.get(Family::RequestIds, &id).unwrap().is_some();
    assert_eq!([id(1, 1), id(2, 1), id(2, 2), id(3, 1)].map(exists), [true; 4]);
    assert_eq!([id(1, 2), id(2, 3), id(3, 2), id(4, 1)].map(exists), [false; 4]);
}

#[test]
fn keys_are_not_probed_while_most_lookups_need_a_file() {
    let (engine, _guard) = cold();
    // A key beyond every file needs no read, so a probe would settle it.
    let is_probed = |number| engine.uncached(&mut [key(number)].into_iter()).is_empty();
    engine.load(&[key(0)], usize::MAX);
    assert!(is_probed(ROWS));
    for number in 0..64 {
        engine.clear_cache();
        engine.load(&[key(number)], usize::MAX);
    }
    assert!(!is_probed(ROWS + 1));
    engine.load(&[key(ROWS + 1)], usize::MAX);
    assert!(
        engine.uncached(&mut [key(63), key(ROWS + 1)].into_iter()).is_empty(),
        "both are cached"
    );

    engine.load(&Vec::from_iter((ROWS..ROWS + 64).map(key)), usize::MAX);
    assert!(is_probed(ROWS + 64));
}

#[test]
fn a_write_without_waiting_is_applied_whole_or_not_at_all() {
    let directory = tempfile::tempdir().unwrap();
    let options = RocksOptions { write_buffer_bytes: 2 << 20, ..RocksOptions::default() };
    let engine = RocksEngine::open(directory.path(), options).unwrap();
    let mut applied = 0;
    for number in 0..100 {
        // Every other round fills a memtable, so that some writes meet a stall.
        put(&engine, Family::RaftLog, [key(0)], &vec![0; (number as usize % 2) << 20]);
        let mut batch = WriteBatch::new();
        batch.put(Family::Data, key(number), "value");
        let is_applied = engine.write_without_waiting(&batch).unwrap();
        assert_eq!(engine.get(Family::Data, &key(number)).unwrap().is_some(), is_applied);
        assert_eq!(
            engine.snapshot().get(Family::Data, &key(number)).unwrap().is_some(),
            is_applied
        );
        applied += u32::from(is_applied);
    }
    // With less than 1 GiB free, every write must measure the disk.
    assert!(applied > 0 || engine.stats().free_disk_bytes < Some(2 << 30));
}
