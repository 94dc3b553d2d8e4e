//! Disk use and scan cost return to those of the live data, and write stalls are reported.

use std::{fs, ops::Range, path::Path, time::Duration};

use rdb_storage::{Engine, Family, KeyRange, RocksEngine, RocksOptions, View, WriteBatch};

use super::open;

const LARGE: usize = 64 << 10;
/// The maximum size of a database without rows.
const EMPTY_BYTES: u64 = 512 << 10;

/// Bytes that do not compress.
fn value(seed: u32, bytes: usize) -> Vec<u8> {
    let words = (0..bytes.div_ceil(8) as u64)
        .map(|word| xxhash_rust::xxh3::xxh3_64_with_seed(&word.to_le_bytes(), seed.into()));
    words.flat_map(u64::to_le_bytes).collect()
}

fn write(engine: &RocksEngine, numbers: Range<u32>, add: impl Fn(&mut WriteBatch, u32)) {
    let mut batch = WriteBatch::new();
    numbers.for_each(|number| add(&mut batch, number));
    engine.write(&batch).expect("writing does not fail");
}

fn put(engine: &RocksEngine, family: Family, numbers: Range<u32>, bytes: usize) {
    write(engine, numbers, |batch, number| {
        batch.put(family, number.to_be_bytes(), value(number, bytes));
    });
}

fn delete(engine: &RocksEngine, family: Family, numbers: Range<u32>) {
    write(engine, numbers, |batch, number| {
        batch.delete(family, number.to_be_bytes());
    });
}

/// Enough passes for a busy database to count as quiet. Returns the bytes on disk.
fn maintain(engine: &RocksEngine) -> u64 {
    for _ in 0..6 {
        engine.maintain(&|| false).expect("there is disk space");
    }
    engine.stats().disk_bytes
}

fn rows(engine: &RocksEngine, family: Family) -> usize {
    let rows: Result<Vec<_>, _> = engine.scan(family, &KeyRange::all(), false).collect();
    rows.expect("scanning does not fail").len()
}

/// A database with 64 large rows in its files.
fn filled(path: &Path, family: Family) -> RocksEngine {
    let engine = open(path).expect("a new one");
    put(&engine, family, 0..64, LARGE);
    assert!(maintain(&engine) > 64 * LARGE as u64);
    engine
}

#[test]
fn deleted_rows_free_their_space_with_or_without_a_restart() {
    for (by_range, restart) in [(false, false), (false, true), (true, false), (true, true)] {
        let directory = tempfile::tempdir().unwrap();
        let family = Family::OriginLog;
        let mut engine = filled(directory.path(), family);
        match by_range {
            true => write(&engine, 63..64, |batch, end| {
                batch.delete_range(family, [0], end.to_be_bytes());
            }),
            false => delete(&engine, family, 0..63),
        }
        if restart {
            drop(engine);
            engine = open(directory.path()).unwrap();
        }
        let bytes = maintain(&engine);
        assert!(bytes < EMPTY_BYTES, "{by_range} {restart}: {bytes}");
        assert_eq!(rows(&engine, family), 1);
    }
}

#[test]
fn a_few_large_rows_removed_among_many_small_ones_free_their_space() {
    for family in [Family::Data, Family::OriginLog] {
        let directory = tempfile::tempdir().unwrap();
        let engine = filled(directory.path(), family);
        put(&engine, family, 64..5_000, 8);
        engine.flush().unwrap();
        write(&engine, 0..64, |batch, number| {
            match number % 2 {
                0 => batch.put(family, number.to_be_bytes(), "small"),
                _ => batch.delete(family, number.to_be_bytes()),
            }
            batch.note_replaced(family, LARGE as u64);
        });
        let bytes = maintain(&engine);
        assert!(bytes < EMPTY_BYTES, "{family:?}: {bytes}");
        assert_eq!(rows(&engine, family), 5_000 - 32);
    }
}

