//! Installs a snapshot into a region, crash-safely and in bounded memory.
//!
//! The complete snapshot is durable in the spool before the first step, and a marker row records that an install is
//! in progress. After a crash, startup finds the marker and repeats the install from the same bytes.
//!
//! ```text
//! validate records, plan | set marker, delete old rows | write batches | last rows, clear marker, sync
//!    nothing changed         incomplete: no reads, apply or leadership          the new region
//! ```
//!
//! A snapshot includes the source's data of eventual namespaces. A replica in the same eventual period keeps its
//! own data. Any other replica first quarantines the writes that only it may hold ([`super::quarantine`]), then
//! replaces its data.
//!
//! If the snapshot shows that a local namespace was split off, its rows stay for the child ([`replicas::create_heir`]).
//!
//! # Invariants
//!
//! - Only the rows of namespaces that the replica owned are deleted.
//! - Nothing is deleted until all records are verified to belong to the region and to end at the snapshot's index,
//!   and quarantined writes are durable.
//! - The region's rows are not used while the marker exists. Opening the region completes the install first.
//! - Memory is bounded by two batches of [`FILL_BYTES`] plus one record.

use crate::dropping;
use crate::eventual::EventualState;
use crate::layout;
use crate::layout::eventual as eventual_layout;
use crate::layout::home;
use crate::owned;
use crate::quarantine::responses::ResponseScan;
use crate::quarantine::{FenceScan, SnapshotCheck};
use crate::replicas;
use crate::state::{FENCES_KEPT, NamespaceState, RegionState};
use crate::switching;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{self, RegionDescriptor};
use rdb_raft::wire;
use rdb_raft::{ReceivedSnapshot, SnapshotData, SnapshotItem, SnapshotMeta, SnapshotSpool};
use rdb_runtime::store_keys;
use rdb_runtime::tasks;
use rdb_storage::{
    Committer, Durability, Engine, Family, KeyRange, StorageError, View, WriteBatch,
};
use rdb_types::{GlobalKey, Mode, NamespaceId, RegionId, StoreId, VersionVector};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// The size of one install batch. Its last record may exceed it.
const FILL_BYTES: usize = 4 << 20;

/// Installs snapshots into a region.
pub(crate) struct Installer {
    pub(crate) me: StoreId,
    pub(crate) descriptor: Arc<RegionDescriptor>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) committer: Committer,
    pub(crate) spool: Arc<dyn SnapshotSpool>,
}

/// The data that a snapshot will replace, determined before anything is changed.
#[derive(Debug)]
pub(crate) struct Plan {
    meta: SnapshotMeta,
    /// The spool slot that holds the snapshot.
    slot: RegionId,
    /// Whether it is a new replica's first snapshot, which includes [`layout::local_ranges`].
    first: bool,
    /// Eventual namespaces whose local data is kept.
    kept: BTreeSet<NamespaceId>,
    /// Namespaces whose local eventual state is replaced by the snapshot's.
    replaced: BTreeMap<NamespaceId, Replaced>,
    /// Local namespaces that the snapshot marks as deleted.
    dropped: BTreeSet<NamespaceId>,
    /// The splits of local namespaces that this replica missed, if it belongs to their children.
    missed_splits: Vec<raft::Split>,
    /// The replica's state before the install.
    before: RegionState,
}

#[derive(Debug)]
struct Replaced {
    /// The fence that ended this replica's eventual period, if it may hold writes that the snapshot lacks.
    fence: Option<VersionVector>,
    /// Whether `fence` is certainly that of this replica's period, and so tells which stored responses stay valid.
    is_fence_exact: bool,
    /// Whether this replica took part until the last seal, and so has the earlier responses.
    took_part_in_seal: bool,
    /// The source's state.
    row: EventualState,
}

impl Plan {
    /// Eventual namespaces that must not be read or written here until the install completes.
    pub(crate) fn replacing(&self) -> BTreeSet<NamespaceId> {
        let replaced = self.replaced.keys();
        let split_off = self.missed_splits.iter().map(|split| NamespaceId(split.namespace_id));
        replaced.chain(&self.dropped).copied().chain(split_off).collect()
    }
}

impl Installer {
    fn region(&self) -> RegionId {
        RegionId(self.descriptor.id)
    }

