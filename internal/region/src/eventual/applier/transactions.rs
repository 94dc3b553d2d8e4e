//! Evaluates a transaction on this replica, and turns its writes into entries that merge.
//!
//! A put or a delete becomes a plain entry. An increment, a change of expiry, or a write of elements carries the key's
//! [`MergeState`]. All entries of a transaction share one timestamp.
//!
//! Invariant: a transaction is one batch here, and each of its entries is merged in one batch on the other replicas. One
//! that is too large for that is rejected.

use super::EventualApplier;
use super::accepting::{KeyWrite, Moment, entry};
use super::joining::number_in;
use crate::apply::prefix_in_use;
use crate::eventual::conflicts::restored_by;
use crate::layout::row_of;
use crate::txn::{self, Commit, Entries, Failure, KEPT_BYTES, MAX_JOB_READ_BYTES, Records};
use crate::{layout, notices};
use bytes::Bytes;
use prost::Message;
use rdb_proto::kv::TxnOp;
use rdb_proto::kv::txn_op::Op;
use rdb_proto::raft::collection_write::Row;
use rdb_proto::raft::origin_entry::Element;
use rdb_proto::raft::write_op::Kind as OpKind;
use rdb_proto::raft::write_result::Applied;
use rdb_proto::raft::{CollectionWrite, CollectionWrites, Edit, OriginEntry, WriteOp};
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::collection::{Kind, PREFIX, is_index};
use rdb_types::deadlines::is_due;
use rdb_types::merge::{MergeState, Number, WriteId};
use rdb_types::{Deadline, GlobalKey, Mode, NamespaceId, Reason, Record, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// The largest origin log entry. A message between stores has space for it.
pub const MAX_ENTRY_BYTES: usize = 64 << 20;
/// The most rows of collections in a transaction. Each takes memory and time in its batch, however short it is.
const MAX_ROWS: usize = 600_000;

/// The most origin log entries that a write appends.
pub fn max_entries(op: &WriteOp) -> u64 {
    let of = |op: &Op| if matches!(op, Op::DeleteRange(_)) { txn::MAX_ITEMS as u64 } else { 1 };
    op.txn().map_or(1, |txn| {
        txn.ops().map(of).sum::<u64>().min((txn.ops().count() + txn::MAX_ITEMS) as u64)
    })
}

/// The live keys of a namespace, including the changes of this batch.
struct Current<'a> {
    applier: &'a EventualApplier<'a>,
    namespace: NamespaceId,
    moment: Moment,
    /// Whether versions are [`Record::change_tag`]s.
    compares_tags: bool,
}

impl Current<'_> {
    fn is_visible(&self, record: &Record) -> bool {
        record.kind != Kind::Row && self.moment.sees(record)
    }

    fn has_rows(&self) -> bool {
        self.applier.state(self.namespace).is_some_and(|state| state.has_merged)
    }

    /// The first merge state claims the prefix of the rows, so no key may have it.
    fn check_prefix(&self) -> Result<(), Failure> {
        if !self.has_rows() && self.scan(&KeyRange::prefix(PREFIX)).next().transpose()?.is_some() {
            return Err(prefix_in_use().into());
        }
        Ok(())
    }
}

impl Records for Current<'_> {
    type Error = Failure;

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Failure> {
        let stored = self.applier.record(&GlobalKey::new(self.namespace, key))?;
        let mut found = stored.filter(|record| self.is_visible(record));
        if let Some(record) = found.as_mut().filter(|_| self.compares_tags) {
            record.timestamp.0 = record.change_tag();
        }
        Ok(found)
    }

    fn scan(&self, range: &KeyRange) -> Entries<'_, Failure> {
        let range = layout::global_range(self.namespace, range);
        let ranges = layout::user_ranges(self.namespace, range, self.has_rows());
        let all = ranges.into_iter().flat_map(|range| self.applier.scan(&range));
        let all = all.map(|found| found.map_err(Failure::Storage));
        Box::new(all.filter(|found| !found.as_ref().is_ok_and(|(_, it)| !self.is_visible(it))))
    }
}

/// What a transaction does to a key other than overwriting it.
struct Update {
    /// The key afterwards, or `None` if it is an emptied collection.
    new: Option<Record>,
    edit: Edit,
    written: CollectionWrite,
    /// The earliest deadline of the fields that the job has found alive, or 0.
    valid_before_ms: u64,
}

