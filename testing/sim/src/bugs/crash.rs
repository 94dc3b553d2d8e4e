//! Planted bugs that alter a disk between a crash and the restart.

use super::Bug;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{Entry, LogId, RegionRow, Voters};
use rdb_region::layout;
use rdb_storage::{Engine, Family, KeyRange, MemoryEngine, View, WriteBatch};
use rdb_types::StoreId;

/// Corrupts a disk after a crash. `next` is the first batch that the crash lost.
pub(super) fn corrupt(bug: Bug, store: StoreId, disk: &MemoryEngine, next: Option<&WriteBatch>) {
    let mut batch = WriteBatch::new();
    match bug {
        Bug::TornBatch => {
            let Some(next) = next else { return };
            batch = next.ops().take(next.len() / 2).collect();
        }
        Bug::TailCutAtRestart => {
            let mut last: Option<Bytes> = None;
            for (key, _) in disk.scan(Family::RaftLog, &KeyRange::all(), false).flatten() {
                let ends_region = |last: &Bytes| last.get(..8) != key.get(..8);
                if let Some(last) = last.take_if(|last| ends_region(last)) {
                    batch.delete(Family::RaftLog, last);
                }
                last = Some(key);
            }
            if let Some(last) = last {
                batch.delete(Family::RaftLog, last);
            }
        }
        Bug::ReplaySkipped => {
            for (region, mut row, last) in unapplied_logs(disk) {
                row.applied = Some(last);
                batch.put(Family::Region, region, row.encode_to_vec());
            }
        }
        Bug::LogPurgedEarly => {
            for (region, _, last) in unapplied_logs(disk) {
                batch.delete_range(Family::RaftLog, &region, [&region[..], &[0xff]].concat());
                batch.put(
                    Family::RaftState,
                    [&region[..], b"purged"].concat(),
                    last.encode_to_vec(),
                );
            }
        }
        Bug::WipedDiskVotes => {
            for family in Family::ALL {
                for (key, _) in disk.scan(family, &KeyRange::all(), false).flatten() {
                    // Keep the store's identity and its cluster metadata.
                    if family != Family::Region || key.get(..8) != Some(&[0; 8]) {
                        batch.delete(family, key);
                    }
                }
            }
        }
        Bug::VectorLostOnRestart => super::eventual::roll_back_vectors(disk, &mut batch),
        Bug::StaleMembership => {
            let rows = disk.scan(Family::Region, &KeyRange::all(), false);
            let is_region_row = |(key, _): &(Bytes, Bytes)| layout::namespace_of(key).is_none();
            for (key, value) in rows.flatten().filter(is_region_row) {
                let Ok(mut row) = RegionRow::decode(value) else {
                    continue;
                };
                let stored = row.membership.as_mut();
                let Some(members) = stored.and_then(|stored| stored.membership.as_mut()) else {
                    continue;
                };
                let alone = Voters { store_ids: vec![store.get().into()] };
                members.configs = vec![alone];
                batch.put(Family::Region, key, row.encode_to_vec());
            }
        }
        _ => return,
    }
    // A write to the simulated disk fails only when the disk is full.
    let _ = disk.write(&batch).and_then(|()| disk.sync());
}

/// Returns the key, row and last log id of each region that has unapplied log entries.
fn unapplied_logs(disk: &MemoryEngine) -> impl Iterator<Item = (Bytes, RegionRow, LogId)> {
    let rows = disk.scan(Family::Region, &KeyRange::all(), false).flatten();
    rows.filter_map(|(key, value)| {
        let (_, last) = disk.scan(Family::RaftLog, &KeyRange::prefix(&key), true).next()?.ok()?;
        let (row, last) = (RegionRow::decode(value).ok()?, Entry::decode(last).ok()?.log_id?);
        let is_region = key.len() == size_of::<u64>();
        (is_region && row.applied?.index < last.index).then_some((key, row, last))
    })
}