    fn home(&self) -> RegionId {
        home(&self.descriptor)
    }

    /// The spool slot for a snapshot that this replica fetches, separate from one that a leader may be sending.
    pub(crate) fn fetched_slot(&self) -> RegionId {
        RegionId(self.descriptor.id | 1 << 63)
    }

    /// Completes an install that a crash interrupted, if there is one.
    pub(crate) async fn resume(&self) -> io::Result<Option<SnapshotMeta>> {
        let get = |key: Bytes| self.engine.get(Family::Region, &key).map_err(io::Error::other);
        let begun = get(store_keys::installing(self.region()))?;
        let received = get(store_keys::received(self.region()))?;
        let is_begun = begun.is_some();
        let Some(row) = begun.or(received) else {
            return Ok(None);
        };
        let at = format!("the snapshot install marker of region {}", self.region());
        let corruption = |why: String| io::Error::other(StorageError::corruption(at.clone(), why));
        let mark = raft::InstallMark::decode(row).map_err(|error| corruption(error.to_string()))?;
        let meta = mark.meta.clone().unwrap_or_default();
        let meta = wire::snapshot_meta(&meta).map_err(|error| corruption(error.to_string()))?;
        tracing::info!(region = self.descriptor.id, "resuming an interrupted snapshot install");
        if is_begun {
            // The old rows were deleted with the marker's batch.
            self.replace(mark, WriteBatch::new()).await?;
        } else {
            let plan = self.plan(&meta, self.region(), false).await?;
            self.fill(plan).await?;
        }
        Ok(Some(meta))
    }

    /// Durably records that the leader's snapshot is in the spool and must be installed, so that the log can be purged.
    pub(crate) async fn accept(&self, meta: &SnapshotMeta) -> io::Result<()> {
        let mark = raft::InstallMark {
            meta: Some(wire::snapshot_meta_to_wire(meta, "")),
            ..raft::InstallMark::default()
        };
        let mut batch = WriteBatch::new();
        let key = store_keys::received(self.region());
        batch.put(Family::Region, key, mark.encode_to_vec());
        self.commit(batch, Durability::Synced).await
    }

    /// The ranges in which a snapshot's rows are written.
    fn ranges(&self, kept: &BTreeSet<NamespaceId>, first: bool) -> Vec<(Family, KeyRange)> {
        let mut ranges = layout::replicated_ranges(&self.descriptor, kept);
        if first {
            ranges.extend(layout::local_ranges(&self.descriptor));
        }
        ranges
    }

    /// Makes a snapshot durable in the spool, unless it is there already.
    pub(crate) async fn spool_snapshot(&self, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData::Frozen(frozen) = snapshot else {
            return Ok(()); // the receiver has spooled it
        };
        let (spool, region) = (self.spool.clone(), self.region());
        blocking(move || {
            let mut spooled = spool.create(region)?;
            let (mut reader, mut offset) = (frozen.reader(), 0);
            while let Some(chunk) = reader.read(offset, FILL_BYTES).map_err(io::Error::other)? {
                spooled.append(&chunk.data)?;
                offset += chunk.data.len() as u64;
                if chunk.done {
                    break;
                }
            }
            spooled.finish().map(drop)
        })
        .await
    }

