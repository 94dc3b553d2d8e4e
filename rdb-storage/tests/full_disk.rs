//! Tests storage on a full disk: writes fail and never appear, reads continue, writes resume once
//! space is freed, and the database always reopens.
//!
//! Each test re-executes itself in a private mount namespace with a small file system. This
//! requires root or unprivileged user namespaces. Without them, the test is listed as skipped.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use rdb_storage::{
    Engine, Family, JournalEngine, JournalOptions, Reserve, ReserveFile, RocksEngine, RocksOptions,
    Scaling, StorageError, View, WriteBatch,
};

/// The environment variable that passes the mount point to the child process.
const DISK: &str = "FLAREDB_TEST_SMALL_DISK";

/// RocksDB checks for free space every five seconds.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `test` on a file system of `size_mib`, by re-executing the calling test.
fn on_a_small_disk(size_mib: u32, test: fn(&Path)) {
    if let Some(disk) = std::env::var_os(DISK) {
        return test(Path::new(&disk));
    }
    // The test harness names the thread after the test.
    let thread = std::thread::current();
    let name = thread.name().unwrap();
    let parent = tempfile::tempdir().expect("a temporary directory");
    let mount = format!("mount -t tmpfs -o size={size_mib}m none \"$0\"");
    let enter = |how: &[&str], script: &str| {
        let mut command = Command::new("unshare");
        command.args(how).args(["sh", "-c", script]);
        command.arg(parent.path());
        command
    };
    let as_root: &[&str] = &["--mount"];
    let as_anybody: &[&str] = &["--user", "--map-root-user", "--mount"];
    let mut reasons = Vec::new();
    let possible = [as_root, as_anybody].into_iter().find(|how| {
        let reason = match enter(how, &mount).output() {
            Ok(tried) if tried.status.success() => return true,
            Ok(tried) => String::from_utf8_lossy(&tried.stderr).trim().to_owned(),
            Err(error) => format!("unshare: {error}"),
        };
        reasons.push(reason);
        false
    });
    let Some(how) = possible else {
        let what = format!("a small disk ({})", reasons.join("; "));
        rdb_skip::skip(rdb_skip::Missing::Optional(&what));
        return;
    };
    let inner = enter(how, &format!("{mount} && exec \"$@\""))
        .arg(std::env::current_exe().expect("the test knows itself"))
        .args(["--exact", name, "--nocapture"])
        .env(DISK, parent.path())
        .status()
        .expect("it started a moment ago");
    assert!(inner.success(), "on the small disk: {inner}");
}

/// A file that occupies disk space until it is released.
struct Ballast(PathBuf);

impl Ballast {
    fn take(path: PathBuf, bytes: u64) -> Self {
        File::create(&path)
            .and_then(|mut file| file.write_all(&vec![1; bytes as usize]))
            .expect("there is room for it");
        Self(path)
    }

    /// Occupies all remaining space.
    fn take_all(path: PathBuf) -> Self {
        let mut file = File::create(&path).expect("there is room for a name");
        for size in [1 << 20, 4096] {
            while file.write_all(&vec![1; size]).is_ok() {}
        }
        Self(path)
    }

    fn give_back(&self, bytes: u64) {
        let file = File::options().write(true).open(&self.0);
        let file = file.expect("it is there");
        let length = file.metadata().expect("it is open").len();
        file.set_len(length - bytes).expect("it can be cut");
    }

    fn release_all(self) {
        fs::remove_file(self.0).expect("it can be removed");
    }
}

/// Writes an incompressible value under `number` to two families in one batch.
fn put(engine: &impl Engine, number: u32, bytes: usize) -> Result<(), StorageError> {
    let mut batch = WriteBatch::new();
    let mut state = u64::from(number) + 1;
    let value: Vec<u8> = std::iter::repeat_with(|| {
        // xorshift64
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    })
    .take(bytes)
    .collect();
    for family in [Family::RaftLog, Family::Data] {
        batch.put(family, number.to_be_bytes(), value.clone());
    }
    engine.write(&batch)
}

/// The stored numbers below `end`. Asserts that both families agree.
fn present(engine: &impl View, end: u32) -> Vec<u32> {
    (0..end)
        .filter(|number| {
            let key = number.to_be_bytes();
            let data = engine.get(Family::Data, &key).expect("reading goes on");
            let log = engine.get(Family::RaftLog, &key).expect("reading goes on");
            assert_eq!(data, log, "{number} is there in part");
            data.is_some()
        })
        .collect()
}

