//! The request-id table, which makes retried writes idempotent.
//!
//! Ids are kept in two generations, current and previous. When the current one reaches the retention age or is
//! full, one range delete drops the previous one. An id is thus retained for one to two retention periods, a lookup
//! costs at most two gets, and expiry has no per-id cost.
//!
//! Invariant: an expired id is not treated as new if its age is known, as it is for the time-ordered ids of
//! `rdb-client`. Other ids are treated as new after the retention period.

use crate::layout;
use crate::layout::ranges::{Runs, delete};
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{self, write_result::Applied};
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::{Family, StorageError, View, WriteBatch};
use rdb_types::{NamespaceId, Reason, RegionId, RequestId, Shift, Timestamp};
use xxhash_rust::xxh3::Xxh3;

/// A request id's row holds this much of its key.
const KEY_PREFIX_BYTES: usize = 64;

/// The part of a key that tells a split whether the child needs its request id.
pub(crate) fn key_prefix(key: &[u8]) -> &[u8] {
    &key[..key.len().min(KEY_PREFIX_BYTES)]
}

/// The fingerprint of a write that a seal may have kept or quarantined.
pub(crate) const IN_DOUBT: u64 = u64::MAX;

/// Whether a lookup has found a write that a seal may have kept or quarantined.
pub fn is_in_doubt(error: &Error) -> bool {
    error.metadata.contains_key("in_doubt")
}

/// Whether a write was rejected because its request id belongs to a different one.
pub fn is_reused(error: &Error) -> bool {
    error.metadata.contains_key(REUSED)
}

const REUSED: &str = "reused";

/// Maximum ids per generation. Each takes about 70 bytes on disk, and two generations are kept.
pub(crate) const MAX_IDS_PER_GENERATION: u64 = 4_000_000;

/// The state of the request-id table, stored in the region's row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdTable {
    /// Number of the current generation. The previous one is also kept.
    pub generation: u64,
    /// Start of the current generation, in Unix milliseconds taken from HLC timestamps.
    pub started_ms: u64,
    /// Number of ids in the current generation.
    pub count: u64,
    /// Ids created at or before this time may have expired.
    pub evicted_through_ms: u64,
}

/// The rows that the current batch adds to the table, by key.
pub type FreshIds = foldhash::HashMap<Bytes, raft::RequestIdRow>;

/// The result of a request id lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Known {
    /// Not seen: the write is new.
    New,
    /// The same request was already applied, with this result.
    AlreadyApplied(Applied),
}

/// Hashes a write to 64 bits, to distinguish a retry from a reuse of the id for another write.
pub fn fingerprint(op: &raft::WriteOp) -> u64 {
    fingerprint_with(op, if op.has_default_ttl { 0 } else { op.ttl_ms })
}

fn fingerprint_with(op: &raft::WriteOp, ttl_ms: i64) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(&(op.kind as u64).to_le_bytes());
    hash.update(&op.expected_version.to_le_bytes());
    hash.update(&ttl_ms.to_le_bytes());
    hash.update(&(op.key.len() as u64).to_le_bytes());
    hash.update(&op.key);
    hash.update(&op.value);
    hash.digest()
}

/// The write that stands for a Redis job in the table. Its result is in `Applied::txn`.
pub fn job_write(namespace: NamespaceId, id: &Bytes) -> raft::WriteOp {
    raft::WriteOp { namespace_id: namespace.0, request_id: id.clone(), ..Default::default() }
}

/// A write with a request id.
#[derive(Clone, Copy)]
pub struct IdentifiedWrite<'a> {
    /// The region that applies the write.
    pub region: RegionId,
    /// The write's namespace.
    pub namespace: NamespaceId,
    /// The write's [`fingerprint`].
    pub fingerprint: u64,
    /// The write itself, unless only its fingerprint is known.
    pub op: Option<&'a raft::WriteOp>,
    /// The request id.
    pub id: &'a RequestId,
    /// The timestamp that the write gets if it is new.
    pub now: Timestamp,
}

pub(crate) fn row(region: RegionId, stored: Bytes) -> Result<raft::RequestIdRow, StorageError> {
    raft::RequestIdRow::decode(stored).map_err(|error| {
        StorageError::corruption(format!("request_ids of region {region}"), error.to_string())
    })
}

impl IdentifiedWrite<'_> {
    /// Whether a stored fingerprint is this write's. One that release 0.3.0 or older stored includes the default TTL.
    fn matches(&self, stored: u64) -> bool {
        stored == self.fingerprint
            || self.op.is_some_and(|op| stored == fingerprint_with(op, op.ttl_ms))
    }

    fn key(&self, generation: u64) -> Bytes {
        layout::request_id(self.region, generation, self.namespace, self.id.as_bytes())
    }
}

impl IdTable {
    /// The retained generations, newest first.
    pub(crate) fn retained_generations(&self) -> impl Iterator<Item = u64> {
        [Some(self.generation), self.generation.checked_sub(1)].into_iter().flatten()
    }

