//! Applies writes to a replica of an eventual namespace: a function from (state, write) to (rows, response).
//!
//! Accepts local writes and merges those of other replicas. The result is a [`WriteBatch`], which the caller writes
//! atomically, and the states that hold afterwards.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`accepting`], [`transactions`] | turn a client's request into entries of this store's origin log |
//! | [`origin_log`] | applies the entries of every origin in order |
//! | [`joining`], [`sweeps`] | merge counters and collections, and remove hidden rows |
//! | [`causality`], [`losers`] | detect conflicts |
//! | [`anti_entropy`] | merges synced records |
//! | [`fields`] | the deadlines of a hash's fields |
//! | [`gc`] | expiry and garbage collection |
//!
//! # Invariants
//!
//! - A write sees the effects of earlier writes in the same batch.
//! - An entry is applied only after all earlier entries of its origin.
//! - A record changes only through [`rdb_types::merge`]. It is removed only when it is dead and no older write can
//!   still arrive.
//! - A write that loses to a concurrent write enters the conflict log. A causally overwritten write does not.

mod accepting;
mod anti_entropy;
mod causality;
mod dates;
mod fields;
mod gc;
mod joining;
mod losers;
mod origin_log;
mod sweeps;
mod transactions;

pub(crate) use sweeps::MANY_ROWS;
pub use sweeps::expired_collections;
pub use transactions::{MAX_ENTRY_BYTES, max_entries};

use super::checkpoints::Checkpoints;
use super::conflicts::{self, ConflictChanges};
use super::state::{EventualState, write_ids};
use super::tail::OwnEntry;
use crate::cell::SummaryCell;
use crate::change::{At, Change, Kind as ChangeKind};
use crate::layout as rows;
use crate::layout::eventual as layout;
use crate::layout::ranges::Runs;
use crate::request_ids::{FreshIds, IdTable};
use crate::rewrites::Rewritten;
use crate::sweep;
use crate::txn::{self, Entries};
use bytes::Bytes;
use foldhash::HashMap;
use prost::Message;
use rdb_proto::raft::OriginEntry;
use rdb_proto::raft::write_result::Applied;
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::collection::Kind as RecordKind;
use rdb_types::key::PREFIX_BYTES;
use rdb_types::merge::{Winner, winner};
use rdb_types::{
    Dot, Epoch, GlobalKey, NamespaceId, Record, RegionId, StoreId, Timestamp, VersionVector,
};
use std::collections::{BTreeMap, BTreeSet};

/// Local sequence numbers reserved at a time. Readers, and clients of relaxed namespaces, see them before the sync.
pub const RESERVED_NUMBERS: u64 = 1 << 16;

/// Caps preallocation. The count comes from the network, and one message can hold millions of empty entries.
const EXPECTED_WRITES: usize = 4096;

/// The approximate size of one write's rows, excluding its key and value.
const ROWS_BYTES: usize = 256;

/// The result of merging another replica's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merged {
    /// The entry was added to the batch.
    Applied,
    /// The entry was already applied.
    Known,
    /// An earlier entry is missing on this replica.
    Gap,
}

/// The source of an incoming record, which determines what its writer had seen.
enum Source<'a> {
    /// An origin log entry, which carries its writer's vector.
    Entry { seen: &'a VersionVector },
    /// An anti-entropy sync from a replica with this vector.
    Sync { source_vector: &'a VersionVector },
}

impl Source<'_> {
    /// The writes that the writer or the source had.
    fn seen(&self) -> &VersionVector {
        match self {
            Source::Entry { seen } => seen,
            Source::Sync { source_vector } => source_vector,
        }
    }

    /// Why a stored write lost to one from this source.
    fn reason(&self) -> &'static str {
        match self {
            Source::Entry { .. } => REASON_OVERWRITTEN,
            Source::Sync { .. } => REASON_LOST_IN_SYNC,
        }
    }
}

