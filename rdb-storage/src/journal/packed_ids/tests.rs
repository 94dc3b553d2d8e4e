//! Compares an engine that packs ids with one that does not.

use super::*;
use crate::{
    JournalEngine, JournalOptions, MemoryEngine,
    journal::simulated::{Disk, Rng},
};

fn open(disk: &Disk) -> JournalEngine {
    let options = JournalOptions {
        memory_bytes: 2000,
        journal_bytes: 32 << 10,
        segment_bytes: 4096,
        salt: 1,
    };
    JournalEngine::over(Arc::new(disk.clone()), Arc::new(disk.clone()), options).unwrap()
}

fn id(generation: u8, ms: u8, number: u16) -> Vec<u8> {
    [&[0; 15][..], &[generation], &[0; 9], &[ms, 0x70], &number.to_be_bytes(), &[1; 7]].concat()
}

fn puts(ids: impl Iterator<Item = Vec<u8>>) -> WriteBatch {
    let mut batch = WriteBatch::new();
    ids.for_each(|id| batch.put(IDS, &id, &id));
    batch
}

fn rows(view: &dyn View, range: &KeyRange, reverse: bool) -> Vec<(Bytes, Bytes)> {
    view.scan(IDS, range, reverse).map(Result::unwrap).collect()
}

fn count(view: &dyn View) -> usize {
    rows(view, &KeyRange::all(), false).len()
}

/// A UUIDv7 of `bucket`, or a key near one that cannot be packed.
fn random_key(rng: &mut Rng, bucket: usize) -> Vec<u8> {
    let mut key = id(bucket as u8 / 2, bucket as u8 % 2, rng.below(12) as u16);
    match rng.below(12) {
        0 => key.truncate([16, 26, 27, 30][rng.below(4)]),
        1 => key.push(0),
        2 => key[26] = [0, 0x40, 0x80][rng.below(3)],
        _ => {}
    }
    key
}

fn any_key(rng: &mut Rng) -> Vec<u8> {
    let bucket = rng.below(4);
    random_key(rng, bucket)
}

fn random_batch(rng: &mut Rng) -> WriteBatch {
    let (mut batch, bucket) = (WriteBatch::new(), rng.below(4));
    for _ in 0..1 + rng.below(10) {
        let value = vec![rng.below(256) as u8; rng.below(20)];
        match rng.below(30) {
            0 => batch.delete(IDS, random_key(rng, bucket)),
            1 => batch.delete_range(IDS, any_key(rng), any_key(rng)),
            2..6 => batch.put(IDS, any_key(rng), value),
            _ => batch.put(IDS, random_key(rng, bucket), value),
        }
    }
    batch
}

fn compare(view: &dyn View, model: &dyn View, rng: &mut Rng) {
    for range in [KeyRange::all(), KeyRange::new(any_key(rng), any_key(rng))] {
        let reverse = rng.below(2) == 0;
        assert_eq!(rows(view, &range, reverse), rows(model, &range, reverse));
    }
    for _ in 0..6 {
        let key = any_key(rng);
        assert_eq!(view.get(IDS, &key).unwrap(), model.get(IDS, &key).unwrap());
    }
}

