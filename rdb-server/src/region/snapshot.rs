//! A range of a namespace at one moment, for reading several keys and evaluating read-only transactions.

mod copying;
mod indexed;
mod rows;

use super::scan::Part;
use super::write::check_reserved;
use crate::peer::corruption::ReadKind;
use bytes::Bytes;
use rdb_proto::kv::{self, Receipt};
use rdb_proto::raft::WriteOp;
use rdb_region::eventual::EventualState;
use rdb_region::eventual::live_keys::live_keys;
use rdb_region::history::Begin;
use rdb_region::history::ring::Keys;
use rdb_region::layout::{global_range, user_ranges};
use rdb_region::sharding::{Bounds, overlap};
use rdb_region::state;
use rdb_region::txn::{self, Commit, Entries, Records};
use rdb_request::read_budget::ReadBudget;
use rdb_runtime::error::Error;
use rdb_storage::{Family, KeyRange, View};
use rdb_types::collection::Kind;
use rdb_types::{GlobalKey, Mode, NamespaceId, Record, deadlines};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// An immutable view of a range of a namespace.
pub(crate) struct Snapshot {
    namespace: NamespaceId,
    view: Arc<dyn View>,
    part: Part,
    budget: ReadBudget,
    /// See [`rdb_region::row_index::RowIndexes::generation`].
    index_generation: Option<u64>,
    /// The deleted and expired records that scans have passed.
    dead_records: AtomicU64,
}

impl AsRef<ReadBudget> for Snapshot {
    fn as_ref(&self) -> &ReadBudget {
        &self.budget
    }
}

/// The state of a key on this replica, from which later changes can be detected.
pub(crate) type KeyMark = rdb_proto::raft::job::Mark;

impl Snapshot {
    /// Takes a snapshot of a part.
    pub(crate) fn take(namespace: NamespaceId, mut part: Part) -> Result<Snapshot, Error> {
        let index_generation = part.peer.row_indexes().generation();
        Ok(Snapshot { index_generation, ..Snapshot::of(namespace, part.take_view()?, part) })
    }

    fn of(namespace: NamespaceId, view: Arc<dyn View>, part: Part) -> Snapshot {
        let (budget, dead_records) = Default::default();
        Snapshot { namespace, view, part, budget, index_generation: None, dead_records }
    }

    /// The receipt of a read.
    pub(crate) fn receipt(&self) -> Receipt {
        let part = &self.part;
        let session = match part.receipt.mode() {
            kv::Mode::Strong => part.token.clone().at_revision(part.revision).encode(),
            _ => part.token.encode(),
        };
        Receipt { revision: part.revision, session, ..part.receipt.clone() }
    }

    /// The keys that the shard owns.
    pub(crate) fn bounds(&self) -> &Bounds {
        &self.part.bounds
    }

    /// Makes the keys before the shard's start readable, and returns their range.
    pub(crate) fn reveal_strays(&mut self) -> KeyRange {
        KeyRange::new(Bytes::new(), std::mem::take(&mut self.part.bounds.start))
    }

    /// Whether the namespace may have a collection.
    pub(crate) fn has_collections(&self) -> Result<bool, Error> {
        let count =
            state::collections(self.part.peer.descriptor(), self.namespace, self.view.as_ref());
        Ok(self.part.peer.corruption().check(ReadKind::Record, count)? > 0)
    }

    /// Evaluates a transaction that writes nothing.
    pub(crate) fn evaluate(&self, request: &kv::TxnRequest) -> Result<kv::TxnResponse, Error> {
        self.bounds().check_txn(request)?;
        let (response, _) = txn::evaluate(self, request, Commit::default())?;
        Ok(kv::TxnResponse { receipt: Some(self.receipt()), ..response })
    }

    /// Whether the namespace is strong.
    pub(crate) fn is_strong(&self) -> bool {
        self.part.receipt.mode() == kv::Mode::Strong
    }

    /// Whether it was taken of a strong namespace without a barrier.
    pub(crate) fn may_lag(&self) -> bool {
        self.is_strong() && self.part.receipt.staleness_bound_ms > 0
    }

    /// The namespace's epoch.
    pub(crate) fn epoch(&self) -> u64 {
        self.part.receipt.epoch
    }

