//! Accepts the writes of this store's clients, and appends them to its origin log.
//!
//! Invariant: a rejected request changes nothing. An accepted one has an entry for each key that it writes.

use super::joining::is_plain;
use super::{EventualApplier, Source, response_to};
use crate::eventual::{EventualState, conflicts};
use crate::layout::eventual as layout;
use crate::notices::{self, Before};
use crate::request_ids::{FreshIds, IdentifiedWrite, Known, fingerprint};
use crate::txn::Failure;
use bytes::Bytes;
use prost::Message;
use rdb_proto::convert::vector_to_wire;
use rdb_proto::raft::write_op::Kind;
use rdb_proto::raft::write_result::Applied;
use rdb_proto::raft::{OriginEntry, WriteOp};
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::StorageError;
use rdb_types::collection::row_key;
use rdb_types::merge::WriteId;
use rdb_types::{
    Deadline, Dot, Epoch, GlobalKey, NamespaceId, Reason, Record, RequestId, Timestamp,
};

/// A larger response is remembered only by the store that gave it.
const MAX_REPLICATED_RESPONSE_BYTES: usize = 64 << 10;

/// The entry for a key, and the record that the key holds now, unless that must be read again.
pub(super) type KeyWrite = (GlobalKey, Option<Option<Record>>, OriginEntry);

/// The time at which a request is accepted.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    pub(super) epoch: Epoch,
    pub(super) timestamp: Timestamp,
    /// The time that decides what has expired. If this store's clock was once ahead, the expiry watermark is too.
    pub(super) time: Timestamp,
    /// The Unix time from which a TTL counts. A new expiry is later.
    pub(super) ttl_start_ms: u64,
}

impl Moment {
    pub(super) fn new(
        state: &EventualState,
        epoch: Epoch,
        timestamp: Timestamp,
        now_ms: u64,
    ) -> Moment {
        // A transaction writes at the next timestamp, and an element added after the deadline would cancel the expiry.
        let time = timestamp.next().at_unix_ms_or_later(state.expired_through_ms);
        Moment { epoch, timestamp, time, ttl_start_ms: time.unix_ms().max(now_ms) }
    }

    pub(super) fn sees(self, record: &Record) -> bool {
        !record.tombstone && !record.is_expired(self.time)
    }
}

/// The fields that every entry has.
pub(super) fn entry(key: Bytes, write: WriteId, epoch: Epoch) -> OriginEntry {
    let (sequence, timestamp) = (write.sequence, write.timestamp.0);
    OriginEntry { key, sequence, timestamp, epoch: epoch.0, ..OriginEntry::default() }
}