/// The log files in a database's directory.
fn logs(path: &Path) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = fs::read_dir(path)
        .expect("it can be listed")
        .map(|entry| entry.expect("it can be listed").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    found.sort();
    found
}

/// Copies an open database. It starts over if a file changes meanwhile, because no crash leaves such a mixture.
fn copy(from: &Path, to: &Path) {
    let list = || {
        let entries = fs::read_dir(from).expect("it exists").flatten();
        Vec::from_iter(entries.map(|it| (it.file_name(), it.metadata().map(|it| it.len()).ok())))
    };
    for _ in 0..100 {
        fs::create_dir_all(to).expect("it can be made");
        let files = list();
        if files.iter().all(|(name, _)| fs::copy(from.join(name), to.join(name)).is_ok())
            && files == list()
        {
            return;
        }
        fs::remove_dir_all(to).expect("it exists");
    }
    panic!("the database keeps changing");
}

#[test]
fn a_full_disk_refuses_writes_and_recovers() {
    on_a_small_disk(256, |disk| {
        let path = disk.join("db");
        // Disable the free space check, so that RocksDB itself hits the full disk.
        let options = RocksOptions { spare_disk_bytes: 0, ..RocksOptions::default() };
        let engine = RocksEngine::open(&path, options).expect("a new one");
        // Fill nearly all of the disk, to be freed later.
        let free = engine.stats().free_disk_bytes.expect("it is known");
        assert!(free > 200 << 20, "the disk is too small for this test");
        let ballast = Ballast::take(disk.join("ballast"), free - (14 << 20));

        let mut accepted = Vec::new();
        let mut refused = Vec::new();
        for number in 0..8_000 {
            match put(&engine, number, 4096) {
                Ok(()) => accepted.push(number),
                Err(error) => {
                    assert!(error.is_no_space(), "{error}");
                    refused.push(number);
                    if refused.len() == 20 {
                        println!("{error}");
                        break;
                    }
                }
            }
        }
        assert_eq!(refused.len(), 20, "the disk was too large for this test");
        let end = refused.last().map_or(0, |last| last + 1);
        assert_eq!(present(&engine, end), accepted, "while full");

        ballast.release_all();
        // RocksDB resumes once there is enough space for a flush.
        let freed = Instant::now();
        while let Err(error) = put(&engine, end, 4096) {
            assert!(error.is_no_space(), "{error}");
            assert!(freed.elapsed() < ENGINE_TIMEOUT, "it does not go on");
            std::thread::sleep(Duration::from_millis(200));
        }
        println!("writes again {:?} after there was room", freed.elapsed());
        engine.sync().expect("there is room");
        accepted.push(end);
        assert_eq!(present(&engine, end + 1), accepted, "with room again");
        drop(engine);
        let engine = RocksEngine::open(&path, RocksOptions::default()).expect("it opens again");
        assert_eq!(present(&engine, end + 1), accepted, "after a restart");
    });
}

/// Regression found by `rdb-chaos`: a store that stopped on a full disk reported its WAL as corrupt when restarted with
/// free space. RocksDB's automatic recovery had started a new WAL file with a predecessor length that included the
/// failed record. The flush that followed then ran out of space too.
#[test]
fn a_store_reopens_after_enospc() {
    on_a_small_disk(64, |disk| {
        // A family's buffer is half of this. RocksDB tries to resume once that much is free.
        let options = RocksOptions {
            write_buffer_bytes: 8 << 20,
            spare_disk_bytes: 0,
            ..RocksOptions::default()
        };
        let path = disk.join("db");
        let engine = RocksEngine::open(&path, options.clone()).expect("a new one");
        put(&engine, 0, 64 << 10).expect("there is room");
        engine.sync().expect("there is room");
        let [first] = &logs(&path)[..] else {
            panic!("a new database has one log file");
        };
        // Leave only the space that the WAL preallocated.
        let ballast = Ballast::take_all(disk.join("ballast"));
        let mut accepted = 1;
        let refused = loop {
            match put(&engine, accepted, 64 << 10) {
                Ok(()) => accepted += 1,
                Err(error) => break error,
            }
            assert!(accepted < 1000, "the disk was too large for this test");
        };
        assert!(refused.is_no_space(), "{refused}");
        let torn_bytes = fs::metadata(first).expect("it is in use").len();

        // Enough for RocksDB to try resuming, but not to succeed: the new WAL file preallocates it.
        ballast.give_back((4 << 20) + (256 << 10));
        let began = Instant::now();
        while logs(&path).len() < 2 {
            assert!(began.elapsed() < ENGINE_TIMEOUT, "RocksDB does not try");
            std::thread::sleep(Duration::from_millis(50));
        }
        let elsewhere = tempfile::tempdir().expect("a temporary directory");
        // The state after a kill or a power loss, in which nothing after the last sync is guaranteed.
        let killed = elsewhere.path().join("killed");
        copy(&path, &killed);
        drop(engine);
        println!(
            "accepted {accepted}, the log {torn_bytes} bytes, closed {}",
            fs::metadata(first).expect("it is needed").len()
        );
        ballast.release_all();
        let all: Vec<u32> = (0..accepted).collect();
        for path in [killed, path] {
            let open = || RocksEngine::open(&path, options.clone());
            let engine = open().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            assert_eq!(present(&engine, accepted + 1), all, "{}", path.display());
            put(&engine, accepted, 64 << 10).expect("there is room");
            engine.sync().expect("there is room");
            drop(engine);
            let engine = open().expect("it opens once more");
            assert_eq!(present(&engine, accepted + 1).len(), all.len() + 1);
        }
    });
}

