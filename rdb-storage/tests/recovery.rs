//! Tests RocksDB recovery after power loss or disk faults. A torn tail of the write-ahead log is
//! truncated; any other corruption fails the open.

mod blobs;
mod maintenance;
mod reads;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use rdb_storage::{
    Engine, Family, KeyRange, RocksEngine, RocksOptions, StorageError, View, WriteBatch,
};
use tempfile::TempDir;

const RECORDS: u32 = 40;

fn open(path: &Path) -> Result<RocksEngine, StorageError> {
    RocksEngine::open(path, RocksOptions::default())
}

fn write(engine: &RocksEngine, number: u32) {
    let mut batch = WriteBatch::new();
    let key = number.to_be_bytes().to_vec();
    batch.put(Family::Data, key, vec![number as u8; 256]);
    engine.write(&batch).expect("writing does not fail");
}

/// RocksDB counts a background error of any family in its default family.
#[test]
fn a_flush_that_fails_is_counted() {
    let directory = TempDir::new().expect("a temporary directory");
    let engine = open(directory.path()).expect("a new one");
    write(&engine, 1);
    assert_eq!(engine.stats().background_errors, 0);
    // Block every possible SST file name with a directory.
    for number in 0..200 {
        let taken = directory.path().join(format!("{number:06}.sst"));
        fs::create_dir_all(taken).expect("it can be made");
    }
    let failed = engine.flush_family(Family::Data);
    println!("{}", failed.expect_err("its name is taken"));
    // The flush may return before the error is counted.
    let began = Instant::now();
    while engine.stats().background_errors == 0 {
        assert!(began.elapsed() < Duration::from_secs(30), "none is counted");
        thread::sleep(Duration::from_millis(10));
    }
}

/// The stored numbers.
fn numbers(engine: &dyn View) -> Vec<u32> {
    engine
        .scan(Family::Data, &KeyRange::all(), false)
        .map(|item| {
            let (key, value) = item.expect("scanning does not fail");
            let number = u32::from_be_bytes(key[..].try_into().expect("four bytes were written"));
            assert_eq!(value, vec![number as u8; 256]);
            number
        })
        .collect()
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("it can be made");
    for entry in fs::read_dir(from).expect("it can be listed") {
        let entry = entry.expect("it can be listed");
        fs::copy(entry.path(), to.join(entry.file_name())).expect("it can be copied");
    }
}

/// The log files, oldest first.
fn logs(path: &Path) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = fs::read_dir(path)
        .expect("it can be listed")
        .map(|entry| entry.expect("it can be listed").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    found.sort();
    found
}

/// The directory of a database that lost power with `RECORDS` synced records in its log. It is copied while open,
/// because closing might clean it up.
struct Crashed {
    parent: TempDir,
    log: Vec<u8>,
}

impl Crashed {
    fn new() -> Self {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let engine = open(&parent.path().join("live")).expect("a new one");
        for number in 0..RECORDS {
            write(&engine, number);
        }
        engine.sync().expect("syncing does not fail");
        copy(&parent.path().join("live"), &parent.path().join("image"));
        let log = fs::read(Self::log_path(&parent.path().join("image"))).expect("it can be read");
        assert!(log.len() > 256 * RECORDS as usize);
        Self { parent, log }
    }

    fn log_path(image: &Path) -> PathBuf {
        let logs = logs(image);
        assert_eq!(logs.len(), 1, "{logs:?}");
        logs[0].clone()
    }

    /// Copies the database and replaces its log with `log`.
    fn with_log(&self, log: &[u8]) -> PathBuf {
        let image = self.parent.path().join("damaged");
        if image.exists() {
            fs::remove_dir_all(&image).expect("it can be removed");
        }
        copy(&self.parent.path().join("image"), &image);
        fs::write(Self::log_path(&image), log).expect("it can be written");
        image
    }
}

#[test]
fn torn_tail_loses_only_the_torn_record() {
    let crashed = Crashed::new();
    let length = crashed.log.len();
    let image = crashed.with_log(&crashed.log);
    let all: Vec<u32> = (0..RECORDS).collect();
    assert_eq!(numbers(&open(&image).expect("an unharmed log")), all);

    // The last record is slightly longer than its value, so each truncation affects only that record.
    for cut in [1, 2, 50, 255, 256] {
        let image = crashed.with_log(&crashed.log[..length - cut]);
        let engine = open(&image).unwrap_or_else(|error| panic!("cut by {cut}: {error}"));
        assert_eq!(numbers(&engine), all[..all.len() - 1], "cut by {cut}");
        // The database accepts writes and reopens.
        write(&engine, RECORDS - 1);
        engine.sync().expect("syncing does not fail");
        drop(engine);
        assert_eq!(numbers(&open(&image).expect("it was repaired")), all);
    }
    // Preallocated space that was never written.
    let mut padded = crashed.log.clone();
    padded.resize(length + 100_000, 0);
    let image = crashed.with_log(&padded);
    assert_eq!(numbers(&open(&image).expect("zeros are no record")), all);
}

