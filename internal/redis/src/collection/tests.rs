//! Runs random transactions on a queue-like collection, and compares them with a model.

use super::*;
use crate::changes::{Changes, WRITE_OVERHEAD_BYTES};
use crate::memory::Memory;
use crate::storage::Storage;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const KEYS: [Bytes; 2] = [Bytes::from_static(b"a"), Bytes::from_static(b"a\0")];
const END: u8 = 8;

#[derive(Clone, Debug, PartialEq)]
enum Content {
    String,
    /// The header holds `first`. Rows before it are discarded, and the others can have gaps.
    Rows {
        first: u8,
        rows: BTreeMap<Bytes, Bytes>,
    },
}

type Model = BTreeMap<Bytes, Content>;

fn subkey(index: u8) -> Bytes {
    vec![b'l', index].into()
}

/// Makes one random change to both.
fn change(rng: &mut SmallRng, db: &mut Db, model: &mut Model) {
    let key = &KEYS[rng.random_range(0..KEYS.len())];
    let value = Bytes::from(vec![rng.random::<u8>(); rng.random_range(0..4)]);
    let (mut of, mut first, mut rows) = match (rng.random_range(0..16), model.remove(key)) {
        (0, _) => return db.delete(key).unwrap(),
        (1, _) => {
            model.insert(key.clone(), Content::String);
            return db.put(key, value, Expiry::Never).unwrap();
        }
        (3.., Some(Content::Rows { first, rows })) => {
            (db.open(key, Kind::List).unwrap().unwrap(), first, rows)
        }
        _ => (db.create(key, Kind::List).unwrap(), END / 2, BTreeMap::new()),
    };
    for _ in 0..rng.random_range(0..4) {
        let index = rng.random_range(first.saturating_sub(1)..END);
        match rng.random_range(0..5) {
            0 => {
                db.discard_rows(&of, subkey(first)..subkey(index + 1));
                // A discarded row returns with the bound, so the bound falls only with a write.
                (first, rows) = (index + 1, rows.split_off(&subkey(index + 1)));
            }
            1 | 2 if rows.remove(&subkey(index)).is_some() => {
                db.delete_row(&of, subkey(index)).unwrap()
            }
            _ => {
                first = first.min(index);
                rows.insert(subkey(index), value.clone());
                db.put_row(&of, subkey(index), value.clone()).unwrap();
            }
        }
    }
    (of.count, of.fields) = (rows.len() as u64, subkey(first));
    db.save(&of).unwrap();
    model.extend((!rows.is_empty()).then(|| (key.clone(), Content::Rows { first, rows })));
}

/// Reads everything forwards, backwards and row by row.
fn read(db: &mut Db) -> Model {
    let content = |key: Bytes| {
        let value = db.get_any(&key).unwrap()?;
        if value.kind == Kind::String {
            return Some((key, Content::String));
        }
        let of = Collection::of(&key, value).unwrap();
        let first = of.fields[1];
        let [forwards, mut backwards] = [false, true].map(|is_reverse| {
            db.collect_rows(&of, subkey(first)..subkey(END), is_reverse, usize::MAX).unwrap()
        });
        backwards.reverse();
        let singly =
            (first..END).filter_map(|at| Some((subkey(at), db.row(&of, &subkey(at)).unwrap()?)));
        assert_eq!([&backwards, &Vec::from_iter(singly)], [&forwards; 2]);
        assert_eq!(of.count, forwards.len() as u64);
        Some((key, Content::Rows { first, rows: forwards.into_iter().collect() }))
    };
    KEYS.into_iter().filter_map(content).collect()
}

fn fingerprint(changes: &Changes) -> String {
    format!("{:?}", (&changes.writes, &changes.rows, &changes.edits, changes.written_bytes()))
}

fn recount(changes: &Changes) -> usize {
    let keys = changes
        .writes
        .iter()
        .map(|(key, it)| key.len() + it.as_ref().map_or(0, |it| it.bytes.len()));
    let rows = changes.rows.iter().flat_map(|(owner, rows)| {
        let writes =
            rows.writes.iter().map(|(key, it)| key.len() + it.as_ref().map_or(0, Bytes::len));
        let discarded = rows.discarded.iter().map(|it| it.start.len() + it.end.len());
        writes.chain(discarded).map(|bytes| owner.len() + bytes)
    });
    keys.chain(rows).map(|bytes| WRITE_OVERHEAD_BYTES + bytes).sum()
}

/// Checks that an emptied collection leaves no row behind. Returns the number of such collections.
fn check_emptied(changes: &Changes, committed: &Model) -> usize {
    let emptied = changes.rows.iter().filter(|(_, changed)| changed.is_emptied);
    let check = |(owner, changed): &(&Bytes, &crate::changes::Rows)| {
        let Some(Content::Rows { rows, .. }) = committed.get(*owner) else {
            panic!("{owner:?} is emptied, but is no stored collection");
        };
        for subkey in rows.keys() {
            let is_discarded = changed.discarded.iter().any(|range| range.contains(subkey));
            assert!(is_discarded || changed.writes.contains_key(subkey), "{changed:?}");
        }
    };
    emptied.inspect(check).count()
}

#[test]
fn combined_and_rolled_back_transactions_equal_separate_commits() {
    let mut emptied = 0;
    for seed in 0..200 {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let (mut combined, mut separate, mut model) =
            (Memory::default(), Memory::default(), Model::new());
        for _ in 0..20 {
            let (mut changes, committed) = (Changes::default(), model.clone());
            for _ in 0..rng.random_range(1..5) {
                let (count, seed, before) = (rng.random_range(1..5), rng.random(), model.clone());
                let run = |db: &mut Db| {
                    let (rng, mut model) = (&mut SmallRng::seed_from_u64(seed), before.clone());
                    for _ in 0..count {
                        change(rng, db, &mut model);
                        assert_eq!(read(db), model);
                        assert_eq!(db.changes.written_bytes(), recount(db.changes));
                    }
                    Ok(model)
                };
                let saved = fingerprint(&changes);
                let after = run(&mut Db::new(&combined, &combined, &combined, &mut changes));
                assert!(changes.has_new_writes());
                if rng.random_ratio(1, 3) {
                    changes.roll_back();
                    assert_eq!(fingerprint(&changes), saved, "seed {seed}");
                    assert!(!changes.has_new_writes());
                } else {
                    model = after.unwrap();
                    separate.transact(run).unwrap();
                }
            }
            emptied += check_emptied(&changes, &committed);
            combined.commit(changes);
            for memory in [&mut combined, &mut separate] {
                assert_eq!(memory.transact(|db| Ok(read(db))).unwrap(), model, "seed {seed}");
                assert_eq!(memory.scan(&[]).unwrap().count(), model.len());
            }
        }
    }
    assert!(emptied > 100, "{emptied}");
}

/// A script that appends in a loop once kept every version of the value, outside the memory limit.
#[test]
fn a_transaction_frees_the_values_that_it_overwrites() {
    let (memory, mut changes) = (Memory::default(), Changes::default());
    for _ in 0..2 {
        let db = &mut Db::new(&memory, &memory, &memory, &mut changes);
        let of = db.open_or_create(&KEYS[1], Kind::Stream).unwrap();
        db.save(&of).unwrap();
        let values = [1, 2].map(|byte| Bytes::from(vec![byte; 100]));
        for value in &values {
            db.put(&KEYS[0], value.clone(), Expiry::Never).unwrap();
            db.put_row(&of, subkey(0), value.clone()).unwrap();
        }
        assert_eq!(values.map(|value| value.is_unique()), [true, false]);
    }
}
