//! A region's metadata, in memory and as stored rows.
//!
//! Only the state machine uses [`RegionState`]. Readers use [`Summary`], which is replaced after the batch that it
//! describes is written.

mod namespace;

pub use namespace::{FENCES_KEPT, Fence, NamespaceState, Quarantine, Sealing};

use crate::checkpoint::{Checkpoint, due_ms};
use crate::eventual::EventualState;
use crate::layout;
use crate::layout::home;
use crate::members::{Members, stores_from_wire, stores_to_wire};
use crate::meta::MetaState;
use crate::request_ids::IdTable;
use prost::Message;
use rdb_proto::convert;
use rdb_proto::raft::{self, RegionDescriptor};
use rdb_raft::wire;
use rdb_raft::{LogId, StoredMembership};
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::{Epoch, Mode, NamespaceId, RegionId, StoreId, Timestamp, VersionVector};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The state that describes a region's data.
#[derive(Clone, Debug)]
pub struct RegionState {
    /// The region's id and key range. The installer and [`crate::machine::SummaryCell`] share this one copy.
    pub descriptor: Arc<RegionDescriptor>,
    /// The last entry that was applied.
    pub applied: Option<LogId>,
    /// The members as of the last membership entry applied.
    pub membership: StoredMembership,
    /// Stores that accept no more eventual writes, because they are leaving or have left.
    pub retired: BTreeSet<StoreId>,
    /// The largest timestamp applied. This is the region's time, which determines expiry.
    pub last_timestamp: Timestamp,
    /// Count of strong writes that took effect.
    pub revision: u64,
    /// The table of request ids.
    pub ids: IdTable,
    /// Every namespace that was installed here, and not dropped.
    pub namespaces: BTreeMap<NamespaceId, NamespaceState>,
    /// Deleted namespaces with their last epochs (0 if never installed). Ids are never reused, so these are never
    /// installed again.
    pub dropped: BTreeMap<NamespaceId, Epoch>,
    /// The namespaces that other regions have taken over, and the shards that were split off.
    pub splits: BTreeMap<NamespaceId, raft::Split>,
    /// Strong namespaces that may still hold dead records from their last eventual period. Local to this replica, and
    /// invisible to clients.
    pub unswept: BTreeSet<NamespaceId>,
    /// The cluster metadata. Set only in the meta region.
    pub meta: Option<Arc<MetaState>>,
    /// The latest checkpoints. Not persisted.
    pub checkpoints: StrongCheckpoints,
}

/// Checkpoints of a region's strong namespaces, by the epochs in which they were taken.
pub type StrongCheckpoints = Arc<BTreeMap<(NamespaceId, Epoch), Checkpoint>>;

fn read_row<T: Message + Default>(
    region: RegionId,
    key: &[u8],
    view: &dyn View,
) -> Result<T, StorageError> {
    let row = T::decode(view.get(Family::Region, key)?.unwrap_or_default());
    row.map_err(|error| {
        StorageError::corruption(format!("state of region {region}"), error.to_string())
    })
}

/// A region's own state, as of a view.
///
/// # Errors
/// The row is unreadable or corrupt.
pub fn region_row(region: RegionId, view: &dyn View) -> Result<raft::RegionRow, StorageError> {
    read_row(region, &layout::region(region), view)
}

/// A namespace's replicated state, as of a view.
///
/// # Errors
/// The row is unreadable or corrupt.
pub fn namespace_row(
    region: RegionId,
    namespace: NamespaceId,
    view: &dyn View,
) -> Result<raft::RegionNamespaceRow, StorageError> {
    read_row(region, &layout::region_namespace(region, namespace), view)
}

/// The number of a namespace's collections in a view of a region. In an eventual namespace it is an upper bound.
///
/// # Errors
/// The namespace's state is unreadable or corrupt.
pub fn collections(
    descriptor: &RegionDescriptor,
    namespace: NamespaceId,
    view: &dyn View,
) -> Result<u64, StorageError> {
    let row = namespace_row(RegionId(descriptor.id), namespace, view)?;
    let count = row.collections.unwrap_or(0);
    Ok(match convert::mode(row.mode) {
        Some(Mode::Eventual) => {
            count.max(EventualState::load(home(descriptor), namespace, view)?.collections)
        }
        _ => count,
    })
}

