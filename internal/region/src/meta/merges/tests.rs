use super::*;
use crate::meta::invariants;
use crate::meta::recovery::shards::is_replaced;
use crate::sharding::idle::IdleShards;
use rdb_proto::kv::Mode;
use rdb_proto::raft::change_placement::{Change, FinishSplit};
use rdb_proto::raft::recover_cluster::Held;
use rdb_proto::raft::{self, NamespaceReport, RegionReport};
use rdb_types::{Epoch, WatchToken};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

fn change(tables: &mut MetaState, change: Change) {
    let before = tables.clone();
    tables.change_placement(&raft::ChangePlacement { change: Some(change) }).unwrap();
    assert_eq!(invariants::check(&before, tables), Ok(()));
}

fn rows(tables: &MetaState) -> Vec<NamespaceRow> {
    tables.all_shards(tables.namespace("default").unwrap()).skip(1).cloned().collect()
}

fn starts(tables: &MetaState) -> String {
    rows(tables).iter().map(|row| shards::start(row).escape_ascii().to_string()).collect()
}

fn split(tables: &mut MetaState, key: &'static str, is_automatic: bool) {
    change(
        tables,
        Change::SplitShard(SplitShard { namespace_id: 1, key: key.into(), is_automatic }),
    );
}

/// The namespace `default`, split by size at `b`, `d`, `f` and `h`.
fn tables() -> MetaState {
    let mut tables = MetaState::default();
    tables.init_cluster(&raft::BootstrapConfig {
        members: (1..=2).map(|store_id| raft::Member { store_id, ..Default::default() }).collect(),
        regions: [1, 2].map(|id| raft::RegionDescriptor { id, ..Default::default() }).into(),
        wire_version: rdb_proto::WIRE_VERSION,
        ..Default::default()
    });
    let finish = |namespace_id, child_id, shard| {
        let split =
            raft::Split { namespace_id, child_id, shard, voters: vec![1, 2], ..Default::default() };
        Change::FinishSplit(FinishSplit { split: Some(split) })
    };
    change(&mut tables, Change::MakeSharded("default".into()));
    change(&mut tables, finish(1, 3, None));
    for key in ["b", "d", "f", "h"] {
        split(&mut tables, key, true);
        let child = rows(&tables).pop().unwrap();
        let shard = Shard { root_id: 1, start: key.into(), ..Shard::default() };
        change(&mut tables, finish(child.id, child.region_id, Some(shard)));
    }
    tables
}

fn cursor(row: &NamespaceRow, index: u64) -> WatchCursor {
    WatchCursor {
        index,
        ..SessionToken::new(RegionId(row.region_id), NamespaceId(row.id), Epoch(1)).into()
    }
}

fn closed(row: &NamespaceRow) -> ClosedShard {
    let (mode, last_change) = (Mode::Strong.into(), WatchToken(vec![cursor(row, 10)]).encode());
    ClosedShard {
        id: row.id,
        mode,
        epoch: 1,
        revision: row.region_id,
        last_change,
        ..Default::default()
    }
}

fn merge(tables: &mut MetaState, closed: Vec<ClosedShard>) {
    change(tables, Change::MergeShards(MergeShards { closed, avoid: Vec::new() }));
}

#[test]
fn a_merge_keeps_the_splits_that_were_requested_after_closing() {
    let mut tables = tables();
    let all = Vec::from_iter(rows(&tables).iter().map(closed));
    split(&mut tables, "f", false);
    split(&mut tables, "e", false);
    merge(&mut tables, all.clone());
    assert_eq!(starts(&tables), "bef");
    assert!(tables.check_not_merged("default", NamespaceId(all[0].id)).is_err());
    let once = tables.clone();
    merge(&mut tables, all);
    assert_eq!(tables, once);
}

#[test]
fn an_open_shard_or_a_switch_divides_a_merge() {
    let mut tables = tables();
    let [b, _, f, h] = &rows(&tables)[..] else { panic!("four shards") };
    merge(&mut tables, vec![closed(b), closed(f), ClosedShard { attempt: 1, ..closed(h) }]);
    assert_eq!(starts(&tables), "bdfh");
    assert_eq!(
        Vec::from_iter(rows(&tables).iter().map(shards::is_merged)),
        [true, false, true, true]
    );
}

#[test]
fn a_watch_continues_only_after_all_changes_of_its_keys() {
    let mut tables = tables();
    let [b, d, ..] = &rows(&tables)[..] else { panic!("four shards") };
    merge(&mut tables, vec![closed(b), closed(d)]);
    let after = |cursors: &[WatchCursor], prefix: &[u8]| {
        tables.cursor_after_merge(NamespaceId(b.id), cursors, &KeyRange::prefix(prefix))
    };
    assert_eq!(after(&[cursor(b, 10), cursor(d, 11)], b"").unwrap().seen.revision(), d.region_id);
    assert_eq!(after(&[cursor(b, 10), cursor(d, 9)], b""), None);
    assert_eq!(after(&[cursor(b, 10)], b""), None);
    assert!(after(&[cursor(b, 10)], b"c").is_some());
    let after_scan = |revision| after(&[cursor(b, 0).seen.at_revision(revision).into()], b"c");
    assert!(after_scan(b.region_id).is_some() && after_scan(b.region_id - 1).is_none());
}

#[test]
fn a_recovery_drops_the_replicas_that_missed_a_merge() {
    let mut tables = tables();
    let mut all = rows(&tables);
    merge(&mut tables, vec![closed(&all[0]), closed(&all[1])]);
    all.push(rows(&tables).remove(0));
    all[3].shard.as_mut().unwrap().end = "h".into();
    let held = Vec::from_iter(all.into_iter().map(|row| Held {
        id: row.id,
        shard: row.shard,
        ..Held::default()
    }));
    assert_eq!(
        Vec::from_iter(held.iter().map(|it| is_replaced(it, &held))),
        [true, true, false, true, false]
    );
}

#[test]
fn shards_merge_only_when_every_replica_has_been_empty_and_unchanged() {
    type Obstacle = fn(&mut Vec<RegionReport>);
    let obstacles: [(Obstacle, usize); 6] = [
        (|_| (), 4),
        (|it| it.truncate(1), 2),
        (|it| it[1].namespaces[0].keys = 1, 2),
        (|it| it[1].namespaces[0].conflicts = 1, 2),
        (|it| it[1].unreported_writes = true, 2),
        (|it| it.iter_mut().for_each(|it| it.applied_index += 1), 2),
    ];
    let (tables, now, retention) = (tables(), Instant::now(), Duration::from_secs(60));
    for (obstacle, merged) in obstacles {
        let mut reports = BTreeMap::from_iter(rows(&tables).into_iter().map(|row| {
            let namespaces = vec![NamespaceReport { shard: row.shard, ..Default::default() }];
            (
                RegionId(row.region_id),
                vec![RegionReport { namespaces, replicas: vec![1, 2], ..Default::default() }; 2],
            )
        }));
        let mut idle = IdleShards::default();
        for early in [now, now + retention / 2] {
            assert!(idle.observe(&tables, &reports, early, retention).is_empty());
        }
        obstacle(reports.values_mut().nth(1).unwrap());
        let merges = idle.observe(&tables, &reports, now + retention, retention);
        assert_eq!(Vec::from_iter(merges.iter().map(Vec::len)), [merged]);
    }
}
