//! Writes to a namespace in batches, several at a time.
//!
//! `SCAN` can return a key twice. A key that takes one request is replaced atomically, so its order does not matter.
//!
//! Invariant: the parts of a large collection are written in order, with no other write in flight.

use super::progress::Status;
use super::side::Pair;
use super::wait;
use crate::cmd::import::collections::footprint;
use crate::cmd::import::write::{now_ms, within_rate, write};
use crate::exit::Error;
use crate::records::Record;
use bytes::Bytes;
use futures::future::try_join_all;
use rdb_client::{Client, ClientError, WriteOptions};
use rdb_types::deadlines::is_due;
use tokio::task::JoinSet;

/// A batch has at most this many writes, or about this many bytes.
const BATCH_WRITES: usize = 256;
const BATCH_BYTES: usize = 1 << 20;
/// A collection takes a call of its own, so it counts as this many writes.
const COLLECTION_WEIGHT: usize = 8;
/// Together they stay well below a store's default `max_inflight`.
const BATCHES_IN_FLIGHT: usize = 6;

pub(super) enum Write {
    Record(Record),
    Delete(Bytes),
}

impl Write {
    async fn apply(
        self,
        client: &Client,
        namespace: &str,
        max_request_bytes: u64,
    ) -> Result<(), ClientError> {
        let record = match self {
            Write::Record(record) => record,
            Write::Delete(key) => {
                return within_rate(true, || {
                    client.delete(namespace, key.clone(), WriteOptions::default())
                })
                .await
                .map(drop);
            }
        };
        let expires_at_ms = record.expires_at_ms;
        match write(client, namespace, record, max_request_bytes).await {
            // A stream that expires between two parts has lost the groups that the second one needs.
            Err(error)
                if error.code == tonic::Code::InvalidArgument
                    && is_due(expires_at_ms, now_ms()) =>
            {
                Ok(())
            }
            written => written,
        }
    }
}

#[derive(Default)]
struct Batch {
    writes: Vec<Write>,
    weight: usize,
    bytes: usize,
    /// The number of keys that it completes.
    keys: u64,
}

pub(super) struct Writer {
    /// `None` in a dry run.
    client: Option<Client>,
    status: Status,
    batch: Batch,
    in_flight: JoinSet<Result<(), ClientError>>,
}

impl Writer {
    pub(super) fn new(client: Option<Client>, status: Status) -> Writer {
        Writer { client, status, batch: Batch::default(), in_flight: JoinSet::new() }
    }

    pub(super) fn add(&mut self, pair: &Pair, write: Write) -> Result<(), Error> {
        let (mut weight, mut is_part, mut has_more) = (1, false, false);
        if let Write::Record(record) = &write {
            (is_part, has_more) =
                (record.has_more() || record.is_continuation(), record.has_more());
            if is_part {
                self.flush(pair)?;
                self.status.lock().begin_part(record);
            }
            weight = if record.part.is_some() { COLLECTION_WEIGHT } else { 1 };
            self.batch.bytes += record.key.len()
                + record.value.len()
                + record.elements().iter().map(footprint).sum::<usize>();
            self.batch.keys += u64::from(!has_more);
        }
        self.batch.weight += weight;
        self.batch.writes.push(write);
        if is_part {
            self.flush(pair)?;
            self.status.lock().incomplete.take_if(|_| !has_more);
        } else if self.batch.weight >= BATCH_WRITES || self.batch.bytes >= BATCH_BYTES {
            self.send(pair)?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self, pair: &Pair) -> Result<(), Error> {
        if !self.batch.writes.is_empty() {
            self.send(pair)?;
        }
        self.wait_until(0)
    }

    /// After a failure, drops the unsent writes and waits for the others, so that none follows a newer one.
    pub(super) fn abandon(&mut self) {
        self.batch = Batch::default();
        while self.wait_until(0).is_err() {}
    }

    fn send(&mut self, pair: &Pair) -> Result<(), Error> {
        self.wait_until(BATCHES_IN_FLIGHT - 1)?;
        let (Batch { writes, keys, .. }, client, status) =
            (std::mem::take(&mut self.batch), self.client.clone(), self.status.clone());
        let (namespace, max_bytes) =
            (pair.namespace.clone(), pair.limits.cluster.max_request_bytes);
        self.in_flight.spawn(async move {
            if let Some(client) = &client {
                try_join_all(writes.into_iter().map(|it| it.apply(client, &namespace, max_bytes)))
                    .await?;
            }
            status.lock().copied += keys;
            Ok(())
        });
        Ok(())
    }

    fn wait_until(&mut self, batches: usize) -> Result<(), Error> {
        while self.in_flight.len() > batches
            && let Some(joined) = wait(self.in_flight.join_next())
        {
            joined.map_err(|error| Error::Io(error.to_string()))??;
        }
        Ok(())
    }
}
