//! Describes a point from what its sources have pinned. No I/O.

use rdb_proto::archive::{Namespace, Point};
use rdb_proto::raft::backup_reply::PinnedChanges;
use rdb_proto::raft::{BackupReply, NamespaceRow};
use rdb_region::meta::shards::root_id;
use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet};

/// One shard of a point.
pub(super) struct Read {
    pub(super) row: NamespaceRow,
    /// `None`: no replica responds.
    pub(super) source: Option<(StoreId, PinnedChanges)>,
}

impl Read {
    fn pinned(&self) -> Option<&PinnedChanges> {
        self.source.as_ref().map(|(_, pinned)| pinned).filter(|pinned| pinned.shard.is_some())
    }

    /// Why it was not read, unless it is being restored.
    fn error(&self) -> Option<&str> {
        match &self.source {
            None => Some("no replica responds"),
            Some((_, pinned)) => Some(pinned.error.as_str()).filter(|error| !error.is_empty()),
        }
    }
}

/// The shards of a point, by namespace and in key order.
pub(super) struct Pins(Vec<Read>);

impl Pins {
    pub(super) fn new(rows: &[&NamespaceRow], replies: BTreeMap<StoreId, BackupReply>) -> Pins {
        let mut sources = BTreeMap::new();
        for (store, reply) in replies {
            let id = |pinned: &PinnedChanges| pinned.position.map_or(0, |it| it.shard_id);
            sources.extend(reply.changes.into_iter().map(|it| (id(&it), (store, it))));
        }
        let read =
            |row: &&NamespaceRow| Read { row: (*row).clone(), source: sources.remove(&row.id) };
        Pins(rows.iter().map(read).collect())
    }

    /// Whether only namespaces that are being restored are left out.
    pub(super) fn is_complete(&self) -> bool {
        self.0.iter().all(|read| read.error().is_none())
    }

    /// The shards that their source could not read.
    pub(super) fn failures(&self) -> impl Iterator<Item = (u32, StoreId)> {
        let failed = self.0.iter().filter(|read| read.error().is_some());
        failed.filter_map(|read| Some((read.row.id, read.source.as_ref()?.0)))
    }

    /// The eventual shards that were read, with their sources.
    pub(super) fn eventual(
        &mut self,
    ) -> impl Iterator<Item = (&NamespaceRow, StoreId, &mut PinnedChanges)> {
        self.0.iter_mut().filter_map(|Read { row, source }| {
            let (store, pinned) =
                source.as_mut().filter(|(_, it)| it.shard.is_some() && !it.is_strong)?;
            Some((&*row, *store, pinned))
        })
    }

    pub(super) fn has_whole_shard(&self) -> bool {
        self.0.iter().filter_map(Read::pinned).any(|pinned| pinned.is_whole)
    }

    /// The shards of each namespace, and whether all of them were read.
    pub(super) fn namespaces(&self) -> impl Iterator<Item = (&[Read], bool)> {
        let all = self.0.chunk_by(|one, other| root_id(&one.row) == root_id(&other.row));
        all.map(|shards| (shards, shards.iter().all(|read| read.pinned().is_some())))
    }

