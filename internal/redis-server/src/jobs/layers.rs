//! The writes of batches whose commits are in flight, so that later batches need not wait for them.
//!
//! A batch that reads such a *layer* names it as a predecessor of its own commit. `testing/sim/tests/switch_model/ahead.rs`
//! has the model.
//!
//! # Invariants
//!
//! - A layer shows a key only if its stored form is known in advance. Any other key is read from the snapshot, with the usual compare.
//! - Changed rows are laid only over a snapshot that has the version which they change.

mod overlay;

use crate::Redis;
use crate::store::Snapshot;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_proto::kv::TxnResponse;
use rdb_proto::raft::{JobRecord, Predecessor};
use rdb_redis::changes::{Changes, Read};
use rdb_redis::storage::Value;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::{Deadline, Expiry, Record, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// A batch that writes more has no layer. Copying its writes would cost more than waiting for them.
const MAX_LAYER_BYTES: usize = 128 << 10;
/// The version of a key in the first layer. The others follow. No clock reaches it.
const FIRST_VERSION: u64 = u64::MAX - (1 << 16);

/// The version of a commit, once it is known to have succeeded.
type Committed = Arc<OnceLock<u64>>;
/// By subkey. `None` deletes the row.
type Rows = BTreeMap<Bytes, Option<Bytes>>;

/// Holds a batch's layer while its commit is in flight.
pub(super) type LayerSlot = Arc<Mutex<Option<Arc<Layer>>>>;

/// The writes of one commit.
pub(super) struct Layer {
    request_id: Bytes,
    epoch: u64,
    committed: Committed,
    jobs: BTreeSet<Bytes>,
    keys: BTreeMap<Bytes, Written>,
}

enum Written {
    /// Apply decides its expiry, or ticks change its fields.
    Unknown,
    Deleted,
    Put {
        record: Record,
        rows: Rows,
        has_discarded: bool,
        base: Base,
    },
}

/// The collection whose rows a write changes.
enum Base {
    /// The write replaces the key.
    Nothing,
    Stored(u64),
    Pending(Committed),
}

/// A key as the layers leave it.
#[derive(Default)]
struct Pending {
    record: Option<Record>,
    rows: Rows,
    has_stored_rows: bool,
    /// Whether the header excludes some stored rows that are not among `rows`.
    has_discarded: bool,
}

impl Layer {
    /// The keys that later batches must wait for.
    pub(super) fn unknown_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter().filter(|(_, it)| matches!(it, Written::Unknown)).map(|(key, _)| key)
    }

    /// Keeps the layer in `slot` until its commit has ended.
    pub(super) async fn offer(
        self,
        slot: &LayerSlot,
        commit: impl Future<Output = Result<TxnResponse, Error>>,
    ) -> Result<TxnResponse, Error> {
        let committed = self.committed.clone();
        *slot.lock() = Some(Arc::new(self));
        let result = commit.await;
        if let Ok(TxnResponse { succeeded: true, version, .. }) = result {
            committed.get_or_init(|| version);
        }
        *slot.lock() = None;
        result
    }
}

impl Redis {
    /// Whether the batches of a strong namespace have layers. Between nearby stores, they would only make the batches smaller.
    /// A size quota would count their new keys more than once.
    pub(crate) fn has_layers(&self, shard: &ShardRef) -> bool {
        let root = || self.store.namespace(&ShardRef::whole(shard.name()));
        self.store.commit_round_trip(shard) >= Some(super::overlap::spacing())
            && root().is_some_and(|it| it.quota.max_keys == 0 && it.quota.max_bytes == 0)
    }
}

/// The layers of one evaluation, oldest first.
#[derive(Default)]
pub(super) struct Layers {
    all: Vec<Arc<Layer>>,
    has_listed: AtomicBool,
}

impl Layers {
    /// Keeps the layers of the snapshot's epoch.
    pub(super) fn new(mut all: Vec<Arc<Layer>>, epoch: u64) -> Arc<Layers> {
        all.retain(|layer| layer.epoch == epoch);
        Arc::new(Layers { all, ..Layers::default() })
    }

    /// Shows the layers on top of a snapshot.
    pub(super) fn over(self: &Arc<Self>, snapshot: Box<dyn Snapshot>) -> Box<dyn Snapshot> {
        match self.all.is_empty() {
            true => snapshot,
            false => Box::new(overlay::Overlay::new(self.clone(), snapshot)),
        }
    }

    /// Whether a job has listed keys. A listing does not show the layers.
    pub(super) fn has_listed(&self) -> bool {
        self.has_listed.load(Relaxed)
    }

    /// Whether a layer records this job.
    pub(super) fn has_job(&self, id: &Bytes) -> bool {
        self.all.iter().any(|layer| layer.jobs.contains(id))
    }

    fn newest(&self, key: &[u8]) -> Option<usize> {
        self.all.iter().rposition(|layer| layer.keys.contains_key(key))
    }

    /// The layer that has given a key this version, if one has.
    fn position_of(&self, version: u64) -> Option<usize> {
        let at = usize::try_from(version.checked_sub(FIRST_VERSION)?).ok()?;
        (at < self.all.len()).then_some(at)
    }

