//! Implements openraft's log storage for one region on the store's shared engine.
//!
//! It connects [`super::log_state`], which tracks the log's contents, to the committer, which makes
//! batches durable.
//!
//! # Invariants
//!
//! - `purged.index < every stored index <= last.index`, with no gaps. A gap is reported as
//!   corruption.
//! - A region's writes reach the disk in call order, because openraft's core is the only caller and
//!   the committer preserves order.
//! - An append is synced before its callback runs, and a vote before the call returns. Truncation,
//!   purge and commit index updates do not wait. A power loss preserves a prefix of the writes, so
//!   it can undo these only along with all later writes, none of which was acknowledged.
//! - No write is accepted after one fails, because later batches depend on it. Batches already in
//!   flight may still be written (for example, after a full disk), so everything from the failed
//!   position onward is then deleted. None of it was reported durable.

use crate::lease::Ballot;
use crate::log_disk;
use crate::log_keys as keys;
use crate::log_retention::{LogRetention, Purge, RetentionInputs};
use crate::log_state::{LogContents, ReadPlan};
use crate::log_tail::ReadBudget;
use crate::{Entry, EntryPayload, LogId, LogState, TypeConfig, Vote, log_id, runtime, wire};
use bytes::Bytes;
use futures::Stream;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft;
use rdb_storage::{Committer, Durability, Engine, Family, Op, StorageError, WriteBatch};
use rdb_types::RegionId;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// An append also writes the commit index once that has advanced by this many entries. Without it, the append touches
/// only the journal.
const COMMIT_ROW_INTERVAL: u64 = 64;

/// Memory limits for a region's log.
#[derive(Clone, Debug)]
pub struct LogStoreOptions {
    /// The bytes of newest entries that stay cached after they are on disk.
    pub cache_bytes: usize,
    /// The byte limit of one read for a follower, which bounds the message size. A single entry may be larger.
    pub read_bytes: usize,
}

impl Default for LogStoreOptions {
    fn default() -> Self {
        LogStoreOptions { cache_bytes: 8 << 20, read_bytes: 1 << 20 }
    }
}

/// The log of one region; see the [module](self). Clones share the log: openraft writes through one and reads through
/// others.
#[derive(Clone)]
pub struct RaftLogStore {
    shared: Arc<Shared>,
    /// The bytes of commands that one `entries_stream` yields. It empties the others.
    inline_bytes: usize,
}

struct Shared {
    region: RegionId,
    engine: Arc<dyn Engine>,
    committer: Committer,
    options: LogStoreOptions,
    contents: Mutex<LogContents>,
    /// This log's share of the store's disk budget.
    share_bytes: AtomicU64,
    vote_saved_at: Mutex<Option<Instant>>,
    /// Its times count from `opened_at`.
    ballot: Mutex<Ballot>,
    opened_at: Instant,
}

impl RaftLogStore {
    /// Opens the log of `region` with the default [`LogStoreOptions`]. Blocks on disk reads.
    ///
    /// # Errors
    /// The stored log is unreadable or inconsistent. The message names the region and index.
    pub fn open(
        engine: Arc<dyn Engine>,
        committer: Committer,
        region: RegionId,
    ) -> Result<RaftLogStore, StorageError> {
        Self::open_with(engine, committer, region, LogStoreOptions::default())
    }

    /// Like [`RaftLogStore::open`], with custom options.
    ///
    /// # Errors
    /// As [`RaftLogStore::open`].
    pub fn open_with(
        engine: Arc<dyn Engine>,
        committer: Committer,
        region: RegionId,
        options: LogStoreOptions,
    ) -> Result<RaftLogStore, StorageError> {
        let stored = log_disk::load(&*engine, region)?;
        let ballot = Ballot::new(stored.vote.as_ref().map(wire::vote_to_wire).unwrap_or_default());
        let contents = LogContents::new(stored, options.cache_bytes);
        let (contents, share_bytes) = (Mutex::new(contents), AtomicU64::new(u64::MAX));
        let shared = Shared {
            region,
            engine,
            committer,
            options,
            contents,
            share_bytes,
            vote_saved_at: Mutex::default(),
            ballot: Mutex::new(ballot),
            opened_at: Instant::now(),
        };
        Ok(RaftLogStore { shared: Arc::new(shared), inline_bytes: usize::MAX })
    }