    /// Returns the timestamp at which a request of any kind with this id was applied. Returns `None` if it was not
    /// applied or the id has expired.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub fn applied_at(
        &self,
        view: &dyn View,
        region: RegionId,
        namespace: NamespaceId,
        id: &[u8],
    ) -> Result<Option<Timestamp>, StorageError> {
        for generation in self.retained_generations() {
            let key = layout::request_id(region, generation, namespace, id);
            if let Some(stored) = view.get(Family::RequestIds, &key)? {
                return Ok(Some(Timestamp(row(region, stored)?.timestamp)));
            }
        }
        Ok(None)
    }

    /// Whether [`IdTable::find`] finds a row.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub fn contains(
        &self,
        view: &dyn View,
        batch_ids: &FreshIds,
        table: (RegionId, NamespaceId),
        id: &[u8],
    ) -> Result<bool, StorageError> {
        self.find(view, batch_ids, table, id).map(|row| row.is_some())
    }

    /// The row of a request that was applied, in the current batch or earlier.
    ///
    /// # Errors
    /// Reading failed, or the data is corrupt.
    pub fn find(
        &self,
        view: &dyn View,
        batch_ids: &FreshIds,
        (region, namespace): (RegionId, NamespaceId),
        id: &[u8],
    ) -> Result<Option<raft::RequestIdRow>, StorageError> {
        for generation in self.retained_generations() {
            let key = layout::request_id(region, generation, namespace, id);
            if let Some(row) = batch_ids.get(&key) {
                return Ok(Some(row.clone()));
            }
            if let Some(stored) = view.get(Family::RequestIds, &key)? {
                return row(region, stored).map(Some);
            }
        }
        Ok(None)
    }

    /// Looks up an id, first in the current batch and then on disk. The time in an id is wall time, which `lead` converts.
    pub fn look_up(
        &self,
        view: &dyn View,
        batch_ids: &FreshIds,
        write: IdentifiedWrite<'_>,
        (retention_ms, lead): (u64, Shift),
    ) -> Result<Result<Known, Error>, StorageError> {
        let IdentifiedWrite { region, id, now, .. } = write;
        for generation in self.retained_generations() {
            let key = write.key(generation);
            let row = match batch_ids.get(&key) {
                Some(row) => row.clone(),
                None => match view.get(Family::RequestIds, &key)? {
                    Some(stored) => row(region, stored)?,
                    None => continue,
                },
            };
            if row.fingerprint == IN_DOUBT {
                let text = "this write was applied on a store that a switch or a removal then left out, and all or part of it may be quarantined: read the key and `flaredb conflicts`, then write with a fresh id";
                let error = Error::new(Reason::RequestIdExpired, text).with("in_doubt", true);
                return Ok(Err(error.outcome(Outcome::Unknown)));
            }
            if !write.matches(row.fingerprint) {
                return Ok(Err(Error::invalid(
                    "request_id",
                    "this request id was already used for another write; use a fresh id for every write, and reuse one only to retry the same request",
                )
                .with(REUSED, true)
                .outcome(Outcome::NotApplied)));
            }
            return Ok(Ok(Known::AlreadyApplied(Applied {
                replayed: true,
                ..row.applied.unwrap_or_default()
            })));
        }
        let too_old = id.cluster_ms(lead).is_some_and(|created_ms| {
            created_ms <= self.evicted_through_ms
                || created_ms.saturating_add(retention_ms) < now.unix_ms()
        });
        if too_old {
            return Ok(Err(Error::new(
                Reason::RequestIdExpired,
                format!("this request id is older than the retention period ({} s, less under heavy write load), or comes from a clock far behind the cluster's (in that case use ids without a timestamp, such as version 4 UUIDs): whether the write was applied is not known here; read the key, then write with a fresh id", retention_ms / 1000),
            )
            .with("retention", format!("{retention_ms}ms"))
            .outcome(Outcome::Unknown)));
        }
        Ok(Ok(Known::New))
    }

    /// Records the result of a write under its id. `written_key` spares a split from copying the row, and may be empty.
    pub fn record_result(
        &mut self,
        batch: &mut WriteBatch,
        batch_ids: &mut FreshIds,
        (write, written_key): (IdentifiedWrite<'_>, &[u8]),
        applied: Applied,
    ) {
        let key = write.key(self.generation);
        let row = raft::RequestIdRow {
            fingerprint: write.fingerprint,
            applied: Some(applied),
            timestamp: write.now.0,
            key_prefix: Bytes::copy_from_slice(key_prefix(written_key)),
        };
        batch.put(Family::RequestIds, &key, row.encode_to_vec());
        batch_ids.insert(key, row);
        self.count += 1;
    }

    /// Starts a new generation if the current one is old or full, and drops the previous one. Called once per write
    /// batch, before its ids are looked up. `owned` gives the namespaces whose ids belong to this table.
    pub(crate) fn rotate_generation(
        &mut self,
        batch: &mut WriteBatch,
        (region, owned): (RegionId, impl FnOnce() -> Runs),
        now: Timestamp,
        retention_ms: u64,
    ) {
        if self.started_ms == 0 {
            self.started_ms = now.unix_ms();
            return;
        }
        let is_old = now.unix_ms() >= self.started_ms.saturating_add(retention_ms);
        if !is_old && self.count < MAX_IDS_PER_GENERATION {
            return;
        }
        if let Some(evicted) = self.generation.checked_sub(1) {
            let ranges = owned().under(&layout::request_ids(region, evicted)).into_iter();
            delete(batch, ranges.map(|range| (Family::RequestIds, range)));
            // This drops every id applied before the current generation began.
            self.evicted_through_ms = self.evicted_through_ms.max(self.started_ms);
        }
        self.generation += 1;
        // Old eventual writes can arrive late, and must not backdate a generation.
        self.started_ms = self.started_ms.max(now.unix_ms());
        self.count = 0;
    }
}
