//! Replaces closed shards in the map, and tells requests and watches where their keys went.
//!
//! Invariant: a shard leaves the map of a live namespace only after it has closed, or while it is pending.

use super::{MetaState, Rows, shards};
use crate::layout;
use crate::sharding::{self, merging, overlap};
use crate::state::RegionState;
use rdb_proto::raft::change_placement::{MergeShards, SplitShard};
use rdb_proto::raft::{ClosedShard, NamespaceRow, RegionPlan, Shard};
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::{NamespaceId, RegionId, SessionToken, WatchCursor};

impl MetaState {
    /// Gives each run of closed shards to a new one. Those that were replaced before are ignored.
    pub(super) fn merge_shards(&mut self, rows: &mut Rows, command: &MergeShards) {
        let closed = Vec::from_iter(command.closed.iter().filter_map(|closed| {
            let row = self.row(NamespaceId(closed.id)).filter(|row| !row.deleted)?;
            Some((row.clone(), closed))
        }));
        // A switch or a restore may have reached only some of them.
        let phase = |it: &ClosedShard| (it.mode, it.attempt, it.restore.clone());
        for run in closed.chunk_by(|a, b| shards::may_join(&a.0, &b.0) && phase(a.1) == phase(b.1))
        {
            self.replace_shards(rows, run, &command.avoid);
        }
    }

    fn replace_shards(
        &mut self,
        rows: &mut Rows,
        run: &[(NamespaceRow, &ClosedShard)],
        avoid: &[u32],
    ) {
        let (first, mut merged, mut requested_split) = (&run[0].0, Vec::new(), None);
        for (row, closed) in run {
            assert_ne!(row.id, shards::root_id(row), "the first shard never closes");
            // The shard closed with the end that the map has, so it has not split.
            if let Some(child) = self.pending_child(row).cloned() {
                self.remove_shard(rows, &child);
                requested_split =
                    Some(child).filter(|it| !shards::is_automatic(it)).or(requested_split);
            }
            self.remove_shard(rows, row);
            let Shard { root_id, start, end, .. } = row.shard.clone().unwrap_or_default();
            let range = Some(Shard { root_id, start, end, ..Shard::default() });
            merged.push(ClosedShard { range, ..(*closed).clone() });
        }
        let replicas = first.replicas;
        let (region_id, id) =
            (self.found_region_avoiding(rows, replicas, avoid), self.new_namespace_id(rows));
        let plan = RegionPlan {
            replicas,
            namespace_id: id,
            merged,
            ..self.plans[&RegionId(region_id)].clone()
        };
        let mut state = RegionState::empty(layout::descriptor(region_id, 0));
        let first_token = merging::begin(&mut state, &plan).map(|(token, _)| token.encode());
        let shard = state.namespaces.into_values().find_map(|it| it.shard).map(|range| Shard {
            first_token: first_token.unwrap_or_default(),
            is_automatic: shards::is_automatic(first),
            is_lost: shards::is_lost(first),
            ..range
        });
        assert!(shard.is_some(), "a merge creates a shard");
        self.put_plan(rows, plan);
        self.put_namespace(rows, NamespaceRow { id, region_id, shard, ..first.clone() });
        if let Some(child) = requested_split {
            let (namespace_id, key) = (shards::root_id(first), shards::start(&child));
            let split =
                self.split_shard(rows, &SplitShard { namespace_id, key, is_automatic: false });
            debug_assert_eq!(split, Ok(()), "a new shard can split");
        }
    }

    /// Fails with `Kind::OutOfRange` if the namespace exists, and a merge or a load has taken the shard with this id from it.
    pub fn check_not_merged(&self, name: &str, id: NamespaceId) -> Result<(), Error> {
        let next_id = self.cluster.as_ref().map_or(0, |it| it.next_namespace_id);
        let had_it = |root: &NamespaceRow| match self.row(id) {
            Some(row) => row.shard.is_some() && row.name != name,
            None if root.generation > 0 => id.0 < next_id,
            None => root.shard.is_some() && (root.id..next_id).contains(&id.0),
        };
        match self.namespace(name).is_some_and(had_it) {
            true => Err(sharding::out_of_range(&[])),
            false => Ok(()),
        }
    }

    /// The cursor from which a watch continues after the merge of shard `id`. Returns `None` if its `cursors` may not have
    /// delivered all earlier changes of `keys`, or if the new shard has been merged in turn.
    pub fn cursor_after_merge(
        &self,
        id: NamespaceId,
        cursors: &[WatchCursor],
        keys: &KeyRange,
    ) -> Option<WatchCursor> {
        let plan = self.plans.values().find(|plan| plan.merged.iter().any(|it| it.id == id.0))?;
        let is_done = |closed: &ClosedShard| {
            closed.range.iter().all(|it| overlap(keys, &sharding::range(it)).is_empty())
                || cursors.iter().any(|cursor| merging::has_delivered(cursor, closed))
        };
        let shard = self.row(NamespaceId(plan.namespace_id))?.shard.as_ref()?;
        let token = SessionToken::decode(&shard.first_token)?;
        plan.merged.iter().all(is_done).then(|| token.into())
    }
}

#[cfg(test)]
mod tests;
