//! Evaluates a transaction: a pure function from (records, request) to (writes, response).
//!
//! Apply, or the eventual writer, evaluates those that may write. The router evaluates read-only ones on a snapshot.
//!
//! # Invariants
//!
//! - The result depends only on live records, so it is the same on every replica.
//! - An error discards all writes.
//! - Work and results are bounded. The limits decide outcomes, so changing one needs a new wire version.

use bytes::Bytes;
use prost::Message;
use rdb_proto::convert::key_value;
use rdb_proto::kv::compare::{Relation, Target};
use rdb_proto::kv::txn_op::{Op, Range};
use rdb_proto::kv::{Compare, KeyValue, TxnRequest, TxnResponse, TxnResult};
use rdb_proto::raft;
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::{KeyRange, StorageError};
use rdb_types::collection::Kind;
use rdb_types::counter::parse_integer;
use rdb_types::listing::Listing;
use rdb_types::{Deadline, Epoch, Record, Shift, Timestamp};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Maximum number of compares, of operations in one list, and of keys in all ranges together.
pub const MAX_ITEMS: usize = 1 << 16;
/// Maximum total size of the results.
pub const MAX_RESULT_BYTES: usize = 4 << 20;
/// Maximum bytes of keys and values that one revision changes.
const MAX_WRITTEN_BYTES: usize = 16 << 20;
/// Maximum bytes of keys and values that the compares and operations read.
const MAX_READ_BYTES: usize = 64 << 20;
/// The read limit of Redis jobs.
pub(crate) const MAX_JOB_READ_BYTES: usize = 512 << 20;
/// Replaced values beyond this size are read again instead of being kept in memory.
pub(crate) const KEPT_BYTES: usize = 16 << 20;
/// Transactions of more than this size may have thousands of operations or rows, and are not applied on an async worker.
pub const COSTLY_BYTES: usize = 128 << 10;

/// Whether the transactions among these writes exceed [`COSTLY_BYTES`].
pub fn is_costly(writes: &[rdb_proto::raft::WriteOp]) -> bool {
    use rdb_proto::raft::write_op::Kind::{Collections, Txn, Upload};
    let txns = writes.iter().filter(|op| matches!(op.kind(), Txn | Collections | Upload));
    txns.map(prost::Message::encoded_len).sum::<usize>() > COSTLY_BYTES
}

/// New records by key. `None` deletes the key.
pub type Writes = BTreeMap<Bytes, Option<Record>>;

/// Records in key order.
pub type Entries<'a, E> = Box<dyn Iterator<Item = Result<(Bytes, Record), E>> + 'a>;

/// The live records of one namespace, by user key.
pub trait Records {
    /// A failed read, or a rejected transaction.
    type Error: From<Error>;

    /// The record of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Self::Error>;

    /// The records in a range that is not empty.
    fn scan(&self, range: &KeyRange) -> Entries<'_, Self::Error>;
}

/// The reason that a transaction on a replica's own records has no result.
pub(crate) enum Failure {
    Storage(StorageError),
    Rejected(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Rejected(error)
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Failure {
        Failure::Storage(error)
    }
}

/// An empty namespace.
pub struct NoRecords;

impl Records for NoRecords {
    type Error = Error;

    fn get(&self, _: &[u8]) -> Result<Option<Record>, Error> {
        Ok(None)
    }

    fn scan(&self, _: &KeyRange) -> Entries<'_, Error> {
        Box::new(std::iter::empty())
    }
}

/// Metadata shared by all records that a transaction writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Commit {
    /// The version of the records.
    pub timestamp: Timestamp,
    /// The revision of the records.
    pub revision: u64,
    /// The namespace's epoch.
    pub epoch: Epoch,
    /// The namespace's default time to live; 0 for none.
    pub default_ttl_ms: i64,
    /// The longest value that an append may produce.
    pub max_value_bytes: u64,
    /// Replaces the usual limit. The compares and the operations may each read this much.
    pub max_read_bytes: Option<usize>,
    /// The clock lead that has converted the request's dates. A job lists its own.
    pub date_lead_ms: Option<i64>,
}

/// Marks the deadlines among a job's writes that are dates.
pub(crate) fn mark_dates(writes: &mut Writes, dates: &[raft::collection_writes::Date]) {
    for date in dates {
        let record = writes.get_mut(&date.key).and_then(Option::as_mut);
        if let Some(record) = record.filter(|it| it.expires_at_ms != 0) {
            record.date_lead = Some(Shift(date.lead_ms));
        }
    }
}