#[test]
fn rows_that_a_snapshot_held_are_freed_after_it() {
    let directory = tempfile::tempdir().unwrap();
    let engine = filled(directory.path(), Family::Data);
    let snapshot = engine.snapshot();
    delete(&engine, Family::Data, 0..64);
    assert!(maintain(&engine) > 64 * LARGE as u64);
    // RocksDB compacts again only if something was written since. In a store, that is the applied index.
    put(&engine, Family::Region, 0..1, 8);
    drop(snapshot);
    let freed = (0..3_000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        maintain(&engine) < EMPTY_BYTES
    });
    assert!(freed, "{:?}", engine.stats());
}

#[test]
fn an_idle_database_releases_its_write_ahead_log() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    (0..64).for_each(|_| put(&engine, Family::Region, 0..1, LARGE));
    assert!(engine.stats().disk_bytes > 64 * LARGE as u64);
    let bytes = maintain(&engine);
    assert!(bytes < EMPTY_BYTES, "{bytes}");
}

#[test]
fn tombstones_that_slow_scans_are_removed_even_under_load() {
    for reverse in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let (engine, family) = (open(directory.path()).unwrap(), Family::Expiry);
        put(&engine, family, 0..10_001, 0);
        delete(&engine, family, 0..5_000);
        delete(&engine, family, 5_001..10_001);
        let skipped = || {
            let before = engine.stats().skipped_tombstones;
            let range = KeyRange::new(vec![0], 20_000_u32.to_be_bytes().to_vec());
            let first = engine.scan(family, &range, reverse).next();
            assert_eq!(first.unwrap().unwrap().0[..], 5_000_u32.to_be_bytes());
            engine.stats().skipped_tombstones - before
        };
        (0..10).for_each(|_| assert!(skipped() >= 5_000));
        put(&engine, family, 30_000..30_020, LARGE);
        engine.maintain(&|| false).unwrap();
        assert_eq!(skipped(), 0);
    }
}

#[test]
fn a_little_garbage_does_not_rewrite_the_files() {
    let directory = tempfile::tempdir().unwrap();
    let engine = filled(directory.path(), Family::Data);
    let files = || {
        let entries = fs::read_dir(directory.path()).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let before = files();
    delete(&engine, Family::Data, 0..8);
    maintain(&engine);
    assert_eq!(files(), before);
}

#[test]
fn known_corruption_is_not_compacted() {
    let directory = tempfile::tempdir().unwrap();
    let engine = filled(directory.path(), Family::Data);
    let paths = fs::read_dir(directory.path()).unwrap();
    let mut paths = paths.map(|entry| entry.unwrap().path());
    let table = paths.find(|path| path.extension().is_some_and(|it| it == "sst"));
    let table = table.unwrap();
    let mut bytes = fs::read(&table).unwrap();
    bytes[2_000] ^= 0x10;
    fs::write(&table, bytes).unwrap();
    let error = engine.get(Family::Data, &[0; 4]).unwrap_err();
    assert!(error.is_corruption(), "{error}");

    delete(&engine, Family::Data, 1..64);
    maintain(&engine);
    assert_eq!(engine.stats().background_errors, 0);
    put(&engine, Family::Data, 1..2, 8);
}

#[test]
fn write_stalls_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let options = RocksOptions { write_buffer_bytes: 2 << 20, ..RocksOptions::default() };
    let engine = RocksEngine::open(directory.path(), options).unwrap();
    let stats = engine.stats();
    assert!(!stats.write_stalled && stats.write_stall_time == Duration::ZERO);
    // Each batch fills a memtable, so writes outrun the flushes.
    let mut batch = WriteBatch::new();
    batch.put(Family::Data, "key", value(0, 2 << 20));
    let mut was_stalled = false;
    let reported = std::thread::scope(|scope| {
        (0..500).any(|_| {
            let writer = scope.spawn(|| (0..4).for_each(|_| engine.write(&batch).unwrap()));
            while !writer.is_finished() {
                was_stalled |= engine.stats().write_stalled;
            }
            was_stalled && engine.stats().write_stall_time > Duration::ZERO
        })
    });
    assert!(reported, "{was_stalled} {:?}", engine.stats());
}
