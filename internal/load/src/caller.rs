//! The interface between the generator and a database, and its implementation for FlareDB.

use bytes::Bytes;
use futures::TryStreamExt;
use rdb_client::{Client, ClientError, PutOptions, ReadOptions, ScanOptions};
use std::fmt::Display;
use std::sync::Arc;

/// A client of a database. Callers may share connections.
pub trait Caller: Send + Sync + 'static {
    /// The error of a failed call.
    type Error: Display + Send;

    /// Writes a key.
    fn put(&self, key: Bytes, value: Bytes)
    -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Reads a key with its value, and returns whether it exists.
    fn get(&self, key: Bytes) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Reads the keys from `start` to before `end` with their values, and returns whether any exist.
    fn scan(
        &self,
        start: Bytes,
        end: Bytes,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Whether a read may miss an acknowledged write. If not, a missing key is an error.
    fn is_eventual(&self) -> bool {
        false
    }
}

/// A FlareDB namespace. Reads have the guarantee of its mode.
#[derive(Clone)]
pub struct Namespace {
    /// The client for the namespace's cluster.
    pub client: Client,
    /// The namespace's name.
    pub name: Arc<str>,
    /// Whether its mode is eventual.
    pub is_eventual: bool,
}

impl Caller for Namespace {
    type Error = ClientError;

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), ClientError> {
        let options = PutOptions::default();
        self.client.put(&self.name, key, value, options).await?;
        Ok(())
    }

    async fn get(&self, key: Bytes) -> Result<bool, ClientError> {
        let options = ReadOptions::default();
        Ok(self.client.get(&self.name, key, options).await?.found)
    }

    async fn scan(&self, start: Bytes, end: Bytes) -> Result<bool, ClientError> {
        let options = ScanOptions::default().with_start(start).with_end(end);
        let entries = self.client.scan(&self.name, options);
        entries.try_fold(false, async |_, _| Ok(true)).await
    }

    fn is_eventual(&self) -> bool {
        self.is_eventual
    }
}
