//! A namespace in a map, on which commands run without a store.

use crate::changes::{Changes, Message, Needs};
use crate::db::Db;
use crate::pubsub::{self, Channels};
use crate::reply::{Abort, Outcome, Reply};
use crate::script_cache::Scripts;
use crate::storage::{Budget, MAX_BYTES, Records, Server, Storage, Value};
use crate::table;
use bytes::Bytes;
use rdb_types::collection::{Header, Kind, row_key};
use rdb_types::{Deadline, Expiry, Record, Timestamp};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The records, and a clock that only its owner moves.
#[derive(Clone, Default)]
pub struct Memory {
    /// The time in Unix milliseconds.
    pub now_ms: i64,
    /// The time to live of a key that is written without one.
    pub default_ttl_ms: Option<i64>,
    /// The number of recent reads that every key reports, under an LFU policy.
    pub read_count: Option<u32>,
    is_eventual: bool,
    records: BTreeMap<Bytes, Record>,
    rows: BTreeMap<Bytes, Record>,
    version: u64,
    scripts: Arc<Scripts>,
}

impl Memory {
    /// A namespace in which commands write as in an eventual one, and are all allowed.
    pub fn eventual() -> Memory {
        Memory { is_eventual: true, ..Memory::default() }
    }

    /// Runs a command and commits its writes.
    pub fn execute(&mut self, args: &[Bytes]) -> Reply {
        self.transact(|db| Ok(table::find(args)?.run(db, args)?)).into()
    }

    /// Runs a transaction, and commits its writes unless it fails.
    pub fn transact<T>(&mut self, run: impl FnOnce(&mut Db) -> Outcome<T>) -> Outcome<T> {
        let mut changes = Changes::default();
        let mut db = Db::new(self, self, self, &mut changes);
        db.channels = Some(self);
        let result = run(&mut db)?;
        self.commit(changes);
        Ok(result)
    }

    /// Like a store that has not swept yet, it keeps discarded rows and those of a deleted collection.
    pub(crate) fn commit(&mut self, mut changes: Changes) {
        self.version += 1;
        let timestamp = Timestamp(self.version);
        for (key, value) in changes.writes {
            let Some(Value { kind, mut bytes, expiry }) = value else {
                self.records.remove(&key);
                continue;
            };
            let mut rows = changes.rows.remove(&key).unwrap_or_default();
            if let Some(header) = Header::decode(bytes.clone()).filter(|_| rows.is_new) {
                bytes = Header { cleared_at: Timestamp(self.version - 1), ..header }.encode();
            }
            for (subkey, value, deadline) in rows.take_writes() {
                let row = |value| Record {
                    kind: Kind::Row,
                    timestamp,
                    value,
                    ..Record::default().with_deadline(deadline)
                };
                match value {
                    Some(value) => self.rows.insert(row_key(&key, &subkey), row(value)),
                    None => self.rows.remove(&row_key(&key, &subkey)),
                };
            }
            let deadline = match expiry {
                Expiry::Default => Deadline::at(
                    self.default_ttl_ms.map_or(0, |it| (self.now_ms + it).unsigned_abs()),
                ),
                Expiry::Never => Deadline::NEVER,
                Expiry::After(ttl_ms) => Deadline::at((self.now_ms + ttl_ms).unsigned_abs()),
                Expiry::At(deadline) => deadline,
            };
            self.records.insert(
                key,
                Record { kind, timestamp, value: bytes, ..Record::default() }
                    .with_deadline(deadline),
            );
        }
    }

    /// Removes the only collection, and returns its header and its rows by subkey.
    pub fn take(&mut self, key: &[u8]) -> Option<(Bytes, BTreeMap<Bytes, Record>)> {
        let subkey_at = row_key(key, &[]).len();
        let rows = std::mem::take(&mut self.rows).into_iter();
        let rows = rows.map(|(key, row)| (key.slice(subkey_at..), row)).collect();
        Some((self.records.remove(key)?.value, rows))
    }

    fn is_live(&self, record: &Record) -> bool {
        !record.is_expired_at(self.now_ms.unsigned_abs())
    }
}

impl Storage for Memory {
    fn is_strong(&self) -> bool {
        !self.is_eventual
    }