    /// A handle whose `entries_stream` empties the commands beyond `inline_bytes`; see [`crate::deferred`].
    pub(crate) fn deferring_commands(self, inline_bytes: usize) -> RaftLogStore {
        RaftLogStore { inline_bytes, ..self }
    }

    /// Calls `use_ballot` with the time on the ballot's clock.
    pub(crate) fn with_ballot<T>(&self, use_ballot: impl FnOnce(&mut Ballot, Duration) -> T) -> T {
        let mut ballot = self.shared.ballot.lock();
        use_ballot(&mut ballot, self.shared.opened_at.elapsed())
    }

    /// The latest vote, even if it is not durable yet.
    pub(crate) fn latest_vote(&self) -> raft::Vote {
        self.shared.ballot.lock().vote()
    }

    /// The last entry that this replica may have applied.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.shared.contents.lock().committed()
    }

    pub(crate) fn has_saved_vote_within(&self, period: Duration) -> bool {
        self.shared.vote_saved_at.lock().is_some_and(|at| at.elapsed() < period)
    }

    /// Advances the commit index to the state machine's applied entry, which is committed even if the log never
    /// recorded that.
    pub fn applied(&self, applied: Option<LogId>) {
        let mut contents = self.shared.contents.lock();
        if contents.committed() < applied {
            contents.commit(applied);
        }
    }

    /// The index of the last entry, purged or not. 0 for a new log.
    pub async fn last_index(&self) -> u64 {
        let state = self.clone().get_log_state().await;
        let last = state.ok().and_then(|state| state.last_log_id);
        last.map_or(0, |last| last.index)
    }

    /// Checks a leader's append against this log before it is accepted. See [`RaftLogStore::contradicted`].
    pub fn agrees(&self, append: &raft::AppendRequest) -> bool {
        let leader = append.vote.unwrap_or_default();
        let id_of = |id: Option<raft::LogId>| id.map(|id| log_id(id.term, id.index));
        let entries = append.entries.iter().filter_map(|it| Some((id_of(it.log_id)?, it)));
        let contents = self.shared.contents.lock();
        if !leader.committed || contents.is_stale(leader.term) {
            return true; // it will be rejected
        }
        let mut ids = id_of(append.prev).into_iter().chain(entries.clone().map(|(id, _)| id));
        let conflicts = contents.contradicted().is_some()
            || contents.has_other_leader(leader.term, leader.node)
            || ids.any(|id| contents.conflicts_with(id));
        let end = log_disk::next_index(contents.last);
        drop(contents);
        let resent = entries.take_while(|(id, _)| id.index < end);
        let prev = id_of(append.prev).zip(append.prev_checksum);
        let mut checksums = resent.map(|(id, entry)| (id, wire::checksum(entry))).chain(prev);
        let differs = |(id, theirs)| self.checksum(id).is_some_and(|ours| ours != theirs);
        if conflicts || checksums.any(differs) {
            self.shared.contents.lock().contradict();
            return false;
        }
        true
    }

    /// The checksum of the entry with this id, if the log holds it and can read it.
    pub fn checksum(&self, id: LogId) -> Option<u64> {
        let Shared { engine, region, contents, .. } = &*self.shared;
        let (start, end) = (id.index, id.index.checked_add(1)?);
        let ReadPlan { on_disk, in_memory, .. } = contents.lock().plan_read(start, end, 0);
        let entries = match on_disk.is_empty() {
            true => in_memory,
            false => {
                log_disk::read(&**engine, *region, start, end, &mut ReadBudget::new(0)).ok()?
            }
        };
        let entry = entries.first().filter(|entry| entry.log_id == id)?;
        Some(wire::checksum(&wire::entry_to_wire(entry)))
    }

    /// Returns an error message if a leader has contradicted a committed entry. The replica and that leader then have
    /// different histories, and the replica must stop.
    pub fn contradicted(&self) -> Option<String> {
        let committed = self.shared.contents.lock().contradicted()?;
        Some(format!(
            "region {} has stopped: the leader's log contradicts what is committed here up to \
             entry {}. A store has lost acknowledged writes, possibly by starting from an older \
             copy of its data directory. This store is stopping without changing its data. Keep \
             all data directories as they are: this one holds acknowledged writes that the leader \
             does not have",
            self.shared.region, committed
        ))
    }

    /// Bytes of entries that are held in memory.
    pub fn cached_bytes(&self) -> usize {
        self.shared.contents.lock().cached_bytes()
    }

    /// Shrinks the cache to `now_bytes`, and lets it grow to `limit_bytes`. [`LogStoreOptions::cache_bytes`] caps both.
    pub fn limit_cache(&self, now_bytes: usize, limit_bytes: usize) {
        let max_bytes = self.shared.options.cache_bytes;
        let mut contents = self.shared.contents.lock();
        contents.limit_cache(now_bytes.min(max_bytes), limit_bytes.min(max_bytes));
    }

    /// The encoded size of all entries.
    pub fn stored_bytes(&self) -> u64 {
        self.shared.contents.lock().sizes.bytes_through(u64::MAX)
    }

    /// Sets the size above which [`RaftLogStore::purge_due`] purges, unless the region's own limit is lower.
    pub fn limit_size(&self, bytes: u64) {
        self.shared.share_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Asks `retention` what to purge from this log. Call it once a second.
    pub fn purge_due(
        &self,
        retention: &mut LogRetention,
        inputs: &RetentionInputs,
    ) -> Option<Purge> {
        let share_bytes = self.shared.share_bytes.load(Ordering::Relaxed);
        retention.tick(&self.shared.contents.lock().sizes, inputs, share_bytes)
    }

    /// Reads the first entries in `start..end`, up to [`LogStoreOptions::read_bytes`].
    pub(crate) async fn read_chunk(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, self.shared.options.read_bytes).await
    }

    /// Reads the existing entries in `start..end`, stopping at `limit_bytes`.
    async fn read(&self, start: u64, end: u64, limit_bytes: usize) -> io::Result<Vec<Entry>> {
        loop {
            let ReadPlan { on_disk, in_memory, truncations } =
                self.shared.contents.lock().plan_read(start, end, limit_bytes);
            if on_disk.is_empty() {
                return Ok(in_memory);
            }
            // Only lagging replicas need entries from disk. Read them on a blocking thread, so that other requests are
            // not delayed.
            let (engine, region) = (self.shared.engine.clone(), self.shared.region);
            let mut byte_budget = ReadBudget::new(limit_bytes);
            let expected = on_disk.end - on_disk.start;
            let from_disk = runtime::blocking(move || {
                let (start, end) = (on_disk.start, on_disk.end);
                let entries = log_disk::read(&*engine, region, start, end, &mut byte_budget);
                (entries, byte_budget)
            });
            let (entries, mut byte_budget) = from_disk.await?;
            if self.shared.contents.lock().truncations() != truncations {
                continue; // a concurrent truncation or purge invalidated the read
            }
            let mut entries = entries.map_err(io::Error::other)?;
            if entries.len() as u64 == expected {
                let fits =
                    |entry: &Entry| byte_budget.take(wire::entry_to_wire(entry).encoded_len());
                entries.extend(in_memory.into_iter().take_while(fits));
            }
            return Ok(entries);
        }
    }

    /// Writes a batch and waits until it is durable.
    async fn write_synced(&self, batch: WriteBatch) -> io::Result<()> {
        let (sender, receiver) = futures::channel::oneshot::channel();
        self.shared.contents.lock().begin_write()?;
        self.shared.submit(batch, Durability::Synced, None, move |_, result| {
            // The waiter may be gone, along with its replica.
            let _ = sender.send(result);
        });
        match receiver.await {
            Ok(result) => result.map_err(io::Error::other),
            Err(_) => Err(io::Error::other(StorageError::Closed)),
        }
    }
}