    /// Validates the snapshot in a slot and determines what it will replace. Changes nothing.
    pub(crate) async fn plan(
        &self,
        meta: &SnapshotMeta,
        slot: RegionId,
        first: bool,
    ) -> io::Result<Plan> {
        let (descriptor, engine, records) =
            (self.descriptor.clone(), self.engine.clone(), self.records(slot)?);
        let (meta, ranges) = (meta.clone(), self.ranges(&BTreeSet::new(), first));
        let me = u32::from(self.me.get());
        blocking(move || {
            let found =
                check(&descriptor, &ranges, meta.last_log_id, records).map_err(io::Error::other)?;
            let local_state =
                RegionState::load(descriptor, engine.as_ref()).map_err(io::Error::other)?;
            let (mut kept, mut replaced) = (BTreeSet::new(), BTreeMap::new());
            for (namespace, state) in &found.namespaces {
                let known = local_state.namespaces.get(namespace);
                if known.is_some_and(|known| switching::same_period(known, state)) {
                    kept.insert(*namespace);
                    continue;
                }
                let was_eventual = known.filter(|known| known.mode == Mode::Eventual);
                let row = found.local.get(namespace).cloned();
                if was_eventual.is_none() && row.is_none() {
                    continue;
                }
                let fence = was_eventual.map(|known| {
                    // If the fence is no longer retained, everything that the snapshot lacks is quarantined.
                    let fence = switching::fence_after(known, state);
                    fence.map(|fence| fence.vector.clone()).unwrap_or_default()
                });
                let took_part_in_seal = known.is_some_and(|known| {
                    let strong = known.mode == Mode::Strong && state.mode == Mode::Strong;
                    strong && known.last_seal() == state.last_seal()
                });
                let is_fence_exact = state.fences.len() < FENCES_KEPT
                    || known.is_some_and(|known| state.fences[0].epoch <= known.last_seal());
                let replace = Replaced {
                    fence,
                    is_fence_exact,
                    took_part_in_seal,
                    row: row.unwrap_or_default(),
                };
                replaced.insert(*namespace, replace);
            }
            let (mut dropped, mut missed_splits) = (BTreeSet::new(), Vec::new());
            for namespace in local_state.namespaces.keys() {
                match found.splits.get(namespace) {
                    Some(split) if split.voters.contains(&me) || split.learners.contains(&me) => {
                        missed_splits.push(split.clone());
                    }
                    None if !found.dropped.contains(namespace) => {}
                    _ => drop(dropped.insert(*namespace)),
                }
            }
            let before = local_state;
            Ok(Plan { meta, slot, first, kept, replaced, dropped, missed_splits, before })
        })
        .await
    }

    /// Durably replaces the region with the snapshot. The namespaces of [`Plan::replacing`] must not be written
    /// meanwhile.
    pub(crate) async fn fill(&self, plan: Plan) -> io::Result<()> {
        let mut mark = raft::InstallMark {
            meta: Some(wire::snapshot_meta_to_wire(&plan.meta, "")),
            slot: plan.slot.0,
            first: plan.first,
            kept: plan.kept.iter().map(|namespace| namespace.0).collect(),
            dropped: plan.dropped.iter().map(|namespace| namespace.0).collect(),
            ..raft::InstallMark::default()
        };
        // An earlier replica on this store may have been of the region that the namespace was split from.
        let mut used_sequences = BTreeMap::new();
        for region in [self.home(), self.region()] {
            let stored = replicas::load(self.engine.as_ref(), region).map_err(io::Error::other)?;
            used_sequences.extend(stored.unwrap_or_default().sequence_bounds);
        }
        for (namespace, replaced) in plan.replaced {
            let engine = self.engine.clone();
            let local_state = EventualState::load(self.home(), namespace, engine.as_ref())
                .map_err(io::Error::other)?;
            if replaced.fence.is_none() {
                mark.answered.push(namespace.0);
            }
            if let Some(fence) = replaced.fence {
                // A first snapshot brings the source's responses instead.
                if !plan.first {
                    let exact = replaced.is_fence_exact.then_some(&fence);
                    let of = (self.descriptor.as_ref(), namespace);
                    let mut scan = ResponseScan::new(engine.as_ref(), of, exact, &local_state)
                        .map_err(io::Error::other)?;
                    self.commit_batches(Durability::Written, move |view| scan.next_batch(view))
                        .await?;
                    mark.answered.push(namespace.0);
                }
                let mut fence_scan =
                    FenceScan::new(&self.descriptor, namespace, fence, &local_state);
                // Quarantine durably before anything is deleted.
                self.commit_batches(Durability::Synced, move |view| fence_scan.next_batch(view))
                    .await?;
            }
            let row = match plan.first {
                true => replaced.row.for_new_replica(),
                false => local_state.replaced_by(self.me, replaced.row, replaced.took_part_in_seal),
            };
            mark.local.insert(namespace.0, row.to_row());
        }
        for (namespace, bound) in used_sequences.into_iter().filter(|_| plan.first) {
            if let Some(row) = mark.local.get_mut(&namespace) {
                row.sequence_bound = bound;
            }
        }
        let (mut batch, mut before) = (WriteBatch::new(), plan.before);
        for split in &plan.missed_splits {
            replicas::create_heir(&mut batch, self.engine.as_ref(), &before, split)
                .map_err(io::Error::other)?;
            before.namespaces.remove(&NamespaceId(split.namespace_id));
        }
        layout::ranges::delete(&mut batch, owned::replicated(&before, &plan.kept));
        layout::ranges::delete(&mut batch, owned::staged(&before));
        self.replace(mark, batch).await
    }

