//! A running transaction: a snapshot, and the changes made on top of it.

mod listing;

pub(crate) use listing::PageSize;

use crate::Now;
use crate::acl::Rules;
use crate::changes::{Changes, Intent, Needs, Read};
use crate::cursors::Cursors;
use crate::monitoring::Activity;
use crate::pubsub::Channels;
use crate::reply::{Abort, Outcome, wrong_type};
use crate::storage::{Budget, MAX_BYTES, MAX_KEYS, Server, Storage, Value};
use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rdb_types::collection::Kind;
use rdb_types::{Deadline, Expiry, Record};
use std::time::Duration;

/// The state of a blocking command that found nothing to return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The command is worth repeating when one of these keys is written and has this type.
    pub keys: Vec<Bytes>,
    /// See `keys`.
    pub kind: Kind,
    /// `None` waits forever. Once it has passed, the reply is a nil array, even if the first reply was a nil string.
    pub timeout: Option<Duration>,
    /// The command to repeat. It can differ from the first, whose `$` has become an id.
    pub repeat: Vec<Bytes>,
}

/// The state that commands work on.
pub struct Db<'a> {
    pub(crate) server: &'a dyn Server,
    pub(crate) storage: &'a dyn Storage,
    pub(crate) budget: &'a dyn Budget,
    /// This store's clock when the transaction started.
    pub(crate) now: Now,
    pub(crate) changes: &'a mut Changes,
    pub(crate) rng: SmallRng,
    /// Set by a blocking command that replied as after a timeout. Only a command outside `MULTI` and scripts then waits.
    pub wait: Option<Wait>,
    /// The namespace's channels, as the caller may see them. Without them, `PUBLISH` and `PUBSUB` fail.
    pub channels: Option<&'a dyn Channels>,
    /// The cursors of `SCAN`.
    pub cursors: Cursors<'a>,
    /// Whether no commit will follow, so that nothing has to check the reads.
    pub is_read_only: bool,
    /// Whether an argument of `SELECT` names this database.
    pub is_selected: &'a dyn Fn(&[u8]) -> bool,
    /// What the commands so far report.
    pub activity: Activity,
    /// The size of the scripts' calls in `activity`. They are recorded only if this is set.
    pub monitored_bytes: Option<usize>,
    /// The name and the rules of a caller that has any. They apply to the calls of scripts.
    pub user: Option<(&'a str, &'a Rules)>,
    /// Whether `activity` lists the keys that were read.
    pub is_tracked: bool,
    /// See [`listing`].
    listed_units: usize,
    /// The size of the changes that earlier transactions made.
    inherited_bytes: usize,
    held_bytes: usize,
}

/// Fails if one commit cannot write this many bytes.
pub(crate) fn check_commit(bytes: usize) -> Result<(), Abort> {
    if bytes <= MAX_BYTES {
        return Ok(());
    }
    Err(Abort::Rejected(format!(
        "the command or transaction writes more than {} MiB: divide the work among several commands",
        MAX_BYTES >> 20
    )))
}

