//! Runs the journal on the simulated disk, against a model.

use super::{
    format::{HEADER_BYTES, Header, Kind, Location, Record},
    simulated::{Bug, Disk, Rng},
    *,
};
use crate::{
    MemoryEngine,
    conformance::{self, Subject},
};

const OPTIONS: JournalOptions =
    JournalOptions { memory_bytes: 2000, journal_bytes: 8192, segment_bytes: 1024, salt: 38 };
const FAMILIES: [Family; 3] = [Family::RaftLog, Family::OriginLog, Family::Data];

fn open(disk: &Disk) -> Result<JournalEngine, StorageError> {
    disk.open_engine(OPTIONS)
}

fn started(disk: &Disk) -> JournalEngine {
    let engine = open(disk).unwrap();
    engine.start_journal().unwrap();
    engine
}

type Contents = Vec<Vec<(Bytes, Bytes)>>;

fn contents(view: &dyn View, range: &KeyRange, reverse: bool) -> Contents {
    let rows = |family| view.scan(family, range, reverse).map(Result::unwrap).collect::<Vec<_>>();
    FAMILIES.into_iter().map(rows).collect()
}

fn everything(view: &dyn View) -> Contents {
    contents(view, &KeyRange::all(), false)
}

fn random_batch(rng: &mut Rng) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for _ in 0..1 + rng.below(4) {
        let (family, key) = (FAMILIES[rng.below(3)], rng.below(24) as u8);
        let length = if rng.below(50) == 0 { 1500 } else { rng.below(80) };
        match rng.below(8) {
            0 => batch.delete(family, [key]),
            1 => batch.delete_range(family, [key], [key + rng.below(16) as u8]),
            _ => batch.put(family, [key], vec![rng.below(256) as u8; length]),
        }
    }
    batch
}

/// Writes at random until the process stops. Adds each state that a crash may now leave to `allowed`, oldest first.
fn work(
    engine: &JournalEngine,
    disk: &Disk,
    rng: &mut Rng,
    allowed: &mut Vec<Contents>,
) -> Result<(), StorageError> {
    let (model, mut initial) = (MemoryEngine::new(), WriteBatch::new());
    for (family, rows) in FAMILIES.into_iter().zip(everything(engine)) {
        rows.into_iter().for_each(|(key, value)| initial.put(family, key, value));
    }
    model.write(&initial)?;
    let mut frozen = (engine.snapshot(), model.snapshot());
    for _ in 0..rng.below(120) {
        let mut state = disk.state();
        (state.files_are_full, state.base_is_full) = (rng.below(8) == 0, rng.below(12) == 0);
        (state.stalls, state.flushes_eagerly) = (rng.below(4) == 0, rng.below(30) == 0);
        drop(state);
        let result = match rng.below(40) {
            0 | 1 => engine.start_journal(),
            2 | 3 => engine.maintain(&|| false),
            4 => engine.reclaim(&|| false),
            12 | 13 => engine.raise_watermark(),
            5..12 => engine.sync().map(|()| *allowed = vec![everything(&model)]),
            _ => {
                let (batch, before) = (random_batch(rng), everything(&model));
                model.sync()?;
                model.write(&batch)?;
                allowed.push(everything(&model));
                let written = match engine.write_without_waiting(&batch) {
                    Ok(false) => engine.write(&batch),
                    written => written.map(drop),
                };
                if written.as_ref().is_err_and(StorageError::is_no_space) {
                    // Only a batch that was merely stalled may still appear, until the next sync.
                    model.crash(0);
                    allowed.push(before);
                    engine.sync()?;
                    *allowed = vec![everything(&model)];
                }
                written
            }
        };
        match result {
            Err(error) if !error.is_no_space() => return Err(error),
            _ => {}
        }
        let (start, reverse) = (rng.below(24) as u8, rng.below(2) == 0);
        let range = KeyRange::new(vec![start], vec![rng.below(30) as u8]);
        assert_eq!(contents(engine, &range, reverse), contents(&model, &range, reverse));
        for family in FAMILIES {
            assert_eq!(engine.get(family, &[start])?, model.get(family, &[start])?);
        }
        if rng.below(10) == 0 {
            assert_eq!(everything(&*frozen.0), everything(&*frozen.1));
            frozen = (engine.snapshot(), model.snapshot());
        }
    }
    Ok(())
}