    /// Commits the batches that `next` returns, until it returns `None`.
    async fn commit_batches(
        &self,
        durability: Durability,
        mut next: impl FnMut(&dyn View) -> Result<Option<WriteBatch>, StorageError> + Send + 'static,
    ) -> io::Result<()> {
        loop {
            let engine = self.engine.clone();
            let (returned, batch) = blocking(move || {
                let batch = next(engine.as_ref());
                Ok((next, batch.map_err(io::Error::other)?))
            })
            .await?;
            next = returned;
            let Some(batch) = batch else { return Ok(()) };
            self.commit(batch, durability).await?;
        }
    }

    /// Sets the marker along with `batch`, and writes the snapshot's rows.
    async fn replace(&self, mark: raft::InstallMark, mut batch: WriteBatch) -> io::Result<()> {
        let (region, home, slot) = (self.region(), self.home(), RegionId(mark.slot));
        let kept = mark.kept.iter().copied().map(NamespaceId).collect();
        let ranges = self.ranges(&kept, mark.first);
        let key = store_keys::installing(region);
        batch.put(Family::Region, key.clone(), mark.encode_to_vec());
        batch.delete(Family::Region, store_keys::received(region));
        let (view, mut to_delete) = (self.engine.as_ref(), Vec::new());
        for namespace in mark.local.keys() {
            // The origin logs no longer describe the data, and stored responses may be for quarantined writes.
            let is_answered = mark.answered.contains(namespace);
            let namespace = NamespaceId(*namespace);
            to_delete.push((Family::OriginLog, eventual_layout::all_entries(home, namespace)));
            if !is_answered {
                to_delete.extend(
                    dropping::response_ranges(view, &self.descriptor, namespace)
                        .map_err(io::Error::other)?,
                );
            }
        }
        for namespace in &mark.dropped {
            let local =
                dropping::local_namespace_ranges(view, &self.descriptor, NamespaceId(*namespace));
            to_delete.extend(local.map_err(io::Error::other)?);
        }
        layout::ranges::delete(&mut batch, to_delete);
        // No sync is needed. The batches share one write-ahead log, so a crash leaves a prefix of them, and any
        // non-empty prefix includes the marker.
        self.commit(batch, Durability::Written).await?;
        let mut records = self.records(slot)?;
        let ranges = Arc::new(ranges);
        loop {
            let ranges = ranges.clone();
            let (remaining, batch) = blocking(move || next_batch(records, &ranges)).await?;
            records = remaining;
            let Some(batch) = batch else { break };
            self.commit(batch, Durability::Written).await?;
        }
        for namespace in mark.local.keys() {
            let mut snapshot_check = SnapshotCheck::new(home, NamespaceId(*namespace));
            self.commit_batches(Durability::Written, move |view| snapshot_check.next_batch(view))
                .await?;
        }
        let mut batch = WriteBatch::new();
        for (namespace, row) in &mark.local {
            let key = eventual_layout::state(home, NamespaceId(*namespace));
            batch.put(Family::Region, key, row.encode_to_vec());
        }
        batch.delete(Family::Region, key);
        self.commit(batch, Durability::Synced).await?;
        if slot != region {
            self.spool.discard(slot)?;
        }
        Ok(())
    }

    async fn commit(&self, batch: WriteBatch, durability: Durability) -> io::Result<()> {
        let written = self.committer.commit(batch, durability).await;
        written.map_err(io::Error::other)
    }

    /// Iterates over all records of the snapshot in a slot.
    fn records(&self, slot: RegionId) -> io::Result<Records> {
        let region = self.region();
        let stream = self.spool.finished(slot)?.ok_or_else(|| {
            io::Error::other(format!(
                "region {region} was installing a snapshot that is no longer in the snapshot directory: put the missing file back, or replace this store with --join and --replace. Never use an older copy of the directory; the other stores keep serving while they are a majority"
            ))
        })?;
        let received = ReceivedSnapshot::new(format!("of region {region}"), stream);
        Ok(SnapshotData::Received(received).into_records())
    }
}

