//! Checks each batch that a store writes: no write is applied twice, and no origin sequence number is used twice.
//!
//! A crash may lose an eventual write that only its origin has seen, so one counts once it reaches another store.

use crate::bugs::placement::Planted;
use crate::features::{Counts, Feature};
use crate::invariants::bounded_loss::BoundedLoss;
use crate::invariants::{Findings, entries_fixed};
use crate::operator::Operator;
use crate::store::EngineObserver;
use crate::workload::keys;
use crate::world::RunOptions;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::{OriginEntry, ReplicaRow};
use rdb_region::layout::eventual::entry_of;
use rdb_runtime::store_keys;
use rdb_storage::{
    Engine, EngineStats, Family, KeyRange, Op, Scan, StorageError, View, WriteBatch,
};
use rdb_types::{Dot, GlobalKey, NamespaceId, Record, RegionId, StoreId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const APPLIED_ONCE: &str = "writes are applied once";
pub(crate) const MISSED_SPLITS: &str = "missed splits";

#[derive(Default)]
struct Observations {
    /// The timestamp of each value of each key. Clients never write the same value to a key again.
    writes: BTreeMap<(NamespaceId, Bytes, Bytes), u64>,
    /// The timestamp of each origin log entry.
    entries: BTreeMap<(RegionId, NamespaceId, StoreId, u64), u64>,
    missed: BTreeSet<(StoreId, Vec<u8>)>,
}

/// Observes the writes of all stores. Clones share state.
#[derive(Clone)]
pub(crate) struct Written {
    /// The retry of a quarantined write is a new write.
    accepts_missing: bool,
    /// A forwarded retry is a new write at another replica, unless it has a UUIDv7 id, as those of [`keys`] do.
    forwards: bool,
    planted: Arc<Planted>,
    findings: Findings,
    counts: Counts,
    observations: Arc<Mutex<Observations>>,
    bounded_loss: Option<Arc<Mutex<BoundedLoss>>>,
}

/// Returns the timestamp that `known` has for `key`, if it is another. A write that is `durable` becomes known.
fn differs<K: Ord>(
    known: &mut BTreeMap<K, u64>,
    key: K,
    timestamp: u64,
    durable: bool,
) -> Option<u64> {
    let first =
        if durable { Some(&*known.entry(key).or_insert(timestamp)) } else { known.get(&key) };
    first.copied().filter(|first| *first != timestamp)
}

/// The row that a batch writes about one of the store's replicas.
pub(crate) fn replica_row(op: Op<'_>) -> Option<(&[u8], ReplicaRow)> {
    let Op::Put { family: Family::Region, key, value } = op else { return None };
    key.starts_with(&store_keys::row("replica/"))
        .then(|| Some((key, ReplicaRow::decode(value).ok()?)))?
}

impl Written {
    pub(crate) fn new(
        options: &RunOptions,
        planted: Arc<Planted>,
        operator: Operator,
        findings: Findings,
        counts: Counts,
    ) -> Written {
        let accepts_missing = options.has(Feature::AcceptMissing) || options.plan.is_some();
        let forwards = options.has(Feature::Placement);
        let bounded_loss = BoundedLoss::new(operator, findings.clone(), counts.clone());
        Written {
            bounded_loss: options.has(Feature::Unreplicated).then(|| Arc::new(bounded_loss.into())),
            accepts_missing,
            forwards,
            planted,
            findings,
            counts,
            observations: Arc::default(),
        }
    }

    fn check(&self, store: StoreId, op: Op<'_>) -> Option<()> {
        match op {
            Op::Put { family: Family::Data, key, value } => {
                let key = GlobalKey::from_bytes(Bytes::copy_from_slice(key))?;
                let record = Record::decode(Bytes::copy_from_slice(value)).ok()?;
                if record.origin_sequence == 0 && key.namespace() >= NamespaceId::DEFAULT {
                    let write = (key.namespace(), key.user_key(), record.value);
                    self.check_write(store, write, record.timestamp.0, true);
                }
            }
            Op::Put { family: Family::OriginLog, key, value } => {
                let (home, namespace, dot) = entry_of(key)?;
                let entry = OriginEntry::decode(value).ok().filter(|it| it.filler_from == 0)?;
                self.check_entry(store, (home, namespace), dot, entry.timestamp);
                let write = (namespace, entry.key, entry.value);
                self.check_write(store, write, entry.timestamp, dot.origin != store);
            }
            _ => {
                let (key, _) = replica_row(op).filter(|(_, row)| row.min_index > 0)?;
                if self.observations.lock().missed.insert((store, key.to_vec())) {
                    self.counts.add(MISSED_SPLITS);
                }
            }
        }
        Some(())
    }

    fn check_write(
        &self,
        store: StoreId,
        write: (NamespaceId, Bytes, Bytes),
        at: u64,
        durable: bool,
    ) {
        // Redis commands and restores do write a value again.
        let is_unique = keys::is_own(&write.1)
            || (matches!(write.1[..], [b'b' | b'y', b'0'..=b'9', ..]) && !write.1.contains(&b'{'));
        if !is_unique || write.2.is_empty() || self.accepts_missing {
            return;
        }
        let (namespace, key) = (write.0, write.1.clone());
        // A split gives keys to another namespace id.
        let write = if keys::is_own(&key) { (NamespaceId::META, write.1, write.2) } else { write };
        let may_be_new = |first| {
            self.forwards
                && !keys::is_own(&key)
                && Timestamp(first).store() != Timestamp(at).store()
        };
        if let Some(first) = differs(&mut self.observations.lock().writes, write, at, durable)
            && !may_be_new(first)
        {
            let key = key.escape_ascii();
            let why = format!(
                "store {store} has a put of key {key} of namespace {namespace} with version {at}, which also has version {first}"
            );
            self.findings.report(APPLIED_ONCE, why);
        }
    }

    fn check_entry(
        &self,
        store: StoreId,
        (home, namespace): (RegionId, NamespaceId),
        dot: Dot,
        at: u64,
    ) {
        let Dot { origin, sequence } = dot;
        let entries = &mut self.observations.lock().entries;
        if let Some(first) =
            differs(entries, (home, namespace, origin, sequence), at, origin != store)
        {
            let why = format!(
                "entry {sequence} of store {origin} in namespace {namespace} has version {at} on store {store}, and had {first}"
            );
            self.findings.report(entries_fixed::NAME, why);
        }
    }
}

impl EngineObserver for Written {
    fn engine(&self, store: StoreId, inner: Arc<dyn Engine>) -> Arc<dyn Engine> {
        self.bounded_loss.iter().for_each(|it| it.lock().started(store));
        Arc::new(ObservedEngine { store, inner, written: self.clone() })
    }
}

struct ObservedEngine {
    store: StoreId,
    inner: Arc<dyn Engine>,
    written: Written,
}

impl View for ObservedEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.inner.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        self.inner.scan(family, range, reverse)
    }
}

impl Engine for ObservedEngine {
    fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        let rewritten = self.written.planted.rewrite(self.store, self.inner.as_ref(), batch);
        let batch = rewritten.as_ref().unwrap_or(batch);
        self.inner.write(batch)?;
        for op in batch.ops() {
            self.written.check(self.store, op);
        }
        self.written.bounded_loss.iter().for_each(|it| it.lock().written(self.store, batch));
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.inner.sync()?;
        self.written.bounded_loss.iter().for_each(|it| it.lock().synced(self.store));
        Ok(())
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.inner.snapshot()
    }

    fn snapshot_without_logs(&self) -> Arc<dyn View> {
        self.inner.snapshot_without_logs()
    }

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }
}