/// Whichever byte is corrupt, either every acknowledged record survives or the open fails.
#[test]
fn flipped_wal_byte_never_causes_silent_loss() {
    let crashed = Crashed::new();
    let all: Vec<u32> = (0..RECORDS).collect();
    let (mut refused, mut unharmed) = (0, 0);
    // RocksDB trusts a header before verifying it, so test every byte of the first header and of the last record. Only
    // sample the rest, because each open takes 10 ms.
    let length = crashed.log.len();
    let positions = (0..80).chain((80..length - 300).step_by(47)).chain(length - 300..length);
    for position in positions {
        let mut log = crashed.log.clone();
        log[position] ^= 1 << (position % 8);
        let image = crashed.with_log(&log);
        match open(&image) {
            Ok(engine) => {
                assert_eq!(numbers(&engine), all, "byte {position}");
                unharmed += 1;
            }
            Err(error) => {
                assert!(error.is_corruption(), "byte {position}: {error}");
                let text = error.to_string();
                assert!(text.contains(".log at byte "), "byte {position}: {text}");
                refused += 1;
            }
        }
    }
    println!("flipped bytes: {refused} refused, {unharmed} without effect");
    assert!(refused > 500);
}

#[test]
fn a_flipped_byte_in_a_sorted_file_is_reported_when_it_is_read() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let path = parent.path().join("db");
    let engine = open(&path).expect("a new one");
    for number in 0..1_000 {
        write(&engine, number);
    }
    engine.flush().expect("flushing does not fail");
    drop(engine);
    let table = fs::read_dir(&path)
        .expect("it can be listed")
        .map(|entry| entry.expect("it can be listed").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .max_by_key(|path| fs::metadata(path).map(|data| data.len()).unwrap_or(0))
        .expect("one was flushed");
    let mut bytes = fs::read(&table).expect("it can be read");
    bytes[2_000] ^= 0x10;
    fs::write(&table, bytes).expect("it can be written");

    let engine = open(&path).expect("blocks are not read on open");
    let outcome: Result<Vec<_>, StorageError> =
        engine.scan(Family::Data, &KeyRange::all(), false).collect();
    let error = outcome.expect_err("the scan meets the bad block");
    assert!(error.is_corruption(), "{error}");
    assert!(error.to_string().contains(".sst"), "names the file: {error}");
}

#[test]
fn lost_files_are_noticed() {
    let crashed = Crashed::new();
    let image = crashed.with_log(&crashed.log);
    fs::remove_file(image.join("CURRENT")).expect("it can be removed");
    let error = open(&image).err().expect("this is not a new database");
    assert!(error.is_corruption(), "{error}");
    assert!(error.to_string().contains("CURRENT"), "{error}");

    let image = crashed.with_log(&crashed.log);
    let log = Crashed::log_path(&image);
    fs::remove_file(&log).expect("it can be removed");
    let error = open(&image).err().expect("the log is gone");
    assert!(error.is_corruption(), "{error}");
}

/// Returns a database whose log continues in a second file with `more` records, and a copy whose first file is
/// truncated.
fn whole_and_torn(parent: &Path, more: u32) -> [PathBuf; 2] {
    let path = parent.join("db");
    let engine = open(&path).expect("a new one");
    let mut batch = WriteBatch::new();
    batch.put(Family::RaftState, "begins the second log when it is flushed", "");
    engine.write(&batch).expect("writing does not fail");
    for number in 0..RECORDS {
        write(&engine, number);
    }
    // The data family still needs the first log file.
    engine.flush_family(Family::RaftState).expect("flushing does not fail");
    for number in RECORDS..RECORDS + more {
        write(&engine, number);
    }
    engine.sync().expect("syncing does not fail");
    let files = logs(&path);
    assert_eq!(files.len(), 2, "{files:?}");

    let image = parent.join("image");
    copy(&path, &image);
    let torn = parent.join("torn");
    copy(&path, &torn);
    let old = &logs(&torn)[0];
    let length = fs::metadata(old).expect("it is there").len();
    fs::OpenOptions::new()
        .write(true)
        .open(old)
        .and_then(|file| file.set_len(length - 300))
        .expect("it can be cut");
    [image, torn]
}

