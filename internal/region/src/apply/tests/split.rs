//! Tests that a parent and its child share a store's rows without touching each other's.

use super::*;
use crate::owned;
use crate::{placement, replicas};
use rdb_types::RegionId;

const CHILD: RegionId = RegionId(7);
const OTHER: u32 = 2;

fn me() -> StoreId {
    StoreId::new(1).unwrap()
}

fn set_members(region: &mut Region, stores: &[u64]) {
    let nodes = BTreeMap::from_iter(stores.iter().map(|id| (*id, rdb_raft::StoreNode::default())));
    let membership = Membership::new(vec![stores.iter().copied().collect()], nodes).unwrap();
    let index = region.state.applied.map_or(0, |id| id.index) + 1;
    let mut applier = Applier::new(me(), &mut region.state, &region.engine);
    applier.applied(rdb_raft::log_id(1, index), Some(membership));
    region.engine.write(&applier.finish().unwrap().0).unwrap();
}

fn in_other(op: WriteOp) -> WriteOp {
    WriteOp { namespace_id: OTHER, ..op }
}

/// A region with a write in each of two namespaces. That in the first has a request id and expires at 5 s.
fn parent(stores: &[u64]) -> Region {
    let mut region = Region::new();
    set_members(&mut region, stores);
    let install =
        raft::InstallNamespace { shard: None, namespace_id: OTHER, mode: 1, first_epoch: 0 };
    region.run(command::Kind::InstallNamespace(install));
    region.write(0, first_write()).unwrap();
    region.write(0, in_other(with_id(put(b"k", b"other"), b"other id"))).unwrap();
    region
}

fn first_write() -> WriteOp {
    with_id(WriteOp { ttl_ms: 5000, ..put(b"k", b"v") }, b"first id")
}

fn split(region: &mut Region) -> Answer {
    region.run(command::Kind::SplitOff(raft::SplitOff { namespace_id: 1, child_id: CHILD.0 }))
}

fn child_of(region: &Region) -> RegionState {
    RegionState::load(placement::descriptor(CHILD.0, 2), &region.engine).unwrap()
}

fn rows(engine: &MemoryEngine, state: &RegionState) -> Vec<(Family, Bytes, Bytes)> {
    let ranges = owned::all(state, engine).unwrap();
    let rows = ranges.iter().flat_map(|(family, range)| {
        engine.scan(*family, range, false).map(Result::unwrap).map(|it| (*family, it.0, it.1))
    });
    rows.collect()
}

fn tick(region: &mut Region, at_ms: u64) {
    region.run(command::Kind::Tick(raft::Tick {
        timestamp: timestamp(at_ms).0,
        ..Default::default()
    }));
}

#[test]
fn the_child_continues_where_the_parent_stops() {
    let mut region = parent(&[1, 2, 3]);
    assert_eq!(split(&mut region), done());
    let (child, index) = (child_of(&region), region.state.applied.unwrap().index);
    assert_eq!((child.applied, child.revision), (region.state.applied, 2));
    assert_eq!(child.members(), region.state.members());
    let log = rdb_raft::recovery::log_end(&region.engine, CHILD).unwrap();
    assert_eq!((log.next_index, log.term), (index + 1, 1));

    for (op, outcome) in
        [(put(b"k", b"late"), Outcome::NotApplied), (first_write(), Outcome::Unknown)]
    {
        let error = region.write(1, op).unwrap_err();
        assert_eq!(
            (error.kind, error.outcome),
            (Some(rdb_runtime::error::Kind::Moved), Some(outcome))
        );
    }
    // A repeat must not reset the child's vote.
    let mut vote = WriteBatch::new();
    rdb_raft::recovery::put_vote(&mut vote, CHILD, me(), 9);
    region.engine.write(&vote).unwrap();
    assert_eq!(split(&mut region), done());
    assert_eq!(rdb_raft::recovery::log_end(&region.engine, CHILD).unwrap().term, 9);

    region.state = child;
    assert!(region.write(2, first_write()).unwrap().replayed);
    assert_eq!(region.write(2, put(b"next", b"v")).unwrap().revision, 3);
    tick(&mut region, 6000);
    assert_eq!((region.expiry_rows(), region.state.namespaces[&NamespaceId(1)].keys), (0, 1));
}

#[test]
fn neither_region_expires_or_deletes_the_rows_of_the_other() {
    let mut region = parent(&[1]);
    split(&mut region);
    let child = child_of(&region);
    let before = rows(&region.engine, &child);
    for round in 1..=3 {
        region.write(round * RETENTION_MS, in_other(put(b"k", b"v"))).unwrap();
        tick(&mut region, round * RETENTION_MS);
    }
    let drop = command::Kind::DropNamespace(raft::DropNamespace { namespace_id: 1 });
    assert!(matches!(region.run(drop), Answer::Error(_)));
    let id = in_other(with_id(put(b"k", b"other"), b"other id"));
    assert!(!region.write(3 * RETENTION_MS, id).unwrap().replayed, "its own ids have expired");
    assert_eq!(rows(&region.engine, &child), before);

    let parent = std::mem::replace(&mut region.state, child);
    let before = rows(&region.engine, &parent);
    for round in 1..=6 {
        region.write(round * RETENTION_MS, put(b"k", b"v")).unwrap();
    }
    assert_eq!(rows(&region.engine, &parent), before);

    let erased = replicas::erase(&region.engine, me(), &region.state, true).unwrap();
    region.engine.write(&erased).unwrap();
    assert_eq!(rows(&region.engine, &parent), before);
    assert!(region.get(b"k").is_none() && !replicas::has_data(&region.engine, CHILD).unwrap());
    assert!(replicas::load(&region.engine, CHILD).unwrap().unwrap().is_deleted);
    assert_eq!(
        rdb_raft::recovery::log_end(&region.engine, CHILD).unwrap().term,
        1,
        "the vote stays"
    );
}

#[test]
fn a_removed_replica_creates_no_child() {
    let mut region = parent(&[2, 3]);
    split(&mut region);
    assert!(region.get(b"k").is_none() && replicas::load_all(&region.engine).unwrap().is_empty());
}

#[test]
fn a_delayed_retirement_does_not_reach_the_next_replica() {
    let mut region = parent(&[1, 2]);
    let members_index = region.state.membership.log_id().map(|id| id.index);
    let retire = raft::RetireStore { store_id: 2, members_index, ..Default::default() };
    region.run(command::Kind::RetireStore(retire.clone()));
    set_members(&mut region, &[1]);
    assert_eq!(region.state.retired.len(), 1);
    set_members(&mut region, &[1, 2]);
    region.run(command::Kind::RetireStore(retire));
    assert!(region.state.retired.is_empty());
}

#[test]
fn a_replica_that_is_removed_without_a_retirement_counts_as_retired() {
    let mut region = parent(&[1, 2]);
    set_members(&mut region, &[1]);
    assert!(region.state.retired.iter().map(|it| it.get()).eq([2]));
}