    /// The Unix time that decides whether a key's fields have expired.
    pub(crate) fn time_ms(&self, key: &[u8]) -> u64 {
        let part = &self.part;
        let now_ms = part.now.unix_ms();
        rdb_region::deferred::pinned_ms(&part.deferred, key, now_ms).unwrap_or(now_ms)
    }

    /// Checks what the region will check about the key of a put or delete.
    pub(crate) fn check_write(&self, op: &WriteOp) -> Result<(), Error> {
        check_reserved(op, self.part.has_rows, |key| Ok(self.get(key)?.is_some()))
    }

    /// The number of keys. In a strong namespace, it includes expired ones that are about to be removed.
    pub(crate) fn count(&self) -> Result<u64, Error> {
        let (peer, view) = (&self.part.peer, self.view.as_ref());
        let count = match self.is_strong() {
            true => state::namespace_row(peer.id(), self.namespace, view).map(|row| row.keys),
            false => live_keys(view, peer.home(), self.namespace, self.part.now),
        };
        peer.corruption().check(ReadKind::Scan, count)
    }

    /// A live record, which may be the row of a collection.
    fn get_stored(&self, key: &[u8]) -> Result<Option<Record>, Error> {
        match self.read_row(key)? {
            Some(stored) => self.part.decode_live(ReadKind::Record, stored),
            None => Ok(None),
        }
    }

    fn read_row(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let stored = self.view.get(Family::Data, GlobalKey::new(self.namespace, key).as_bytes());
        let stored = self.part.peer.corruption().check(ReadKind::Record, stored)?;
        self.budget.spend(stored.as_ref().map_or(0, Bytes::len)).map(|()| stored)
    }