/// The edits of the keys that these operations only increment or give an expiry.
fn edits_of(ops: &[TxnOp]) -> Vec<Edit> {
    let ops = || ops.iter().flat_map(|op| &op.op);
    let mut edits: BTreeMap<Bytes, Edit> = BTreeMap::new();
    for op in ops() {
        match op {
            Op::Increment(it) => edits.entry(it.key.clone()).or_default().increments = true,
            Op::SetExpiry(it) => edits.entry(it.key.clone()).or_default().sets_expiry = true,
            _ => {}
        }
    }
    for op in ops() {
        match op {
            Op::Put(it) => drop(edits.remove(&it.key)),
            Op::Append(it) => drop(edits.remove(&it.key)),
            Op::Delete(it) => drop(edits.remove(&it.key)),
            Op::DeleteRange(range) => {
                let (start, end) = range.bounds();
                let mut after = edits.split_off(&start);
                edits.append(&mut end.map(|end| after.split_off(&end)).unwrap_or_default());
            }
            _ => {}
        }
    }
    edits.into_iter().map(|(key, edit)| Edit { key, ..edit }).collect()
}

/// Rejects a write of elements to a key that holds another type. Unlike a compare that fails, a rejection does not use
/// up the request id.
fn check_type(records: &Current<'_>, write: &CollectionWrite) -> Result<(), Failure> {
    let kind = write.rows.first().and_then(|row| Kind::of_member(&row.subkey));
    match records.get(&write.key)? {
        Some(held) if Some(held.kind) != kind => Err(Error::wrong_type(held.kind).into()),
        _ => Ok(()),
    }
}

fn check_rows(collections: &[CollectionWrite]) -> Result<(), Failure> {
    let elements = collections.iter().flat_map(|it| &it.rows).filter(|it| !is_index(&it.subkey));
    let has_index_row =
        |row: &Row| row.expires_at_ms != 0 || Kind::of_member(&row.subkey) == Some(Kind::SortedSet);
    if elements.map(|row| 1 + usize::from(has_index_row(row))).sum::<usize>() <= MAX_ROWS {
        return Ok(());
    }
    let what = "elements, where a sorted set's member and a field with an expiry count twice";
    Err(too_large(MAX_ROWS, what))
}

fn too_large(limit: usize, what: &str) -> Failure {
    let text = format!(
        "a write to an eventual namespace may change {limit} {what}: divide the work among several commands"
    );
    Error::invalid("write", text).with("limit", limit).into()
}

fn needs_strong() -> Failure {
    let hint = "switch the namespace to strong";
    let text = format!("lists and streams are read-only in an eventual namespace: {hint}");
    Error::new(Reason::WrongMode, text).with("mode", Mode::Eventual).with("hint", hint).into()
}

