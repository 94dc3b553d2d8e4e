//! Writes to a namespace in batches, several at a time.
//!
//! `SCAN` can return a key twice. A key that takes one request is replaced atomically, so its order does not matter.
//!
//! Invariant: the parts of a large collection are written in order, with no other write in flight.

use super::progress::Status;
use super::side::Pair;
use super::wait;
use crate::cmd::import::collections::footprint;
use crate::cmd::import::write::{create, is_loaded, load, replace, write};
use crate::exit::Error;
use crate::records::now_ms;
use crate::records::{Part, Record};
use bytes::Bytes;
use futures::future::join_all;
use rdb_client::{Client, ClientError};
use rdb_types::collection::Kind;
use rdb_types::deadlines::is_due;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// A batch has at most this many writes, or about this many bytes.
const BATCH_WRITES: usize = 256;
const BATCH_BYTES: usize = 1 << 20;
/// A collection takes a call of its own, so it counts as this many writes.
const COLLECTION_WEIGHT: usize = 8;
/// Together they stay well below a store's default `max_inflight`.
const BATCHES_IN_FLIGHT: usize = 6;

/// An eventual namespace has no compare-and-swap, and a load is slow, so a new string is written only this soon after it was read.
const EVENTUAL_WINDOW: Duration = Duration::from_secs(2);

/// The state in which a watched key was read.
#[derive(Clone, Copy)]
pub(super) struct Seen {
    pub(super) version: u64,
    pub(super) is_eventual: bool,
    /// Whether even a string or a deletion takes a load, for its condition.
    pub(super) needs_load: bool,
    pub(super) at: Instant,
}

pub(super) enum Write {
    Record(Record),
    /// See [`super::side::Side::create`].
    New(Record),
    Delete(Bytes),
}

impl Write {
    async fn apply(
        self,
        client: &Client,
        namespace: &str,
        max_request_bytes: u64,
        seen: Option<Seen>,
    ) -> Result<bool, ClientError> {
        if let Write::New(record) = self {
            let condition = seen.map_or((0, false), |it| (it.version, it.is_eventual));
            return create(client, namespace, record, max_request_bytes, condition).await;
        }
        if let Some(Seen { needs_load: true, version, .. }) = seen {
            let nothing =
                Some(Part { kind: Kind::Hash, number: 1, more: false, elements: Vec::new() });
            let record = match self {
                Write::Record(record) | Write::New(record) => record,
                Write::Delete(key) => Record { key, part: nothing, ..Record::default() },
            };
            return load(client, namespace, record, max_request_bytes, Some(version), true).await;
        }
        let is_loaded = matches!(&self, Write::Record(it) if is_loaded(it));
        let mut version = match seen {
            Some(Seen { is_eventual: true, at, .. }) if !is_loaded => {
                if at.elapsed() > EVENTUAL_WINDOW {
                    return Ok(false);
                }
                None
            }
            seen => seen.map(|it| it.version),
        };
        let record = match self {
            Write::Record(record) | Write::New(record) => record,
            Write::Delete(key) => {
                return replace(client, namespace, &key, None, &mut version).await;
            }
        };
        let expires_at_ms = record.expires_at_ms;
        match write(client, namespace, record, max_request_bytes, version).await {
            // A stream that expires between two parts has lost the groups that the second one needs.
            Err(error)
                if error.code == tonic::Code::InvalidArgument
                    && is_due(expires_at_ms, now_ms()) =>
            {
                Ok(true)
            }
            written => written,
        }
    }
}

#[derive(Default)]
struct Batch {
    writes: Vec<(Write, Option<Seen>)>,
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
    in_flight: JoinSet<Result<bool, ClientError>>,
    pub(super) watched: HashMap<Bytes, Seen>,
    /// Whether a watched key has changed. Later writes are then dropped.
    has_raced: bool,
}

impl Writer {
    pub(super) fn new(client: Option<Client>, status: Status) -> Writer {
        Writer {
            client,
            status,
            batch: Batch::default(),
            in_flight: JoinSet::new(),
            watched: HashMap::new(),
            has_raced: false,
        }
    }

    pub(super) fn add(&mut self, pair: &Pair, write: Write) -> Result<(), Error> {
        if self.has_raced {
            return Ok(());
        }
        let (Write::Record(Record { key, .. })
        | Write::New(Record { key, .. })
        | Write::Delete(key)) = &write;
        let (seen, was_whole) =
            (self.watched.get(key).copied(), self.status.lock().incomplete.is_none());
        let (mut weight, mut is_part, mut has_more) = (1, false, false);
        if let Write::Record(record) | Write::New(record) = &write {
            (is_part, has_more) =
                (record.has_more() || record.is_continuation(), record.has_more());
            if is_part {
                self.drain(pair)?;
                self.status.lock().begin_part(record);
            }
            weight = if record.part.is_some() || matches!(write, Write::New(_)) {
                COLLECTION_WEIGHT
            } else {
                1
            };
            self.batch.bytes += record.key.len()
                + record.value.len()
                + record.elements().iter().map(footprint).sum::<usize>();
            self.batch.keys += u64::from(!has_more);
        }
        self.batch.weight +=
            if seen.is_some_and(|it| it.needs_load) { COLLECTION_WEIGHT } else { weight };
        self.batch.writes.push((write, seen));
        if is_part {
            self.drain(pair)?;
            self.status
                .lock()
                .incomplete
                .take_if(|_| if self.has_raced { was_whole } else { !has_more });
        } else if self.batch.weight >= BATCH_WRITES || self.batch.bytes >= BATCH_BYTES {
            self.send(pair)?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self, pair: &Pair) -> Result<bool, Error> {
        self.drain(pair)?;
        self.watched.clear();
        Ok(!std::mem::take(&mut self.has_raced))
    }

    fn drain(&mut self, pair: &Pair) -> Result<(), Error> {
        if !self.batch.writes.is_empty() {
            self.send(pair)?;
        }
        self.wait_until(0)
    }

    /// After a failure, drops the unsent writes and waits for the others, so that none follows a newer one.
    pub(super) fn abandon(&mut self) {
        self.batch = Batch::default();
        while self.wait_until(0).is_err() {}
        (self.watched, self.has_raced) = Default::default();
    }

    fn send(&mut self, pair: &Pair) -> Result<(), Error> {
        self.wait_until(BATCHES_IN_FLIGHT - 1)?;
        let (Batch { writes, keys, .. }, client, status) =
            (std::mem::take(&mut self.batch), self.client.clone(), self.status.clone());
        let (namespace, max_bytes) =
            (pair.namespace.clone(), pair.limits.cluster.max_request_bytes);
        self.in_flight.spawn(async move {
            let mut applied = Vec::new();
            if let Some(client) = &client {
                let writes = writes
                    .into_iter()
                    .map(|(it, seen)| it.apply(client, &namespace, max_bytes, seen));
                // A write that is dropped halfway could arrive after a newer one.
                applied = join_all(writes).await.into_iter().collect::<Result<_, _>>()?;
            }
            status.lock().copied += keys;
            Ok(!applied.contains(&false))
        });
        Ok(())
    }

    fn wait_until(&mut self, batches: usize) -> Result<(), Error> {
        while self.in_flight.len() > batches
            && let Some(joined) = wait(self.in_flight.join_next())
        {
            self.has_raced |= !joined.map_err(|error| Error::Io(error.to_string()))??;
        }
        Ok(())
    }
}
