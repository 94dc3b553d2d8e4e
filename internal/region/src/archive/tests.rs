use super::*;
use crate::layout;
use bytes::Bytes;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_proto::archive::{End, Extent, Point, Position, Shard, part::Kind};
use rdb_storage::{Engine, KeyRange, MemoryEngine, View, WriteBatch};
use rdb_types::{GlobalKey, NamespaceId, RegionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const SHARD: NamespaceId = NamespaceId(5);
const REGION: RegionId = RegionId(2);

fn key(shard: u32, number: u8) -> Bytes {
    GlobalKey::new(NamespaceId(shard), &[number]).into_bytes()
}

fn put(number: u8) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(Family::Data, key(SHARD.0, number), [number]);
    batch
}

struct Replica {
    engine: MemoryEngine,
    list: ChangeList,
    id: u64,
    index: u64,
}

impl Replica {
    fn new(id: u64, max_bytes: usize) -> Replica {
        Replica { engine: MemoryEngine::new(), list: ChangeList::new(max_bytes), id, index: 0 }
    }

    fn apply(&mut self, batch: &WriteBatch) {
        self.list.observe(batch);
        self.engine.write(batch).unwrap();
        self.index += 1;
    }

    fn mark(&self, mark: u64) {
        self.list.mark(mark, Instant::now() + Duration::from_secs(60));
        self.list.label(mark, [(REGION, self.index)].into());
    }

    fn delta(&self, last: Option<&Position>, mark: u64) -> (Delta, Position) {
        let (own_mark, store_id) = (self.id << 32 | mark, self.id as u32);
        self.mark(own_mark);
        let (view, listed) = (self.engine.snapshot(), self.list.read());
        let (region_id, epoch, index, shared_mark) = (REGION.0, 1, self.index, mark);
        let now = Position {
            store_id,
            own_mark,
            shared_mark,
            region_id,
            epoch,
            index,
            ..Default::default()
        };
        let extents = vec![Extent { home_id: REGION.0, ..Extent::default() }];
        let shard = Shard { id: SHARD.0, extents, ..Shard::default() };
        (Delta::new(view, &shard, &listed, (last, &now)), now)
    }
}

fn rows_of_shard(view: &dyn View) -> Vec<(Bytes, Bytes)> {
    let data = view.scan(Family::Data, &layout::global_range(SHARD, &KeyRange::all()), false);
    let chunks = view.scan(Family::Expiry, &layout::all_chunks(REGION, SHARD), false);
    data.chain(chunks).map(Result::unwrap).collect()
}

fn random_batch(rng: &mut Xoshiro256PlusPlus) -> WriteBatch {
    let mut batch = WriteBatch::new();
    let [one, other] = [(); 2].map(|()| (rng.random_range(4..7), rng.random_range(0..12)));
    let (family, start, end) = match rng.random_bool(0.8) {
        true => (Family::Data, key(one.0, one.1), key(other.0, other.1)),
        false => {
            let chunk = |(shard, last)| layout::chunk(REGION, NamespaceId(shard), 1, &[last]);
            (Family::Expiry, chunk(one), chunk(other))
        }
    };
    match rng.random_range(0..10) {
        0 => batch.delete_range(family, start, end),
        1..4 => batch.delete(family, start),
        _ => batch.put(family, start, rng.random::<u64>().to_be_bytes()),
    }
    batch
}

/// Replicas lag, miss marks, restart and run out of memory, and any of them is the next source.
#[test]
fn a_replay_has_the_rows_of_each_view() {
    let (mut continued_elsewhere, mut whole) = (0, 0);
    for seed in 0..200 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut replicas = [1, 2, 3].map(|id| Replica::new(id, 6000));
        let copy = Arc::new(MemoryEngine::new());
        let (mut replay, mut log, mut last) = (Replay::new(copy.clone(), None), Vec::new(), None);
        for mark in 1..40 {
            log.extend((0..rng.random_range(0..8)).map(|_| random_batch(&mut rng)));
            for replica in &mut replicas {
                let applied = replica.index as usize;
                let through = rng.random_range(applied..=log.len());
                log[applied..through].iter().for_each(|batch| replica.apply(batch));
                match rng.random_range(0..30) {
                    0 => replica.list = ChangeList::new(6000),
                    1..5 => {}
                    _ => replica.mark(mark),
                }
            }
            let source = &replicas[rng.random_range(0..3)];
            let (mut delta, now) = source.delta(last.as_ref(), mark);
            let is_other = last.is_some_and(|last: Position| last.store_id != now.store_id);
            continued_elsewhere += u32::from(is_other && !delta.is_whole());
            whole += u32::from(delta.is_whole());
            replay
                .add(Kind::Point(Point { id: mark, parent: mark - 1, ..Point::default() }))
                .unwrap();
            replay.add(Kind::Shard(Shard { id: SHARD.0, ..Shard::default() })).unwrap();
            while !delta.is_empty() {
                replay.add(Kind::Rows(delta.next_page().unwrap())).unwrap();
            }
            replay.add(Kind::End(End {})).unwrap();
            assert_eq!(rows_of_shard(&*copy), rows_of_shard(&source.engine), "seed {seed}");
            last = Some(now);
        }
    }
    assert!(continued_elsewhere > 1000 && whole > 1000, "{continued_elsewhere} {whole}");
}

#[test]
fn a_point_has_only_the_keys_that_changed() {
    let mut replica = Replica::new(1, 1 << 20);
    (0..100).for_each(|number| replica.apply(&put(number)));
    assert_eq!(replica.list.bytes(), 0, "nothing is listed without a follower");
    let (_, first) = replica.delta(None, 1);
    let (idle, second) = replica.delta(Some(&first), 2);
    assert!(idle.is_empty());
    (0..3).for_each(|_| replica.apply(&put(7)));
    assert_eq!(replica.delta(Some(&second), 3).0.next_page().unwrap().rows.len(), 1);
    assert!(!replica.list.expire(Instant::now() + Duration::from_secs(61)));
    replica.apply(&put(8));
    assert_eq!(replica.list.bytes(), 0);
    assert!(replica.delta(Some(&second), 4).0.is_whole());
}

#[test]
fn another_replica_continues_only_the_same_log() {
    let [mut first, mut second, mut recovered] = [1, 2, 3].map(|id| Replica::new(id, 1 << 20));
    second.mark(1);
    recovered.mark(9);
    first.apply(&put(1));
    let (_, last) = first.delta(None, 1);
    let behind = second.delta(None, 2).1;
    assert!(second.list.read().is_behind(&last, &behind, true));
    let is_behind = |is_confirmed| recovered.list.read().is_behind(&last, &behind, is_confirmed);
    assert_eq!([false, true].map(is_behind), [true, false]);
    second.apply(&put(1));
    assert!(!second.delta(Some(&last), 3).0.is_whole());
    for other in [0, 2].map(|epoch| Position { epoch, ..last }) {
        assert!(second.delta(Some(&other), 4).0.is_whole());
    }
    // It has the same index, but another entry there.
    recovered.apply(&put(2));
    assert!(recovered.delta(Some(&last), 5).0.is_whole());
}

#[test]
fn a_point_must_follow_its_parent() {
    let mut replay = Replay::new(Arc::new(MemoryEngine::new()), None);
    let point = |id, parent| Kind::Point(Point { id, parent, ..Point::default() });
    assert!(replay.add(point(2, 1)).is_err());
    replay.add(point(1, 0)).unwrap();
    assert!(replay.add(point(2, 1)).is_err(), "the first has not ended");
    replay.add(Kind::End(End {})).unwrap();
    replay.add(point(2, 1)).unwrap();
}
