//! The state that data commands work on: a snapshot, the writes made on top of it, and the read set.
//!
//! Invariant: if the compares of [`Db::into_commit`] hold, every read would still give the same result.

use super::Shared;
use super::commands::{Command, Handler};
use super::reply::{Failure, Reply, err};
use super::reservation::{MAX_BYTES, Reservation};
use super::session::Session;
use crate::api::{Expiry, Snapshot, Write};
use bytes::Bytes;
use rdb_proto::kv::txn_op::{Op, Put, SetExpiry};
use rdb_proto::kv::{Compare, TxnOp, TxnRequest};
use rdb_region::txn::MAX_ITEMS;
use rdb_runtime::error::Error;
use rdb_types::{Reason, Record};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct Value {
    pub(super) bytes: Bytes,
    pub(super) expiry: Expiry,
}

#[derive(Clone, Copy)]
enum Read {
    Version(u64),
    Exists(bool),
}

pub(super) struct Db {
    pub(super) shared: Arc<Shared>,
    pub(super) snapshot: Snapshot,
    pub(super) reservation: Arc<Reservation>,
    namespace: String,
    /// This store's clock when the snapshot was taken.
    pub(super) now_ms: i64,
    reads: BTreeMap<Bytes, Read>,
    /// The number of keys under each prefix that was listed.
    counts: BTreeMap<Bytes, u64>,
    writes: BTreeMap<Bytes, Option<Value>>,
    held_bytes: usize,
    /// A key that was read although its expiry time has passed on this store's clock.
    pub(super) overdue: Option<Bytes>,
}

impl Db {
    pub(super) fn new(session: &Session, snapshot: Snapshot) -> Db {
        Db {
            now_ms: session.shared.api.unix_ms(),
            shared: session.shared.clone(),
            snapshot,
            reservation: session.reservation.clone(),
            namespace: session.namespace.clone(),
            reads: BTreeMap::new(),
            counts: BTreeMap::new(),
            writes: BTreeMap::new(),
            held_bytes: 0,
            overdue: None,
        }
    }

    /// Runs a command. Its own errors become replies.
    pub(super) fn run(&mut self, command: &Command, args: &[Bytes]) -> Result<Reply, Error> {
        let outcome = match command.handler {
            Handler::Data(run) | Handler::Whole(run) => run(self, args),
            Handler::Plain(run) => run(&self.shared, args),
            _ => err("This Redis command is not allowed from script"),
        };
        match outcome {
            Err(Failure::Api(error)) => Err(error),
            outcome => Ok(outcome.into()),
        }
    }

    /// Counts memory against the limit.
    pub(super) fn hold(&mut self, bytes: usize) -> Result<(), Error> {
        self.held_bytes += bytes;
        self.check_size(0)
    }

    /// Checks the limits and reserves the memory, with `bytes` more in use.
    pub(super) fn check_size(&self, bytes: usize) -> Result<(), Error> {
        if self.held_bytes + bytes > MAX_BYTES
            || self.reads.len() + self.counts.len() > MAX_ITEMS
            || self.writes.len() > MAX_ITEMS
        {
            let text = format!(
                "the command or transaction uses more than {MAX_ITEMS} keys or {} MiB: split it",
                MAX_BYTES >> 20
            );
            return Err(Error::invalid("command", text));
        }
        self.reservation.cover(self.held_bytes + bytes)
    }

    /// Conditional and read-modify-write commands call this first.
    pub(super) fn require_strong(&self) -> Result<(), Error> {
        match self.snapshot.is_strong() {
            true => Ok(()),
            false => Err(Error::new(Reason::WrongMode, "").with("namespace", &self.namespace)),
        }
    }

    fn note(&mut self, key: &Bytes, record: Option<&Record>, read: Read) -> Result<(), Error> {
        if record.is_some_and(|it| (1..=self.now_ms.unsigned_abs()).contains(&it.expires_at_ms)) {
            self.overdue = Some(key.clone());
        }
        match self.reads.get_mut(key) {
            Some(Read::Version(_)) => {}
            Some(known) => *known = read,
            None => {
                self.reads.insert(key.clone(), read);
                self.hold(key.len())?;
            }
        }
        Ok(())
    }

    /// Reads the stored value, ignoring this transaction's writes.
    pub(super) fn read(&mut self, key: &Bytes) -> Result<Option<Value>, Error> {
        let record = self.snapshot.get(key)?;
        self.note(key, record.as_ref(), Read::Version(record.as_ref().map_or(0, |it| it.stamp.0)))?;
        Ok(record.map(|record| Value {
            bytes: record.value,
            expiry: match record.expires_at_ms {
                0 => Expiry::Never,
                at_ms => Expiry::At(i64::try_from(at_ms).unwrap_or(i64::MAX)),
            },
        }))
    }

    pub(super) fn get(&mut self, key: &Bytes) -> Result<Option<Value>, Error> {
        match self.writes.get(key) {
            Some(written) => Ok(written.clone()),
            None => self.read(key),
        }
    }

    pub(super) fn bytes(&mut self, key: &Bytes) -> Result<Option<Bytes>, Error> {
        Ok(self.get(key)?.map(|value| value.bytes))
    }