    /// The live records of a range, including the rows of collections.
    fn scan_stored(&self, range: &KeyRange, is_reverse: bool) -> Entries<'_, Error> {
        self.scan_global(&global_range(self.namespace, range), is_reverse)
    }

    fn scan_global(&self, range: &KeyRange, is_reverse: bool) -> Entries<'_, Error> {
        if let Err(error) = self.budget.spend(0) {
            return Box::new(std::iter::once(Err(error)));
        }
        // A caller that skips rows would skip the error too.
        let rows = self
            .view
            .scan(Family::Data, range, is_reverse)
            .take_while(|_| !self.budget.is_exceeded());
        Box::new(rows.filter_map(|row| {
            let entry =
                self.part.peer.corruption().check(ReadKind::Scan, row).and_then(|(key, value)| {
                    self.budget.spend(key.len() + value.len())?;
                    let key =
                        GlobalKey::from_bytes(key).map_or_else(Bytes::new, |key| key.user_key());
                    let record = self.part.decode_live(ReadKind::Scan, value)?;
                    if record.is_none() {
                        self.dead_records.fetch_add(1, Relaxed);
                    }
                    Ok(record.map(|record| (key, record)))
                });
            entry.transpose()
        }))
    }

    /// The recorded result of a Redis job, if it has been applied by now.
    pub(crate) fn job_result(&self, id: &Bytes) -> Result<Option<Bytes>, Error> {
        let write = rdb_region::request_ids::job_write(self.namespace, id);
        Ok(self.part.peer.logged_response(&write)?.map(|applied| applied.txn))
    }

    /// Whether a write with this request id was applied in an earlier eventual period.
    pub(crate) fn was_applied_while_eventual(&self, id: &[u8]) -> Result<bool, Error> {
        let past = self.part.peer.eventual().past_responses(self.namespace)?;
        past.map_or(Ok(false), |past| past.contains(id))
    }

    /// The state that belongs to this view. The replica publishes its own only after a batch has become visible.
    fn eventual_state(&self) -> Result<EventualState, Error> {
        let part = &self.part;
        let state = EventualState::load(part.peer.home(), self.namespace, self.view.as_ref());
        part.peer.corruption().check(ReadKind::Record, state)
    }

    pub(crate) fn mark(&self, key: &[u8]) -> Result<KeyMark, Error> {
        let part = &self.part;
        let (revision, version) = if self.is_strong() {
            (part.revision, self.get(key)?.map_or(0, |record| record.timestamp.0))
        } else {
            let stored = self.read_row(key)?;
            let record = stored.map(|stored| part.decode(ReadKind::Record, stored)).transpose()?;
            let tag = |it: Record| (it.change_tag() << 1) | u64::from(part.is_live(&it));
            (self.eventual_state()?.last_timestamp.0, record.map_or(0, tag))
        };
        let (epoch, deadline_ms) = (part.receipt.epoch, self.next_deadline_ms(key)?);
        Ok(KeyMark { namespace_id: self.namespace.0, epoch, revision, version, deadline_ms })
    }

    /// When the next visible field of a hash expires, or 0. That changes no version until the field is removed.
    fn next_deadline_ms(&self, key: &[u8]) -> Result<u64, Error> {
        let all = self.get(key)?.map(|it| it.deadlines()).filter(|it| it.count > 0);
        let Some(all) = all else { return Ok(0) };
        let start = deadlines::subkey(all.first_ms.max(self.time_ms(key) + 1), &[]);
        let range = KeyRange::new(start, deadlines::subkey(u64::MAX, &[]));
        let next = self.rows(key, &range, false).next().transpose()?;
        Ok(next.and_then(|(subkey, _)| deadlines::parse_subkey(&subkey)).map_or(0, |it| it.0))
    }

    /// Whether a key has changed since it was marked, or may have.
    pub(crate) fn has_changed(&self, key: &Bytes, before: KeyMark) -> Result<bool, Error> {
        let now = self.mark(key)?;
        if (now.namespace_id, now.epoch) != (before.namespace_id, before.epoch)
            || deadlines::is_due(before.deadline_ms, self.time_ms(key))
        {
            return Ok(true);
        }
        // A tombstone has a version too, whose lowest bit is 0, but only until it is garbage-collected.
        if now.version == 0 && !self.is_strong() {
            let state = self.eventual_state()?;
            return Ok(before.version & 1 == 1 || state.collected_through.0 > before.revision);
        }
        if now.version != 0 || before.version != 0 {
            return Ok(now.version != before.version);
        }
        // Only the history shows that a missing key was created and deleted again.
        let history = self.part.peer.cell().history();
        let Ok(mut cursor) =
            history.watch(self.namespace, Mode::Strong, Begin::AfterRevision(before.revision))
        else {
            return Ok(true);
        };
        loop {
            match history.read_changes(self.namespace, &mut cursor, &Keys::One(key.clone())) {
                Ok(batch)
                    if batch.changes.iter().any(|it| it.kind == rdb_region::change::Kind::Put) =>
                {
                    return Ok(true);
                }
                // A batch examines many changes, and costs about as much as a large row.
                Ok(batch) if batch.more => self.budget.spend(4 << 10)?,
                Ok(_) => return Ok(false),
                Err(_) => return Ok(true),
            }
        }
    }
}

impl Part {
    fn decode(&self, kind: ReadKind, stored: Bytes) -> Result<Record, Error> {
        Record::decode(stored).map_err(|error| self.peer.corruption().record(kind, &error))
    }

    /// A writer needs the rows of fields that are due.
    fn is_live(&self, record: &Record) -> bool {
        !record.tombstone && (record.kind == Kind::Row || !record.is_expired(self.now))
    }

    fn decode_live(&self, kind: ReadKind, stored: Bytes) -> Result<Option<Record>, Error> {
        let live = Some(self.decode(kind, stored)?).filter(|record| self.is_live(record));
        Ok(live.map(|record| record.with_clock_lead(|| self.peer.clock_lead())))
    }
}

impl Records for Snapshot {
    type Error = Error;

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Error> {
        Ok(self.get_stored(key)?.filter(|record| record.kind != Kind::Row))
    }

    fn scan(&self, range: &KeyRange) -> Entries<'_, Error> {
        let range = overlap(range, &KeyRange::from(self.bounds().start.clone()));
        if range.is_empty() {
            return Box::new(std::iter::empty());
        }
        let has_rows = self.part.has_rows;
        let ranges = user_ranges(self.namespace, global_range(self.namespace, &range), has_rows);
        let all = ranges.into_iter().flat_map(|range| self.scan_global(&range, false));
        Box::new(all.filter(|found| !found.as_ref().is_ok_and(|(_, it)| it.kind == Kind::Row)))
    }
}
