//! A strong namespace in a map, on which commands run without a store.

use crate::db::Db;
use crate::reply::{Abort, Failure, Reply};
use crate::script_cache::Scripts;
use crate::storage::{Budget, MAX_BYTES, Records, Server, Storage, Value};
use crate::table;
use bytes::Bytes;
use rdb_types::{Expiry, Record, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;

/// The records, and a clock that only its owner moves.
#[derive(Default)]
pub struct Memory {
    /// The time in Unix milliseconds.
    pub now_ms: i64,
    records: BTreeMap<Bytes, Record>,
    version: u64,
    scripts: Scripts,
}

impl Memory {
    /// Runs a command and commits its writes.
    pub fn execute(&mut self, args: &[Bytes]) -> Reply {
        let mut db = Db::new(self, self, self);
        let outcome =
            table::find(args).and_then(|it| it.run(&mut db, args).map_err(Failure::Abort));
        let writes = db.into_changes().writes;
        if outcome.is_ok() {
            self.version += 1;
            for (key, value) in writes {
                match value {
                    Some(value) => self.records.insert(key, self.record(value)),
                    None => self.records.remove(&key),
                };
            }
        }
        outcome.into()
    }

    fn record(&self, value: Value) -> Record {
        let at_ms = match value.expiry {
            Expiry::Default | Expiry::Never => 0,
            Expiry::After(ttl_ms) => self.now_ms + ttl_ms,
            Expiry::At(at_ms) => at_ms,
        };
        Record {
            timestamp: Timestamp(self.version),
            expires_at_ms: at_ms.unsigned_abs(),
            value: value.bytes,
            ..Record::default()
        }
    }

    fn is_live(&self, record: &Record) -> bool {
        !(1..=self.now_ms.unsigned_abs()).contains(&record.expires_at_ms)
    }
}

impl Storage for Memory {
    fn is_strong(&self) -> bool {
        true
    }

    fn require_strong(&self) -> Result<(), Abort> {
        Ok(())
    }

    fn default_ttl_ms(&self) -> Option<i64> {
        None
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

    fn check_write(&self, _: &Bytes, _: Option<&Value>) -> Result<(), Abort> {
        Ok(())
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
    fn unix_ms(&self) -> i64 {
        self.now_ms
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