#[test]
fn what_was_deleted_is_given_back_when_it_is_asked_for() {
    on_a_small_disk(256, |disk| {
        let options = RocksOptions { write_buffer_bytes: 8 << 20, ..RocksOptions::default() };
        let path = disk.join("db");
        let engine = RocksEngine::open(&path, options).expect("a new one");
        let free = || engine.stats().free_disk_bytes.expect("it is known");
        let mut written = 0;
        while free() > 48 << 20 {
            put(&engine, written, 64 << 10).expect("there is room");
            written += 1;
        }
        engine.sync().expect("there is room");
        let before = free();
        // Delete the data key by key, keeping every tenth, and the log with one range.
        let mut batch = WriteBatch::new();
        for number in (0..written).filter(|number| number % 10 > 0) {
            batch.delete(Family::Data, number.to_be_bytes());
        }
        let (start, end) = (0_u32.to_be_bytes(), written.to_be_bytes());
        batch.delete_range(Family::RaftLog, start, end);
        engine.write(&batch).expect("deletes are small");
        engine.sync().expect("there is room");
        engine.reclaim(&|| true).expect("nothing is done");
        let began = Instant::now();
        engine.reclaim(&|| false).expect("there is room for it");
        println!("{} MiB free, and {} after {:?}", before >> 20, free() >> 20, began.elapsed());
        assert!(free() > 160 << 20, "{} bytes are free", free());
        for number in 0..written {
            let key = number.to_be_bytes();
            let data = engine.get(Family::Data, &key).expect("reading goes on");
            assert_eq!(data.is_some(), number % 10 == 0, "{number}");
            let log = engine.get(Family::RaftLog, &key).expect("reading goes on");
            assert!(log.is_none(), "{number}");
        }
    });
}

/// A flush or a full memtable starts a new WAL file. RocksDB cannot recover from failing to create one, so the engine
/// rejects such operations on a full disk.
#[test]
fn a_full_disk_is_left_at_once_whatever_was_tried_on_it() {
    on_a_small_disk(64, |disk| {
        let options = RocksOptions { write_buffer_bytes: 2 << 20, ..RocksOptions::default() };
        let engine = RocksEngine::open(&disk.join("db"), options).expect("a new one");
        put(&engine, 0, 64 << 10).expect("there is room");
        engine.sync().expect("there is room");
        let ballast = Ballast::take_all(disk.join("ballast"));
        let mut small = WriteBatch::new();
        small.put(Family::Data, 1_u32.to_be_bytes(), "value");
        assert!(!engine.write_without_waiting(&small).expect("it is left to a measured write"));
        for number in 1..100 {
            let refused = put(&engine, number, 64 << 10).expect_err("there is no room");
            assert!(refused.is_no_space(), "{refused}");
            let refused = engine.reclaim(&|| false).expect_err("there is no room");
            assert!(refused.is_no_space(), "{refused}");
        }
        assert_eq!(present(&engine, 100), [0]);
        ballast.release_all();
        put(&engine, 1, 64 << 10).expect("there is room");
        engine.reclaim(&|| false).expect("there is room");
        engine.sync().expect("there is room");
        assert_eq!(present(&engine, 100), [0, 1]);
    });
}