/// A database that lost power just after its log switched files. `RECORDS` were synced, and as
/// many more were not. The old file is `lost_bytes` short, and the new one holds `more` records.
fn interrupted_switch(parent: &Path, lost_bytes: usize, more: u32) -> PathBuf {
    let (path, image) = (parent.join("db"), parent.join("image"));
    let engine = open(&path).expect("a new one");
    let mut batch = WriteBatch::new();
    batch.put(Family::RaftState, "switches the log when flushed", "");
    engine.write(&batch).expect("writing does not fail");
    (0..RECORDS).for_each(|number| write(&engine, number));
    engine.sync().expect("syncing does not fail");
    (RECORDS..2 * RECORDS).for_each(|number| write(&engine, number));
    // The flush syncs the old file and updates the manifest. The power fails before that.
    copy(&path, &image);
    engine.flush_family(Family::RaftState).expect("flushing does not fail");
    (2 * RECORDS..2 * RECORDS + more).for_each(|number| write(&engine, number));
    let files = logs(&path);
    assert_eq!(files.len(), 2, "{files:?}");
    for (file, lost_bytes) in files.iter().zip([lost_bytes, 0]) {
        let bytes = fs::read(file).expect("it can be read");
        let name = file.file_name().expect("it has a name");
        fs::write(image.join(name), &bytes[..bytes.len() - lost_bytes]).expect("it can be written");
    }
    image
}

#[test]
fn a_power_loss_at_a_log_switch_keeps_a_prefix_with_everything_synced() {
    // A record takes 283 bytes.
    for (lost_bytes, lost_records, more) in [(1, 1, 0), (283, 1, 5), (283 * 40, 40, 5)] {
        let parent = tempfile::tempdir().unwrap();
        let image = interrupted_switch(parent.path(), lost_bytes, more);
        let end = 2 * RECORDS - lost_records;
        let engine = open(&image).unwrap_or_else(|error| panic!("{lost_bytes}: {error}"));
        assert_eq!(numbers(&engine), Vec::from_iter(0..end));
        write(&engine, end);
        drop(engine);
        assert_eq!(numbers(&open(&image).unwrap()), Vec::from_iter(0..=end));
    }
}

/// Older versions did not record synced lengths, so the gap could hold acknowledged writes.
#[test]
fn a_gap_is_refused_if_synced_lengths_were_not_recorded() {
    let parent = tempfile::tempdir().unwrap();
    let image = interrupted_switch(parent.path(), 300, 5);
    for entry in fs::read_dir(&image).unwrap() {
        let file = entry.unwrap().path();
        if file.file_name().unwrap().to_str().unwrap().starts_with("OPTIONS-") {
            let options = fs::read_to_string(&file).unwrap();
            fs::write(&file, options.replace("in_manifest=true", "in_manifest=false")).unwrap();
        }
    }
    let newest = logs(&image).pop().unwrap();
    let before = fs::read(&newest).unwrap();
    assert!(open(&image).err().unwrap().is_corruption());
    assert_eq!(fs::read(&newest).unwrap(), before);
}

/// The old file loses a synced tail. The new file's records must be neither applied without it nor discarded.
#[test]
fn a_hole_between_two_log_files_is_noticed() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let [image, torn] = whole_and_torn(parent.path(), RECORDS);
    let all: Vec<u32> = (0..2 * RECORDS).collect();
    assert_eq!(numbers(&open(&image).expect("nothing is missing")), all);
    let error = open(&torn).err().expect("there is a hole in the history");
    assert!(error.is_corruption(), "{error}");
}

/// The new file holds only the predecessor record. A wrong length is tolerated after a full disk (`full_disk.rs`), but
/// a lost record is not.
#[test]
fn a_hole_before_a_log_file_without_records_is_noticed() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let [image, torn] = whole_and_torn(parent.path(), 0);
    let all: Vec<u32> = (0..RECORDS).collect();
    assert_eq!(numbers(&open(&image).expect("nothing is missing")), all);
    for _ in 0..2 {
        let error = open(&torn).err().expect("the last record is missing");
        assert!(error.is_corruption(), "{error}");
    }
}

#[test]
fn a_snapshot_outlives_the_engine_and_keeps_it_open() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let path = parent.path().join("db");
    let engine = open(&path).expect("a new one");
    write(&engine, 1);
    let snapshot: Arc<dyn View> = engine.snapshot();
    drop(engine);
    assert!(matches!(open(&path), Err(StorageError::Locked { .. })));
    assert_eq!(numbers(&*snapshot), [1]);
    drop(snapshot);
    assert_eq!(numbers(&open(&path).expect("closed by now")), [1]);
}
