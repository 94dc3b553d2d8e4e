//! Compares indexes with the snapshots that they stand for.

use super::*;
use futures::FutureExt;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_storage::{Engine, MemoryEngine};
use rdb_types::collection::{Header, Kind, SET_MEMBER};
use rdb_types::{Record, Timestamp};
use std::sync::Arc;

const NAMESPACE: NamespaceId = NamespaceId(1);

struct Store {
    engine: MemoryEngine,
    indexes: RowIndexes,
    version: u64,
}

/// A snapshot, and the generation that it was taken in.
type Reader = (Option<u64>, Arc<dyn View>);

fn target(owner: &str) -> Target {
    Target::new(NAMESPACE, owner.as_bytes(), SET_MEMBER)
}

fn row(owner: &str, member: u64) -> Vec<u8> {
    [&target(owner).prefix[..], &member.to_be_bytes()].concat()
}

impl Store {
    fn new(budget_bytes: usize) -> Store {
        Store { engine: MemoryEngine::new(), indexes: RowIndexes::within(budget_bytes), version: 0 }
    }

    fn write(&self, batch: &WriteBatch) {
        self.indexes.observe(batch);
        self.engine.write(batch).unwrap();
    }

    /// A write of a set. Every other removal leaves a tombstone.
    fn change(&mut self, owner: &str, cleared_at: u64, members: &[(u64, bool)]) -> WriteBatch {
        self.version += 1;
        let (mut batch, timestamp) = (WriteBatch::new(), Timestamp(self.version));
        let value = Header { cleared_at: Timestamp(cleared_at), ..Header::default() }.encode();
        let header = Record { kind: Kind::Set, timestamp, value, ..Record::default() };
        batch.put(Family::Data, target(owner).header, header.encode());
        for &(member, is_live) in members {
            let record =
                Record { kind: Kind::Row, timestamp, tombstone: !is_live, ..Record::default() };
            match is_live || member % 2 == 0 {
                true => batch.put(Family::Data, row(owner, member), record.encode()),
                false => batch.delete(Family::Data, row(owner, member)),
            }
        }
        batch
    }

    fn fill(&mut self, owner: &str, count: u64) {
        let batch = self.change(owner, 0, &Vec::from_iter((0..count).map(|it| (it, true))));
        self.write(&batch);
        self.indexes.build(&self.indexes.register(target(owner)), &self.engine, &|| false);
    }

    fn reader(&self) -> Reader {
        (self.indexes.generation(), self.engine.snapshot())
    }

    fn find(&self, owner: &str, (generation, view): &Reader) -> Option<Vec<Vec<u8>>> {
        let target = target(owner);
        let header = || view.get(Family::Data, &target.header).unwrap();
        let keys = self.indexes.find(&target, (*generation)?, header)?;
        Some((0..keys.len()).map(|rank| keys.get(rank).unwrap().to_vec()).collect())
    }

    fn len(&self, owner: &str) -> Option<usize> {
        self.find(owner, &self.reader()).map(|keys| keys.len())
    }
}

fn scan(owner: &str, view: &dyn View) -> Vec<Vec<u8>> {
    let Target { header, prefix } = target(owner);
    let header = Record::decode(view.get(Family::Data, &header).unwrap().unwrap()).unwrap();
    let rows = view.scan(Family::Data, &KeyRange::prefix(&prefix), false).map(Result::unwrap);
    let visible = rows.filter(|(_, row)| {
        let row = Record::decode(row.clone()).unwrap();
        !row.tombstone && row.timestamp > header.header().unwrap().cleared_at
    });
    visible.map(|(key, _)| key[prefix.len() - 1..].to_vec()).collect()
}

#[test]
fn an_index_that_is_found_equals_the_snapshot() {
    let mut found = 0;
    for seed in 0..100 {
        let (mut rng, mut store) = (Xoshiro256PlusPlus::seed_from_u64(seed), Store::new(1 << 20));
        let (mut readers, mut cleared_at) = (Vec::new(), 0);
        // A registered build, and later its snapshot.
        let mut build: Option<Option<Arc<dyn View>>> = None;
        for _ in 0..200 {
            let mut batch = WriteBatch::new();
            let members = [(); 2].map(|()| (rng.random_range(0..6), rng.random_bool(0.5)));
            match rng.random_range(0..40) {
                0 => batch.delete(Family::Data, row("a", members[0].0)),
                1 => batch.delete(Family::Data, target("a").header),
                2 => batch.delete_range(Family::Data, row("a", 1), row("a", 3)),
                3..6 => {
                    cleared_at = store.version.saturating_sub(rng.random_range(0..3));
                    batch = store.change("a", cleared_at, &members);
                }
                6 => batch = store.change("a\0", 0, &members),
                7..20 => batch = store.change("a", cleared_at, &members),
                _ => match build.take() {
                    None if store.indexes.generation().is_some() => {}
                    None => build = Some(store.indexes.register(target("a"))).map(|_| None),
                    Some(None) => build = Some(Some(store.engine.snapshot())),
                    Some(Some(view)) => store.indexes.build(&target("a"), &*view, &|| false),
                },
            }
            // The write is put off once.
            if rng.random_bool(0.1) {
                store.indexes.observe(&batch);
                readers.push(store.reader());
            }
            store.write(&batch);
            readers.push(store.reader());
            for reader in readers.iter().rev().take(12) {
                if let Some(keys) = store.find("a", reader) {
                    assert_eq!(keys, scan("a", &*reader.1), "seed {seed}");
                    found += 1;
                }
            }
        }
    }
    assert!(found > 10_000, "{found}");
}

#[test]
fn a_build_is_requested_once_the_waste_would_pay_for_it() {
    let indexes = RowIndexes::within(1 << 20);
    let is_requested_after = |passed, elements| {
        indexes.record_waste(target("a"), passed, elements);
        indexes.register_next().now_or_never().is_some()
    };
    assert!(!is_requested_after(1 << 20, 1 << 20), "it would not fit");
    assert_eq!([2000, 2000, 2000].map(|it| is_requested_after(it, 10_000)), [false, false, true]);
    assert!(!is_requested_after(10_000, 10_000), "it is being built");
}

#[test]
fn the_least_recently_used_index_gives_way_to_the_budget() {
    let mut store = Store::new(60_000);
    store.fill("a", 1000);
    store.fill("b", 1000);
    assert_eq!([store.len("b"), store.len("a")], [Some(1000); 2]);
    store.fill("c", 1000);
    store.fill("too large", 3000);
    assert_eq!(
        ["a", "b", "c", "too large"].map(|it| store.len(it)),
        [Some(1000), None, Some(1000), None]
    );
    // An index that grows is checked too.
    for member in 1000..2000 {
        let batch = store.change("c", 0, &[(member, true)]);
        store.write(&batch);
    }
    assert!(store.indexes.bytes() <= 60_000);
}

#[test]
fn an_emptied_queue_keeps_its_index_until_nobody_reads_it() {
    let mut store = Store::new(1 << 20);
    store.fill("a", 1);
    let mut batch = store.change("a", 0, &[(0, false)]);
    batch.delete(Family::Data, target("a").header);
    store.write(&batch);
    let cleared_at = store.version;
    for round in 0..2100 {
        let batch = store.change("a", cleared_at, &[(1, true)]);
        store.write(&batch);
        assert!(round > 0 || store.len("a") == Some(1));
    }
    assert_eq!(store.indexes.generation(), None);
}
