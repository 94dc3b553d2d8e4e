//! Rebuilds the shards of sharded namespaces from those that survive a recovery.
//!
//! Where two overlap, the one that starts later is a newer descendant, and gets the keys. A gap gets an empty shard.

use crate::meta::{MetaState, Rows};
use bytes::Bytes;
use rdb_proto::raft::recover_cluster::Held;
use rdb_proto::raft::{NamespaceRow, RecoverCluster, Shard};
use std::collections::BTreeMap;

/// Shards that cover all keys of a namespace, each with its survivor if there is one. `None` if the namespace is deleted or
/// not sharded.
pub(crate) fn cover<'h>(
    root: &NamespaceRow,
    survivors: &'h [Held],
) -> Option<Vec<(Option<&'h Held>, Shard)>> {
    let is_own = |it: &&Held| it.shard.as_ref().map_or(it.id, |it| it.root_id) == root.id;
    let own = Vec::from_iter(survivors.iter().filter(is_own));
    let is_sharded = root.shard.is_some() || own.iter().any(|it| it.shard.is_some());
    if !is_sharded || root.deleted || own.iter().any(|it| it.dropped) {
        return None;
    }
    let mut shards = root.shard.iter().chain(own.iter().flat_map(|it| &it.shard));
    if let Some(&Shard { slot_shards, .. }) = shards.find(|it| !it.sharding().can_split()) {
        let shard = |number| {
            let held = own
                .iter()
                .copied()
                .find(|it| it.shard.as_ref().is_some_and(|it| it.number == number));
            (
                held,
                Shard {
                    root_id: root.id,
                    slot_shards,
                    number,
                    is_lost: held.is_none(),
                    ..Shard::default()
                },
            )
        };
        return Some((0..slot_shards).map(shard).collect());
    }
    let mut starts: BTreeMap<Bytes, Option<&Held>> = BTreeMap::from([(Bytes::new(), None)]);
    for held in own {
        let Shard { start, end, .. } = held.shard.clone().unwrap_or_default();
        starts.insert(start, Some(held));
        starts.entry(end).or_insert(None);
    }
    let mut ranges: Vec<(Option<&Held>, Shard)> = Vec::new();
    for (start, held) in starts {
        if let Some((before, range)) = ranges.last_mut() {
            // The end of an older shard, in the middle of a gap or of a newer shard.
            let has_ended = |it: &Held| it.shard.as_ref().is_some_and(|it| it.end == start);
            if held.is_none() && !before.is_some_and(has_ended) {
                continue;
            }
            range.end = start.clone();
        }
        ranges.push((
            held,
            Shard { root_id: root.id, start, is_lost: held.is_none(), ..Shard::default() },
        ));
    }
    Some(ranges)
}

/// Whether a survivor has closed for a merge, or is a replica that missed that: only a merge gives its first key to a newer shard.
pub(crate) fn is_replaced(held: &Held, all: &[Held]) -> bool {
    let Some(own) = &held.shard else { return false };
    let mut newer = all.iter().filter(|it| it.id > held.id).flat_map(|it| &it.shard);
    let has_start = |it: &Shard| crate::sharding::span(it).contains(&own.span().0);
    !has_start(own) || newer.any(|it| it.root_id == own.root_id && has_start(it))
}

impl MetaState {
    /// Replaces the shards' rows. That of a gap names a region that does not exist yet.
    pub(super) fn recover_shards(&mut self, rows: &mut Rows, command: &RecoverCluster) {
        let survives = |it: &&Held| {
            it.region_id == 0 || command.regions.iter().any(|region| region.id == it.region_id)
        };
        let survivors = Vec::from_iter(command.namespaces.iter().filter(survives).cloned());
        for root in Vec::from_iter(self.namespaces.values().cloned()) {
            let Some(ranges) = cover(&root, &survivors) else { continue };
            for old in Vec::from_iter(self.all_shards(&root).skip(1).cloned()) {
                if survivors.iter().all(|it| it.id != old.id) {
                    self.remove_shard(rows, &old);
                }
            }
            for (held, range) in ranges {
                let (id, region_id) = match held {
                    Some(held) => (held.id, held.region_id),
                    // The tables lacked the namespace, so its first region is unknown too.
                    None if range.span().0.is_empty() && root.region_id == 0 => {
                        (root.id, self.new_region_id(rows))
                    }
                    None if range.span().0.is_empty() => (root.id, root.region_id),
                    None => (self.new_namespace_id(rows), self.new_region_id(rows)),
                };
                let old = self.row(rdb_types::NamespaceId(id));
                let is_automatic = old.is_some_and(crate::meta::shards::is_automatic);
                // A shard that an earlier recovery has emptied may still await its restore.
                let was_lost = old.is_some_and(crate::meta::shards::is_lost);
                let is_lost = held.is_none_or(|it| was_lost && !it.is_restored);
                let range = Shard { is_automatic, is_lost, ..range };
                self.put_namespace(
                    rows,
                    NamespaceRow { id, region_id, shard: Some(range), ..root.clone() },
                );
            }
        }
    }

    /// The surviving first shard may be from before its namespace got a region of its own.
    pub(super) fn dedicate_first_shards(&mut self, rows: &mut Rows) {
        let sharded = self.namespaces.values().filter(|row| row.shard.is_some() && !row.deleted);
        for root in Vec::from_iter(sharded.cloned()) {
            self.dedicate(rows, &root);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the ranges of namespace 1, given the id, start and end of each survivor.
    fn ranges(survivors: &[(u32, &'static str, &'static str)]) -> String {
        let shard = |start: &'static str, end: &'static str| {
            Some(Shard { root_id: 1, start: start.into(), end: end.into(), ..Shard::default() })
        };
        let held = Vec::from_iter(survivors.iter().map(|&(id, start, end)| Held {
            id,
            shard: shard(start, end),
            ..Held::default()
        }));
        let root = NamespaceRow { id: 1, shard: shard("", ""), ..NamespaceRow::default() };
        let describe = |(held, range): (Option<&Held>, Shard)| {
            format!(
                "{}:{}-{}",
                held.map_or(0, |it| it.id),
                range.start.escape_ascii(),
                range.end.escape_ascii()
            )
        };
        Vec::from_iter(cover(&root, &held).unwrap().into_iter().map(describe)).join(" ")
    }

    #[test]
    fn a_newer_shard_gets_the_keys_and_a_gap_is_lost() {
        assert_eq!(ranges(&[(1, "", "m"), (2, "m", "")]), "1:-m 2:m-");
        assert_eq!(ranges(&[(1, "", ""), (2, "m", "")]), "1:-m 2:m-");
        assert_eq!(ranges(&[(1, "", "t"), (2, "m", "p")]), "1:-m 2:m-p 0:p-");
        assert_eq!(ranges(&[(1, "", "c"), (2, "m", "")]), "1:-c 0:c-m 2:m-");
        assert_eq!(ranges(&[(2, "m", "")]), "0:-m 2:m-");
        assert_eq!(ranges(&[]), "0:-");
    }
}
