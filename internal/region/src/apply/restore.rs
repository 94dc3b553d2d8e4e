//! A [load](crate::meta::loads) within one region: it fills a hidden namespace, and then closes that and its target.
//!
//! Records arrive as ordinary puts that carry the load's id. So do the headers and rows of collections, in any order.
//!
//! Releases up to 0.5.0 restored in place, and first cleared what an unfinished restore had left. Their logs still have those entries.
//!
//! # Invariants
//!
//! - A load's puts are applied only between its beginning and the closing of its namespace.
//! - A write that was routed before a namespace closed is not applied afterwards, because closing ends the epoch.

use super::{Applier, done, refuse};
use crate::change::Kind as ChangeKind;
use crate::layout;
use crate::meta::loads::{replaced, superseded};
use crate::state::{NamespaceState, RegionState};
use bytes::Bytes;
use rdb_proto::raft::command_outcome::Outcome as Answer;
use rdb_proto::raft::restore_row::Phase;
use rdb_proto::raft::write_result::Applied;
use rdb_proto::raft::{
    BeginRestore, CloseNamespace, FinishRestore, NamespaceRow, RestoreRow, WriteOp,
};
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::{Family, KeyRange, StorageError};
use rdb_types::collection::{Header, Kind, parse_row_key, row_key};
use rdb_types::deadlines::parse_subkey;
use rdb_types::{Deadline, Epoch, GlobalKey, Mode, NamespaceId, Reason, Record, Timestamp};

/// One entry clears at most this many records, or about this many bytes.
const CLEARED_RECORDS: usize = 4096;
const CLEARED_BYTES: usize = 8 << 20;

/// The timestamp of a restored row. It is above the `cleared_at` of a restored header, and below that header's own
/// timestamp, which a sweep takes as its cutoff.
const ROW_TIMESTAMP: Timestamp = Timestamp(1);

/// Checks that a write of this load, or of a client if `restore_id` is 0, may be applied.
///
/// # Errors
/// The load has ended, or a restore in place has not.
pub fn admit(state: &NamespaceState, restore_id: u64) -> Result<(), Error> {
    match &state.restore {
        Some(restore) if restore_id == 0 && state.is_restoring() && !restore.is_hidden => {
            Err(being_restored())
        }
        _ if restore_id == 0 => Ok(()),
        Some(restore) if restore.id == restore_id && restore.phase() == Phase::Loading => Ok(()),
        _ => Err(superseded()),
    }
}

/// Checks that the region serves the namespace that `row` stands for.
///
/// # Errors
/// `Kind::Replaced`: the row or this replica is from before a load's end.
pub fn check_row(state: &NamespaceState, row: &NamespaceRow) -> Result<(), Error> {
    admit(state, 0)?;
    let is_open = state.generation <= row.generation && (!state.is_restoring() || row.is_hidden());
    if is_open { Ok(()) } else { Err(replaced(&row.name)) }
}

/// Stops serving the rows of earlier generations, and ends the epoch. A repeated command changes nothing.
///
/// # Errors
/// The namespace is eventual, so closing it here would not stop its other replicas.
pub fn close(region: &mut RegionState, command: &CloseNamespace) -> Result<(), Error> {
    let (index, min) = (region.applied.map_or(0, |id| id.index), command.min.unwrap_or_default());
    let state = region.namespaces.get_mut(&NamespaceId(command.namespace_id));
    // A shard that has closed for a merge has reported its generation.
    let Some(state) = state.filter(|it| it.generation < command.generation && it.closed.is_none())
    else {
        return Ok(());
    };
    if state.mode != Mode::Strong {
        let text = "the namespace has become eventual again";
        return Err(Error::new(Reason::WrongMode, text).outcome(Outcome::NotApplied));
    }
    state.generation = command.generation;
    state.epoch = Epoch(min.epoch.max(state.epoch.0 + 1));
    // No history contains this change, so earlier positions of watches are invalid.
    state.changed = Some((index, 1));
    if let Some(restore) = state.restore.as_mut().filter(|it| it.id == command.load_id) {
        restore.set_phase(Phase::Finished);
    }
    region.revision = min.revision.max(region.revision + 1);
    region.last_timestamp = region.last_timestamp.max(Timestamp(min.timestamp));
    Ok(())
}

