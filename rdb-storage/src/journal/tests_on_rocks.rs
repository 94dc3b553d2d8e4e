//! Runs the journal on real RocksDB with simulated segments. Closing RocksDB loses its memtables, as a power loss would.

use std::sync::atomic::AtomicBool;

use super::{
    simulated::{Disk, Rng},
    *,
};

const OPTIONS: JournalOptions = JournalOptions {
    memory_bytes: 256 << 10,
    journal_bytes: 8 << 20,
    segment_bytes: 1 << 20,
    salt: 38,
};
/// The log keeps this many rows.
const KEPT: u64 = 100;

fn open(path: &Path, disk: &Disk) -> JournalEngine {
    let options = RocksOptions { write_buffer_bytes: 2 << 20, ..RocksOptions::default() };
    let base = RocksEngine::open_as_base(path, options, Scaling::default()).unwrap();
    let engine = JournalEngine::over(Arc::new(base), Arc::new(disk.clone()), OPTIONS).unwrap();
    engine.start_journal().unwrap();
    engine
}

fn write(engine: &JournalEngine, number: u64) {
    let (mut batch, key) = (WriteBatch::new(), number.to_be_bytes());
    batch.put(Family::RaftLog, key, [7; 3000]);
    batch.put(Family::Data, key, [8; 3000]);
    batch.put(Family::Region, "last", key);
    if let Some(truncated) = number.checked_sub(KEPT) {
        batch.delete(Family::RaftLog, truncated.to_be_bytes());
    }
    engine.write(&batch).unwrap();
}

/// Checks that all families hold the same batches, and returns their number.
fn check(view: &dyn View) -> u64 {
    let number = |bytes: Bytes| u64::from_be_bytes(bytes[..].try_into().unwrap());
    let keys = |family, reverse| {
        view.scan(family, &KeyRange::all(), reverse).map(|row| number(row.unwrap().0))
    };
    let next = view.get(Family::Region, b"last").unwrap().map_or(0, |last| number(last) + 1);
    assert!(keys(Family::RaftLog, false).eq(next.saturating_sub(KEPT)..next), "before {next}");
    assert_eq!(keys(Family::Data, true).next(), next.checked_sub(1));
    next
}

#[test]
fn a_power_loss_after_any_kind_of_flush_keeps_whole_batches() {
    let (directory, disk, mut rng) = (tempfile::tempdir().unwrap(), Disk::default(), Rng::new(1));
    let mut durable = 0;
    for round in 0..12 {
        let engine = open(directory.path(), &disk);
        let (base, mut next) = (&engine.tables.base, check(&engine));
        assert!(next >= durable, "round {round}: {next} < {durable}");
        assert_eq!(engine.scan(Family::Data, &KeyRange::all(), false).count() as u64, next);
        let mut write_next = || {
            write(&engine, next);
            next += 1;
            next
        };
        (0..rng.below(200)).for_each(|_| _ = write_next());
        durable = write_next();
        engine.sync().unwrap();
        (0..20).for_each(|_| _ = write_next());
        match round % 4 {
            0 => assert_ne!(base.flushed_position().unwrap(), base.position().unwrap()),
            // RocksDB starts this flush by itself.
            1 => {
                let before = base.flushed_position().unwrap();
                while base.flushed_position().unwrap() == before {
                    write_next();
                }
            }
            2 => base.reclaim(&|| false).unwrap(),
            _ => engine.flush().unwrap(),
        }
        drop(engine);
        disk.lose_power(&mut rng);
    }
    assert!(check(&open(directory.path(), &disk)) >= durable);
}

#[test]
fn readers_see_log_rows_and_data_at_one_instant_during_spills_and_flushes() {
    let directory = tempfile::tempdir().unwrap();
    let (engine, is_done) = (open(directory.path(), &Disk::default()), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                check(&*engine.snapshot());
                // A batch that one family shows is in the others, unless it has been truncated since.
                let Some(last) = engine.get(Family::Region, b"last").unwrap() else { continue };
                let is_found = engine.get(Family::RaftLog, &last).unwrap().is_some();
                let last = u64::from_be_bytes(last[..].try_into().unwrap());
                assert!(is_found || check(&*engine.snapshot()) > last + KEPT, "{last}");
            }
        });
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                engine.flush().unwrap();
                engine.maintain(&|| false).unwrap();
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        let written = scope.spawn(|| (0..2000).for_each(|number| write(&engine, number))).join();
        is_done.store(true, Relaxed);
        written.unwrap();
    });
    assert_eq!(check(&engine), 2000);
}

/// Fails if batches reach the base in another order than the journal. A flush could then skip a record, and a replay could
/// pick another winner.
#[test]
fn concurrent_writers_recover_the_state_that_readers_saw() {
    let (directory, disk, mut rng) = (tempfile::tempdir().unwrap(), Disk::default(), Rng::new(2));
    let rows = |engine: &JournalEngine| {
        let all = |family| engine.scan(family, &KeyRange::all(), false).map(Result::unwrap);
        Vec::from_iter([Family::Data, Family::Region, Family::RaftLog].into_iter().flat_map(all))
    };
    let (tickets, mut engine) = (AtomicU64::new(0), open(directory.path(), &disk));
    for round in 0..4 {
        let write = || {
            for _ in 0..200 {
                let (ticket, mut batch) = (tickets.fetch_add(1, Relaxed), WriteBatch::new());
                // Neighbours compete for this key.
                batch.put(Family::Data, (ticket / 4).to_be_bytes(), ticket.to_be_bytes());
                batch.put(Family::Region, ticket.to_be_bytes(), "");
                batch.put(Family::RaftLog, ticket.to_be_bytes(), "");
                engine.write(&batch).unwrap();
                match ticket % 1600 {
                    300 => engine.flush().unwrap(),
                    900 => engine.tables.base.flush_all(true).unwrap(),
                    _ => {}
                }
            }
        };
        std::thread::scope(|scope| (0..4).for_each(|_| _ = scope.spawn(write)));
        engine.sync().unwrap();
        let seen = rows(&engine);
        drop(engine);
        disk.lose_power(&mut rng);
        engine = open(directory.path(), &disk);
        let recovered = rows(&engine);
        assert_eq!(recovered.len(), 1800 * (round + 1), "round {round}");
        assert_eq!(
            seen.iter().zip(&recovered).find(|(old, new)| old != new),
            None,
            "round {round}"
        );
    }
}