impl Shared {
    /// Submits a batch to the committer. The lock must not be held, because a closed committer calls back immediately.
    /// `invalid_from` is the first index that is invalid if the write fails.
    fn submit(
        self: &Arc<Self>,
        mut batch: WriteBatch,
        durability: Durability,
        invalid_from: Option<u64>,
        done: impl FnOnce(&Shared, Result<(), StorageError>) + Send + 'static,
    ) {
        let is_append = batch.ops().all(|op| matches!(op, Op::Put { family: Family::RaftLog, .. }));
        let min_advance = if is_append { COMMIT_ROW_INTERVAL } else { 0 };
        if let Some(committed) = self.contents.lock().take_unwritten_commit(min_advance) {
            let key = keys::state(self.region, keys::COMMITTED);
            let row = wire::log_id_to_wire(&committed).encode_to_vec();
            batch.put(Family::RaftState, key, row);
        }
        let shared = self.clone();
        let on_done = move |result: Result<(), StorageError>| {
            if let Err(error) = &result {
                shared.fail(error, invalid_from);
            }
            done(&shared, result);
        };
        self.committer.submit(batch, durability, Box::new(on_done));
        // A failure between the caller's check and this submit has already been cleaned up, so this batch needs its own
        // cleanup.
        if self.contents.lock().has_failed() {
            self.remove_from(invalid_from);
        }
    }

