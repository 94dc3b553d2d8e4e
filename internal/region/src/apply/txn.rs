//! Applies a transaction that [`crate::txn`] has evaluated.
//!
//! Invariant: its changes are adjacent in the history and share one revision and one version.

use super::collections::{self, Collections};
use super::{Applier, ChangeKind, unknown_to_this_build};
use crate::deferred::is_committed;
use crate::layout;
use crate::notices::{self, Before};
use crate::txn::{self, Commit, Entries, Failure, KEPT_BYTES, MAX_JOB_READ_BYTES, Records, Writes};
use prost::Message;
use rdb_proto::kv::{TxnRequest, TxnResponse};
use rdb_proto::raft::{CollectionWrites, Listing, WriteOp, write_result::Applied};
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::{KeyRange, StorageError};
use rdb_types::collection::{Kind, PREFIX};
use rdb_types::{Epoch, GlobalKey, NamespaceId, Reason, Record, Timestamp};

/// The results of a log entry travel in one message between stores, so its large ones share this budget.
const ENTRY_RESULT_BYTES: usize = 8 << 20;
const SMALL_RESULT_BYTES: usize = 64;

/// A namespace's records, including the changes of earlier entries in the batch.
struct Current<'a> {
    applier: &'a Applier<'a>,
    namespace: NamespaceId,
    time: Timestamp,
}

impl Current<'_> {
    fn evaluate(
        &self,
        request: &TxnRequest,
        (collections, listings, is_void): (&Collections, &[Listing], bool),
        commit: Commit,
    ) -> Result<(TxnResponse, Writes), Failure> {
        let mut uploaded = collections.values().filter(|it| it.uploaded_chunks > 0);
        if uploaded.any(|it| self.applier.upload_of(self.namespace, it).is_none())
            || is_void
            || !txn::listings_hold(self, listings)?
        {
            return Ok(Default::default());
        }
        let (response, mut writes) = txn::evaluate(self, request, commit)?;
        let had_rows = self.applier.has_rows(self.namespace);
        if !had_rows && (collections.is_empty() || writes.is_empty()) {
            return Ok((response, writes));
        }
        if !had_rows {
            self.applier.admit_first_collection(self)?;
        }
        if writes.keys().any(|key| key.starts_with(PREFIX)) {
            return Err(collections::reserved_key().into());
        }
        collections::complete_headers(self, &mut writes, collections, commit.timestamp)?;
        Ok((response, writes))
    }

    fn is_live(&self, record: &Record) -> bool {
        let state = self.applier.state.namespaces.get(&self.namespace);
        state.is_none_or(|state| state.counts(record))
            && record.kind != Kind::Row
            && !record.is_expired(self.time)
    }
}

impl Records for Current<'_> {
    type Error = Failure;

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Failure> {
        let stored = self.applier.current_record(&GlobalKey::new(self.namespace, key));
        Ok(stored.map_err(Failure::Storage)?.filter(|record| self.is_live(record)))
    }

    fn scan(&self, range: &KeyRange) -> Entries<'_, Failure> {
        let range = layout::global_range(self.namespace, range);
        let ranges =
            layout::user_ranges(self.namespace, range, self.applier.has_rows(self.namespace));
        let all = ranges.into_iter().flat_map(|range| self.applier.scan(&range));
        let all = all.map(|row| row.map_err(Failure::Storage));
        Box::new(all.filter(|row| row.as_ref().map_or(true, |(_, record)| self.is_live(record))))
    }
}

