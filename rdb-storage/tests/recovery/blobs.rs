//! Large values go to blob files after the switch to the journal. They keep their checksums, and free their space.

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rdb_storage::{Engine, Family, JournalEngine, KeyRange, View, WriteBatch};

const LARGE: usize = 512 << 10;
const VALUES: u8 = 6;

/// Bytes that do not compress.
fn value(key: u8) -> Vec<u8> {
    let words = (0..LARGE as u64 / 8)
        .map(|word| xxhash_rust::xxh3::xxh3_64_with_seed(&word.to_le_bytes(), key.into()));
    words.flat_map(u64::to_le_bytes).collect()
}

fn write(engine: &JournalEngine, keys: Range<u8>, add: impl Fn(&mut WriteBatch, u8)) {
    let mut batch = WriteBatch::new();
    keys.for_each(|key| add(&mut batch, key));
    engine.write(&batch).expect("writing does not fail");
}

/// Runs enough passes for a busy database to count as quiet.
fn maintain(engine: &JournalEngine) {
    (0..7).for_each(|_| engine.maintain(&|| false).expect("there is disk space"));
}

fn fill(engine: &JournalEngine) {
    maintain(engine);
    write(engine, 0..VALUES, |batch, key| batch.put(Family::Data, [key], value(key)));
    engine.flush().expect("there is disk space");
}

fn open(path: &Path) -> JournalEngine {
    JournalEngine::open_default(path).expect("it opens")
}

fn filled(path: &Path) -> JournalEngine {
    let engine = open(path);
    engine.start_journal().expect("there is disk space");
    fill(&engine);
    assert_eq!(blob_files(path).len(), usize::from(VALUES));
    engine
}

/// In the order of their creation.
fn blob_files(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).expect("it can be listed");
    let mut paths = Vec::from_iter(entries.map(|entry| entry.expect("it can be listed").path()));
    paths.retain(|path| path.extension().is_some_and(|it| it == "blob"));
    paths.sort();
    paths
}

/// RocksDB removes files in the background.
fn wait_for_blob_files(path: &Path, count: usize) {
    let began = Instant::now();
    while blob_files(path).len() != count {
        assert!(began.elapsed() < Duration::from_secs(30), "{:?}", blob_files(path));
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn no_blob_file_is_written_before_the_switch_to_the_journal() {
    let directory = tempfile::tempdir().unwrap();
    fill(&open(directory.path()));
    assert!(blob_files(directory.path()).is_empty());
}

/// On a runtime, each read first tries the caches alone.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn large_values_are_read_back_after_a_reopen() {
    let directory = tempfile::tempdir().unwrap();
    drop(filled(directory.path()));
    let engine = open(directory.path());
    for key in 0..VALUES {
        assert!(engine.get(Family::Data, &[key]).unwrap().unwrap() == value(key), "{key}");
    }
    for reverse in [false, true] {
        engine.clear_cache();
        // Caches the block of references, so that only the blobs miss.
        engine.get(Family::Data, &[0]).unwrap();
        let rows = engine.scan(Family::Data, &KeyRange::all(), reverse).map(Result::unwrap);
        let intact = rows.filter(|(key, found)| *found == value(key[0]));
        assert_eq!(intact.count(), usize::from(VALUES));
    }
}

#[test]
fn removed_values_free_their_files_and_the_others_are_not_copied() {
    let removals: [fn(&mut WriteBatch, u8); 3] = [
        |batch, key| {
            batch.delete(Family::Data, [key]);
            batch.note_replaced(Family::Data, LARGE as u64);
        },
        |batch, key| {
            batch.put(Family::Data, [key], "small");
            batch.note_replaced(Family::Data, LARGE as u64);
        },
        |batch, key| batch.delete_range(Family::Data, [key], [key + 1]),
    ];
    for remove in removals {
        for way in ["maintain", "restart", "reclaim"] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path();
            let mut engine = filled(path);
            let before = blob_files(path);
            write(&engine, 1..VALUES, remove);
            if way == "restart" {
                engine.flush().unwrap();
                drop(engine);
                engine = open(path);
            }
            match way {
                "reclaim" => engine.reclaim(&|| false).unwrap(),
                _ => maintain(&engine),
            }
            wait_for_blob_files(path, 1);
            assert_eq!(blob_files(path)[0], before[0], "{way}");
            assert!(engine.get(Family::Data, &[0]).unwrap().unwrap() == value(0), "{way}");
        }
    }
}

#[test]
fn a_flipped_bit_and_a_missing_file_are_reported_as_corruption() {
    let directory = tempfile::tempdir().unwrap();
    let engine = filled(directory.path());
    let file = blob_files(directory.path()).remove(0);
    let mut bytes = fs::read(&file).unwrap();
    bytes[LARGE / 2] ^= 0x10;
    fs::write(&file, bytes).unwrap();
    engine.clear_cache();
    assert!(engine.get(Family::Data, &[0]).unwrap_err().is_corruption());
    let scrubbed = engine.snapshot().scan_uncached(Family::Data, &KeyRange::all(), false).next();
    assert!(scrubbed.unwrap().unwrap_err().is_corruption());
    assert!(engine.get(Family::Data, &[1]).unwrap().is_some());

    drop(engine);
    fs::remove_file(file).unwrap();
    let error = JournalEngine::open_default(directory.path()).err().unwrap();
    assert!(error.is_corruption() && error.to_string().contains("blob files"), "{error}");
}

#[test]
fn a_truncated_file_is_refused_at_open_but_the_leftover_of_a_flush_is_not() {
    let directory = tempfile::tempdir().unwrap();
    drop(filled(directory.path()));
    let file = blob_files(directory.path()).remove(0);
    let bytes = fs::read(&file).unwrap();
    // A crash during a flush leaves a partial file that the manifest does not list.
    let leave_partial_file = || fs::write(directory.path().join("009999.blob"), &bytes[..5000]);
    leave_partial_file().unwrap();
    drop(open(directory.path()));

    for length in [bytes.len() - 1, 5000, 0] {
        leave_partial_file().unwrap();
        fs::write(&file, &bytes[..length]).unwrap();
        let error = JournalEngine::open_default(directory.path()).err().unwrap();
        let names_the_file = error.to_string().contains(file.to_str().unwrap());
        assert!(error.is_corruption() && names_the_file, "{error}");
    }
}