/// `stored` with `newer` applied. Both are in key order.
pub fn overlay<'a, E: 'a>(
    stored: Entries<'a, E>,
    newer: impl Iterator<Item = (Bytes, Option<Record>)> + 'a,
) -> Entries<'a, E> {
    overlay_in_order(stored, newer, false)
}

/// Like [`overlay`], in either direction.
pub fn overlay_in_order<'a, E: 'a>(
    stored: Entries<'a, E>,
    newer: impl Iterator<Item = (Bytes, Option<Record>)> + 'a,
    is_reverse: bool,
) -> Entries<'a, E> {
    let (mut stored, mut newer) = (stored.peekable(), newer.peekable());
    Box::new(std::iter::from_fn(move || {
        loop {
            let order = match (stored.peek(), newer.peek()) {
                (Some(Ok((old, _))), Some((new, _))) if is_reverse => new.cmp(old),
                (Some(Ok((old, _))), Some((new, _))) => old.cmp(new),
                (None, Some(_)) => Ordering::Greater,
                _ => Ordering::Less,
            };
            match order {
                Ordering::Less => return stored.next(),
                Ordering::Equal => drop(stored.next()),
                Ordering::Greater => {}
            }
            if let (key, Some(record)) = newer.next()? {
                return Some(Ok((key, record)));
            }
        }
    }))
}

/// The error of a scan for values that meets a collection, and whose caller would take it for an empty string.
pub fn needs_types(kind: Kind) -> Error {
    let message = format!(
        "the range holds a {}, which has no string value: set knows_types or keys_only",
        kind.as_str()
    );
    Error { message, ..Error::wrong_type(kind) }
}

fn rejected(field: &str, text: String) -> Error {
    Error::invalid(field, text).outcome(Outcome::NotApplied)
}

fn too_large(what: &str, limit: usize) -> Error {
    let text = format!(
        "the transaction exceeds the limit of {limit} {what}: split it, or give its ranges a limit"
    );
    rejected("txn", text).with("limit", limit)
}

/// Returns the response, without a receipt, and what to write.
///
/// # Errors
/// A read failed, an operation is impossible, or a limit was exceeded.
pub fn evaluate<R: Records>(
    records: &R,
    request: &TxnRequest,
    commit: Commit,
) -> Result<(TxnResponse, Writes), R::Error> {
    let used = ResourceUsage { max_read_bytes: commit.max_read_bytes, ..ResourceUsage::default() };
    let mut txn = Evaluation { records, commit, writes: Writes::new(), used };
    let mut succeeded = true;
    for compare in &request.compare {
        succeeded = succeeded && txn.holds(compare)?;
    }
    if commit.max_read_bytes.is_some() {
        txn.used.read_bytes = 0;
    }
    let ops = if succeeded { &request.success } else { &request.failure };
    let results = ops.iter().flat_map(|op| &op.op).map(|op| txn.run(op));
    let results = results.collect::<Result<Vec<_>, _>>()?;
    let size = |(key, record): (&Bytes, &Option<Record>)| {
        key.len() + record.as_ref().map_or(0, |it| it.value.len())
    };
    if txn.writes.iter().map(size).sum::<usize>() > MAX_WRITTEN_BYTES {
        return Err(too_large("bytes written", MAX_WRITTEN_BYTES).into());
    }
    Ok((TxnResponse { succeeded, results, ..Default::default() }, txn.writes))
}

/// Whether each range still has the keys that a job found in it.
pub(crate) fn listings_hold<R: Records>(
    records: &R,
    listings: &[raft::Listing],
) -> Result<bool, R::Error> {
    let check = || {
        for raft::Listing { start, end, count, hash, horizon_ms, newest } in
            listings.iter().cloned()
        {
            if !(Listing { count, hash, horizon_ms, newest })
                .holds(records.scan(&KeyRange { start, end }))?
            {
                return Ok(false);
            }
        }
        Ok(true)
    };
    rdb_runtime::tasks::in_place(!listings.is_empty(), check)
}

struct Evaluation<'a, R> {
    records: &'a R,
    commit: Commit,
    writes: Writes,
    used: ResourceUsage,
}

#[derive(Clone, Copy, Default)]
struct ResourceUsage {
    max_read_bytes: Option<usize>,
    read_bytes: usize,
    result_bytes: usize,
    range_keys: usize,
    /// Total size of the keys in ranges, which a delete-range writes.
    range_key_bytes: usize,
}