    /// Stops all further writes, and deletes any entries written after the failed one.
    fn fail(&self, error: &StorageError, invalid_from: Option<u64>) {
        let first = self.contents.lock().fail(error);
        if matches!(error, StorageError::Closed) {
            return; // shutting down, so no later write was accepted either
        }
        if first {
            tracing::error!(region = self.region.0, %error, "the Raft log is no longer writable");
        }
        self.remove_from(invalid_from);
    }

    fn remove_from(&self, index: Option<u64>) {
        let Some(index) = index else { return };
        let mut batch = WriteBatch::new();
        delete_entries(&mut batch, self.region, index, u64::MAX);
        let region = self.region;
        let done = move |result: Result<(), StorageError>| {
            if let Err(error) = result {
                // The next open detects any gap and fails.
                tracing::error!(region = region.0, index, %error, "could not remove the log entries after a failed write");
            }
        };
        self.committer.submit(batch, Durability::Written, Box::new(done));
    }
}

impl RaftLogReader<TypeConfig> for RaftLogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.contents.lock().vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read_chunk(start, end).await
    }

    /// Reads in chunks, because a replica that was down may have to apply the whole log.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (start, end) = bounds(&range);
        let reader = RangeRead {
            log: self.clone(),
            next: start,
            end,
            chunk: VecDeque::new(),
            inline_bytes: self.inline_bytes,
        };
        futures::stream::try_unfold(reader, RangeRead::next)
    }
}

/// A range that is read in chunks.
struct RangeRead {
    log: RaftLogStore,
    next: u64,
    end: u64,
    chunk: VecDeque<Entry>,
    /// The bytes of commands that it may still yield.
    inline_bytes: usize,
}

impl RangeRead {
    async fn next(mut self) -> io::Result<Option<(Entry, RangeRead)>> {
        if self.chunk.is_empty() && self.next < self.end {
            self.chunk = self.log.read_chunk(self.next, self.end).await?.into();
        }
        let Some(mut entry) = self.chunk.pop_front() else {
            return Ok(None);
        };
        if let EntryPayload::Normal(command) = &mut entry.payload {
            match self.inline_bytes.checked_sub(command.0.len()) {
                Some(left) => self.inline_bytes = left,
                None => command.0 = Bytes::new(),
            }
        }
        self.next = entry.log_id.index + 1;
        Ok(Some((entry, self)))
    }
}

