//! Finds the part of a namespace that this store holds, for a stale backup.
//!
//! Invariant: the shards and the gaps cover all keys, and do not overlap.

use crate::region::Regions;
use bytes::Bytes;
use rdb_proto::backup::Gap;
use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::{MetaState, shards};
use rdb_types::NamespaceId;

/// The keys or slots between two positions. An empty end is none.
pub(in crate::api) fn gap(root: &NamespaceRow, start: Bytes, end: Bytes) -> Gap {
    let whole = Gap { namespace: root.name.clone(), ..Gap::default() };
    match root.sharding().slots_in(&(start.clone(), Some(end.clone()).filter(|it| !it.is_empty())))
    {
        Some(slots) => Gap {
            first_slot: Some((*slots.start()).into()),
            last_slot: (*slots.end()).into(),
            ..whole
        },
        None => Gap { start, end, ..whole },
    }
}

/// The local shards of a namespace and the gaps between them, both in the order of their positions.
pub(super) fn part_of(
    regions: &Regions,
    tables: &MetaState,
    root: &NamespaceRow,
) -> (Vec<NamespaceRow>, Vec<Gap>) {
    let gap = |start, end| gap(root, start, end);
    let (mut held, mut gaps, mut covered) = (Vec::new(), Vec::new(), Some(Bytes::new()));
    // Without a quorum, the map may never record a split that the replicas have applied.
    let local = |row: &NamespaceRow| Some((row.clone(), regions.of_namespace(row)?));
    let mut replicas = tables.all_shards(root).filter_map(local).peekable();
    while let Some((mut row, region)) = replicas.next() {
        if let Some(shard) = &mut row.shard {
            let next = replicas.peek().map(|(next, _)| shards::start(next)).unwrap_or_default();
            let ends = [shard.end.clone(), region.end(NamespaceId(row.id)), next];
            shard.end = ends.into_iter().filter(|end| !end.is_empty()).min().unwrap_or_default();
        }
        let keys = shards::span(&row);
        gaps.extend(covered.filter(|end| *end < keys.start).map(|end| gap(end, keys.start)));
        covered = keys.end;
        held.push(row);
    }
    gaps.extend(covered.map(|end| gap(end, Bytes::new())));
    (held, gaps)
}