#[test]
fn grown_write_buffers_are_flushed_after_another_program_fills_the_disk() {
    on_a_small_disk(512, |disk| {
        // The buffers grow from 2 MiB to 16 MiB.
        let (options, scaling) = Scaling::plan(128 << 20, 2 << 20, 1 << 40);
        let path = disk.join("db");
        let engine = RocksEngine::open_scaled(&path, options, scaling).expect("a new one");
        let reserve = ReserveFile::new(&path);
        let mut written = 0;
        while reserve.held_bytes() == 0 {
            put(&engine, written, 64 << 10).expect("there is space");
            written += 1;
        }
        // Leave 10 MiB in the buffers, and no flush that could meet the full disk.
        engine.flush().expect("there is space");
        for number in written..written + 80 {
            put(&engine, number, 64 << 10).expect("there is space");
        }
        written += 80;
        let _ballast = Ballast::take_all(disk.join("ballast"));

        // A compaction may have met the full disk, and RocksDB then takes a few seconds to resume.
        let began = Instant::now();
        while let Err(error) = put(&engine, written, 64).and_then(|()| engine.flush()) {
            assert!(began.elapsed() < ENGINE_TIMEOUT, "{error}");
            std::thread::sleep(Duration::from_millis(200));
        }
        assert_eq!(reserve.held_bytes(), 0);
        assert_eq!(present(&engine, written + 1).len(), written as usize + 1);
    });
}

#[test]
fn a_journal_rejects_whole_batches_on_a_full_disk_and_resumes() {
    on_a_small_disk(128, |disk| {
        let path = disk.join("db");
        let engine = JournalEngine::open_default(&path).expect("a new one");
        engine.start_journal().expect("there is space");
        (0..20).for_each(|number| put(&engine, number, 100 << 10).expect("there is space"));
        let ballast = Ballast::take_all(disk.join("ballast"));
        assert!(put(&engine, 20, 100 << 10).expect_err("the disk is full").is_no_space());
        engine.sync().expect("a sync needs no space");
        ballast.release_all();
        put(&engine, 21, 100 << 10).expect("there is space again");
        engine.reclaim(&|| false).expect("there is space");
        drop(engine);
        let engine = JournalEngine::open_default(&path).expect("it opens again");
        assert_eq!(present(&engine, 22), (0..20).chain([21]).collect::<Vec<u32>>());
    });
}

/// Regression: a spill waited inside RocksDB for the failed flush, and held up all writes and maintenance.
#[test]
fn a_journal_survives_a_flush_that_meets_a_full_disk() {
    on_a_small_disk(128, |disk| {
        // Without the free space check, and with a segment that outlasts the write buffer, RocksDB meets the full disk first.
        let options = RocksOptions {
            write_buffer_bytes: 2 << 20,
            spare_disk_bytes: 0,
            ..RocksOptions::default()
        };
        let open = |path: &Path| {
            let journal = JournalOptions::plan(256 << 20, 1 << 40);
            JournalEngine::open(path, options.clone(), Scaling::default(), journal)
                .expect("it opens")
        };
        let path = disk.join("db");
        let engine = open(&path);
        engine.start_journal().expect("there is space");
        // Segments of 1, 2 and 4 MiB fill up, and one of 8 MiB begins.
        let mut accepted = 60;
        (0..accepted).for_each(|number| put(&engine, number, 64 << 10).expect("there is space"));
        let ballast = Ballast::take_all(disk.join("ballast"));
        let began = Instant::now();
        while engine.stats().background_errors == 0 {
            let flushed = engine.reclaim(&|| false);
            assert!(flushed.as_ref().err().is_none_or(StorageError::is_no_space), "{flushed:?}");
            let _ = Ballast::take_all(disk.join(format!("ballast-{accepted}")));
            accepted += u32::from(put(&engine, accepted, 64 << 10).is_ok());
            assert!(began.elapsed() < ENGINE_TIMEOUT, "no flush fails");
        }
        assert!(put(&engine, 1000, 64).expect_err("the disk is full").is_no_space());
        engine.sync().expect("a sync needs no space");
        let elsewhere = tempfile::tempdir().expect("a temporary directory");
        let expected: Vec<u32> = (0..accepted).collect();
        assert_eq!(present(&engine, 1001), expected);
        copy(&path, elsewhere.path());
        assert_eq!(present(&open(elsewhere.path()), 1001), expected, "after a kill");

        ballast.release_all();
        while let Err(error) = put(&engine, accepted, 64 << 10) {
            assert!(error.is_no_space() && began.elapsed() < ENGINE_TIMEOUT, "{error}");
            std::thread::sleep(Duration::from_millis(50));
        }
        drop(engine);
        assert_eq!(present(&open(&path), 1001), (0..=accepted).collect::<Vec<u32>>());
    });
}