/// Builds one batch of changes to eventual namespaces.
pub struct EventualApplier<'a> {
    me: StoreId,
    region: RegionId,
    view: &'a dyn View,
    states: BTreeMap<NamespaceId, EventualState>,
    ids: IdTable,
    /// The request id table of the region's Raft log.
    log_ids: Option<IdTable>,
    cell: Option<&'a SummaryCell>,
    /// See [`EventualApplier::reject_with`].
    rejection: Option<rdb_runtime::error::Error>,
    /// For the times in request ids.
    pub clock_lead: rdb_types::Shift,
    batch: WriteBatch,
    /// Records that the batch changes.
    fresh: HashMap<GlobalKey, Option<Record>>,
    /// The keys of those that are rows of collections, in order.
    fresh_rows: BTreeSet<GlobalKey>,
    /// Whether the batch has left work for a sweep.
    has_new_sweeps: bool,
    fresh_ids: FreshIds,
    rewritten: Rewritten,
    fresh_entries: HashMap<(NamespaceId, Dot), Bytes>,
    /// The entries that conflicts have read. Each element of a large entry asks for the same one.
    logged: parking_lot::Mutex<HashMap<(NamespaceId, Dot), causality::Logged>>,
    own_entries: Vec<OwnEntry>,
    conflicts: ConflictChanges,
    /// See [`EventualApplier::list_hidden_within`].
    max_hidden_bytes: usize,
    checkpoints: Checkpoints,
    touched: BTreeSet<NamespaceId>,
    ids_changed: bool,
    largest: Timestamp,
    conflicts_found: u64,
    /// Reader-visible changes, in order.
    changes: Vec<(NamespaceId, Change)>,
    stale_dates: Vec<(NamespaceId, Bytes)>,
}

/// The results of a batch, valid once it is written.
pub struct AppliedBatch {
    /// The rows.
    pub batch: WriteBatch,
    /// The namespaces that it changed.
    pub states: BTreeMap<NamespaceId, EventualState>,
    /// The entries that it appends to this store's origin logs, in order.
    pub own_entries: Vec<OwnEntry>,
    /// The index rows of the new dates whose clock lead is too small, also of those that had expired when they arrived.
    pub stale_dates: Vec<(NamespaceId, Bytes)>,
    /// The state of the request id table.
    pub ids: IdTable,
    /// The checkpoints to pass to the next batch.
    pub checkpoints: Checkpoints,
    /// The largest timestamp applied.
    pub largest: Timestamp,
    /// The number of conflicts found.
    pub conflicts: u64,
    /// Reader-visible changes, in order.
    pub changes: Vec<(NamespaceId, Change)>,
}

fn corrupt(region: RegionId, what: &str, why: impl std::fmt::Display) -> StorageError {
    StorageError::corruption(format!("{what} in region {region}"), why.to_string())
}