    fn require(&self, _: Needs) -> Result<(), Abort> {
        Ok(())
    }

    fn time_ms(&self, _: &[u8]) -> u64 {
        self.now_ms.unsigned_abs()
    }

    fn default_ttl_ms(&self) -> Option<i64> {
        self.default_ttl_ms
    }

    fn read_count(&self, _: &[u8]) -> Option<u32> {
        self.read_count
    }

    fn check_read(&self, _: &[u8]) -> Result<(), Abort> {
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Abort> {
        Ok(self.records.get(key).filter(|record| self.is_live(record)).cloned())
    }

    fn scan(&self, prefix: &[u8]) -> Result<Records<'_>, Abort> {
        let prefix = Bytes::copy_from_slice(prefix);
        let rows = self.records.range(prefix.clone()..);
        let rows = rows.take_while(move |(key, _)| key.starts_with(&prefix));
        let live = rows.filter(|(_, record)| self.is_live(record));
        Ok(Box::new(live.map(|(key, record)| Ok((key.clone(), record.clone())))))
    }

    fn seek(&self, from: &[u8]) -> Result<Option<Bytes>, Abort> {
        let mut records = self.records.range(Bytes::copy_from_slice(from)..);
        Ok(records.find(|(_, record)| self.is_live(record)).map(|(key, _)| key.clone()))
    }

    fn row(&self, owner: &[u8], subkey: &[u8]) -> Result<Option<Record>, Abort> {
        Ok(self.rows.get(&row_key(owner, subkey)).cloned())
    }

    fn rows(&self, owner: &[u8], subkeys: &Range<Bytes>, is_reverse: bool) -> Records<'_> {
        let subkey_at = row_key(owner, &[]).len();
        let rows = self.rows.range(row_key(owner, &subkeys.start)..row_key(owner, &subkeys.end));
        let rows = rows.map(move |(key, row)| Ok((key.slice(subkey_at..), row.clone())));
        if is_reverse { Box::new(rows.rev()) } else { Box::new(rows) }
    }

    fn check_write(&self, _: &Bytes, _: Option<&Value>) -> Result<(), Abort> {
        Ok(())
    }
}

/// Nobody is subscribed.
impl Channels for Memory {
    fn check_publish(&self, _: &mut Message) -> Result<u64, Abort> {
        Ok(0)
    }

    fn subscribers(&self, _: pubsub::Kind, _: &Bytes) -> Result<u64, Abort> {
        Ok(0)
    }

    fn names(&self, _: pubsub::Kind) -> Vec<Bytes> {
        Vec::new()
    }
}

impl Budget for Memory {
    fn reserved_bytes(&self) -> usize {
        MAX_BYTES
    }

    fn reserve(&self, _: usize) -> Result<(), Abort> {
        Ok(())
    }

    fn demand(&self, bytes: usize) -> Abort {
        Abort::Rejected(format!("the command needs {bytes} bytes of memory"))
    }
}

impl Server for Memory {
    fn clock_lead(&self) -> rdb_types::Shift {
        rdb_types::Shift(0)
    }

    fn cluster_ms(&self) -> i64 {
        self.now_ms
    }

    fn seed(&self) -> u64 {
        self.version
    }

    fn max_value_bytes(&self) -> u64 {
        1 << 20
    }

    fn scripts(&self) -> &Scripts {
        &self.scripts
    }

    fn script_timeout(&self) -> Duration {
        Duration::from_secs(5)
    }

    fn info(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(memory: &mut Memory, args: &[&'static str]) -> Reply {
        memory.execute(&args.iter().map(|arg| Bytes::from(*arg)).collect::<Vec<_>>())
    }

    #[test]
    fn commands_and_scripts_share_the_map_and_keys_expire() {
        let memory = &mut Memory { now_ms: 1000, ..Memory::default() };
        assert_eq!(run(memory, &["SET", "n", "1", "PX", "50"]), Reply::ok());
        let script = "return redis.call('INCR', KEYS[1])";
        assert_eq!(run(memory, &["EVAL", script, "1", "n"]), Reply::Integer(2));
        assert_eq!(run(memory, &["PTTL", "n"]), Reply::Integer(50));
        memory.now_ms += 50;
        assert_eq!(run(memory, &["GET", "n"]), Reply::Nil);
    }
}
