//! Tests large writes, whose rows are deferred, and the deletion of all keys.

use super::collections::{commit, create, discarding, hash, subkey};
use super::*;
use crate::deferred::{self, Deferred, Split};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rdb_types::collection::row_key;

const NAMESPACE: NamespaceId = NamespaceId::DEFAULT;

fn split(op: WriteOp, id: u64) -> Split {
    deferred::split(WriteOp { rows_per_chunk: 3, ..with_id(op, &id.to_be_bytes()) })
}

impl Region {
    fn tick_at(&mut self, at_ms: u64) {
        self.run(command::Kind::Tick(raft::Tick {
            timestamp: timestamp(at_ms).0,
            ..Default::default()
        }));
    }

    /// The rows of `h` that a reader gets.
    fn read(&self, subkeys: &KeyRange, is_reverse: bool) -> Vec<(Bytes, Bytes)> {
        let Some(header) = self.get(b"h").and_then(|it| it.header()) else { return Vec::new() };
        let prefix = row_key(b"h", &[]);
        let all = sweep::stored(
            &self.engine,
            &layout::global_range(NAMESPACE, &KeyRange::prefix(&prefix)),
        );
        let mut rows = Vec::from_iter(
            all.map(Result::unwrap).map(|(key, row)| (key.slice(prefix.len()..), row)),
        );
        rows.retain(|(subkey, _)| subkeys.contains(subkey));
        if is_reverse {
            rows.reverse();
        }
        if let Some(upload) = deferred::of_key(&self.namespace().deferred, b"h") {
            let deferred =
                Deferred { region: self.state.home(), namespace: NAMESPACE, rows: upload };
            let stored = BTreeMap::from_iter(rows.clone());
            let overlaid = deferred.overlay(
                &self.engine,
                (subkeys.clone(), is_reverse),
                Box::new(rows.into_iter().map(Ok)),
                |it| it,
            );
            rows = overlaid.map(Result::unwrap).collect();
            for key in (0..60).map(subkey).filter(|it| subkeys.contains(it)) {
                let one = deferred
                    .get(&self.engine, &key)
                    .unwrap()
                    .unwrap_or_else(|| stored.get(&key).cloned());
                assert_eq!(one.as_ref(), rows.iter().find(|it| it.0 == key).map(|it| &it.1));
            }
        }
        rows.into_iter()
            .filter(|(_, row)| row.timestamp > header.cleared_at)
            .map(|(key, row)| (key, row.value))
            .collect()
    }
}

/// A random write of `h`, which it also applies to the model.
fn random_write(
    rng: &mut SmallRng,
    model: &mut Option<BTreeMap<Bytes, Bytes>>,
    id: u64,
) -> Vec<WriteOp> {
    if rng.random_bool(0.1) {
        *model = None;
        return vec![op(if rng.random() { Kind::Delete } else { Kind::Clear }, b"h", b"")];
    }
    model.take_if(|_| rng.random_bool(0.1));
    let (mut write, is_deferred) = (hash("h", model.is_none(), 0..60), rng.random_bool(0.4));
    let rows = model.get_or_insert_default();
    if rng.random_bool(0.2) {
        let start = rng.random_range(0..60);
        write = discarding(start..start + 9, write);
        rows.retain(|key, _| !(subkey(start)..subkey(start + 9)).contains(key));
    }
    write.rows.retain(|_| rng.random_bool(if is_deferred { 0.5 } else { 0.03 }));
    for row in &mut write.rows {
        row.value = rng.random_bool(0.7).then(|| id.to_string().into());
        rows.remove(&row.subkey);
        rows.extend(row.value.clone().map(|value| (row.subkey.clone(), value)));
    }
    let whole = commit(write, rows.len() as u64, None);
    let Split { uploads, commit } = split(whole.clone(), id);
    let once = if is_deferred { [uploads, vec![commit]].concat() } else { return vec![whole] };
    if rng.random_bool(0.2) { [once.clone(), once].concat() } else { once }
}

#[test]
fn readers_cannot_tell_deferred_rows_from_stored_ones() {
    for seed in 0..100 {
        let (mut rng, mut region, mut model) = (SmallRng::seed_from_u64(seed), Region::new(), None);
        for step in 1..30 {
            let ops = Vec::from_iter(
                (0..rng.random_range(1..4))
                    .flat_map(|at| random_write(&mut rng, &mut model, 4 * step + at)),
            );
            for batch in ops.chunks(rng.random_range(1..6)) {
                assert!(region.writes(step, batch.to_vec()).iter().all(Result::is_ok));
            }
            if rng.random_bool(0.1) {
                region.tick_at(step);
            }
            region.state =
                RegionState::load(region.state.descriptor.clone(), &region.engine).unwrap();
            for range in [
                KeyRange::all(),
                KeyRange::new(subkey(rng.random_range(0..30)), subkey(rng.random_range(20..60))),
            ] {
                let mut expected = Vec::from_iter(
                    model.clone().into_iter().flatten().filter(|it| range.contains(&it.0)),
                );
                assert_eq!(region.read(&range, false), expected, "seed {seed}");
                expected.reverse();
                assert_eq!(region.read(&range, true), expected, "seed {seed}");
            }
        }
        region.tick_at(100_000);
        region.assert_counts();
        assert_eq!(
            (region.rows_and_markers().0.len(), region.expiry_rows()),
            (model.map_or(0, |it| it.len()), 0)
        );
    }
}

#[test]
fn an_incomplete_upload_changes_nothing_and_is_deleted() {
    let mut region = Region::new();
    let Split { mut uploads, commit } = split(create("h", 2000), 1);
    uploads.swap(1, 2);
    region.writes(1, uploads.clone());
    assert!(region.write(2, commit).unwrap().txn.is_empty(), "it fails like a compare");
    assert_eq!((region.recount().1, region.expiry_rows()), (0, 0));
    region.writes(3, uploads);
    region.tick_at(60_000);
    assert_eq!((region.recount().1, region.expiry_rows()), (0, 512));
    region.tick_at(60_003);
    assert_eq!((region.namespace().deferred.len(), region.expiry_rows()), (0, 0));
}

#[test]
fn a_commit_places_no_row_and_each_tick_a_bounded_number() {
    let mut region = Region::new();
    let Split { uploads, commit } = split(create("h", 3000), 1);
    region.writes(1, [uploads, vec![commit]].concat());
    for placed in [0, 1026, 2052, 3000] {
        assert_eq!(
            (region.rows_and_markers().0.len(), region.read(&KeyRange::all(), false).len()),
            (placed, 3000)
        );
        region.tick_at(2);
    }
}

#[test]
fn a_clear_removes_earlier_writes_once_and_keeps_later_ones() {
    let mut region = Region::new();
    let clear = with_id(op(Kind::Clear, b"", b""), b"clear");
    region.writes(1, vec![create("h", 3), WriteOp { ttl_ms: 500, ..put(b"a", b"old") }]);
    let results =
        region.writes(2, vec![put(b"b", b"old"), clear.clone(), put(b"a", b"new"), clear]);
    assert!(!results[2].as_ref().unwrap().existed);
    assert_eq!(
        (region.namespace().keys, region.namespace().collections, region.expiry_rows()),
        (1, Some(0), 0)
    );
    assert_eq!(region.get(b"a").unwrap().value, "new");
    region.assert_counts();
}
