//! Finds the shards to merge, from the reports of their replicas. Pure: the time is an argument.
//!
//! Invariant: a shard is chosen only after it has been empty and unchanged for as long as request ids are kept. Its ids can
//! then be dropped with it.

use crate::meta::modes::is_switching;
use crate::meta::{MetaState, shards};
use rdb_proto::raft::{CloseShard, NamespaceRow, RegionReport};
use rdb_types::RegionId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// The most shards of one merge. Requests for their keys wait until all have closed.
const MAX_MERGED: usize = 32;

/// Adjacent shards in key order, each with the command that closes it.
pub type Merge = Vec<(RegionId, CloseShard)>;

/// The empty shards, and since when each has been unchanged.
#[derive(Default)]
pub struct IdleShards(BTreeMap<RegionId, (CloseShard, Instant)>);

/// The runs of shards that could merge if they were empty.
fn runs(tables: &MetaState) -> Vec<Vec<&NamespaceRow>> {
    let mut runs = Vec::new();
    for root in tables.namespaces.values().filter(|row| !row.deleted && !is_switching(row)) {
        let rows = Vec::from_iter(tables.shards_of(root).skip(1));
        let chunks = rows.chunk_by(|left, right| shards::may_join(left, right));
        runs.extend(chunks.filter(|run| run.len() > 1).map(<[_]>::to_vec));
    }
    runs
}

/// The regions whose reports [`IdleShards::observe`] needs.
pub fn candidates(tables: &MetaState) -> BTreeSet<RegionId> {
    runs(tables).concat().into_iter().map(|row| RegionId(row.region_id)).collect()
}

/// The command that closes a shard, if all its replicas report the same state with nothing to keep.
pub fn close_command(
    tables: &MetaState,
    row: &NamespaceRow,
    reports: &[RegionReport],
) -> Option<CloseShard> {
    let command = |region: &RegionReport| {
        let [it] = &region.namespaces[..] else { return None };
        let is_empty = it.keys + it.bytes + it.conflicts == 0 && !region.unreported_writes;
        let is_busy = it.partial || it.sealing || it.restoring || region.resyncing;
        let end = it.shard.as_ref()?.end.clone();
        (is_empty && !is_busy && region.replicas.len() == reports.len()).then(|| CloseShard {
            namespace_id: row.id,
            applied_index: region.applied_index,
            epoch: it.epoch,
            end,
            vector: it.vector.clone(),
        })
    };
    let first = command(reports.first()?)?;
    let is_mapped = first.end == row.shard.as_ref()?.end && tables.pending_child(row).is_none();
    (is_mapped && reports.iter().all(|it| command(it).as_ref() == Some(&first))).then_some(first)
}

impl IdleShards {
    /// Records the latest reports, and returns the merges of shards that have been idle for `retention`.
    pub fn observe(
        &mut self,
        tables: &MetaState,
        reports: &BTreeMap<RegionId, Vec<RegionReport>>,
        now: Instant,
        retention: Duration,
    ) -> Vec<Merge> {
        let (mut before, mut merges) = (std::mem::take(&mut self.0), Vec::new());
        for run in runs(tables) {
            let idle = Vec::from_iter(run.into_iter().map(|row| {
                let region = RegionId(row.region_id);
                let command = close_command(tables, row, reports.get(&region)?)?;
                let known = before.remove(&region).filter(|(known, _)| *known == command);
                let since = known.map_or(now, |(_, since)| since);
                self.0.insert(region, (command.clone(), since));
                (now - since >= retention).then_some((region, command))
            }));
            let adjacent = idle.split(Option::is_none).flat_map(|it| it.chunks(MAX_MERGED));
            merges.extend(
                adjacent.filter(|it| it.len() > 1).map(|it| it.iter().flatten().cloned().collect()),
            );
        }
        merges
    }
}
