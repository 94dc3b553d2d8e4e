//! Adapts the etcd client of `rdb-bench` to the register workload.

use rdb_testkit::workload::registers::{CallError, Registers, number};

use rdb_bench::etcd::EtcdCaller;
use rdb_load::Caller;
use std::collections::BTreeSet;

/// A client of one node.
#[derive(Clone)]
pub struct EtcdRegisters(pub EtcdCaller);

fn failed(text: String) -> CallError {
    CallError {
        reason: "ETCD".to_owned(),
        text,
        // etcd's errors do not say whether the write was applied.
        not_applied: false,
    }
}

impl Registers for EtcdRegisters {
    async fn read(&self, key: String) -> Result<(u64, Option<u64>), CallError> {
        match self.0.read(key.into()).await.map_err(failed)? {
            Some((revision, value)) => Ok((revision.unsigned_abs(), Some(number(&value)?))),
            None => Ok((0, None)),
        }
    }

    async fn write(&self, key: String, value: u64) -> Result<(), CallError> {
        let put = self.0.put(key.into(), value.to_string().into());
        put.await.map_err(failed)
    }

    async fn delete(&self, key: String) -> Result<(), CallError> {
        self.0.delete(key.into()).await.map_err(failed)
    }

    async fn swap(&self, key: String, version: u64, value: u64) -> Result<bool, CallError> {
        let revision = i64::try_from(version).map_err(|error| failed(error.to_string()))?;
        let swap = self.0.swap(key.into(), revision, value.to_string().into());
        swap.await.map_err(failed)
    }

    async fn keys(&self, prefix: &str) -> Result<BTreeSet<String>, CallError> {
        // The prefix ends in `/`, and `0` is the next ASCII character.
        let end = format!("{}0", prefix.trim_end_matches('/'));
        let keys = self.0.keys(prefix.to_owned().into(), end.into());
        let keys = keys.await.map_err(failed)?;
        Ok(keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect())
    }
}