    /// Completes a point. `began_ms` is from before its views.
    pub(super) fn summarize(&self, mut point: Point, last: Option<&Point>, began_ms: u64) -> Point {
        let earlier = last.iter().flat_map(|last| &last.namespaces);
        let earlier = BTreeMap::from_iter(earlier.map(|it| (it.id, it)));
        let (mut needs_parent, mut has_changed, mut lag_ms) = (false, false, 0);
        for (shards, is_read) in self.namespaces() {
            let (id, name) = (root_id(&shards[0].row), shards[0].row.name.clone());
            let mut namespace = Namespace { id, name, ..Namespace::default() };
            if is_read {
                for pinned in shards.iter().filter_map(Read::pinned) {
                    namespace.shards.extend(pinned.position);
                    needs_parent |= !pinned.is_whole;
                    has_changed |= pinned.has_changed;
                    point.staleness_ms = point.staleness_ms.max(pinned.staleness_ms);
                    lag_ms = lag_ms.max(pinned.lag_ms);
                }
            } else if let Some(why) = shards.iter().find_map(Read::error) {
                namespace.unread = why.to_owned();
                if let Some((last, kept)) = last.zip(earlier.get(&id)) {
                    namespace.shards = kept.shards.clone();
                    namespace.read_at_ms =
                        if kept.unread.is_empty() { last.time_ms } else { kept.read_at_ms };
                }
                needs_parent |= !namespace.shards.is_empty();
                (point.is_aligned, lag_ms) = (false, u64::MAX);
            } else {
                point.restoring.push(namespace.name);
                continue;
            }
            point.namespaces.push(namespace);
        }
        point.through_ms = began_ms.saturating_sub(lag_ms);
        point.staleness_ms =
            point.staleness_ms.saturating_add(point.time_ms.saturating_sub(began_ms));
        if let Some(last) = last.filter(|_| needs_parent || point.namespaces.is_empty()) {
            point.parent = last.id;
            point.is_unchanged = !has_changed
                && last.catalog_hash == point.catalog_hash
                && last.restoring == point.restoring
                && last.missed_stores == point.missed_stores
                && shape(last).eq(shape(&point));
        }
        point
    }
}

/// The namespaces that have the same shards in both points, and so the same bounds.
pub(super) fn with_same_shards(last: Option<&Point>, point: &Point) -> BTreeSet<u32> {
    let before = BTreeSet::from_iter(last.into_iter().flat_map(shape));
    shape(point).filter(|it| before.contains(it)).map(|(id, ..)| id).collect()
}

/// The namespaces of a point, whether each was read, and its shards.
fn shape(point: &Point) -> impl Iterator<Item = (u32, bool, Vec<u32>)> {
    let shards = |it: &Namespace| it.shards.iter().map(|shard| shard.shard_id).collect();
    point.namespaces.iter().map(move |it| (it.id, it.unread.is_empty(), shards(it)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::archive::{Position, Shard};

    fn read(id: u32, pinned: Option<PinnedChanges>) -> Read {
        let position = Some(Position { shard_id: id, ..Position::default() });
        let source = pinned.map(|it| (StoreId::new(1).unwrap(), PinnedChanges { position, ..it }));
        Read { row: NamespaceRow { id, ..NamespaceRow::default() }, source }
    }

    fn pinned(has_changed: bool, is_whole: bool) -> Option<PinnedChanges> {
        let shard = Some(Shard::default());
        Some(PinnedChanges { shard, has_changed, is_whole, ..PinnedChanges::default() })
    }

    fn next(last: Option<&Point>, reads: Vec<Read>) -> Point {
        let id = last.map_or(1, |last| last.id + 1);
        Pins(reads).summarize(Point { id, time_ms: id * 10, ..Point::default() }, last, id * 10)
    }

    #[test]
    fn a_point_keeps_its_parent_while_it_needs_any_of_its_rows() {
        let whole = |id| read(id, pinned(true, true));
        let first = next(None, vec![whole(1), whole(2)]);
        assert_eq!(next(Some(&first), vec![whole(1), whole(2)]).parent, 0);
        let partial = next(Some(&first), vec![whole(1), read(2, None)]);
        assert_eq!((partial.parent, partial.through_ms), (1, 0));
        let later = next(Some(&partial), vec![whole(1), read(2, None)]);
        assert_eq!((later.namespaces[1].read_at_ms, later.namespaces[1].shards.len()), (10, 1));
    }

    #[test]
    fn a_point_is_unchanged_only_with_the_same_namespaces() {
        let idle = |id| read(id, pinned(false, false));
        let first = next(None, vec![read(1, pinned(true, true)), read(2, pinned(true, true))]);
        assert!(next(Some(&first), vec![idle(1), idle(2)]).is_unchanged);
        let restoring = read(2, Some(PinnedChanges::default()));
        for other in
            [vec![], vec![read(2, None)], vec![restoring], vec![read(2, pinned(true, false))]]
        {
            let reads = [idle(1)].into_iter().chain(other).collect();
            assert!(!next(Some(&first), reads).is_unchanged);
        }
    }
}