/// Whether anything is stored. The rows of a deleted collection count, because a restored header would not hide them.
fn holds_records(state: &NamespaceState) -> bool {
    state.keys > 0 || (state.collections.is_some() && state.bytes > 0)
}

fn being_restored() -> Error {
    Error::new(
        Reason::NotReady,
        "a restore of this namespace was interrupted: run `flaredb backup restore` again, or `flaredb backup restore --abort`",
    )
    .with("doing", "restoring")
    .outcome(Outcome::NotApplied)
}

impl Applier<'_> {
    /// The range that the writes of a restore span, if the view has no record in it. A backup is
    /// sorted, so this one seek usually replaces a lookup for each write.
    pub(super) fn vacant_range(&self, ops: &[WriteOp]) -> Option<KeyRange> {
        let [first, .., last] = ops else {
            return None;
        };
        if first.restore_id == 0 || first.restore_id != last.restore_id {
            return None;
        }
        let namespace = NamespaceId(first.namespace_id);
        self.if_vacant(GlobalKey::new(namespace, &first.key), &GlobalKey::new(namespace, &last.key))
    }

    /// The range from `first` through `last`, if the view has no record in it.
    pub(super) fn if_vacant(&self, first: GlobalKey, last: &GlobalKey) -> Option<KeyRange> {
        let range = KeyRange::new(first.into_bytes(), layout::eventual::key_after(last.as_bytes()));
        let is_vacant =
            !range.is_empty() && self.view.scan(Family::Data, &range, false).next().is_none();
        is_vacant.then_some(range)
    }

    /// Applies a restore's put of a header or a row. A row's put has the expiry time of its header.
    pub(super) fn restore_collection(
        &mut self,
        op: &WriteOp,
        global: &GlobalKey,
        (timestamp, time): (Timestamp, Timestamp),
    ) -> Result<Result<Applied, Error>, StorageError> {
        let mut record = Record {
            kind: Kind::from_number(op.restored_kind).unwrap_or_default(),
            epoch: Epoch(op.epoch),
            revision: self.state.revision,
            value: op.value.clone(),
            ..Record::default().with_deadline(op.deadline())
        };
        let applied = Applied { epoch: op.epoch, ..Applied::default() };
        let is_row_key = layout::is_row(global.as_bytes());
        match record.header() {
            // The header's expiry may have removed the other rows already, and nothing would remove this one.
            None if record.kind == Kind::Row && record.is_expired(time) => return Ok(Ok(applied)),
            None if record.kind == Kind::Row && is_row_key => {
                record =
                    Record { timestamp: ROW_TIMESTAMP, ..record.with_deadline(Deadline::NEVER) };
                // The index row of a field with a deadline stands for both rows.
                if let Some((owner, subkey)) = parse_row_key(&op.key)
                    && let Some((expires_at_ms, field)) = parse_subkey(&subkey)
                {
                    let field = GlobalKey::new(global.namespace(), &row_key(&owner, &field));
                    let (old, value) = (self.record(&field)?, std::mem::take(&mut record.value));
                    let deadline = Deadline::new(expires_at_ms, op.date_lead_ms);
                    let new = Record { value, ..record.clone().with_deadline(deadline) };
                    self.replace(&field, old, Some(new));
                }
            }
            Some(header) if !is_row_key => {
                self.state.revision += 1;
                self.state.last_timestamp = timestamp;
                let revision = self.state.revision;
                let header =
                    Header { cleared_at: Timestamp::ZERO, expiry_timestamp: timestamp, ..header };
                let value = header.encode();
                record = Record { timestamp, revision, create_revision: revision, value, ..record };
                self.changed(ChangeKind::Put, global, &record);
            }
            _ => {
                let error = Error::invalid("records", "a record of a collection is malformed");
                return Ok(Err(error.outcome(Outcome::NotApplied)));
            }
        }
        // A repeated put of a header keeps the rows.
        let old = self.record(global)?;
        self.replace(global, old, Some(record));
        Ok(Ok(applied))
    }

    pub(super) fn begin_restore(&mut self, begin: &BeginRestore) -> Result<Answer, StorageError> {
        let namespace = NamespaceId(begin.namespace_id);
        let index = self.state.applied.map_or(0, |id| id.index);
        let Some(state) = self.state.namespaces.get_mut(&namespace) else {
            return Ok(refuse(self.missing_namespace_error(namespace)));
        };
        let same_restore = state.restore.as_ref().filter(|restore| restore.id == begin.restore_id);
        let cleared_through = match same_restore {
            Some(restore) if restore.phase() != Phase::Clearing => return Ok(done()),
            same_restore => same_restore.map(|restore| restore.cleared_through.clone()),
        };
        if state.mode != Mode::Strong {
            let text = "a namespace must be strong while it is restored, and this one is eventual";
            return Ok(refuse(Error::new(Reason::WrongMode, text).outcome(Outcome::NotApplied)));
        }
        if state.keys > 0 && !state.is_restoring() {
            let error = Error::new(Reason::AlreadyExists, "the namespace holds data");
            return Ok(refuse(error.outcome(Outcome::NotApplied)));
        }
        if cleared_through.is_none() {
            // Invalidate earlier watch positions by recording a change that no history contains.
            state.changed = Some((index, 1));
            self.state.revision = begin.min_revision.max(self.state.revision + 1);
        }
        self.drop_deferred(namespace, |_| true);
        let cleared_through = self.clear(namespace, cleared_through.unwrap_or_default())?;
        if let Some(state) = self.state.namespaces.get_mut(&namespace) {
            let (phase, cleared_through) = match holds_records(state) {
                false => (Phase::Loading, Bytes::new()),
                true => (Phase::Clearing, cleared_through),
            };
            state.restore = Some(RestoreRow {
                id: begin.restore_id,
                source: begin.source,
                phase: phase.into(),
                cleared_through,
                is_hidden: begin.is_hidden,
            });
        }
        self.touched.insert(namespace);
        Ok(done())
    }

    pub(super) fn close_namespace(&mut self, command: &CloseNamespace) -> Answer {
        let namespace = NamespaceId(command.namespace_id);
        if !self.state.namespaces.contains_key(&namespace) {
            return refuse(self.missing_namespace_error(namespace));
        }
        self.touched.insert(namespace);
        close(self.state, command).map_or_else(refuse, |()| done())
    }

    /// Removes a batch of records, starting at the key `from`. Returns the last key removed.
    fn clear(&mut self, namespace: NamespaceId, mut from: Bytes) -> Result<Bytes, StorageError> {
        assert!(self.fresh.is_empty(), "BeginRestore starts its batch");
        let state = self.state.namespaces.get(&namespace);
        let Some(state) = state.filter(|state| holds_records(state)) else {
            return Ok(from);
        };
        let range = KeyRange {
            start: GlobalKey::new(namespace, &from).as_bytes().clone(),
            end: GlobalKey::namespace_end(namespace),
        };
        let (mut found, mut bytes) = (Vec::new(), 0);
        for item in self.view.scan(Family::Data, &range, false) {
            let (key, value) = item?;
            let record = Record::decode(value).map_err(|error| {
                StorageError::corruption(
                    format!("record in region {}", self.state.id()),
                    error.to_string(),
                )
            })?;
            // Replicas can hold different dead records, so those must not count toward the limits.
            if state.counts(&record) && layout::covers(&self.state.descriptor, &key) {
                bytes += key.len() + record.value.len();
                found.extend(GlobalKey::from_bytes(key).map(|global| (global, record)));
            }
            if found.len() >= CLEARED_RECORDS || bytes >= CLEARED_BYTES {
                break;
            }
        }
        // An expiry can leave the marker of a sweep behind `from`.
        if found.is_empty() {
            from = Bytes::new();
        }
        for (global, record) in found {
            from = global.user_key();
            self.replace(&global, Some(record), None);
        }
        Ok(from)
    }

    pub(super) fn finish_restore(&mut self, finish: &FinishRestore) -> Answer {
        let namespace = NamespaceId(finish.namespace_id);
        let Some(state) = self.state.namespaces.get_mut(&namespace) else {
            return refuse(self.missing_namespace_error(namespace));
        };
        match &mut state.restore {
            Some(restore)
                if restore.id == finish.restore_id && restore.phase() != Phase::Clearing =>
            {
                restore.set_phase(Phase::Finished);
                self.touched.insert(namespace);
                done()
            }
            _ => refuse(superseded()),
        }
    }
}
