//! The interface between a workload and a database: versioned registers that hold numbers.
//!
//! Version 0 means that the key is absent. Any other version identifies one value.

use bytes::Bytes;
use futures::StreamExt;
use rdb_client::{
    Change, Client, ClientError, Consistency, PutOptions, ReadOptions, ScanOptions, WriteOptions,
};
use std::collections::BTreeSet;

/// The error reason for a value that no client wrote.
pub const NOT_A_NUMBER: &str = "NOT_A_NUMBER";

/// A call that failed.
#[derive(Clone, Debug)]
pub struct CallError {
    /// A short name, used to count errors.
    pub reason: String,
    /// The full message.
    pub text: String,
    /// Whether the write certainly had no effect.
    pub not_applied: bool,
}

/// One client of a store.
pub trait Registers: Send + Sync + 'static {
    /// Whether writes carry a request id.
    fn sends_request_ids(&self) -> bool {
        true
    }
    /// Version and value of a key.
    fn read(
        &self,
        key: String,
    ) -> impl Future<Output = Result<(u64, Option<u64>), CallError>> + Send;
    /// Writes a value.
    fn write(&self, key: String, value: u64) -> impl Future<Output = Result<(), CallError>> + Send;
    /// Deletes a key.
    fn delete(&self, key: String) -> impl Future<Output = Result<(), CallError>> + Send;
    /// Writes a value if the key is at `version`. Returns whether it was.
    fn swap(
        &self,
        key: String,
        version: u64,
        value: u64,
    ) -> impl Future<Output = Result<bool, CallError>> + Send;
    /// Lists the keys with a prefix.
    fn keys(
        &self,
        prefix: &str,
    ) -> impl Future<Output = Result<BTreeSet<String>, CallError>> + Send;
}

/// FlareDB through `rdb-client`.
#[derive(Clone)]
pub struct FlareDb {
    client: Client,
    namespace: String,
    /// Writes without an id are retried only when reported as not applied. A store that reports
    /// this wrongly applies a write twice, or applies an abandoned one.
    no_request_id: bool,
    reads: Consistency,
}

impl FlareDb {
    /// Wraps a client. It sends request ids and reads at the namespace's default consistency.
    pub fn new(client: Client, namespace: &str) -> FlareDb {
        FlareDb {
            client,
            namespace: namespace.to_owned(),
            no_request_id: false,
            reads: Consistency::Default,
        }
    }

    /// Sets whether writes go without a request id.
    #[must_use]
    pub fn with_no_request_id(self, no_request_id: bool) -> FlareDb {
        FlareDb { no_request_id, ..self }
    }

    /// Sets the consistency of reads and scans.
    #[must_use]
    pub fn with_reads(self, reads: Consistency) -> FlareDb {
        FlareDb { reads, ..self }
    }

    fn read_options(&self) -> ReadOptions {
        ReadOptions::default().with_consistency(self.reads)
    }

    fn put_options(&self) -> PutOptions {
        PutOptions::default().with_no_request_id(self.no_request_id)
    }
}

impl From<ClientError> for CallError {
    fn from(error: ClientError) -> CallError {
        CallError {
            reason: error
                .reason
                .map_or_else(|| format!("{:?}", error.code), |reason| reason.to_string()),
            text: error.to_string(),
            not_applied: error.outcome == rdb_client::Outcome::NotApplied,
        }
    }
}

/// Parses a register's value.
pub fn number(text: &[u8]) -> Result<u64, CallError> {
    let parsed = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| CallError {
        reason: NOT_A_NUMBER.to_owned(),
        text: format!(
            "a register holds a value that no client wrote: {:?}",
            String::from_utf8_lossy(text)
        ),
        not_applied: false,
    })
}

impl Registers for FlareDb {
    fn sends_request_ids(&self) -> bool {
        !self.no_request_id
    }

    async fn read(&self, key: String) -> Result<(u64, Option<u64>), CallError> {
        let read = self.read_options();
        let answer = self.client.get(&self.namespace, key, read).await?;
        let value = if answer.found { Some(number(&answer.value)?) } else { None };
        Ok((answer.version, value))
    }

    async fn write(&self, key: String, value: u64) -> Result<(), CallError> {
        let (value, options) = (value.to_string(), self.put_options());
        let put = self.client.put(&self.namespace, key, value, options);
        Ok(put.await.map(drop)?)
    }

    async fn delete(&self, key: String) -> Result<(), CallError> {
        let options = WriteOptions::default().with_no_request_id(self.no_request_id);
        let delete = self.client.delete(&self.namespace, key, options);
        Ok(delete.await.map(drop)?)
    }

    async fn swap(&self, key: String, version: u64, value: u64) -> Result<bool, CallError> {
        let change = Change::Put(Bytes::from(value.to_string()));
        let options = self.put_options();
        let swap = self.client.compare_and_swap(&self.namespace, key, version, change, options);
        Ok(swap.await?.success)
    }

    async fn keys(&self, prefix: &str) -> Result<BTreeSet<String>, CallError> {
        let options =
            ScanOptions::default().with_prefix(prefix.to_owned()).with_read(self.read_options());
        let mut entries = self.client.scan(&self.namespace, options);
        let mut keys = BTreeSet::new();
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            let key = String::from_utf8_lossy(&entry.key).into_owned();
            let written = unique_value(&key).map(|value| value.to_string());
            if written.is_some_and(|written| entry.value != written) {
                return Err(CallError {
                    reason: "another value".to_owned(),
                    text: format!("{key} holds {:?}, which nobody wrote", entry.value),
                    not_applied: false,
                });
            }
            keys.insert(key);
        }
        Ok(keys)
    }
}

/// The value that a worker writes to a unique key, or `None` for any other key.
fn unique_value(key: &str) -> Option<u64> {
    let (client, turn) = key.split_once("unique/")?.1.split_once('/')?;
    Some(client.parse::<u64>().ok()? << 32 | turn.parse::<u64>().ok()?)
}
