//! A store's replicas of the regions that are not in the bootstrap config: their records on disk, the batches that create
//! and delete them, and what to do about each next.
//!
//! # Invariants
//!
//! - A replica's record is written before any of its rows, or with them, and outlasts them.
//! - A store that has deleted a replica keeps its vote and its sequence bounds, and starts the next only from a snapshot.
//! - A store takes no snapshot of a child, and does not call it deleted, while its replica of the parent may yet create it.

use crate::eventual::EventualState;
use crate::eventual::state::{load_ids, write_ids};
use crate::layout;
use crate::meta::MetaState;
use crate::meta::map::{self, Role};
use crate::meta::members::is_abandoned;
use crate::owned;
use crate::sharding::merging;
use crate::state::{NamespaceState, RegionState};
use prost::Message;
use rdb_proto::raft::{self, RegionPlan, ReplicaRow};
use rdb_raft::{Membership, StoreNode, StoredMembership, log_id, recovery};
use rdb_runtime::store_keys;
use rdb_storage::{Family, KeyRange, StorageError, View, WriteBatch};
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::BTreeMap;

const PREFIX: &str = "replica/";

fn key(region: RegionId) -> bytes::Bytes {
    store_keys::row(&format!("{PREFIX}{region}"))
}

fn decode(row: bytes::Bytes) -> Result<ReplicaRow, StorageError> {
    let row = ReplicaRow::decode(row);
    row.map_err(|error| StorageError::corruption("the record of a replica", error.to_string()))
}

/// The record of one region's replica.
pub fn load(view: &dyn View, region: RegionId) -> Result<Option<ReplicaRow>, StorageError> {
    view.get(Family::Region, &key(region))?.map(decode).transpose()
}

/// All records, including those of deleted replicas.
pub fn load_all(view: &dyn View) -> Result<BTreeMap<RegionId, ReplicaRow>, StorageError> {
    let range = KeyRange::prefix(&store_keys::row(PREFIX));
    let rows = view.scan(Family::Region, &range, false).map(|item| decode(item?.1));
    rows.map(|row| row.map(|row| (id_of(&row), row))).collect()
}

fn id_of(row: &ReplicaRow) -> RegionId {
    RegionId(row.descriptor.as_ref().map_or(0, |descriptor| descriptor.id))
}

/// Stores a record.
pub fn put(batch: &mut WriteBatch, row: &ReplicaRow) {
    batch.put(Family::Region, key(id_of(row)), row.encode_to_vec());
}

/// Whether a replica has any state, or an install that gives it one.
pub fn has_data(view: &dyn View, region: RegionId) -> Result<bool, StorageError> {
    let has = |key: bytes::Bytes| Ok(view.get(Family::Region, &key)?.is_some());
    Ok::<_, StorageError>(has(layout::region(region))? || has(store_keys::installing(region))?)
}

/// The record of a replica that is about to be created for a plan. `earlier` is the store's last record of the region.
pub fn planned(plan: &RegionPlan, earlier: Option<&ReplicaRow>) -> ReplicaRow {
    let descriptor = layout::descriptor(plan.id, plan.home_id);
    ReplicaRow {
        descriptor: Some(raft::RegionDescriptor { generation: plan.generation, ..descriptor }),
        sequence_bounds: earlier.map(|row| row.sequence_bounds.clone()).unwrap_or_default(),
        ..ReplicaRow::default()
    }
}

/// Creates a founder's replica of an empty region. All founders start from the same committed membership.
pub fn found(me: StoreId, plan: &RegionPlan) -> Result<WriteBatch, StorageError> {
    let node = |founder: &raft::Member| {
        let (store_uuid, address) = (founder.store_uuid.clone(), founder.address.clone());
        (u64::from(founder.store_id), StoreNode { store_uuid, address })
    };
    let nodes: BTreeMap<_, _> = plan.founders.iter().map(node).collect();
    let membership =
        Membership::new(vec![nodes.keys().copied().collect()], nodes).map_err(|error| {
            StorageError::corruption(format!("the plan of region {}", plan.id), error.to_string())
        })?;
    let (mut batch, first) = (WriteBatch::new(), log_id(1, 1));
    let mut state = RegionState {
        applied: Some(first),
        membership: StoredMembership::new(Some(first), membership),
        ..RegionState::empty(layout::descriptor(plan.id, 0))
    };
    if let Some((token, local)) = merging::begin(&mut state, plan) {
        state.write_namespace_row(token.namespace(), &mut batch);
        local.write_row(state.id(), token.namespace(), &mut batch);
    }
    state.write_row(&mut batch);
    recovery::begin_after(&mut batch, state.id(), me, first);
    put(&mut batch, &planned(plan, None));
    Ok(batch)
}

/// Creates the child of a split that `parent` is applying.
pub(crate) fn create_child(
    batch: &mut WriteBatch,
    view: &dyn View,
    me: StoreId,
    parent: &RegionState,
    split: &raft::Split,
) -> Result<(), StorageError> {
    let child = inherit(batch, view, parent, split, 0)?;
    continue_from(batch, me, parent, child);
    Ok(())
}

/// Like [`create_child`], for a split by key. The child's rows are already under its own ids.
pub(crate) fn create_shard(
    batch: &mut WriteBatch,
    view: &dyn View,
    (me, parent): (StoreId, &RegionState),
    (split, state): (&raft::Split, NamespaceState),
) -> Result<(), StorageError> {
    let descriptor = Some(layout::descriptor(split.child_id, 0));
    let row = ReplicaRow { descriptor, parent_id: parent.id().0, ..ReplicaRow::default() };
    let child = create(batch, view, parent, row, (NamespaceId(split.namespace_id), Some(state)))?;
    continue_from(batch, me, parent, child);
    Ok(())
}