impl RegionState {
    /// The state before the first entry.
    pub fn empty(descriptor: impl Into<Arc<RegionDescriptor>>) -> RegionState {
        let descriptor: Arc<RegionDescriptor> = descriptor.into();
        let is_meta = descriptor.id == RegionId::META.0;
        RegionState {
            descriptor,
            applied: None,
            membership: StoredMembership::default(),
            retired: BTreeSet::new(),
            last_timestamp: Timestamp::ZERO,
            revision: 0,
            ids: IdTable::default(),
            namespaces: if is_meta {
                BTreeMap::from([(NamespaceId::META, NamespaceState::new(Mode::Strong))])
            } else {
                BTreeMap::new()
            },
            dropped: BTreeMap::new(),
            splits: BTreeMap::new(),
            unswept: BTreeSet::new(),
            meta: is_meta.then(Arc::default),
            checkpoints: Arc::default(),
        }
    }

    /// Takes checkpoints if the last entry moved the region's time from `before` past a due time. Every replica does so
    /// at the same entry.
    pub(crate) fn take_checkpoints(&mut self, before: Timestamp) {
        let at_ms = due_ms(self.last_timestamp.unix_ms());
        if at_ms <= before.unix_ms() {
            return;
        }
        let strong = self.namespaces.iter().filter(|(_, state)| state.mode == Mode::Strong);
        let taken = strong.map(|(namespace, state)| {
            let checkpoint = Checkpoint {
                at_ms,
                vector: VersionVector::new(),
                applied_index: self.applied.map_or(0, |id| id.index),
                digest: state.digest,
                keys: state.keys,
            };
            ((*namespace, state.epoch), checkpoint)
        });
        self.checkpoints = Arc::new(taken.collect());
    }

    /// The region's id.
    pub fn id(&self) -> RegionId {
        RegionId(self.descriptor.id)
    }

    /// The id that prefixes the rows of the region's namespaces.
    pub fn home(&self) -> RegionId {
        home(&self.descriptor)
    }

    /// The region's members, as of the last membership entry applied.
    pub fn members(&self) -> Members {
        members(&self.membership)
    }

    /// Whether the namespace is strong, so that the Raft log determines its records.
    pub fn is_strong(&self, namespace: NamespaceId) -> bool {
        let state = self.namespaces.get(&namespace);
        state.is_some_and(|state| state.mode == Mode::Strong)
    }

    pub(crate) fn has_deferred_rows(&self) -> bool {
        self.namespaces.values().any(|state| !state.deferred.is_empty())
    }

    /// Loads the state from disk.
    pub fn load(
        descriptor: impl Into<Arc<RegionDescriptor>>,
        view: &dyn View,
    ) -> Result<RegionState, StorageError> {
        let descriptor: Arc<RegionDescriptor> = descriptor.into();
        let region = RegionId(descriptor.id);
        let corrupt_row = |what: &str, why: String| {
            StorageError::corruption(format!("{what} of region {region}"), why)
        };
        let mut state = RegionState::empty(descriptor);
        for item in view.scan(Family::Region, &KeyRange::prefix(&layout::region(region)), false) {
            let (key, value) = item?;
            match layout::namespace_of(&key) {
                None => {
                    let row = raft::RegionRow::decode(value)
                        .map_err(|error| corrupt_row("state", error.to_string()))?;
                    state.applied = row.applied.as_ref().map(wire::log_id);
                    state.membership =
                        wire::stored_membership(&row.membership.clone().unwrap_or_default())
                            .map_err(|error| corrupt_row("membership", error.to_string()))?;
                    state.retired = stores_from_wire(&row.retired)
                        .ok_or_else(|| corrupt_row("state", "invalid store id".to_owned()))?;
                    state.last_timestamp = Timestamp(row.last_timestamp);
                    state.revision = row.revision;
                    state.ids = IdTable {
                        generation: row.id_generation,
                        started_ms: row.id_generation_started_ms,
                        count: row.id_generation_count,
                        evicted_through_ms: row.ids_evicted_through_ms,
                    };
                }
                Some(namespace) => {
                    let row = raft::RegionNamespaceRow::decode(value)
                        .map_err(|error| corrupt_row("a namespace", error.to_string()))?;
                    if let Some(split) = row.split {
                        state.splits.insert(namespace, split);
                        continue;
                    }
                    if row.dropped {
                        state.dropped.insert(namespace, Epoch(row.epoch));
                        continue;
                    }
                    let namespace_state = NamespaceState::from_row(&row).ok_or_else(|| {
                        corrupt_row(
                            "a namespace",
                            format!("namespace {namespace} has no mode or digest"),
                        )
                    })?;
                    if namespace_state.mode == Mode::Strong && !namespace_state.fences.is_empty() {
                        state.unswept.insert(namespace);
                    }
                    state.namespaces.insert(namespace, namespace_state);
                }
            }
        }
        if region == RegionId::META {
            state.meta = Some(Arc::new(MetaState::load(view)?));
        }
        Ok(state)
    }

