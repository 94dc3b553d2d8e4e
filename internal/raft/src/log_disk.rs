//! Reads and validates the on-disk part of a region's Raft log.
//!
//! A missing, unreadable or misplaced entry is an error that names the region and index. Entries
//! are never skipped, because a gap means that acknowledged data was lost.

use crate::log_keys as keys;
use crate::log_retention::EntrySizes;
use crate::log_tail::ReadBudget;
use crate::{Entry, LogId, Vote, WireError, wire};
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft;
use rdb_storage::{Family, StorageError, View};
use rdb_types::RegionId;

/// Opening a log reads this many bytes from its end to measure entry sizes.
const MEASURED_BYTES: usize = 64 << 20;

/// A log's persisted state.
pub(crate) struct Stored {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// The id of the last entry, or `purged` if the log is empty.
    pub(crate) last: Option<LogId>,
    pub(crate) sizes: EntrySizes,
}

/// Loads a log's persisted state, and checks that its first entry follows the last purged one.
pub(crate) fn load(view: &dyn View, region: RegionId) -> Result<Stored, StorageError> {
    let vote = read_state::<raft::Vote>(view, region, keys::VOTE)?;
    let purged = read_state::<raft::LogId>(view, region, keys::PURGED)?;
    let committed = read_state::<raft::LogId>(view, region, keys::COMMITTED)?;
    let purged = purged.as_ref().map(wire::log_id);

    let all = keys::all_entries(region);
    if let Some(found) = view.scan(Family::RaftLog, &all, false).next() {
        let first = index_of(region, &found?.0)?;
        let expected = next_index(purged);
        if first != expected {
            let detail = format!("its first entry is {first}, but {expected} was expected");
            return Err(log_corruption(region, None, detail));
        }
    }
    let last = match view.scan(Family::RaftLog, &all, true).next() {
        None => purged,
        Some(found) => {
            let (key, value) = found?;
            let index = index_of(region, &key)?;
            Some(decode(region, index, value)?.log_id)
        }
    };
    Ok(Stored {
        vote: vote.as_ref().map(wire::vote),
        // This is only a hint that lets openraft reapply entries. After a full disk, it can be ahead of a log that lost
        // its tail.
        committed: committed
            .as_ref()
            .map(wire::log_id)
            .filter(|committed| committed.index < next_index(last)),
        purged,
        last,
        sizes: measure(view, region, next_index(purged)..next_index(last)),
    })
}

/// The sizes of a log's entries. Those before the measured end are assumed to be of average size.
/// That includes an unreadable entry, which is reported only if it is needed.
fn measure(view: &dyn View, region: RegionId, indexes: std::ops::Range<u64>) -> EntrySizes {
    let range = keys::entries(region, indexes.start, indexes.end);
    let mut budget = ReadBudget::new(MEASURED_BYTES);
    let newest_first: Vec<usize> = view
        .scan(Family::RaftLog, &range, true)
        .map_while(|row| Some(row.ok()?.1.len()))
        .take_while(|bytes| budget.take(*bytes))
        .collect();
    let average = newest_first.iter().sum::<usize>() / newest_first.len().max(1);
    let mut sizes = EntrySizes::default();
    for index in indexes.clone() {
        let measured = newest_first.get((indexes.end - 1 - index) as usize);
        sizes.push(index, measured.copied().unwrap_or(average));
    }
    sizes
}

/// Reads entries `start..end`, which must all exist. Stops early when the byte budget is used up.
pub(crate) fn read(
    view: &dyn View,
    region: RegionId,
    start: u64,
    end: u64,
    byte_budget: &mut ReadBudget,
) -> Result<Vec<Entry>, StorageError> {
    let mut entries = Vec::new();
    let mut expected = start;
    for found in view.scan(Family::RaftLog, &keys::entries(region, start, end), false) {
        let (key, value) = found?;
        if index_of(region, &key)? != expected {
            break;
        }
        if !byte_budget.take(value.len()) {
            return Ok(entries);
        }
        entries.push(decode(region, expected, value)?);
        expected += 1;
    }
    match expected == end {
        true => Ok(entries),
        false => Err(log_corruption(region, Some(expected), "it is missing".to_owned())),
    }
}

/// The index after `id`, or 0 for `None`.
pub(crate) fn next_index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

fn log_corruption(region: RegionId, index: Option<u64>, detail: String) -> StorageError {
    let at = match index {
        Some(index) => format!("entry {index} in the log of region {region}"),
        None => format!("the log of region {region}"),
    };
    StorageError::Corruption { at: at.into(), detail: detail.into() }
}

fn index_of(region: RegionId, key: &[u8]) -> Result<u64, StorageError> {
    keys::index_of(region, key)
        .ok_or_else(|| log_corruption(region, None, format!("{key:?} is not an entry key")))
}

fn decode(region: RegionId, index: u64, value: Bytes) -> Result<Entry, StorageError> {
    let decoded = raft::Entry::decode(value)
        .map_err(|error| WireError::undecodable("Entry", &error))
        .and_then(wire::entry)
        .map_err(|error| log_corruption(region, Some(index), error.to_string()))?;
    if decoded.log_id.index != index {
        let detail = format!("it contains entry {}", decoded.log_id);
        return Err(log_corruption(region, Some(index), detail));
    }
    Ok(decoded)
}

fn read_state<M: Message + Default>(
    view: &dyn View,
    region: RegionId,
    name: &'static str,
) -> Result<Option<M>, StorageError> {
    let Some(value) = view.get(Family::RaftState, &keys::state(region, name))? else {
        return Ok(None);
    };
    let decoded = M::decode(value).map_err(|error| {
        log_corruption(region, None, format!("its {name} is unreadable: {error}"))
    })?;
    Ok(Some(decoded))
}