type Records = Box<dyn Iterator<Item = Result<SnapshotItem, StorageError>> + Send>;

/// The namespace states in a snapshot.
#[derive(Default)]
struct SnapshotStates {
    namespaces: BTreeMap<NamespaceId, NamespaceState>,
    dropped: BTreeSet<NamespaceId>,
    splits: BTreeMap<NamespaceId, raft::Split>,
    local: BTreeMap<NamespaceId, EventualState>,
}

/// Verifies that the records are a complete snapshot of this region that ends at `last`. Changes nothing.
fn check(
    descriptor: &RegionDescriptor,
    ranges: &[(Family, KeyRange)],
    last: Option<rdb_raft::LogId>,
    records: Records,
) -> Result<SnapshotStates, StorageError> {
    let region = RegionId(descriptor.id);
    let corruption =
        |why: String| StorageError::corruption(format!("a snapshot of region {region}"), why);
    let states = eventual_layout::states(home(descriptor));
    let mut with_records = BTreeSet::new();
    let (mut applied, mut found) = (None, SnapshotStates::default());
    for item in records {
        let item = item?;
        if !in_ranges(ranges, &item) {
            return Err(corruption("it holds a row that does not belong to it".into()));
        }
        if item.family == Family::Data {
            with_records.insert(GlobalKey::from_bytes(item.key.clone()).map(|it| it.namespace()));
        }
        if item.family != Family::Region || item.key == eventual_layout::ids(region) {
            continue;
        }
        if item.key.starts_with(&states) {
            let namespace = eventual_layout::namespace_of(&item.key)
                .ok_or_else(|| corruption("the key of a vector is too short".into()))?;
            let state = EventualState::decode(region, namespace, item.value)?;
            found.local.insert(namespace, state);
            continue;
        }
        match layout::namespace_of(&item.key) {
            None => {
                let row = raft::RegionRow::decode(item.value)
                    .map_err(|error| corruption(error.to_string()))?;
                applied = row.applied.as_ref().map(wire::log_id);
            }
            Some(namespace) => {
                let row = raft::RegionNamespaceRow::decode(item.value)
                    .map_err(|error| corruption(error.to_string()))?;
                if let Some(split) = row.split {
                    found.splits.insert(namespace, split);
                    continue;
                }
                if row.dropped {
                    found.dropped.insert(namespace);
                    continue;
                }
                let state = NamespaceState::from_row(&row).ok_or_else(|| {
                    corruption(format!("namespace {namespace} has no mode or digest"))
                })?;
                found.namespaces.insert(namespace, state);
            }
        }
    }
    if !with_records.iter().all(|it| it.is_some_and(|it| found.namespaces.contains_key(&it))) {
        return Err(corruption("it holds records of another region's namespace".into()));
    }
    if applied != last {
        return Err(corruption(format!("it ends at {applied:?} but says {last:?}")));
    }
    Ok(found)
}

fn in_ranges(ranges: &[(Family, KeyRange)], item: &SnapshotItem) -> bool {
    ranges.iter().any(|(family, range)| *family == item.family && range.contains(&item.key))
}

/// Batches about [`FILL_BYTES`] of the next records within `ranges`. `None` at the end.
fn next_batch(
    mut records: Records,
    ranges: &[(Family, KeyRange)],
) -> io::Result<(Records, Option<WriteBatch>)> {
    let (mut batch, mut bytes, mut ended) = (WriteBatch::new(), 0, true);
    for item in records.by_ref() {
        let item = item.map_err(io::Error::other)?;
        if !in_ranges(ranges, &item) {
            continue;
        }
        bytes += item.key.len() + item.value.len();
        batch.put(item.family, item.key, item.value);
        if bytes >= FILL_BYTES {
            ended = false;
            break;
        }
    }
    let batch = (!ended || !batch.is_empty()).then_some(batch);
    Ok((records, batch))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tasks::blocking(work).await?
}

#[cfg(test)]
mod tests;
