//! Reads and resets a region's log while no replica runs: to create or delete a replica, or to recover from a permanent
//! loss of quorum.

use crate::log_disk::{self, next_index};
use crate::log_keys as keys;
use crate::log_tail::ReadBudget;
use crate::{Entry, LogId, Vote, wire};
use prost::Message;
use rdb_storage::{Family, StorageError, View, WriteBatch};
use rdb_types::{RegionId, StoreId};

/// The byte limit of one [`read`].
const READ_BYTES: usize = 4 << 20;

/// The end of a log.
#[derive(Clone, Copy, Debug)]
pub struct LogEnd {
    /// The index after the last entry.
    pub next_index: u64,
    /// The highest term that the replica has seen.
    pub term: u64,
    /// The term of the last entry.
    pub last_term: u64,
}

/// Finds the end of a region's log.
pub fn log_end(view: &dyn View, region: RegionId) -> Result<LogEnd, StorageError> {
    let stored = log_disk::load(view, region)?;
    let voted = stored.vote.map(|vote| wire::vote_to_wire(&vote).term);
    let logged = stored.last.map(|last| wire::log_id_to_wire(&last).term);
    Ok(LogEnd {
        next_index: next_index(stored.last),
        term: voted.max(logged).unwrap_or(0),
        last_term: logged.unwrap_or(0),
    })
}

/// Reads the first few entries of a range of indexes.
pub fn read(
    view: &dyn View,
    region: RegionId,
    indexes: std::ops::Range<u64>,
) -> Result<Vec<Entry>, StorageError> {
    let mut budget = ReadBudget::new(READ_BYTES);
    log_disk::read(view, region, indexes.start, indexes.end, &mut budget)
}

/// A batch that leaves an empty log which ends at `last`.
pub fn reset(region: RegionId, me: StoreId, last: LogId) -> WriteBatch {
    let mut batch = WriteBatch::new();
    delete_entries(&mut batch, region);
    begin_after(&mut batch, region, me, last);
    batch
}

/// Starts the log of a new replica after `last`, with a vote in that entry's term.
pub fn begin_after(batch: &mut WriteBatch, region: RegionId, me: StoreId, last: LogId) {
    let last = wire::log_id_to_wire(&last);
    for name in [keys::PURGED, keys::COMMITTED] {
        batch.put(Family::RaftState, keys::state(region, name), last.encode_to_vec());
    }
    put_vote(batch, region, me, last.term);
}

/// Stores a vote in a term in which the replica has not voted, so that it neither campaigns nor votes in that term or
/// an earlier one.
pub fn put_vote(batch: &mut WriteBatch, region: RegionId, me: StoreId, term: u64) {
    let vote = wire::vote_to_wire(&Vote::new(term, me.get().into()));
    batch.put(Family::RaftState, keys::state(region, keys::VOTE), vote.encode_to_vec());
    batch.require_watermark();
}

/// Deletes a log. A store that may get another replica of the region must keep its vote.
pub fn erase(batch: &mut WriteBatch, region: RegionId, keeps_vote: bool) {
    delete_entries(batch, region);
    let vote = (!keeps_vote).then_some(keys::VOTE);
    for name in [keys::PURGED, keys::COMMITTED].into_iter().chain(vote) {
        batch.delete(Family::RaftState, keys::state(region, name));
    }
}

fn delete_entries(batch: &mut WriteBatch, region: RegionId) {
    batch.delete_range(Family::RaftLog, keys::entry(region, 0), keys::entry(region, u64::MAX));
}