    /// Returns `None` if the key must be read from the snapshot, which has `stored`.
    fn resolve(&self, key: &[u8], stored: Option<&Record>) -> Option<Pending> {
        let newest = self.newest(key)?;
        let (mut written, mut pending) = (&self.all[newest].keys[key], Pending::default());
        let least_version = loop {
            let (record, rows, has_discarded, base) = match written {
                Written::Unknown => return None,
                Written::Deleted => return Some(pending),
                Written::Put { record, rows, has_discarded, base } => {
                    (record, rows, has_discarded, base)
                }
            };
            let timestamp = Timestamp(FIRST_VERSION + newest as u64);
            pending.record.get_or_insert_with(|| Record { timestamp, ..record.clone() });
            pending.has_discarded |= has_discarded;
            for (subkey, value) in rows {
                pending.rows.entry(subkey.clone()).or_insert_with(|| value.clone());
            }
            let committed = match base {
                Base::Nothing => return Some(pending),
                Base::Stored(version) => break *version,
                Base::Pending(committed) => committed,
            };
            match self.all.iter().find(|it| Arc::ptr_eq(&it.committed, committed)) {
                Some(earlier) => written = earlier.keys.get(key)?,
                None => break *committed.get()?,
            }
        };
        let record = pending.record.as_mut()?;
        let stored =
            stored.filter(|it| it.timestamp.0 >= least_version && it.kind == record.kind)?;
        // Apply has set this field, if an earlier layer created the collection.
        let mut header = record.header()?;
        header.cleared_at = stored.header()?.cleared_at;
        record.value = header.encode();
        Some(Pending { has_stored_rows: true, ..pending })
    }

    /// The layer of a batch that was evaluated on these, unless it is too large. It must be made before [`Layers::predecessors`].
    pub(super) fn add(
        &self,
        changes: &Changes,
        jobs: &[JobRecord],
        (epoch, request_id): (u64, Bytes),
        has_default_ttl: bool,
    ) -> Option<Layer> {
        if changes.written_bytes() > MAX_LAYER_BYTES {
            return None;
        }
        let keys = changes.writes.iter().map(|(key, value)| {
            let written = match value {
                None => Some(Written::Deleted),
                Some(value) => self.put_of(changes, key, value, has_default_ttl),
            };
            (key.clone(), written.unwrap_or(Written::Unknown))
        });
        let jobs = jobs.iter().map(|it| it.id.clone()).collect();
        Some(Layer { request_id, epoch, committed: Arc::default(), jobs, keys: keys.collect() })
    }

    fn put_of(
        &self,
        changes: &Changes,
        key: &Bytes,
        value: &Value,
        has_default_ttl: bool,
    ) -> Option<Written> {
        let deadline = match value.expiry {
            Expiry::Default if !has_default_ttl => Deadline::NEVER,
            Expiry::Never => Deadline::NEVER,
            Expiry::At(deadline) => deadline,
            Expiry::Default | Expiry::After(_) => return None,
        };
        let record = Record {
            kind: value.kind,
            value: value.bytes.clone(),
            ..Record::default().with_deadline(deadline)
        };
        if record.deadlines().count > 0 {
            return None;
        }
        let rows = changes.rows.get(key);
        let base = match changes.reads.get(key) {
            _ if !value.kind.is_collection() || rows.is_some_and(|it| it.is_new) => Base::Nothing,
            Some(&Read::Version(version)) => match self.position_of(version) {
                Some(at) => Base::Pending(self.all[at].committed.clone()),
                None => Base::Stored(version),
            },
            _ => return None,
        };
        let has_discarded = rows.is_some_and(|it| !it.discarded.is_empty());
        let rows = rows.map(|it| it.writes.clone()).unwrap_or_default();
        Some(Written::Put { record, rows, has_discarded, base })
    }

    /// The commits that must precede a batch with these changes, whose jobs follow the jobs with these ids. They replace
    /// the compares of the versions that were read from them.
    pub(super) fn predecessors<'a>(
        &self,
        changes: &mut Changes,
        followed: impl Iterator<Item = &'a Bytes>,
    ) -> Vec<Predecessor> {
        if self.all.is_empty() {
            return Vec::new();
        }
        let by_key = changes.reads.keys().chain(changes.writes.keys()).map(|it| self.newest(it));
        let by_job = followed.map(|id| self.all.iter().position(|it| it.jobs.contains(id)));
        let mut keys = BTreeMap::from_iter(by_key.chain(by_job).flatten().map(|at| (at, vec![])));
        for (key, read) in &mut changes.reads {
            if let Read::Version(version) = *read
                && let Some(at) = self.position_of(version)
            {
                keys.entry(at).or_default().push(key.clone());
                *read = Read::Exists(true);
            }
        }
        let named = |(at, keys): (usize, _)| Predecessor {
            request_id: self.all[at].request_id.clone(),
            keys,
        };
        keys.into_iter().map(named).collect()
    }
}