impl ResourceUsage {
    fn check(&self) -> Result<(), Error> {
        let limits = [
            (self.read_bytes, "bytes read", self.max_read_bytes.unwrap_or(MAX_READ_BYTES)),
            (self.result_bytes, "bytes of results", MAX_RESULT_BYTES),
            (self.range_keys, "keys in ranges", MAX_ITEMS),
            (self.range_key_bytes, "bytes of keys in ranges", MAX_WRITTEN_BYTES),
        ];
        let exceeded = limits.into_iter().find(|(used, _, limit)| used > limit);
        exceeded.map_or(Ok(()), |(_, what, limit)| Err(too_large(what, limit)))
    }
}

impl<R: Records> Evaluation<'_, R> {
    fn get(&mut self, key: &[u8]) -> Result<Option<Record>, R::Error> {
        let record = match self.writes.get(key) {
            Some(written) => written.clone(),
            None => self.records.get(key)?,
        };
        self.used.read_bytes += record.as_ref().map_or(0, |record| record.value.len());
        self.used.check()?;
        Ok(record)
    }

    fn get_string(&mut self, key: &[u8]) -> Result<Option<Record>, R::Error> {
        let record = self.get(key)?;
        match record.as_ref().map(|record| record.kind).filter(|kind| kind.is_collection()) {
            Some(kind) => Err(Error::wrong_type(kind).outcome(Outcome::NotApplied).into()),
            None => Ok(record),
        }
    }

    /// Reads a range, and returns whether its limit left keys out.
    fn scan(&mut self, range: &Range, is_result: bool) -> Result<(Vec<KeyValue>, bool), R::Error> {
        let (start, end) = range.bounds();
        let (bounds, mut entries) = (KeyRange { start, end }, Vec::new());
        if bounds.is_empty() {
            return Ok((entries, false));
        }
        let end = bounds.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let newer = self.writes.range((Bound::Included(bounds.start.clone()), end));
        let newer = newer.map(|(key, record)| (key.clone(), record.clone()));
        // Counted at once, because deleted keys are skipped without being seen here.
        self.used.read_bytes += newer.clone().map(|(key, _)| key.len() + 64).sum::<usize>();
        self.used.check()?;
        for found in overlay(self.records.scan(&bounds), newer) {
            let (key, record) = found?;
            let mut used = self.used;
            used.read_bytes += key.len() + record.value.len();
            used.range_keys += 1;
            used.range_key_bytes += key.len();
            let has_values = is_result && !range.keys_only;
            let kind = record.kind;
            let mut entry = key_value(key, record);
            if !has_values {
                entry.value = Bytes::new();
            }
            used.result_bytes += if is_result { entry.encoded_len() } else { 0 };
            let may_stop = range.limit > 0 && !entries.is_empty();
            if may_stop && (entries.len() == range.limit as usize || used.check().is_err()) {
                return Ok((entries, true));
            }
            used.check()?;
            if has_values && !range.knows_types && kind.is_collection() {
                return Err(needs_types(kind).outcome(Outcome::NotApplied).into());
            }
            self.used = used;
            entries.push(entry);
        }
        Ok((entries, false))
    }

    fn holds(&mut self, compare: &Compare) -> Result<bool, R::Error> {
        let key = &compare.key;
        let order = match &compare.target {
            Some(Target::Version(version)) => {
                Some(self.get(key)?.map_or(0, |it| it.timestamp.0).cmp(version))
            }
            Some(Target::Value(value)) => self.get_string(key)?.map(|it| it.value.cmp(value)),
            Some(Target::Exists(exists)) => Some(self.get(key)?.is_some().cmp(exists)),
            Some(Target::Count(count)) => {
                let range = Range { prefix: key.clone(), ..Range::default() };
                Some((self.scan(&range, false)?.0.len() as u64).cmp(count))
            }
            None => None,
        };
        Ok(match compare.relation() {
            Relation::Equal => order == Some(Ordering::Equal),
            Relation::NotEqual => order != Some(Ordering::Equal),
            Relation::Less => order == Some(Ordering::Less),
            Relation::Greater => order == Some(Ordering::Greater),
        })
    }

    fn run(&mut self, op: &Op) -> Result<TxnResult, R::Error> {
        let mut result = TxnResult::default();
        let needs_string = matches!(op, Op::Get(_) | Op::Increment(_) | Op::Append(_));
        let mut read = |txn: &mut Self, key: &[u8]| {
            let old = if needs_string { txn.get_string(key) } else { txn.get(key) };
            old.inspect(|old| result.existed = old.is_some())
        };
        match op {
            Op::Get(get) => {
                let found = read(self, &get.key)?.map(|record| key_value(get.key.clone(), record));
                self.used.result_bytes += found.as_ref().map_or(0, Message::encoded_len);
                self.used.check()?;
                result.entries.extend(found);
            }
            Op::Range(range) => (result.entries, result.more) = self.scan(range, true)?,
            Op::Put(put) => {
                let old = read(self, &put.key)?;
                let ttl_ms = if put.ttl_ms == 0 { self.commit.default_ttl_ms } else { put.ttl_ms };
                self.put(&put.key, old.as_ref(), put.value.clone(), self.expiry_from_ttl(ttl_ms));
            }
            Op::Delete(delete) => {
                read(self, &delete.key)?;
                self.writes.insert(delete.key.clone(), None);
            }
            Op::DeleteRange(range) => {
                let (entries, more) = self.scan(range, false)?;
                (result.deleted, result.more) = (entries.len() as u64, more);
                self.writes.extend(entries.into_iter().map(|entry| (entry.key, None)));
            }
            Op::Increment(increment) => {
                let old = read(self, &increment.key)?;
                result.value = add(old.as_ref().map(|old| &*old.value), increment.by)?;
                self.update(&increment.key, old.as_ref(), result.value.to_string().into());
            }
            Op::Append(append) => {
                let old = read(self, &append.key)?;
                let start = old.as_ref().map_or(&[][..], |old| &old.value);
                result.length = (start.len() + append.value.len()) as u64;
                if result.length > self.commit.max_value_bytes {
                    let error =
                        Error::over_limit("value", self.commit.max_value_bytes, result.length);
                    return Err(error.outcome(Outcome::NotApplied).into());
                }
                self.update(&append.key, old.as_ref(), [start, &append.value].concat().into());
            }
            Op::SetExpiry(set) => {
                let deadline = match set.expires_at_ms.unsigned_abs() {
                    0 => self.expiry_from_ttl(set.ttl_ms),
                    at_ms => Deadline::new(at_ms, self.commit.date_lead_ms),
                };
                match read(self, &set.key)? {
                    Some(_) if (1..=self.commit.timestamp.unix_ms()).contains(&deadline.at_ms) => {
                        self.writes.insert(set.key.clone(), None);
                    }
                    Some(old) => {
                        let new = self.record(Some(&old), old.value.clone(), deadline);
                        self.writes.insert(set.key.clone(), Some(Record { kind: old.kind, ..new }));
                    }
                    None => {}
                }
            }
        }
        Ok(result)
    }

    /// The deadline for a time to live, where 0 means never.
    fn expiry_from_ttl(&self, ttl_ms: i64) -> Deadline {
        match ttl_ms {
            ..=0 => Deadline::NEVER,
            _ => {
                Deadline::at(self.commit.timestamp.unix_ms().saturating_add(ttl_ms.unsigned_abs()))
            }
        }
    }

    /// Writes a value and keeps the key's expiry.
    fn update(&mut self, key: &Bytes, old: Option<&Record>, value: Bytes) {
        let deadline =
            old.map_or(self.expiry_from_ttl(self.commit.default_ttl_ms), Record::deadline);
        self.put(key, old, value, deadline);
    }

    fn put(&mut self, key: &Bytes, old: Option<&Record>, value: Bytes, deadline: Deadline) {
        self.writes.insert(key.clone(), Some(self.record(old, value, deadline)));
    }

    fn record(&self, old: Option<&Record>, value: Bytes, deadline: Deadline) -> Record {
        let Commit { timestamp, revision, epoch, .. } = self.commit;
        let create_revision = old.map_or(revision, |old| old.create_revision);
        Record {
            timestamp,
            epoch,
            revision,
            create_revision,
            value,
            ..Record::default().with_deadline(deadline)
        }
    }
}

/// Adds to a counter, which is 0 if it is missing.
///
/// # Errors
/// The value is not an integer, or the sum overflows.
pub fn add(value: Option<&[u8]>, by: i64) -> Result<i64, Error> {
    let failed = |text: &str| rejected("increment", text.to_owned());
    let old = value.map_or(Some(0), parse_integer);
    let old = old.ok_or_else(|| failed("value is not an integer or out of range"))?;
    old.checked_add(by).ok_or_else(|| failed("increment or decrement would overflow"))
}
