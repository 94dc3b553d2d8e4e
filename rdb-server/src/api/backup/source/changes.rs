//! Pins the shards that this store supplies to the point of an archive. Each shard fails alone.

use crate::api::backup::records::Reader;
use crate::region::{Part, Region, Regions, Snapshot};
use rand::Rng;
use rdb_proto::archive::Position;
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::backup_reply::PinnedChanges;
use rdb_proto::raft::backup_step::Changes;
use rdb_region::archive::Listed;
use rdb_region::layout::global_range;
use rdb_region::meta::shards;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{NamespaceId, Reason};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A view that is at most this stale counts as confirmed by a quorum.
const CONFIRMED_MS: u64 = 500;

/// A shard, with this store's replicas of its regions.
type Held = (NamespaceRow, Option<Region>);

pub(super) struct Point {
    last: BTreeMap<u32, Position>,
    own_mark: u64,
    shared_mark: u64,
    wants_checksums: bool,
    reachable: Vec<u32>,
}

impl Point {
    /// Marks the list of changed keys, where the next point begins.
    pub(super) async fn mark(regions: &Regions, changes: Changes) -> Result<Point, Error> {
        let Changes { last, shared_mark, mark_for_ms, wants_checksums, reachable } = changes;
        let own_mark = tasks::random().next_u64() ^ shared_mark;
        regions.mark_changes(own_mark, Duration::from_millis(mark_for_ms)).await?;
        let last = last.into_iter().map(|it| (it.shard_id, it)).collect();
        Ok(Point { last, own_mark, shared_mark, wants_checksums, reachable })
    }

    /// Describes each shard, and returns the readers of those that have changed.
    pub(super) async fn pin(
        self,
        regions: &Regions,
        shards: &[Held],
    ) -> Result<(Vec<PinnedChanges>, VecDeque<Reader>), Error> {
        let all = shards.iter().map(|held| (NamespaceId(held.0.id), part_of(regions, held)));
        let snapshots = Snapshot::take_each(all.collect());
        let listed = regions.listed_changes();
        let (mut pinned, mut readers) = (Vec::new(), VecDeque::new());
        for (held @ (row, replica), snapshot) in shards.iter().zip(snapshots) {
            match snapshot.and_then(|snapshot| self.describe(regions, held, snapshot, &listed)) {
                Ok((changes, reader)) => {
                    readers.extend(changes.has_changed.then_some(reader));
                    pinned.push(changes);
                }
                Err(error) => {
                    let mut states =
                        replica.iter().filter_map(|it| it.namespace(NamespaceId(row.id)));
                    let is_restoring = states.any(|state| state.is_restoring());
                    pinned.push(PinnedChanges {
                        position: Some(Position { shard_id: row.id, ..Position::default() }),
                        error: if is_restoring { String::new() } else { error.message },
                        ..PinnedChanges::default()
                    });
                }
            }
        }
        // A crash could lose an eventual write that is visible.
        if pinned.iter().any(|it| it.has_changed && !it.is_strong) {
            regions.sync_views().await?;
        }
        Ok((pinned, readers))
    }

    fn describe(
        &self,
        regions: &Regions,
        (row, replica): &Held,
        snapshot: Snapshot,
        listed: &Listed,
    ) -> Result<(PinnedChanges, Reader), Error> {
        replica.iter().try_for_each(|region| region.check_still_holds(row))?;
        let mut states = replica.iter().filter_map(|it| it.namespace(NamespaceId(row.id)));
        if states.any(|state| state.is_restoring()) {
            return Err(Error::new(Reason::NotReady, "a restore has begun"));
        }
        let mut shard = snapshot.shard(&shards::range(row));
        shard.revision = replica.as_ref().map_or(0, Region::revision);
        let position = Position {
            store_id: regions.context().me.get().into(),
            own_mark: self.own_mark,
            shared_mark: self.shared_mark,
            ..snapshot.position(&mut shard)?
        };
        let last = self.last.get(&row.id);
        let is_confirmed = snapshot.staleness_ms() <= CONFIRMED_MS;
        if last.is_some_and(|last| listed.is_behind(last, &position, is_confirmed)) {
            let text = format!("store {} is behind the last point", position.store_id);
            return Err(Error::new(Reason::StaleReplica, text));
        }
        if self.wants_checksums {
            let records = snapshot.live_records(shard.clone());
            shard.checksum = Some(snapshot.checked(tasks::in_place(true, || records.checksum()))?);
        }
        let delta = snapshot.delta(&shard, listed, (last, &position));
        let changes = PinnedChanges {
            has_changed: !delta.is_empty(),
            is_whole: delta.is_whole(),
            staleness_ms: snapshot.staleness_ms(),
            lag_ms: snapshot.lag_ms(&self.reachable),
            is_strong: snapshot.is_strong(),
            position: Some(position),
            shard: Some(shard),
            error: String::new(),
        };
        Ok((changes, Reader::Point(snapshot, delta)))
    }
}

fn part_of(regions: &Regions, (row, replica): &Held) -> Result<Part, Error> {
    let keys = global_range(NamespaceId(row.id), &shards::range(row));
    replica.as_ref().ok_or_else(|| regions.missing(row))?.scan_as_is(row, keys)
}