impl EventualApplier<'_> {
    /// Sets the error for the next requests that would write. A retry of an applied one still gets its response.
    pub fn reject_with(&mut self, rejection: Option<Error>) {
        self.rejection = rejection;
    }

    /// Accepts a client's write. `timestamp` must exceed every timestamp applied here, because the entry claims to have
    /// seen those writes. A transaction also uses the next timestamp.
    /// A TTL counts from the later of `timestamp` and `now_ms`. The inner `Err` is for the client.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn accept(
        &mut self,
        op: &WriteOp,
        epoch: Epoch,
        (timestamp, now_ms): (Timestamp, u64),
        retention_ms: u64,
    ) -> Result<Result<Applied, Error>, StorageError> {
        let namespace = NamespaceId(op.namespace_id);
        // An id without a row matters only if the write was first sent to the Raft log.
        let is_needed = !op.skips_id_row || epoch > Epoch::FIRST;
        let id = is_needed.then(|| RequestId::new(op.request_id.clone())).flatten();
        let request_fingerprint = if id.is_some() { fingerprint(op) } else { 0 };
        let identified = id.as_ref().map(|id| IdentifiedWrite {
            region: layout::with_top_bit(self.region),
            namespace,
            fingerprint: request_fingerprint,
            op: Some(op),
            id,
            now: timestamp,
        });
        let recorded = identified.filter(|_| !op.skips_id_row);
        if let Some(recorded) = recorded {
            self.rotate_ids(timestamp, retention_ms);
            match self.ids.look_up(
                self.view,
                &self.fresh_ids,
                recorded,
                (retention_ms, self.clock_lead),
            )? {
                Ok(Known::New) => {}
                Ok(Known::AlreadyApplied(applied)) => return Ok(Ok(applied)),
                Err(error) => return Ok(Err(error)),
            }
        }
        // The request may first have been applied while the namespace was strong.
        if let Some(identified) = identified
            && let Some(log_ids) = self.log_ids.filter(|_| epoch > Epoch::FIRST)
        {
            let in_raft_log = IdentifiedWrite { region: self.region, ..identified };
            match log_ids.look_up(
                self.view,
                &FreshIds::default(),
                in_raft_log,
                (u64::MAX, self.clock_lead),
            )? {
                Ok(Known::New) => {}
                Ok(Known::AlreadyApplied(applied)) => return Ok(Ok(applied)),
                Err(error) => return Ok(Err(error)),
            }
        }
        let Some(state) = self.states.get(&namespace) else {
            let text = format!("region {} does not know namespace {namespace} yet", self.region);
            let error = Error::new(Reason::NotReady, text + "; try again");
            return Ok(Err(error.outcome(Outcome::NotApplied)));
        };
        if let Err(error) = self.rewritten.admit(op) {
            return Ok(Err(error));
        }
        if self.is_touched(op)? {
            let error = Error::new(Reason::Refused, "the key was written meanwhile");
            return Ok(Err(error.with(conflicts::TOUCHED, true).outcome(Outcome::NotApplied)));
        }
        let moment = Moment::new(state, epoch, timestamp, now_ms);
        let planned = match Kind::try_from(op.kind) {
            Ok(Kind::Txn | Kind::Collections) => self.plan_txn(op, moment),
            Ok(Kind::CasDelete) if op.is_eviction => self.plan_eviction(op, moment),
            Ok(kind) => self.plan_key(op, kind, moment),
            Err(_) => Err(Error::invalid("kind", "unknown kind of write").into()),
        };
        let (applied, mut writes) = match planned {
            Ok(planned) => planned,
            Err(Failure::Rejected(error)) => return Ok(Err(error.outcome(Outcome::NotApplied))),
            Err(Failure::Storage(error)) => return Err(error),
        };
        if let Some(rejection) = self.rejection.as_ref().filter(|_| !writes.is_empty()) {
            return Ok(Err(rejection.clone()));
        }
        // The last entry carries the id, so that a replica answers a retry only once it has the whole write.
        if let Some((.., last)) = writes.last_mut().filter(|_| recorded.is_some())
            && applied.txn.len() <= MAX_REPLICATED_RESPONSE_BYTES
        {
            (last.request_id, last.fingerprint) = (op.request_id.clone(), request_fingerprint);
            if response_to(last) != applied {
                last.response = applied.encode_to_vec().into();
            }
        }
        for (global, current, entry) in writes {
            let current = current.map_or_else(|| self.record(&global), Ok)?;
            self.rewritten.add(op, current.as_ref().map_or(0, |it| it.value.len()));
            self.append(global, current, entry)?;
        }
        if let Some(recorded) = recorded {
            let key = self.key_of_shard(namespace, &op.key);
            let (batch, fresh_ids) = (&mut self.batch, &mut self.fresh_ids);
            self.ids.record_result(batch, fresh_ids, (recorded, key), applied.clone());
        }
        Ok(Ok(applied))
    }

    /// Whether the key or the element of a restore has changed since it was checked.
    fn is_touched(&self, op: &WriteOp) -> Result<bool, StorageError> {
        let Some(checked) = op.untouched_version else { return Ok(false) };
        let row = op.collections().into_iter().flatten().flat_map(|it| it.rows).next();
        let key = row.map_or_else(|| op.key.clone(), |it| row_key(&op.key, &it.subkey));
        let read = |key: &[u8]| self.record(&GlobalKey::new(NamespaceId(op.namespace_id), key));
        Ok(conflicts::last_touched(&key, read)? != checked)
    }

    /// Plans a put or a delete, which may have a condition.
    fn plan_key(
        &self,
        op: &WriteOp,
        kind: Kind,
        moment: Moment,
    ) -> Result<(Applied, Vec<KeyWrite>), Failure> {
        let global = GlobalKey::new(NamespaceId(op.namespace_id), &op.key);
        let current = self.record(&global)?;
        let version = current.as_ref().filter(|it| moment.sees(it)).map_or(0, |it| it.timestamp.0);
        let applied =
            Applied { version, epoch: moment.epoch.0, existed: version != 0, ..Applied::default() };
        let compares = matches!(kind, Kind::CasPut | Kind::CasDelete);
        if compares && version != op.expected_version {
            return Ok((applied, Vec::new()));
        }
        let deletion = matches!(kind, Kind::Delete | Kind::CasDelete);
        let sequence = self.next_sequence(global.namespace());
        let write = WriteId { timestamp: moment.timestamp, sequence };
        let notice = match op.notifies.then(|| self.state_before(&global, current.as_ref(), moment))
        {
            Some(Before::Overdue) if deletion => Some(notices::named(&["expired"])),
            Some(before) if !deletion => notices::of_put(op, before),
            _ => None,
        };
        let deadline = match op.ttl_ms {
            _ if deletion => Deadline::NEVER,
            1.. => Deadline::at(moment.ttl_start_ms.saturating_add(op.ttl_ms.unsigned_abs())),
            _ => op.deadline().after(moment.ttl_start_ms),
        };
        let entry = OriginEntry {
            value: if deletion { Bytes::new() } else { op.value.clone() },
            deletion,
            expires_at_ms: deadline.at_ms,
            date_lead_ms: deadline.date_lead_ms(),
            existed: applied.existed,
            notice,
            ..entry(op.key.clone(), write, moment.epoch)
        };
        let applied = Applied { version: entry.timestamp, swapped: compares, ..applied };
        Ok((applied, vec![(global, Some(current), entry)]))
    }

    pub(super) fn state_before(
        &self,
        key: &GlobalKey,
        current: Option<&Record>,
        moment: Moment,
    ) -> Before {
        let is_stored =
            current.zip(self.state(key.namespace())).is_some_and(|(it, state)| state.is_live(it));
        Before::new(is_stored, current.is_some_and(|it| moment.sees(it)))
    }

    pub(super) fn next_sequence(&self, namespace: NamespaceId) -> u64 {
        self.state(namespace).map_or(0, |state| state.vector.get(self.me)) + 1
    }

    /// Appends an entry to this store's log, with what it has seen, and applies it.
    pub(super) fn append(
        &mut self,
        global: GlobalKey,
        current: Option<Record>,
        mut entry: OriginEntry,
    ) -> Result<(), StorageError> {
        let namespace = global.namespace();
        let mut seen = self.state(namespace).map(|it| it.vector.clone()).unwrap_or_default();
        // The write overwrites the stored record, even one that a sync delivered ahead of the vector.
        let (newest, mut assigned) = (current.as_ref().and_then(conflicts::dot), None);
        if current.as_ref().is_some_and(|record| !is_plain(record)) {
            let state = self.merge_state_of(namespace, current.as_ref())?;
            seen.join(&state.writes);
            // The entry repeats the last put or delete, and may reach a replica before it.
            assigned = state.assigned.write.dot().filter(|dot| Some(*dot) != newest);
        }
        for dot in newest.into_iter().chain(assigned) {
            seen.raise(dot.origin, dot.sequence);
            // It also overwrites everything that record had seen, which may still be in flight.
            if dot.origin != self.me && !self.is_truncated(namespace, dot) {
                seen.join(&self.seen_by(namespace, dot)?.unwrap_or_default());
            }
        }
        entry.seen = vector_to_wire(&seen);
        let dot = Dot { origin: self.me, sequence: entry.sequence };
        let (encoded, source) = (entry.encode_to_vec().into(), Source::Entry { seen: &seen });
        self.apply_entry((global, current), dot, (&entry, encoded), &source)?;
        self.reserve(namespace, 0);
        Ok(())
    }
}
