//! The state that data commands work on: a snapshot, the writes made on top of it, and the read set.
//!
//! Invariant: if [`Changes::reads`] and [`Changes::counts`] still hold, every read would give the same result.

use crate::reply::Abort;
use crate::storage::{Budget, MAX_BYTES, MAX_KEYS, Server, Storage, Value};
use bytes::Bytes;
use rdb_types::{Expiry, Record};
use std::collections::{BTreeMap, BTreeSet};

/// The part of a key's state that a command depended on.
#[derive(Clone, Copy, Debug)]
pub enum Read {
    /// Its version, or 0 if it was missing.
    Version(u64),
    /// Only whether it exists.
    Exists(bool),
}

/// The reads and writes of a transaction.
#[derive(Debug, Default)]
pub struct Changes {
    /// The keys that were read from the snapshot.
    pub reads: BTreeMap<Bytes, Read>,
    /// The number of keys under each prefix that was listed.
    pub counts: BTreeMap<Bytes, u64>,
    /// `None` deletes the key.
    pub writes: BTreeMap<Bytes, Option<Value>>,
    /// A key that was read although its expiry time has passed on this store's clock.
    pub overdue: Option<Bytes>,
}

/// A running transaction.
pub struct Db<'a> {
    pub(crate) server: &'a dyn Server,
    pub(crate) storage: &'a dyn Storage,
    pub(crate) budget: &'a dyn Budget,
    /// This store's clock when the transaction started.
    pub(crate) now_ms: i64,
    changes: Changes,
    held_bytes: usize,
}