/// Gives a child its parent's members, log position, time and revision.
fn continue_from(batch: &mut WriteBatch, me: StoreId, parent: &RegionState, child: RegionState) {
    let child = RegionState {
        applied: parent.applied,
        membership: parent.membership.clone(),
        retired: parent.retired.clone(),
        last_timestamp: parent.last_timestamp,
        revision: parent.revision,
        ..child
    };
    child.write_row(batch);
    if let Some(last) = child.applied {
        recovery::begin_after(batch, child.id(), me, last);
    }
}

/// Creates the child of a split that `parent` has missed. It owns the namespace's rows as they are, and has no log position
/// until it installs a snapshot.
pub(crate) fn create_heir(
    batch: &mut WriteBatch,
    view: &dyn View,
    parent: &RegionState,
    split: &raft::Split,
) -> Result<(), StorageError> {
    inherit(batch, view, parent, split, split.index)?.write_row(batch);
    Ok(())
}

/// Gives the child the namespace.
fn inherit(
    batch: &mut WriteBatch,
    view: &dyn View,
    parent: &RegionState,
    split: &raft::Split,
    min_index: u64,
) -> Result<RegionState, StorageError> {
    let namespace = NamespaceId(split.namespace_id);
    let descriptor = Some(layout::descriptor(split.child_id, parent.home().0));
    let row = ReplicaRow { descriptor, min_index, ..ReplicaRow::default() };
    create(batch, view, parent, row, (namespace, parent.namespaces.get(&namespace).cloned()))
}

/// Writes a child's record, its namespace's state and both request id tables.
fn create(
    batch: &mut WriteBatch,
    view: &dyn View,
    parent: &RegionState,
    row: ReplicaRow,
    (namespace, state): (NamespaceId, Option<NamespaceState>),
) -> Result<RegionState, StorageError> {
    let empty = RegionState::empty(row.descriptor.clone().unwrap_or_default());
    let mut child = RegionState { ids: parent.ids, ..empty };
    child.namespaces.extend(state.map(|state| (namespace, state)));
    child.write_namespace_row(namespace, batch);
    write_ids(&load_ids(parent.id(), view)?, child.id(), batch);
    put(batch, &row);
    Ok(child)
}

/// Deletes a replica that is not running. `may_return` says whether the region still exists.
pub fn erase(
    view: &dyn View,
    me: StoreId,
    state: &RegionState,
    may_return: bool,
) -> Result<WriteBatch, StorageError> {
    let (mut batch, region) = (WriteBatch::new(), state.id());
    layout::ranges::delete(&mut batch, owned::all(state, view)?);
    recovery::erase(&mut batch, region, may_return);
    let Some(mut row) = load(view, region)?.filter(|_| may_return) else {
        batch.delete(Family::Region, key(region));
        return Ok(batch);
    };
    for namespace in state.namespaces.keys() {
        let local = EventualState::load(state.home(), *namespace, view)?;
        let bound = local.sequence_bound.max(local.vector.get(me));
        row.sequence_bounds.extend((bound > 0).then_some((namespace.0, bound)));
    }
    put(&mut batch, &ReplicaRow { is_deleted: true, min_index: 0, ..row });
    Ok(batch)
}

/// What a store holds of a region.
#[derive(Clone, Copy, Debug, Default)]
pub struct Held<'a> {
    /// Its record.
    pub row: Option<&'a ReplicaRow>,
    /// See [`has_data`].
    pub has_data: bool,
    /// Whether it has a replica of the region's parent that has not reached the split. Determine this before reading `row`.
    pub awaits_parent: bool,
}

/// A store's next step for one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Run the replica that is on disk.
    Run,
    /// Create it with [`found`], and run it.
    Found,
    /// Create it from another store's snapshot, and run it.
    Fetch,
    /// Stop it, and [`erase`] it.
    Delete,
    /// Record in the map that the replica with this id holds no data.
    RecordDeletion(u64),
}

/// Chooses the next step, if there is one.
pub fn next(tables: &MetaState, me: StoreId, region: RegionId, held: Held<'_>) -> Option<Step> {
    if tables.is_deleted_region(region) {
        return held.row.map(|_| Step::Delete);
    }
    let generation = held.row.and_then(|row| row.descriptor.as_ref()).map_or(0, |it| it.generation);
    let plan = tables.plans.get(&region);
    let Some(plan) = plan.filter(|plan| !plan.is_splitting && plan.generation >= generation) else {
        return held.has_data.then_some(Step::Run);
    };
    let (role, entry) = (tables.role(region, me), map::member(plan, me));
    if held.has_data {
        // A store that an operator has given up was not drained. It keeps its writes for `member unreplicated`.
        let is_abandoned = tables.member(me).is_ok_and(|row| is_abandoned(me, row));
        let is_drained = role == Some(Role::Removed) && !is_abandoned;
        return Some(if is_drained { Step::Delete } else { Step::Run });
    }
    let is_founder = plan.founders.iter().any(|it| it.store_id == u32::from(me.get()));
    match entry.filter(|entry| entry.role() >= Role::Leaving) {
        _ if held.awaits_parent => None,
        None if role.is_some() && is_founder && held.row.is_none() => Some(Step::Found),
        // A store that leaves the cluster must still take part in the fences of the regions that every store holds.
        None if role.is_some() => Some(Step::Fetch),
        _ if held.row.is_some_and(|row| !row.is_deleted) => Some(Step::Delete),
        leaving => leaving.filter(|it| !it.is_deleted).map(|it| Step::RecordDeletion(it.id)),
    }
}