    /// Adds the namespace's row to the batch that changes the namespace.
    pub(crate) fn write_namespace_row(&self, namespace: NamespaceId, batch: &mut WriteBatch) {
        let dropped = || {
            let epoch = self.dropped.get(&namespace)?.0;
            Some(raft::RegionNamespaceRow { epoch, dropped: true, ..Default::default() })
        };
        let split = || {
            let split = Some(self.splits.get(&namespace)?.clone());
            Some(raft::RegionNamespaceRow { split, ..Default::default() })
        };
        let state = self.namespaces.get(&namespace);
        if let Some(row) = state.map(NamespaceState::to_row).or_else(dropped).or_else(split) {
            let key = layout::region_namespace(self.id(), namespace);
            batch.put(Family::Region, key, row.encode_to_vec());
        }
    }

    /// Adds the region's row to the batch that changes the region.
    pub fn write_row(&self, batch: &mut WriteBatch) {
        let row = raft::RegionRow {
            applied: self.applied.as_ref().map(wire::log_id_to_wire),
            membership: Some(wire::stored_membership_to_wire(&self.membership)),
            last_timestamp: self.last_timestamp.0,
            revision: self.revision,
            id_generation: self.ids.generation,
            id_generation_started_ms: self.ids.started_ms,
            id_generation_count: self.ids.count,
            ids_evicted_through_ms: self.ids.evicted_through_ms,
            retired: stores_to_wire(&self.retired),
            has_deferred_rows: self.has_deferred_rows(),
        };
        batch.put(Family::Region, layout::region(self.id()), row.encode_to_vec());
    }

    /// Builds the summary for readers.
    pub fn summary(&self) -> Summary {
        Summary {
            applied_index: self.applied.map_or(0, |id| id.index),
            membership: self.membership.clone(),
            retired: self.retired.clone(),
            last_timestamp: self.last_timestamp,
            revision: self.revision,
            namespaces: self.namespaces.clone(),
            dropped: self.dropped.clone(),
            splits: self.splits.clone(),
            is_closed: false,
            ids: self.ids,
            unswept: !self.unswept.is_empty(),
            meta: self.meta.clone(),
            checkpoints: self.checkpoints.clone(),
            installs: 0,
            replacing: BTreeSet::new(),
            resync_reason: None,
            pauses: BTreeMap::new(),
        }
    }
}

fn members(stored: &StoredMembership) -> Members {
    let membership = stored.membership();
    let store = |id: u64| StoreId::new(id);
    Members {
        voters: membership.voter_ids().filter_map(store).collect(),
        all: membership.nodes().filter_map(|(id, _)| store(*id)).collect(),
    }
}

/// The region state that readers need.
#[derive(Clone, Debug)]
pub struct Summary {
    /// Index of the last entry applied; 0: none.
    pub applied_index: u64,
    /// The members as of that entry.
    pub membership: StoredMembership,
    /// Stores that accept no more eventual writes, because they are leaving or have left.
    pub retired: BTreeSet<StoreId>,
    /// The region's time.
    pub last_timestamp: Timestamp,
    /// Count of strong writes that took effect.
    pub revision: u64,
    /// Every namespace that was installed here, and not dropped.
    pub namespaces: BTreeMap<NamespaceId, NamespaceState>,
    /// Deleted namespaces with their last epochs.
    pub dropped: BTreeMap<NamespaceId, Epoch>,
    /// The namespaces that other regions have taken over, and the shards that were split off.
    pub splits: BTreeMap<NamespaceId, raft::Split>,
    /// Whether the replica is being deleted.
    pub is_closed: bool,
    /// The state of the request-id table.
    pub ids: IdTable,
    /// Whether a strong namespace may still hold dead records from an eventual period.
    pub unswept: bool,
    /// The cluster metadata. Set only in the meta region.
    pub meta: Option<Arc<MetaState>>,
    /// The latest checkpoints.
    pub checkpoints: StrongCheckpoints,
    /// Incremented when a snapshot install starts and again when it ends, so it is odd in between. A read is valid only
    /// if this was even before it and is unchanged after it.
    pub installs: u64,
    /// Eventual namespaces whose local data is also being replaced. They serve no reads or writes.
    pub replacing: BTreeSet<NamespaceId>,
    /// The reason why this replica needs a snapshot resync. It serves nothing until the resync completes.
    pub resync_reason: Option<String>,
    /// Per namespace, how long the last mode switch blocked writes here.
    pub pauses: BTreeMap<NamespaceId, Pause>,
}

impl Summary {
    /// The region's members, as of the last entry applied.
    pub fn members(&self) -> Members {
        members(&self.membership)
    }
}

/// The time for which a mode switch blocked writes on this replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pause {
    /// Start of the current pause, if writes are blocked.
    pub since: Option<Instant>,
    /// Length of the last pause.
    pub last: Duration,
}