impl<'a> Db<'a> {
    /// Starts a transaction on a snapshot.
    pub fn new(server: &'a dyn Server, storage: &'a dyn Storage, budget: &'a dyn Budget) -> Db<'a> {
        let now_ms = server.unix_ms();
        Db { server, storage, budget, now_ms, changes: Changes::default(), held_bytes: 0 }
    }

    /// Ends the transaction, and returns what the caller must commit.
    pub fn into_changes(self) -> Changes {
        self.changes
    }

    /// Counts memory against the limit.
    pub fn hold(&mut self, bytes: usize) -> Result<(), Abort> {
        self.held_bytes += bytes;
        self.check_size(0)
    }

    /// Checks the limits and reserves the memory, with `bytes` more in use.
    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Abort> {
        if self.held_bytes + bytes > MAX_BYTES
            || self.changes.reads.len() + self.changes.counts.len() > MAX_KEYS
            || self.changes.writes.len() > MAX_KEYS
        {
            let text = format!(
                "the command or transaction uses more than {MAX_KEYS} keys or {} MiB: split it",
                MAX_BYTES >> 20
            );
            return Err(Abort::Rejected(text));
        }
        self.budget.reserve(self.held_bytes + bytes)
    }

    /// Conditional and read-modify-write commands call this first.
    pub(crate) fn require_strong(&self) -> Result<(), Abort> {
        self.storage.require_strong()
    }

    fn note(&mut self, key: &Bytes, record: Option<&Record>, read: Read) -> Result<(), Abort> {
        if record.is_some_and(|it| (1..=self.now_ms.unsigned_abs()).contains(&it.expires_at_ms)) {
            self.changes.overdue = Some(key.clone());
        }
        match self.changes.reads.get_mut(key) {
            Some(Read::Version(_)) => {}
            Some(known) => *known = read,
            None => {
                self.changes.reads.insert(key.clone(), read);
                self.hold(key.len())?;
            }
        }
        Ok(())
    }

    /// Reads the stored value, ignoring this transaction's writes.
    pub fn read(&mut self, key: &Bytes) -> Result<Option<Value>, Abort> {
        let record = self.storage.get(key)?;
        self.note(
            key,
            record.as_ref(),
            Read::Version(record.as_ref().map_or(0, |it| it.timestamp.0)),
        )?;
        Ok(record.map(|record| Value {
            bytes: record.value,
            expiry: match record.expires_at_ms {
                0 => Expiry::Never,
                at_ms => Expiry::At(i64::try_from(at_ms).unwrap_or(i64::MAX)),
            },
        }))
    }

    pub(crate) fn get(&mut self, key: &Bytes) -> Result<Option<Value>, Abort> {
        match self.changes.writes.get(key) {
            Some(written) => Ok(written.clone()),
            None => self.read(key),
        }
    }

    pub(crate) fn bytes(&mut self, key: &Bytes) -> Result<Option<Bytes>, Abort> {
        Ok(self.get(key)?.map(|value| value.bytes))
    }

    /// Unlike [`Db::get`], this does not conflict with a change of the value.
    pub(crate) fn exists(&mut self, key: &Bytes) -> Result<bool, Abort> {
        if let Some(written) = self.changes.writes.get(key) {
            return Ok(written.is_some());
        }
        let record = self.storage.get(key)?;
        self.note(key, record.as_ref(), Read::Exists(record.is_some()))?;
        Ok(record.is_some())
    }

    /// The keys with a prefix, in order.
    pub(crate) fn keys(&mut self, prefix: Bytes) -> Result<BTreeSet<Bytes>, Abort> {
        let (mut keys, mut bytes) = (BTreeSet::new(), 0);
        for found in self.storage.scan(&prefix)?.take(MAX_KEYS + 1) {
            let (key, _) = found?;
            bytes += key.len();
            self.check_size(bytes)?;
            keys.insert(key);
        }
        self.changes.counts.insert(prefix.clone(), keys.len() as u64);
        for key in &keys {
            let record = self.storage.get(key)?;
            self.note(key, record.as_ref(), Read::Exists(true))?;
        }
        for (key, value) in self.changes.writes.iter().filter(|(key, _)| key.starts_with(&prefix)) {
            match value {
                Some(_) => keys.insert(key.clone()),
                None => keys.remove(key),
            };
        }
        Ok(keys)
    }

    /// Stores a value, or deletes the key if the value has already expired.
    pub(crate) fn put(&mut self, key: &Bytes, bytes: Bytes, expiry: Expiry) -> Result<(), Abort> {
        if self.expires_at(expiry).is_some_and(|at_ms| at_ms <= self.now_ms) {
            return self.delete(key);
        }
        self.write(key, Some(Value { bytes, expiry }))
    }

    /// Stores a value and keeps the expiry of `old`.
    pub(crate) fn update(
        &mut self,
        key: &Bytes,
        old: Option<&Value>,
        bytes: impl Into<Bytes>,
    ) -> Result<(), Abort> {
        let expiry = old.map_or(Expiry::Default, |old| old.expiry);
        self.write(key, Some(Value { bytes: bytes.into(), expiry }))
    }

    pub(crate) fn delete(&mut self, key: &Bytes) -> Result<(), Abort> {
        self.write(key, None)
    }

    fn write(&mut self, key: &Bytes, value: Option<Value>) -> Result<(), Abort> {
        self.storage.check_write(key, value.as_ref())?;
        let size =
            |value: &Option<Value>| key.len() + value.as_ref().map_or(0, |it| it.bytes.len());
        let added = size(&value);
        self.held_bytes -=
            self.changes.writes.insert(key.clone(), value).map_or(0, |old| size(&old));
        self.hold(added)
    }

    /// The Unix time of an expiry in milliseconds, or `None` for never.
    pub(crate) fn expires_at(&self, expiry: Expiry) -> Option<i64> {
        match expiry {
            Expiry::Default => {
                self.storage.default_ttl_ms().map(|ttl_ms| self.now_ms.saturating_add(ttl_ms))
            }
            Expiry::Never => None,
            Expiry::After(ttl_ms) => Some(self.now_ms.saturating_add(ttl_ms)),
            Expiry::At(at_ms) => Some(at_ms),
        }
    }
}