impl RaftLogStorage<TypeConfig> for RaftLogStore {
    type LogReader = RaftLogStore;

    async fn get_log_state(&mut self) -> Result<LogState, io::Error> {
        let contents = self.shared.contents.lock();
        Ok(LogState { last_purged_log_id: contents.purged, last_log_id: contents.last })
    }

    async fn get_log_reader(&mut self) -> RaftLogStore {
        self.clone()
    }

    /// Every vote passes here before another store sees it, so this is where a promise to a leader is kept.
    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let wait = self.with_ballot(|ballot, now| {
            ballot.begin(wire::vote_to_wire(vote));
            ballot.blocked_until()?.checked_sub(now)
        });
        if let Some(wait) = wait {
            tokio::time::sleep(wait).await;
        }
        let mut batch = WriteBatch::new();
        let key = keys::state(self.shared.region, keys::VOTE);
        batch.put(Family::RaftState, key, wire::vote_to_wire(vote).encode_to_vec());
        batch.require_watermark();
        self.write_synced(batch).await?;
        self.shared.contents.lock().vote = Some(*vote);
        *self.shared.vote_saved_at.lock() = Some(Instant::now());
        self.shared.ballot.lock().saved();
        Ok(())
    }

    /// The commit index is written with a later batch of the log, because a separate write would cost as much as the
    /// entry's. A replica that is killed before then resumes from its applied index.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut contents = self.shared.contents.lock();
        contents.begin_write()?;
        contents.commit(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.shared.contents.lock().committed())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        // Encode before taking the lock, which every reader needs.
        let mut batch = WriteBatch::new();
        let mut encoded = Vec::new();
        for entry in entries {
            let value = wire::entry_to_wire(&entry).encode_to_vec();
            let key = keys::entry(self.shared.region, entry.log_id.index);
            encoded.push((entry, value.len()));
            batch.put(Family::RaftLog, key, value);
        }
        let begun = self.shared.contents.lock().append(encoded);
        let (write, invalid_from) = match begun {
            Ok(begun) => begun,
            Err(error) => {
                callback.io_completed(Err(io::Error::new(error.kind(), error.to_string())));
                return Err(error);
            }
        };
        self.shared.submit(batch, Durability::Synced, Some(invalid_from), move |shared, result| {
            if result.is_ok() {
                shared.contents.lock().synced(write);
            }
            callback.io_completed(result.map_err(io::Error::other));
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let (from, after_last) = self.shared.contents.lock().truncate_after(last)?;
        let mut batch = WriteBatch::new();
        delete_entries(&mut batch, self.shared.region, from, after_last);
        self.shared.submit(batch, Durability::Written, Some(from), |_, _| ());
        Ok(())
    }

    async fn purge(&mut self, through: LogId) -> Result<(), io::Error> {
        let (first, invalid_from) = {
            let mut contents = self.shared.contents.lock();
            if contents.purged >= Some(through) {
                return Ok(());
            }
            contents.purge(through)?
        };
        let region = self.shared.region;
        let mut batch = WriteBatch::new();
        delete_entries(&mut batch, region, first, through.index + 1);
        let value = wire::log_id_to_wire(&through).encode_to_vec();
        batch.put(Family::RaftState, keys::state(region, keys::PURGED), value);
        self.shared.submit(batch, Durability::Written, invalid_from, |_, _| ());
        Ok(())
    }
}

/// Deletes entries `start..end`. Does nothing if the range is empty.
fn delete_entries(batch: &mut WriteBatch, region: RegionId, start: u64, end: u64) {
    batch.delete_range(Family::RaftLog, keys::entry(region, start), keys::entry(region, end));
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}