#[test]
fn packs_read_as_plain_rows_across_faults_and_restarts() {
    let mut steps_with_packs = 0;
    for seed in 0..30 {
        let (disk, model, mut rng) = (Disk::default(), MemoryEngine::new(), Rng::new(seed));
        let mut engine = open(&disk);
        for step in 0..80 {
            if step == 10 {
                engine.start_journal().unwrap();
            }
            let mut state = disk.state();
            (state.base_is_full, state.stalls) = (rng.below(10) == 0, rng.below(4) == 0);
            state.flushes_eagerly = rng.below(10) == 0;
            drop(state);
            let (batch, frozen) = (random_batch(&mut rng), (engine.snapshot(), model.snapshot()));
            let written = match engine.write_without_waiting(&batch) {
                Ok(false) => engine.write(&batch),
                written => written.map(drop),
            };
            match written {
                Ok(()) => model.write(&batch).unwrap(),
                Err(error) => assert!(error.is_no_space(), "{error}"),
            }
            disk.state().base_is_full = false;
            compare(&*frozen.0, &*frozen.1, &mut rng);
            if rng.below(15) == 0 {
                engine.sync().unwrap();
                disk.lose_power(&mut rng);
                engine = open(&disk);
            }
            compare(&engine, &model, &mut rng);
            compare(&*engine.snapshot_without_logs(), &model, &mut rng);
            let all = KeyRange::all();
            let has_packs = rows(&disk, &all, false) != rows(&model, &all, false);
            assert!(step >= 10 || !has_packs, "a pack was written before the switch");
            steps_with_packs += usize::from(has_packs);
        }
    }
    assert!(steps_with_packs > 1000, "{steps_with_packs}");
}

#[test]
fn ids_share_a_row_while_that_pays_and_they_fit() {
    let disk = Disk::default();
    let engine = open(&disk);
    engine.start_journal().unwrap();
    let stored_after = |ms: u8, numbers: std::ops::Range<u16>| {
        engine.write(&puts(numbers.map(|number| id(0, ms, number)))).unwrap();
        count(&disk)
    };
    assert_eq!(stored_after(0, 0..100), 1);
    assert_eq!(stored_after(0, 100..200), 1);
    assert_eq!(stored_after(0, 200..210), 11, "too few to rewrite the pack");
    assert_eq!(stored_after(0, 210..410), 211, "too many for the pack");
    assert_eq!(stored_after(1, 0..2), 213, "too few for a new pack");
    assert_eq!(count(&engine), 412);
}

#[test]
fn rocksdb_keeps_packs_until_their_generation_expires() {
    let directory = tempfile::tempdir().unwrap();
    let mut engine = JournalEngine::open_default(directory.path()).unwrap();
    engine.start_journal().unwrap();
    for generation in 0..2 {
        engine.write(&puts((0..50).map(|number| id(generation, 0, number)))).unwrap();
        engine.sync().unwrap();
        // The first generation is read from a file, and the second is replayed.
        if generation == 0 {
            engine.flush().unwrap();
        }
        drop(engine);
        engine = JournalEngine::open_default(directory.path()).unwrap();
    }
    let exists = |id: Vec<u8>| engine.get(IDS, &id).unwrap().is_some_and(|value| value == id);
    assert!(exists(id(0, 0, 49)) && exists(id(1, 0, 0)) && !exists(id(1, 0, 50)));
    let mut batch = WriteBatch::new();
    batch.delete_range(IDS, 0_u128.to_be_bytes(), 1_u128.to_be_bytes());
    engine.write(&batch).unwrap();
    assert!(!exists(id(0, 0, 49)) && exists(id(1, 0, 0)));
    assert_eq!(count(&engine), 50);
}

#[test]
fn a_malformed_pack_is_corruption_and_never_panics() {
    let valid = format::encode(&[(&[1; 10], b"one"), (&[2; 10], b""), (&[3; 10], b"three")]);
    let read = |bytes: &[u8]| {
        let pack = Pack::parse(bytes)?;
        pack.get(&[2; 10])?;
        pack.rows().map(|rows| rows.len())
    };
    assert_eq!(read(&valid).unwrap(), 3);
    for length in 1..valid.len() {
        assert!(read(&valid[..length]).is_err_and(|error| error.is_corruption()), "{length}");
    }
    let mut rng = Rng::new(1);
    for _ in 0..5000 {
        let mut bytes = valid.to_vec();
        (0..3).for_each(|_| bytes[rng.below(valid.len())] = rng.below(12) as u8);
        assert!(read(&bytes).err().is_none_or(|error| error.is_corruption()));
    }
}