    /// Unlike [`Db::get`], this does not conflict with a change of the value.
    pub(super) fn exists(&mut self, key: &Bytes) -> Result<bool, Error> {
        if let Some(written) = self.writes.get(key) {
            return Ok(written.is_some());
        }
        let record = self.snapshot.get(key)?;
        self.note(key, record.as_ref(), Read::Exists(record.is_some()))?;
        Ok(record.is_some())
    }

    /// The keys with a prefix, in order.
    pub(super) fn keys(&mut self, prefix: Bytes) -> Result<BTreeSet<Bytes>, Error> {
        let (mut keys, mut bytes) = (BTreeSet::new(), 0);
        for found in self.snapshot.scan(&prefix)?.take(MAX_ITEMS + 1) {
            let (key, _) = found?;
            bytes += key.len();
            self.check_size(bytes)?;
            keys.insert(key);
        }
        self.counts.insert(prefix.clone(), keys.len() as u64);
        for key in &keys {
            let record = self.snapshot.get(key)?;
            self.note(key, record.as_ref(), Read::Exists(true))?;
        }
        for (key, value) in self.writes.iter().filter(|(key, _)| key.starts_with(&prefix)) {
            match value {
                Some(_) => keys.insert(key.clone()),
                None => keys.remove(key),
            };
        }
        Ok(keys)
    }

    /// Stores a value, or deletes the key if the value has already expired.
    pub(super) fn put(&mut self, key: &Bytes, bytes: Bytes, expiry: Expiry) -> Result<(), Error> {
        if self.expires_at(expiry).is_some_and(|at_ms| at_ms <= self.now_ms) {
            return self.delete(key);
        }
        self.write(key, Some(Value { bytes, expiry }))
    }

    /// Stores a value and keeps the expiry of `old`.
    pub(super) fn update(
        &mut self,
        key: &Bytes,
        old: Option<&Value>,
        bytes: impl Into<Bytes>,
    ) -> Result<(), Error> {
        let expiry = old.map_or(Expiry::Default, |old| old.expiry);
        self.write(key, Some(Value { bytes: bytes.into(), expiry }))
    }

    pub(super) fn delete(&mut self, key: &Bytes) -> Result<(), Error> {
        self.write(key, None)
    }

    fn write(&mut self, key: &Bytes, value: Option<Value>) -> Result<(), Error> {
        self.snapshot.check_write(write_of(key.clone(), value.clone()))?;
        let size =
            |value: &Option<Value>| key.len() + value.as_ref().map_or(0, |it| it.bytes.len());
        let added = size(&value);
        self.held_bytes -= self.writes.insert(key.clone(), value).map_or(0, |old| size(&old));
        self.hold(added)
    }

    /// The Unix time of an expiry in milliseconds, or `None` for never.
    pub(super) fn expires_at(&self, expiry: Expiry) -> Option<i64> {
        match expiry {
            Expiry::Default => {
                self.snapshot.default_ttl_ms().map(|ttl_ms| self.now_ms.saturating_add(ttl_ms))
            }
            Expiry::Never => None,
            Expiry::After(ttl_ms) => Some(self.now_ms.saturating_add(ttl_ms)),
            Expiry::At(at_ms) => Some(at_ms),
        }
    }

    /// The writes to make: one transaction in a strong namespace, and one for each key in an eventual one.
    pub(super) fn into_commit(self) -> (Snapshot, Vec<Write>) {
        if !self.snapshot.is_strong() || self.writes.is_empty() {
            return (
                self.snapshot,
                self.writes.into_iter().map(|(key, value)| write_of(key, value)).collect(),
            );
        }
        let compares = self.reads.into_iter().map(|(key, read)| match read {
            Read::Version(version) => Compare::version(key, version),
            Read::Exists(exists) => Compare::exists(key, exists),
        });
        let counts = self.counts.into_iter().map(|(prefix, count)| Compare::count(prefix, count));
        let ops = self.writes.into_iter().flat_map(|(key, value)| ops_of(key, value));
        (self.snapshot, vec![Write::Txn(TxnRequest::when(compares.chain(counts), ops))])
    }
}

fn write_of(key: Bytes, value: Option<Value>) -> Write {
    match value {
        Some(value) => Write::Put(key, value.bytes, value.expiry),
        None => Write::Delete(key),
    }
}

fn ops_of(key: Bytes, value: Option<Value>) -> Vec<TxnOp> {
    let Some(Value { bytes: value, expiry }) = value else {
        return vec![TxnOp::delete(key)];
    };
    let put = |ttl_ms| Op::Put(Put { key: key.clone(), value, ttl_ms }).into();
    let set_expiry = |expires_at_ms| {
        Op::SetExpiry(SetExpiry { key: key.clone(), ttl_ms: 0, expires_at_ms }).into()
    };
    match expiry {
        Expiry::Default => vec![put(0)],
        Expiry::After(ttl_ms) => vec![put(ttl_ms)],
        Expiry::Never => vec![put(0), set_expiry(0)],
        Expiry::At(at_ms) => vec![put(0), set_expiry(at_ms)],
    }
}