impl<'a> EventualApplier<'a> {
    /// A batch over the rows of `view`. `region` is the home id.
    pub fn new(
        me: StoreId,
        region: RegionId,
        view: &'a dyn View,
        ids: IdTable,
    ) -> EventualApplier<'a> {
        EventualApplier {
            me,
            region,
            view,
            states: BTreeMap::new(),
            ids,
            log_ids: None,
            cell: None,
            rejection: None,
            clock_lead: rdb_types::Shift(0),
            batch: WriteBatch::new(),
            fresh: HashMap::default(),
            fresh_rows: BTreeSet::new(),
            has_new_sweeps: false,
            fresh_ids: FreshIds::default(),
            rewritten: Rewritten::default(),
            fresh_entries: HashMap::default(),
            logged: Default::default(),
            own_entries: Vec::new(),
            conflicts: ConflictChanges::default(),
            max_hidden_bytes: usize::MAX,
            checkpoints: Checkpoints::default(),
            touched: BTreeSet::new(),
            ids_changed: false,
            largest: Timestamp::ZERO,
            conflicts_found: 0,
            changes: Vec::new(),
            stale_dates: Vec::new(),
        }
    }

    /// Names the replica, which may share its home with others.
    pub fn within(&mut self, cell: &'a SummaryCell) {
        self.cell = Some(cell);
    }

    /// Bounds the memory for the conflicts of the elements that one write hides. The others count as dropped.
    pub fn list_hidden_within(&mut self, max_bytes: usize) {
        self.max_hidden_bytes = max_bytes;
    }

    /// The key to record with a request id. It is empty unless the namespace is a shard.
    fn key_of_shard<'k>(&self, namespace: NamespaceId, key: &'k [u8]) -> &'k [u8] {
        let is_shard = |cell: &SummaryCell| {
            cell.with(|it| it.namespaces.get(&namespace).is_some_and(|it| it.shard.is_some()))
        };
        if self.cell.is_some_and(is_shard) { key } else { &[] }
    }

    /// Also looks up request ids in the Raft log's table, for namespaces that have switched modes.
    pub fn use_log_ids(&mut self, log_ids: IdTable) {
        self.log_ids = Some(log_ids);
    }

    /// Continues from the previous batch's checkpoints.
    pub fn resume(&mut self, checkpoints: Checkpoints) {
        self.checkpoints = checkpoints;
    }

    /// Loads a namespace's state from before this batch. Call it before any operation on the namespace.
    pub fn with(&mut self, namespace: NamespaceId, state: impl FnOnce() -> EventualState) {
        let state = self.states.entry(namespace).or_insert_with(state);
        self.checkpoints.enter(namespace, state);
    }

    /// Preallocates for `writes` writes with `bytes` of keys and values in total.
    pub fn expect(&mut self, writes: usize, bytes: usize) {
        let writes = writes.min(EXPECTED_WRITES);
        // Each write has a log entry, a record and a response. The first two hold the key and value.
        self.batch.reserve(3 * writes, 2 * bytes + writes * ROWS_BYTES);
        self.fresh.reserve(writes);
        self.fresh_ids.reserve(writes);
        self.fresh_entries.reserve(writes);
        self.changes.reserve(writes);
    }

    /// The largest timestamp applied in this batch so far.
    pub fn largest(&self) -> Timestamp {
        self.largest
    }

    /// The state of a namespace in this batch.
    pub fn state(&self, namespace: NamespaceId) -> Option<&EventualState> {
        self.states.get(&namespace)
    }

    fn decode(&self, stored: Bytes) -> Result<Record, StorageError> {
        Record::decode(stored).map_err(|error| corrupt(self.region, "a record", error))
    }

    fn record(&self, global: &GlobalKey) -> Result<Option<Record>, StorageError> {
        if let Some(record) = self.fresh.get(global) {
            return Ok(record.clone());
        }
        let stored = self.view.get(Family::Data, global.as_bytes())?;
        stored.map(|stored| self.decode(stored)).transpose()
    }

    /// The records in a range of global keys that is not empty, by user key, with the changes of this batch.
    fn scan(&self, range: &KeyRange) -> Entries<'_, StorageError> {
        let stored = Box::new(sweep::stored(self.view, range));
        if rows::is_row(&range.start) && range.end.as_ref().is_some_and(|end| rows::is_row(end)) {
            let fresh = self.fresh_rows_in(range).map(|(key, row)| (key.user_key(), row.clone()));
            return txn::overlay(stored, fresh);
        }
        let fresh = self.fresh.iter().filter(|(key, _)| range.contains(key.as_bytes()));
        let fresh: BTreeMap<_, _> = fresh.map(|(key, it)| (key.user_key(), it.clone())).collect();
        txn::overlay(stored, fresh.into_iter())
    }

    /// The rows that this batch has changed in a range of rows.
    fn fresh_rows_in(
        &self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = (&GlobalKey, &Option<Record>)> + use<'_> {
        let bounds = range.start.clone()..range.end.clone().unwrap_or_default();
        self.fresh_rows.range::<Bytes, _>(bounds).map(|key| (key, &self.fresh[key]))
    }

    /// Marks a namespace's state as changed and returns it. `None` unless [`EventualApplier::with`] loaded it.
    fn change(&mut self, namespace: NamespaceId) -> Option<&mut EventualState> {
        self.touched.insert(namespace);
        self.states.get_mut(&namespace)
    }

    fn rotate_ids(&mut self, now: Timestamp, retention_ms: u64) {
        // Set this even without a rotation. A retry's batch is then not empty, so its response waits for a sync like
        // the original's.
        self.ids_changed = true;
        let region = layout::with_top_bit(self.region);
        let owned = || self.cell.map_or_else(|| Runs::except([]), SummaryCell::id_runs);
        self.ids.rotate_generation(&mut self.batch, (region, owned), now, retention_ms);
    }

    /// Merges two plain records of a key.
    fn merge_record(
        &mut self,
        (global, current): (GlobalKey, Option<Record>),
        key: &Bytes,
        incoming: Record,
        source: &Source<'_>,
    ) -> Result<(), StorageError> {
        let namespace = global.namespace();
        // Every write has seen the records from before the seal, even any beyond its fence.
        let last_seal = self.state(namespace).map(|state| state.last_seal);
        let unseen = current.as_ref().filter(|current| {
            Some(current.epoch) >= last_seal && !self.incoming_had_seen(current, &incoming, source)
        });
        let won = winner(current.as_ref(), &incoming);
        if unseen.is_some() || (current.is_some() && won != Winner::Incoming) {
            self.supersede(namespace, key, &incoming, source)?;
        }
        match (won, &current) {
            (Winner::Incoming, _) => {
                if let Some(current) = unseen {
                    self.conflict(namespace, key, current, &incoming, source.reason())?;
                }
                self.replace(global, current, Some(incoming));
            }
            // A sync may resend a write that was applied here. Its conflicts were checked when it was overwritten.
            (Winner::Current, Some(current)) if !self.was_applied(namespace, &incoming, source) => {
                self.arrived_late(namespace, key, &incoming, current, false)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Replaces a key's record, and updates the counts, digest and indexes.
    fn replace(&mut self, global: GlobalKey, old: Option<Record>, new: Option<Record>) {
        let (region, namespace) = (self.region, global.namespace());
        let key = &global.as_bytes()[PREFIX_BYTES..];
        self.touched.insert(namespace);
        let Some(state) = self.states.get_mut(&namespace) else {
            return;
        };
        let was_live = old.as_ref().is_some_and(|old| state.is_live(old));
        let kind = match &new {
            Some(new) if state.is_live(new) => Some((ChangeKind::Put, new)),
            Some(new) if was_live && new.tombstone => Some((ChangeKind::Delete, new)),
            // The new record had expired before it arrived.
            Some(new) if was_live => Some((ChangeKind::Expire, new)),
            _ => None,
        };
        if let Some((kind, record)) = kind.filter(|(_, record)| record.kind != RecordKind::Row) {
            let at = At::Eventual { dot: conflicts::dot(record), expired_ms: 0 };
            let change = Change::new(kind, key, record, state.last_seal, at);
            self.changes.push((namespace, change));
        }
        for (record, is_new) in [(&old, false), (&new, true)] {
            let Some(record) = record else { continue };
            let live = state.is_live(record);
            if live && is_new {
                state.count(key, record);
            } else if live {
                state.uncount(key, record);
            }
            let mut index = |row: Bytes, value: &[u8]| match is_new {
                true => self.batch.put(Family::Expiry, row, value),
                false => self.batch.delete(Family::Expiry, row),
            };
            if live {
                rows::index_rows(region, &global, record).for_each(|row| index(row, &[]));
            } else if let Some(row) = gc::dead_row(region, &global, record) {
                index(row, global.as_bytes());
            }
        }
        let deadline = new.as_ref().map(Record::deadline).unwrap_or_default();
        if old.as_ref().is_none_or(|old| old.deadline() != deadline) {
            self.note_date(&global, deadline);
        }
        if let Some(old) = &old {
            self.batch.note_replaced(Family::Data, old.size_bytes(key));
        }
        match &new {
            Some(new) => {
                self.batch.put_with(Family::Data, global.as_bytes(), |out| new.encode_into(out))
            }
            None => self.batch.delete(Family::Data, global.as_bytes()),
        }
        if rows::is_row(global.as_bytes()) {
            self.fresh_rows.insert(global.clone());
        }
        self.fresh.insert(global, new);
    }

    /// Ends the batch.
    pub fn finish(mut self) -> AppliedBatch {
        let touched = std::mem::take(&mut self.touched);
        self.states.retain(|namespace, _| touched.contains(namespace));
        for (namespace, state) in &mut self.states {
            if let Some(checkpoint) = self.checkpoints.of(*namespace) {
                state.checkpoint = Some(checkpoint.clone());
            }
            state.write_row(self.region, *namespace, &mut self.batch);
        }
        if self.ids_changed {
            let region = self.cell.map_or(self.region, |cell| RegionId(cell.descriptor().id));
            write_ids(&self.ids, region, &mut self.batch);
        }
        AppliedBatch {
            batch: self.batch,
            states: self.states,
            own_entries: self.own_entries,
            ids: self.ids,
            checkpoints: self.checkpoints,
            largest: self.largest,
            conflicts: self.conflicts_found,
            changes: self.changes,
            stale_dates: self.stale_dates,
        }
    }
}

impl EventualState {
    /// Adds a live record to the digest and the counts.
    fn count(&mut self, key: &[u8], record: &Record) {
        self.digest.add(key, record);
        self.keys += record.key_count();
        self.bytes += record.size_bytes(key);
        self.collections += u64::from(record.kind.is_collection());
    }

    /// The inverse of [`EventualState::count`].
    fn uncount(&mut self, key: &[u8], record: &Record) {
        self.digest.remove(key, record);
        self.keys = self.keys.saturating_sub(record.key_count());
        self.bytes = self.bytes.saturating_sub(record.size_bytes(key));
        self.collections = self.collections.saturating_sub(record.kind.is_collection().into());
    }

    /// Scales `log_bytes` after a truncation from `entries` entries, assuming that the rest are of average size.
    fn estimate_log(&mut self, entries: u64) {
        let remaining_share = self.log_entries() as f64 / entries.max(1) as f64;
        self.log_bytes = (self.log_bytes as f64 * remaining_share.min(1.0)) as u64;
    }

    /// Clears `partial` once the vector covers all synced records.
    fn clear_partial_if_covered(&mut self) {
        if !self.partial.is_empty() && self.vector.covers(&self.partial) {
            self.partial = VersionVector::new();
        }
    }
}

const REASON_OVERWRITTEN: &str = "a newer write that had not seen it won";
const REASON_ARRIVED_LATE: &str = "it arrived after a newer write that had not seen it";
const REASON_LOST_IN_SYNC: &str = "a newer write won, in a copy of a replica that lacked this one: whether its writer had seen it is not known";
const REASON_ENTRY_TRUNCATED: &str =
    "it arrived after a newer write whose log entry is gone: whether that had seen it is not known";
const REASON_INCREMENT: &str =
    "a concurrent write replaced or deleted the value that it incremented";
const REASON_INCREMENT_UNORDERED: &str = "another write replaced or deleted the value that it incremented: whether that had seen the increment is not known";

/// Whether a conflict is a store's total of increments. Unless it was quarantined, its reason is the only sign.
pub fn is_lost_increment(row: &rdb_proto::raft::ConflictRow) -> bool {
    row.is_increment
        || [REASON_INCREMENT, REASON_INCREMENT_UNORDERED].contains(&row.reason.as_str())
}

/// Adapts a reason to the loser. An increment is discarded even if it is newer than the winner.
fn reason_for(reason: &'static str, is_increment: bool) -> &'static str {
    match reason {
        _ if !is_increment => reason,
        REASON_OVERWRITTEN | REASON_ARRIVED_LATE => REASON_INCREMENT,
        _ => REASON_INCREMENT_UNORDERED,
    }
}

fn record_of(entry: &OriginEntry) -> Record {
    Record {
        tombstone: entry.deletion,
        kind: RecordKind::String,
        timestamp: Timestamp(entry.timestamp),
        origin_sequence: entry.sequence,
        epoch: Epoch(entry.epoch),
        revision: 0,
        create_revision: 0,
        expires_at_ms: entry.expires_at_ms,
        date_lead: entry.deadline().date_lead,
        value: entry.value.clone(),
        merge_state: Bytes::new(),
    }
}

/// The client's response to the write in `entry`.
fn response_to(entry: &OriginEntry) -> Applied {
    if !entry.response.is_empty() {
        return Applied::decode(entry.response.clone()).unwrap_or_default();
    }
    Applied {
        version: entry.timestamp,
        revision: 0,
        epoch: entry.epoch,
        existed: entry.existed,
        ..Applied::default()
    }
}