impl Applier<'_> {
    pub(super) fn txn(
        &mut self,
        op: &WriteOp,
        (timestamp, time): (Timestamp, Timestamp),
    ) -> Result<Result<Applied, Error>, StorageError> {
        let request = op.txn().ok_or_else(|| unknown_to_this_build("transaction"))?;
        let CollectionWrites {
            writes: collections,
            listings,
            notices,
            valid_before_ms,
            pin_ms,
            timed_keys,
            predecessors,
            dates,
            ..
        } = op.collection_writes().ok_or_else(|| unknown_to_this_build("write of collections"))?;
        let mut collections: Collections =
            collections.into_iter().map(|it| (it.key.clone(), it)).collect();
        let namespace = NamespaceId(op.namespace_id);
        let commit = Commit {
            timestamp,
            revision: self.state.revision + 1,
            epoch: Epoch(op.epoch),
            default_ttl_ms: op.ttl_ms,
            max_value_bytes: op.max_value_bytes,
            max_read_bytes: op.reads_more.then_some(MAX_JOB_READ_BYTES),
            date_lead_ms: op.date_lead_ms,
        };
        let is_late = valid_before_ms != 0
            && valid_before_ms <= self.field_time_ms(namespace, &timed_keys, time.unix_ms());
        let is_void = is_late || !self.predecessors_hold(namespace, &predecessors)?;
        let current = Current { applier: self, namespace, time };
        let (mut response, mut writes) =
            match current.evaluate(&request, (&collections, &listings, is_void), commit) {
                Ok(evaluated) => evaluated,
                Err(Failure::Rejected(error)) => return Ok(Err(error)),
                Err(Failure::Storage(error)) => return Err(error),
            };
        txn::mark_dates(&mut writes, &dates);
        if let Err(error) = self.reserve_result(response.encoded_len()) {
            return Ok(Err(error.outcome(Outcome::NotApplied)));
        }
        if pin_ms > 0 {
            self.set_pins(
                namespace,
                &timed_keys,
                time.unix_ms(),
                if response.succeeded { 0 } else { pin_ms },
            );
        }
        if !response.succeeded {
            self.drop_deferred(namespace, |it| {
                !is_committed(it)
                    && collections.get(&it.key).is_some_and(|written| written.upload_id == it.id)
            });
        }
        let mut notices = notices::of_txn(op, &request, response.succeeded, notices);
        let (mut rows, mut old_bytes) = (Vec::with_capacity(writes.len()), 0);
        for (key, new) in writes {
            let global = GlobalKey::new(namespace, &key);
            let old = self.record(&global)?;
            let expired = old.as_ref().filter(|old| old.is_expired(time));
            let before =
                Before::new(old.is_some() && new.is_some(), old.is_some() && expired.is_none());
            let notice = notices::take(&mut notices, &key, before, new.is_some());
            let is_visible = new.is_some()
                || before == Before::Live
                || notice.as_ref().is_some_and(|it| it.is_transient);
            if let Some(expired) = expired.filter(|_| new.is_none()) {
                self.changed(ChangeKind::Expire, &global, expired);
            }
            self.rewritten.add(op, new.as_ref().map_or(0, |new| new.value.len()));
            old_bytes += old.as_ref().map_or(0, |old| old.value.len());
            rows.push((global, (old_bytes <= KEPT_BYTES).then_some(old), new, notice, is_visible));
        }
        if rows.iter().any(|(.., is_visible)| *is_visible) {
            self.state.revision = commit.revision;
            self.state.last_timestamp = timestamp;
            response.version = timestamp.0;
        }
        let deletion = Record { tombstone: true, timestamp, ..Record::default() };
        for (global, old, new, notice, is_visible) in rows {
            match &new {
                Some(record) => self.changed(ChangeKind::Put, &global, record),
                None if is_visible => self.changed(ChangeKind::Delete, &global, &deletion),
                None => {}
            }
            self.describe_change(notice.filter(|_| is_visible));
            let old = old.map_or_else(|| self.record(&global), Ok)?;
            let written = collections.remove(&global.user_key()).unwrap_or_default();
            self.replace_with_rows(&global, (old, new), written, commit)?;
        }
        Ok(Ok(Applied {
            version: response.version,
            revision: self.state.revision,
            epoch: op.epoch,
            txn: response.encode_to_vec().into(),
            ..Applied::default()
        }))
    }

    /// Counts a result against the budget of the current entry.
    pub(super) fn reserve_result(&mut self, bytes: usize) -> Result<(), Error> {
        if bytes <= SMALL_RESULT_BYTES {
            return Ok(());
        }
        if self.result_bytes + bytes > ENTRY_RESULT_BYTES {
            let text = "too many transactions with large results arrived at once; try again";
            return Err(Error::new(Reason::Overloaded, text).with("limit", ENTRY_RESULT_BYTES));
        }
        self.result_bytes += bytes;
        Ok(())
    }
}