/// Stops the process at random operations, also during the switch and during recovery.
fn simulate(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let (disk, mut rng) = (Disk::default(), Rng::new(seed));
    disk.state().bug = bug;
    let mut allowed = vec![everything(&MemoryEngine::new())];
    for round in 0..8 {
        disk.state().steps_left = [Some(rng.below(8)), Some(rng.below(300)), None][rng.below(3)];
        disk.state().files_are_full = rng.below(4) == 0;
        let outcome = match open(&disk) {
            Ok(engine) if allowed.contains(&everything(&engine)) => {
                allowed = vec![everything(&engine)];
                work(&engine, &disk, &mut rng, &mut allowed)
            }
            Ok(_) => return Err(format!("round {round}: not a prefix with all synced batches")),
            Err(error) => Err(error),
        };
        match outcome {
            Err(error) if !matches!(error, StorageError::Io { .. }) => {
                return Err(format!("round {round}: {error}"));
            }
            _ if rng.below(3) == 0 => disk.kill(),
            _ if rng.below(3) == 0 => disk.fail_sync(),
            _ => disk.lose_power(&mut rng),
        }
    }
    Ok(())
}

#[test]
fn crashes_keep_a_prefix_with_everything_synced() {
    for seed in 0..100 {
        assert_eq!(simulate(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn planted_bugs_are_found() {
    for bug in [
        Bug::ReplaySkipsRecord,
        Bug::SyncedSegmentTorn,
        Bug::EarlyTruncation,
        Bug::FlushAheadOfJournal,
        Bug::NamesNotSynced,
        Bug::TrustsPageCache,
    ] {
        assert!((0..200).any(|seed| simulate(seed, Some(bug)).is_err()), "{bug:?}");
    }
}

#[test]
fn the_journal_conforms() {
    struct Simulated(Disk, Arc<JournalEngine>);
    impl Subject for Simulated {
        fn engine(&self) -> Arc<dyn Engine> {
            self.1.clone()
        }

        fn reopen(&mut self) {
            self.0.lose_power(&mut Rng::new(1));
            self.1 = Arc::new(open(&self.0).unwrap());
        }
    }
    conformance::run(&|| {
        let disk = Disk::default();
        let engine = Arc::new(started(&disk));
        Box::new(Simulated(disk, engine))
    });
}

/// A killed process's disk with several segments of synced batches, and its contents.
fn synced_disk() -> (Disk, Contents) {
    let disk = Disk::default();
    let engine = started(&disk);
    for number in 0..16_u8 {
        let mut batch = WriteBatch::new();
        batch.put(FAMILIES[usize::from(number % 3)], [number % 5], [number; 100]);
        engine.write(&batch).unwrap();
    }
    engine.sync().unwrap();
    let expected = everything(&engine);
    disk.kill();
    assert_eq!(disk.state().names.len(), 3);
    (disk, expected)
}

#[test]
fn a_flipped_bit_is_rejected_or_harmless() {
    let mut rejected = 0;
    for at in (0..3 * OPTIONS.segment_bytes).step_by(7) {
        let (disk, expected) = synced_disk();
        let (inode, offset) = (at / OPTIONS.segment_bytes, at % OPTIONS.segment_bytes);
        Arc::make_mut(&mut disk.state().inodes[inode].current)[offset] ^= 1 << (at % 8);
        match open(&disk) {
            Ok(engine) => assert_eq!(everything(&engine), expected, "byte {at}"),
            Err(error) => {
                assert!(error.is_corruption(), "{error}");
                rejected += 1;
            }
        }
    }
    assert!(rejected > 300, "{rejected}");
}

/// Zeros over the last records and their end mark once passed for a torn write.
#[test]
fn a_journal_that_ends_below_its_watermark_is_rejected() {
    for occasion in ["timer", "vote", "shutdown", "start"] {
        // In the first record, and in the last.
        for kept in [0, 100] {
            let disk = Disk::default();
            let engine = Arc::new(started(&disk));
            for number in 0..3 {
                let (mut group, mut batch) = (WriteBatch::new(), WriteBatch::new());
                group.put(Family::Data, [number], "");
                batch.put(Family::RaftState, [number], "");
                if occasion == "vote" {
                    batch.require_watermark();
                }
                group.append(&mut batch);
                engine.write(&group).and_then(|()| engine.sync()).unwrap();
            }
            match occasion {
                "timer" => engine.raise_watermark().unwrap(),
                "shutdown" => crate::Committer::start(engine, Box::new(|_| ())).shutdown(),
                "start" => {
                    disk.kill();
                    open(&disk).unwrap();
                }
                _ => {}
            }
            disk.lose_power(&mut Rng::new(1));
            disk.open(1).unwrap().write_at(kept, &[0; 512]).unwrap();
            assert!(open(&disk).is_err_and(|error| error.is_corruption()), "{occasion}, {kept}");
        }
    }
}

#[test]
fn a_watermark_survives_one_torn_slot_but_not_two() {
    let disk = Disk::default();
    let mut watermark = watermark::Watermark::default();
    assert_eq!(watermark::read(&disk, 38).unwrap(), 0);
    (1..=3).for_each(|number| watermark.raise(&disk, number, 38).unwrap());
    for (expected, torn_at) in [(3, 4096), (2, 0)] {
        assert_eq!(watermark::read(&disk, 38).unwrap(), expected);
        disk.open(files::WATERMARK).unwrap().write_at(torn_at, &[9]).unwrap();
    }
    assert!(watermark::read(&disk, 38).unwrap_err().is_corruption());
}

/// Calls `run` 300 times, or for `FUZZ_SECONDS` under `make fuzz`.
fn fuzz(run: impl Fn(&mut Rng)) {
    let seconds = std::env::var("FUZZ_SECONDS").ok().and_then(|text| text.parse().ok());
    let until = std::time::Instant::now() + Duration::from_secs(seconds.unwrap_or(0));
    for seed in (0..).take_while(|seed| *seed < 300 || std::time::Instant::now() < until) {
        let run = std::panic::AssertUnwindSafe(|| run(&mut Rng::new(seed)));
        assert!(std::panic::catch_unwind(run).is_ok(), "seed {seed}");
    }
}

/// Changes, cuts, extends or repeats some of `bytes`.
fn mutate(bytes: &mut Vec<u8>, rng: &mut Rng) {
    for _ in 0..=rng.below(3) {
        let (at, length) = (rng.below(bytes.len() + 1), rng.below(48));
        let end = (at + length).min(bytes.len());
        match rng.below(6) {
            0 => bytes.truncate(at),
            1 => _ = bytes.drain(at..end),
            2 => bytes.extend_from_within(at..end),
            3 => bytes[at..end].fill([0, 0x30, 0xff][rng.below(3)]),
            _ => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte = rng.below(256) as u8),
        }
    }
}

#[test]
fn fuzz_journal_payloads() {
    fuzz(|rng| {
        let mut batch = random_batch(rng);
        let value: Vec<u8> = (0..rng.below(50) as u8).collect();
        batch.put(Family::OriginLog, "dot", &value);
        batch.put(Family::Data, "key", &value);
        let record = Record::of(&batch).unwrap();
        for _ in 0..20 {
            let mut bytes = record.bytes[HEADER_BYTES..][..record.header.length as usize].to_vec();
            mutate(&mut bytes, rng);
            if let Some(decoded) = format::decode_batch(&bytes) {
                assert!(decoded.size_bytes() <= 8 * bytes.len());
                let again = Record::of(&decoded).unwrap();
                let payload = &again.bytes[HEADER_BYTES..][..again.header.length as usize];
                assert_eq!(format::decode_batch(payload), Some(decoded));
            }
        }
    });
}

/// Damage is rejected or harmless. A header with a valid checksum and wrong fields may change the result, but never panics.
#[test]
fn fuzz_journal_segments() {
    fuzz(|rng| {
        let (disk, expected) = synced_disk();
        let mut state = disk.state();
        // The last segment is only forged, because zeros over its last record and end mark are a torn tail.
        let (&segment, &inode) = state.names.iter().nth(rng.below(3)).unwrap();
        let is_forged = inode == 2 || rng.below(2) == 0;
        let bytes = Arc::make_mut(&mut state.inodes[inode].current);
        if is_forged {
            let headers = (0..bytes.len()).filter_map(|offset| {
                let at = Location { salt: OPTIONS.salt, segment, offset };
                Some((at, Header::decode(bytes, at)?))
            });
            let headers: Vec<_> = headers.collect();
            let (at, mut header) = headers[rng.below(headers.len())];
            let number = [0, 1, rng.below(1100) as u64, u64::MAX][rng.below(4)];
            match rng.below(4) {
                0 => header.kind = [Kind::Batch, Kind::Cancel, Kind::End, Kind::Seal][rng.below(4)],
                1 => header.number = number,
                2 => header.synced = number,
                _ => header.length = number as u32,
            }
            bytes[at.offset..][..HEADER_BYTES].copy_from_slice(&header.encode(at));
        } else {
            mutate(bytes, rng);
        }
        drop(state);
        let (model, position) = (MemoryEngine::new(), Base::position(&disk).unwrap().unwrap());
        match recovery::replay(&disk, position, &mut |_, batch| model.write(batch)) {
            Ok(_) => assert!(is_forged || everything(&model) == expected),
            Err(error) => assert!(error.is_corruption(), "{error}"),
        }
    });
}

/// A salvage returns only records that were written, and reports a gap if one after the mark is missing.
#[test]
fn fuzz_journal_salvage() {
    fuzz(|rng| {
        let (disk, _) = synced_disk();
        open(&disk).unwrap().raise_watermark().unwrap();
        let read = |record| {
            let (mut batches, mut has_gap) = (Vec::new(), false);
            salvage::salvage(&disk, JournalMark { salt: OPTIONS.salt, record }, &mut |part| {
                match part {
                    Salvaged::Batch(number, batch) => batches.push((number, batch)),
                    Salvaged::Gap => has_gap = true,
                }
            });
            (batches, has_gap)
        };
        let (all, has_gap) = read(0);
        assert!(!has_gap && all.len() > 3);
        let (segments, mark) = (disk.list().unwrap(), rng.below(all.len() + 1));
        let (segment, mut state) = (segments[rng.below(segments.len())], disk.state());
        let inode = state.names[&segment];
        match rng.below(8) {
            0 => drop(state.names.remove(&segment)),
            _ => mutate(Arc::make_mut(&mut state.inodes[inode].current), rng),
        }
        drop(state);
        let (left, has_gap) = read(mark as u64);
        assert!(left.iter().all(|it| all.contains(it)));
        assert!(has_gap || left.ends_with(&all[mark..]));
    });
}

#[test]
fn maintenance_frees_segments_behind_a_stalled_write() {
    let (disk, _) = synced_disk();
    let engine = open(&disk).unwrap();
    let mut stalled = engine.writer.lock();
    stalled.as_mut().unwrap().empty().unwrap();
    disk.flush_all(true).unwrap();
    engine.maintain(&|| false).unwrap();
    engine.reclaim(&|| false).unwrap();
    assert_eq!(disk.list().unwrap().len(), 1);
}

#[test]
fn a_flush_after_a_failed_write_is_not_ahead_of_the_journal() {
    let disk = Disk::default();
    let engine = started(&disk);
    let mut batch = WriteBatch::new();
    FAMILIES.into_iter().for_each(|family| batch.put(family, "key", "value"));
    engine.write(&batch).unwrap();
    let expected = everything(&engine);
    // The journal takes the next record, and then the base fails.
    disk.state().steps_left = Some(1);
    assert!(engine.write(&batch).is_err());
    disk.state().steps_left = None;
    disk.flush_all(true).unwrap();
    assert!(engine.sync().is_err());
    (0..8).for_each(|seed| disk.lose_power(&mut Rng::new(seed)));
    assert_eq!(everything(&open(&disk).unwrap()), expected);
}

#[test]
fn a_missing_or_truncated_segment_is_rejected() {
    for inode in 0..3 {
        let (disk, _) = synced_disk();
        disk.state().names.retain(|_, it| *it != inode);
        assert!(open(&disk).is_err_and(|error| error.is_corruption()), "without {inode}");
        for length in [0, 100, 152] {
            let (disk, _) = synced_disk();
            Arc::make_mut(&mut disk.state().inodes[inode].current).truncate(length);
            let position = Base::position(&disk).unwrap().unwrap();
            let replayed = recovery::replay(&disk, position, &mut |_, _| Ok(()));
            assert!(replayed.is_err_and(|error| error.is_corruption()), "{inode} at {length}");
        }
    }
}

#[test]
fn truncated_log_rows_never_reach_the_base_and_the_limits_hold() {
    for is_truncated in [true, false] {
        let disk = Disk::default();
        let engine = started(&disk);
        for number in 0..500_u32 {
            let mut batch = WriteBatch::new();
            batch.put(Family::RaftLog, number.to_be_bytes(), [7; 60]);
            if is_truncated {
                batch.delete_range(Family::RaftLog, [0; 4], number.saturating_sub(4).to_be_bytes());
            }
            engine.write(&batch).unwrap();
            assert!(engine.tables.memory_bytes() <= OPTIONS.memory_bytes + 300);
            let bytes = disk.state().names.len() * OPTIONS.segment_bytes;
            assert!(bytes <= OPTIONS.journal_bytes * 3 / 2);
            assert!(!is_truncated || disk.stats().estimated_keys(Family::RaftLog) == 0);
        }
        assert_eq!(everything(&engine)[0].len(), if is_truncated { 5 } else { 500 });
        (0..=IDLE_PASSES).for_each(|_| engine.maintain(&|| false).unwrap());
        assert_eq!((disk.state().names.len(), engine.tables.memory_bytes()), (1, 0));
    }
}

#[test]
fn a_batch_that_found_no_space_never_appears_and_retries_take_no_space() {
    let disk = Disk::default();
    let engine = started(&disk);
    let mut batch = WriteBatch::new();
    FAMILIES.into_iter().for_each(|family| batch.put(family, "key", "value"));
    disk.state().base_is_full = true;
    (0..100).for_each(|_| assert!(engine.write(&batch).unwrap_err().is_no_space()));
    assert_eq!(engine.log.get().unwrap().last(), 2);
    assert!(everything(&engine).iter().all(Vec::is_empty));
    disk.lose_power(&mut Rng::new(1));
    assert!(everything(&open(&disk).unwrap()).iter().all(Vec::is_empty));
}