impl<'a> Db<'a> {
    /// Starts a transaction that sees the writes already in `changes`, and adds its own after a savepoint.
    pub fn new(
        server: &'a dyn Server,
        storage: &'a dyn Storage,
        budget: &'a dyn Budget,
        changes: &'a mut Changes,
    ) -> Db<'a> {
        changes.savepoint();
        Db {
            now: Now::of(server),
            rng: SmallRng::seed_from_u64(server.seed()),
            inherited_bytes: changes.written_bytes(),
            server,
            storage,
            budget,
            changes,
            wait: None,
            channels: None,
            cursors: Cursors::default(),
            is_read_only: false,
            is_selected: &|database| database == b"0",
            activity: Activity::default(),
            monitored_bytes: None,
            user: None,
            is_tracked: false,
            listed_units: 0,
            held_bytes: 0,
        }
    }

    /// Counts memory against the limit.
    pub fn hold(&mut self, bytes: usize) -> Result<(), Abort> {
        self.held_bytes += bytes;
        self.check_size(0)
    }

    /// Checks the limits and reserves the memory, with `bytes` more in use.
    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Abort> {
        let written = self.changes.written_bytes();
        check_commit(written)?;
        let written = written.saturating_sub(self.inherited_bytes);
        let bytes = bytes + self.held_bytes + written;
        let Changes { reads, listings, writes, .. } = &*self.changes;
        if writes.len().max(reads.len() + listings.len()) > MAX_KEYS {
            return Err(Abort::Rejected(format!(
                "the command or transaction uses more than {MAX_KEYS} keys, which is a fixed limit: divide the work among several commands"
            )));
        }
        if bytes > MAX_BYTES {
            return Err(Abort::Rejected(format!(
                "the command or transaction reads, moves or returns more than {} MiB, which is a fixed limit: divide the work among several commands",
                MAX_BYTES >> 20
            )));
        }
        // Many small writes take several times their size, and are copied on their way to the log.
        self.budget.reserve(bytes + 3 * written.saturating_sub(1 << 20))
    }

    /// Fails unless the namespace offers this level. A command calls it even if it will change nothing.
    pub(crate) fn require(&mut self, needs: Needs) -> Result<(), Abort> {
        if needs > self.changes.needs {
            self.storage.require(needs)?;
            self.changes.needs = needs;
        }
        Ok(())
    }

    /// Whether the namespace is eventual. A write that changes nothing here may then still overrule another store's.
    pub(crate) fn merges(&self) -> bool {
        !self.storage.is_strong()
    }

    fn note_expiry(&mut self, key: &Bytes, record: &Record) {
        let (now_ms, fields) = (self.now.ms.unsigned_abs(), record.deadlines());
        if fields.count > 0 {
            self.changes.timed_keys.insert(key.clone());
        }
        if record.is_expired_at(now_ms)
            || (fields.are_due(now_ms) && fields.last_ms > self.storage.time_ms(key))
        {
            self.changes.overdue = Some(key.clone());
        }
    }

    fn note(&mut self, key: &Bytes, record: Option<&Record>, read: Read) -> Result<(), Abort> {
        if let Some(record) = record {
            self.note_expiry(key, record);
        }
        if record.is_some_and(|it| (1..=self.changes.horizon_ms).contains(&it.expires_at_ms)) {
            self.changes.expiring.insert(key.clone());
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

    /// Reads the stored value, ignoring the uncommitted writes. The empty key cannot be written, so it never has one.
    pub fn read(&mut self, key: &Bytes) -> Result<Option<Value>, Abort> {
        if key.is_empty() {
            return Ok(None);
        }
        let record = self.storage.get(key)?;
        let version = record.as_ref().map_or(0, |it| it.compared_tag(!self.merges()));
        self.note(key, record.as_ref(), Read::Version(version))?;
        Ok(record.map(|record| Value {
            kind: record.kind,
            expiry: match record.deadline() {
                Deadline::NEVER => Expiry::Never,
                deadline => Expiry::At(deadline),
            },
            bytes: record.value,
        }))
    }

    /// The value of a key of any type.
    pub(crate) fn get_any(&mut self, key: &Bytes) -> Result<Option<Value>, Abort> {
        match self.changes.writes.get(key) {
            Some(written) => self.storage.check_read(key).map(|()| written.clone()),
            None => self.read(key),
        }
    }

    /// The value of a key, which must be missing or have this type.
    pub(crate) fn get_as(&mut self, key: &Bytes, kind: Kind) -> Outcome<Option<Value>> {
        match self.get_any(key)? {
            Some(value) if value.kind != kind => wrong_type(),
            found => Ok(found),
        }
    }

    /// The value of a string.
    pub(crate) fn get(&mut self, key: &Bytes) -> Outcome<Option<Value>> {
        self.get_as(key, Kind::String)
    }

    pub(crate) fn bytes(&mut self, key: &Bytes) -> Outcome<Option<Bytes>> {
        Ok(self.get(key)?.map(|value| value.bytes))
    }

    /// Unlike [`Db::get`], this does not conflict with a change of the value.
    pub(crate) fn exists(&mut self, key: &Bytes) -> Result<bool, Abort> {
        if key.is_empty() {
            return Ok(false);
        }
        if let Some(written) = self.changes.writes.get(key) {
            return self.storage.check_read(key).map(|()| written.is_some());
        }
        let record = self.storage.get(key)?;
        self.note(key, record.as_ref(), Read::Exists(record.is_some()))?;
        Ok(record.is_some())
    }

    /// Stores a string, or deletes the key if it has already expired.
    pub(crate) fn put(&mut self, key: &Bytes, bytes: Bytes, expiry: Expiry) -> Result<(), Abort> {
        self.store(key, Value { kind: Kind::String, bytes, expiry }, Intent::Overwrite)
    }

    /// Gives the key's value a new expiry, or deletes the key if that has passed.
    pub(crate) fn expire(
        &mut self,
        key: &Bytes,
        value: Value,
        expiry: Expiry,
    ) -> Result<(), Abort> {
        self.store(key, Value { expiry, ..value }, Intent::SetExpiry)
    }

    fn store(&mut self, key: &Bytes, value: Value, intent: Intent) -> Result<(), Abort> {
        if self.expires_at(value.expiry).is_some_and(|at_ms| at_ms <= self.now.ms) {
            return self.delete(key);
        }
        self.write(key, Some(value), intent)
    }

    /// Stores a string and keeps the expiry of `old`.
    pub(crate) fn update(
        &mut self,
        key: &Bytes,
        old: Option<&Value>,
        bytes: impl Into<Bytes>,
    ) -> Result<(), Abort> {
        self.write(key, Some(successor(old, bytes.into())), Intent::Overwrite)
    }

    /// Like [`Db::update`], for the result of adding to `old`.
    pub(crate) fn increment(
        &mut self,
        key: &Bytes,
        old: Option<&Value>,
        sum: Bytes,
    ) -> Result<(), Abort> {
        self.write(key, Some(successor(old, sum)), Intent::Increment)
    }

    /// Deletes a key of any type.
    pub(crate) fn delete(&mut self, key: &Bytes) -> Result<(), Abort> {
        self.write(key, None, Intent::Overwrite)
    }

    pub(crate) fn write(
        &mut self,
        key: &Bytes,
        value: Option<Value>,
        intent: Intent,
    ) -> Result<(), Abort> {
        if value.as_ref().is_some_and(|value| value.kind.is_collection()) {
            self.require(Needs::Merging)?;
        }
        self.storage.check_write(key, value.as_ref())?;
        self.changes.write(key, value, intent);
        self.check_size(0)
    }

    /// Turns wall time into cluster time.
    pub fn clock_lead(&self) -> rdb_types::Shift {
        self.now.lead
    }

    /// The Unix time of an expiry in milliseconds, or `None` for never.
    pub(crate) fn expires_at(&self, expiry: Expiry) -> Option<i64> {
        match expiry {
            Expiry::Default => {
                self.storage.default_ttl_ms().map(|ttl_ms| self.now.ms.saturating_add(ttl_ms))
            }
            Expiry::Never => None,
            Expiry::After(ttl_ms) => Some(self.now.ms.saturating_add(ttl_ms)),
            Expiry::At(deadline) => Some(deadline.signed_ms()),
        }
    }
}

/// A string with the expiry of `old`.
fn successor(old: Option<&Value>, bytes: Bytes) -> Value {
    Value { kind: Kind::String, bytes, expiry: old.map_or(Expiry::Default, |old| old.expiry) }
}