impl EventualApplier<'_> {
    /// Evaluates a write of the kind `Txn` or `Collections`.
    pub(super) fn plan_txn(
        &self,
        op: &WriteOp,
        moment: Moment,
    ) -> Result<(Applied, Vec<KeyWrite>), Failure> {
        let malformed = || Error::invalid("txn", "the transaction is malformed");
        let (namespace, is_job) = (NamespaceId(op.namespace_id), op.kind() == OpKind::Collections);
        let mut request = op.txn().ok_or_else(malformed)?;
        let (epoch, timestamp) = (moment.epoch, moment.timestamp.next());
        let commit = Commit {
            timestamp: timestamp.max(moment.time),
            revision: 0,
            epoch,
            default_ttl_ms: op.ttl_ms,
            max_value_bytes: op.max_value_bytes,
            max_read_bytes: is_job.then_some(MAX_JOB_READ_BYTES),
            date_lead_ms: op.date_lead_ms,
        };
        let records = Current { applier: self, namespace, moment, compares_tags: is_job };
        let CollectionWrites {
            writes: collections,
            mut edits,
            listings,
            notices,
            valid_before_ms,
            pin_ms,
            dates,
            ..
        } = op.collection_writes().ok_or_else(malformed)?;
        check_rows(&collections)?;
        // A restored element gives its expiry only to a collection that it creates.
        if restored_by(&op.request_id).is_some()
            && !collections.is_empty()
            && records.get(&op.key)?.is_some()
        {
            request.success.retain(|it| !matches!(it.op, Some(Op::SetExpiry(_))));
        }
        // A job that keeps missing deadlines applies as of its snapshot, like a concurrent write of another store.
        let is_valid = pin_ms > 0 || !is_due(valid_before_ms, moment.time.unix_ms());
        let (mut response, mut writes) = match is_valid && txn::listings_hold(&records, &listings)?
        {
            true => txn::evaluate(&records, &request, commit)?,
            false => Default::default(),
        };
        txn::mark_dates(&mut writes, &dates);
        if !is_job {
            edits = edits_of(if response.succeeded { &request.success } else { &request.failure });
        }
        if restored_by(&op.request_id).is_some() {
            collections.iter().try_for_each(|write| check_type(&records, write))?;
        }
        let mut collections: BTreeMap<_, _> =
            collections.into_iter().map(|it| (it.key.clone(), it)).collect();
        let mut edits: BTreeMap<_, _> = edits.into_iter().map(|it| (it.key.clone(), it)).collect();

        let mut notices = notices::of_txn(op, &request, response.succeeded, notices);
        let (mut planned, mut old_bytes) = (Vec::with_capacity(writes.len()), 0);
        for (sequence, (key, new)) in (self.next_sequence(namespace)..).zip(writes) {
            let (global, write) =
                (GlobalKey::new(namespace, &key), WriteId { timestamp, sequence });
            let (written, edit) = (collections.remove(&key), edits.remove(&key));
            let is_update = match &new {
                Some(_) => written.is_some() || edit.is_some(),
                None => written.as_ref().is_some_and(|it| it.is_emptied && !it.is_header()),
            };
            let (current, mut entry) = (self.record(&global)?, entry(key, write, epoch));
            let before = self.state_before(&global, current.as_ref(), moment);
            entry.notice = notices::take(&mut notices, &entry.key, before, new.is_some());
            if is_update {
                let (edit, written) = (edit.unwrap_or_default(), written.unwrap_or_default());
                let update = Update { new, edit, written, valid_before_ms };
                self.plan_update((&global, current.as_ref()), update, moment, &mut entry)?;
            } else if let Some(new) = new {
                let deadline = new.deadline().after(moment.ttl_start_ms);
                (entry.expires_at_ms, entry.date_lead_ms) =
                    (deadline.at_ms, deadline.date_lead_ms());
                entry.value = new.value;
            } else {
                entry.deletion = true;
            }
            old_bytes += current.as_ref().map_or(0, |it| it.value.len());
            planned.push((global, (old_bytes <= KEPT_BYTES).then_some(current), entry));
        }
        if planned.iter().any(|(.., entry)| !entry.merge_state.is_empty()) {
            records.check_prefix()?;
        }
        response.version = if planned.is_empty() { 0 } else { timestamp.0 };
        let (version, txn) = (response.version, response.encode_to_vec().into());
        Ok((Applied { version, epoch: epoch.0, txn, ..Applied::default() }, planned))
    }

    /// Fails if the namespace cannot have merge states.
    pub(super) fn check_prefix(
        &self,
        namespace: NamespaceId,
        moment: Moment,
    ) -> Result<(), Failure> {
        Current { applier: self, namespace, moment, compares_tags: true }.check_prefix()
    }

    /// Plans the eviction of a key, unless it has changed. Unlike a delete, it hides nothing that is newer than the evicted
    /// value. A concurrent put therefore survives, which a volatile policy may have no right to remove.
    pub(super) fn plan_eviction(
        &self,
        op: &WriteOp,
        moment: Moment,
    ) -> Result<(Applied, Vec<KeyWrite>), Failure> {
        let namespace = NamespaceId(op.namespace_id);
        let global = GlobalKey::new(namespace, &op.key);
        let (current, applied) =
            (self.record(&global)?, Applied { epoch: moment.epoch.0, ..Applied::default() });
        if !current
            .as_ref()
            .is_some_and(|it| !it.tombstone && it.change_tag() == op.expected_version)
        {
            return Ok((applied, Vec::new()));
        }
        self.check_prefix(namespace, moment)?;
        let write =
            WriteId { timestamp: moment.timestamp, sequence: self.next_sequence(namespace) };
        let mut state = self.merge_state_of(namespace, current.as_ref())?;
        state.evict(write);
        let entry = OriginEntry {
            merge_state: state.encode(None),
            is_eviction: true,
            ..entry(op.key.clone(), write, moment.epoch)
        };
        let applied = Applied { version: entry.timestamp, existed: true, swapped: true, ..applied };
        Ok((applied, vec![(global, Some(current), entry)]))
    }

    /// Fills in the entry's merge state and elements.
    fn plan_update(
        &self,
        (global, current): (&GlobalKey, Option<&Record>),
        Update { new, edit, written, valid_before_ms }: Update,
        moment: Moment,
        entry: &mut OriginEntry,
    ) -> Result<(), Failure> {
        let write = WriteId { timestamp: moment.timestamp.next(), sequence: entry.sequence };
        let is_live = current.is_some_and(|record| moment.sees(record));
        let mut state = self.state_to_update(global.namespace(), current, moment)?;
        // A collection that fills a missing key is marked as emptied, so that it merges with those of other stores.
        if written.is_new && !written.is_emptied {
            state.assign(WriteId { timestamp: moment.timestamp, ..write }, None, Deadline::NEVER);
        }
        state.note(write);
        if let Some(new) = new {
            if edit.sets_expiry || written.is_new || !is_live {
                state.set_expiry(write, new.deadline().after(moment.ttl_start_ms));
            }
            if edit.increments && !written.is_header() {
                state.increment(write, Number::Text, new.value);
                state.add(write, Kind::String);
            }
        }
        if !written.discarded.is_empty() {
            return Err(needs_strong());
        }
        let incremented: BTreeSet<_> = edit.incremented.into_iter().collect();
        let with_deadline = BTreeSet::from_iter(edit.with_deadline);
        for row in written.rows.into_iter().filter(|it| !is_index(&it.subkey)) {
            let kind = Kind::of_member(&row.subkey).ok_or_else(needs_strong)?;
            let deadline = row.deadline();
            let mut element = Element {
                subkey: row.subkey,
                value: row.value,
                expires_at_ms: row.expires_at_ms,
                date_lead_ms: row.date_lead_ms,
                ..Element::default()
            };
            let mut adds = element.value.is_some();
            if let Some(result) = element.value.take_if(|_| incremented.contains(&element.subkey)) {
                let stored = self.record(&row_of(global, &element.subkey))?;
                let mut edited = self.merge_state_of(global.namespace(), stored.as_ref())?;
                edited.clear(state.hidden_through());
                // The job has found the field to be due, and starts from 0.
                if let Some(due) =
                    stored.filter(|it| is_due(it.expires_at_ms, valid_before_ms.wrapping_sub(1)))
                {
                    edited.clear(due.timestamp);
                }
                // A field that only gets a deadline need not be a number.
                let number = number_in(&element.subkey);
                adds = kind != Kind::Hash || edited.value(number).as_ref() != Some(&result);
                if adds {
                    edited.increment(write, number, result);
                }
                if with_deadline.contains(&element.subkey) || edited.element_deadline() != deadline
                {
                    state.deadline_set_at = write.timestamp;
                    edited.set_expiry(write, deadline);
                }
                if edited.newest != write {
                    continue;
                }
                element.merge_state = edited.encode(None);
            }
            if adds {
                state.add(write, kind);
            }
            entry.elements.push(element);
        }
        entry.merge_state = state.encode(None);
        match entry.encoded_len() {
            ..=MAX_ENTRY_BYTES => Ok(()),
            _ => Err(too_large(MAX_ENTRY_BYTES, "bytes of one key")),
        }
    }

    /// The state that a local write builds on. Everything that this store sees as gone is cleared in it, so that the
    /// write's new expiry cannot bring it back on another replica.
    pub(super) fn state_to_update(
        &self,
        namespace: NamespaceId,
        current: Option<&Record>,
        moment: Moment,
    ) -> Result<MergeState, Failure> {
        let mut state = self.merge_state_of(namespace, current)?;
        let collected = self.state(namespace).map_or(Timestamp::ZERO, |it| it.collected_through);
        // A sync has delivered elements before their header. Other replicas may still hold an earlier value's expiry.
        if state.collection().is_some() && state.expiry_timestamp == Timestamp::ZERO {
            state.expiry_timestamp = Timestamp(collected.0.saturating_add(1));
        }
        match current {
            None => state.clear(collected),
            // Fields that are due are removed one by one, even if the hash has no others.
            Some(record) if is_due(record.expires_at_ms, moment.time.unix_ms()) => {
                state.clear_expired(moment.timestamp)
            }
            Some(_) if state.collection().is_some() => state.clear(state.visible_above()),
            Some(_) => {}
        }
        state.detach_expiry();
        Ok(state)
    }
}
