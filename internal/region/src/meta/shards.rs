//! The shards of sharded namespaces: finding them, and the commands that add them.
//!
//! A shard has a `NamespaceRow` of its own, which repeats its namespace's name and settings. The first shard's row is that of the
//! namespace. The others are in a separate table, so that no list of namespaces shows them.
//!
//! # Invariants
//!
//! - The shards that are not pending cover all keys, and do not overlap.
//! - A shard has at most one pending child, whose keys it still covers here.

mod lost;

use super::members::refused;
use super::{MetaState, Rows, not_found};
use bytes::Bytes;
use rdb_proto::raft::change_placement::SplitShard;
use rdb_proto::raft::shard::Ancestor;
use rdb_proto::raft::{ClusterRow, CreateNamespaceCommand, NamespaceRow, RegionPlan, Shard};
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::KeyRange;
use rdb_types::{NamespaceId, Reason, RegionId, group};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// Separates a namespace's name from a shard's id in messages between stores. No name contains it.
pub const SEPARATOR: char = '#';
/// The most shards of one namespace.
pub const MAX_SHARDS: usize = 4096;
/// A shard remembers this many ancestors.
const ANCESTORS_KEPT: usize = 8;

/// The rows of all shards but the first of each namespace.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Shards {
    rows: BTreeMap<NamespaceId, NamespaceRow>,
    /// By their namespace and first position.
    by_start: BTreeMap<(u32, Bytes), NamespaceId>,
}

impl Shards {
    pub(super) fn insert(&mut self, row: NamespaceRow) {
        self.by_start.insert((root_id(&row), position(&row)), NamespaceId(row.id));
        self.rows.insert(NamespaceId(row.id), row);
    }

    fn remove(&mut self, row: &NamespaceRow) {
        self.by_start.remove(&(root_id(row), position(row)));
        self.rows.remove(&NamespaceId(row.id));
    }
}

/// The id of the namespace that a row belongs to.
pub fn root_id(row: &NamespaceRow) -> u32 {
    row.shard.as_ref().map_or(row.id, |shard| shard.root_id)
}

/// A row's first key.
pub fn start(row: &NamespaceRow) -> Bytes {
    row.shard.as_ref().map(|shard| shard.start.clone()).unwrap_or_default()
}

/// The [positions](rdb_types::sharding) that a row holds.
pub fn span(row: &NamespaceRow) -> KeyRange {
    row.shard.as_ref().map_or_else(KeyRange::all, crate::sharding::span)
}

/// The first of them.
pub fn position(row: &NamespaceRow) -> Bytes {
    span(row).start
}

/// The positions that a range of a namespace's keys may have.
pub fn span_of(row: &NamespaceRow, keys: &KeyRange) -> KeyRange {
    let (start, end) = row.sharding().span_of_keys(keys.start.clone(), keys.end.clone());
    KeyRange { start, end }
}

/// Whether a row may hold some of these keys.
pub fn may_hold(row: &NamespaceRow, keys: &KeyRange) -> bool {
    !crate::sharding::overlap(&span_of(row, keys), &span(row)).is_empty()
}

/// The range that a row's keys are in. It need not hold all keys of that range.
pub fn range(row: &NamespaceRow) -> KeyRange {
    row.shard.as_ref().map_or_else(KeyRange::all, crate::layout::shard_range)
}

/// Whether a row is that of a shard whose split the map has not recorded as finished.
pub fn is_pending(row: &NamespaceRow) -> bool {
    row.shard.as_ref().is_some_and(|shard| shard.is_pending)
}

/// Whether a recovery has emptied a shard's range.
pub fn is_lost(row: &NamespaceRow) -> bool {
    row.shard.as_ref().is_some_and(|shard| shard.is_lost)
}

/// Whether a shard's start was chosen by size, and no operator has asked for it.
pub fn is_automatic(row: &NamespaceRow) -> bool {
    row.shard.as_ref().is_some_and(|shard| shard.is_automatic)
}

/// Whether a merge has created a shard or one of its ancestors.
pub fn is_merged(row: &NamespaceRow) -> bool {
    row.shard.as_ref().is_some_and(|shard| shard.is_merged)
}

/// Whether two shards have a common bound that a merge may remove.
pub(crate) fn may_join(left: &NamespaceRow, right: &NamespaceRow) -> bool {
    (root_id(left), range(left).end, is_lost(left))
        == (root_id(right), Some(start(right)), is_lost(right))
        && is_automatic(right)
}

/// Fails if a namespace has a fixed number of shards.
pub fn check_splits(row: &NamespaceRow) -> Result<(), Error> {
    if row.sharding().can_split() {
        return Ok(());
    }
    let (name, count) = (&row.name, row.sharding().slot_shards());
    Err(refused(format!(
        "namespace {name} is sharded by slot, and always has {count} shards: to change that, stop its writers, back it up, and run `flaredb backup restore FILE -n {name} --replace --slot-shards N`"
    )))
}

/// The region that a planned one is, or was, split from.
pub fn parent_region(plan: &RegionPlan) -> Option<RegionId> {
    [plan.parent_id, plan.home_id].into_iter().find(|id| *id != 0).map(RegionId)
}

impl MetaState {
    /// The row of a namespace or a shard.
    pub fn row(&self, id: NamespaceId) -> Option<&NamespaceRow> {
        self.namespaces.get(&id).or_else(|| self.shards.rows.get(&id))
    }

    /// The rows of all namespaces and shards.
    pub fn rows(&self) -> impl Iterator<Item = &NamespaceRow> {
        self.namespaces.values().chain(self.shards.rows.values())
    }

    /// A namespace's shards in the order of their positions, including pending ones. A namespace that is not sharded is its own only shard.
    pub fn all_shards<'t>(
        &'t self,
        root: &'t NamespaceRow,
    ) -> impl Iterator<Item = &'t NamespaceRow> {
        let ids = self.shards.by_start.range((root.id, Bytes::new())..(root.id + 1, Bytes::new()));
        let root = self.row(NamespaceId(root.id)).unwrap_or(root);
        [root].into_iter().chain(ids.filter_map(|(_, id)| self.shards.rows.get(id)))
    }

    /// Like [`MetaState::all_shards`], without the pending ones.
    pub fn shards_of<'t>(
        &'t self,
        root: &'t NamespaceRow,
    ) -> impl Iterator<Item = &'t NamespaceRow> {
        self.all_shards(root).filter(|row| !is_pending(row))
    }

    /// The last shard whose first position is within `bound`, and that `exists`.
    pub fn last_shard(
        &self,
        root: u32,
        bound: Bound<Bytes>,
        exists: impl Fn(&NamespaceRow) -> bool,
    ) -> Option<&NamespaceRow> {
        let end = match bound {
            Bound::Unbounded => Bound::Excluded((root + 1, Bytes::new())),
            bound => bound.map(|key| (root, key)),
        };
        let ids = self.shards.by_start.range((Bound::Included((root, Bytes::new())), end)).rev();
        let mut rows = ids.filter_map(|(_, id)| self.shards.rows.get(id));
        rows.find(|row| exists(row)).or_else(|| self.namespaces.get(&NamespaceId(root)))
    }

    /// The child that a shard is being split into.
    pub fn pending_child(&self, parent: &NamespaceRow) -> Option<&NamespaceRow> {
        let root = parent.shard.as_ref()?.root_id;
        let after = Bound::Excluded((root, position(parent)));
        let (_, next) = self.shards.by_start.range((after, Bound::Unbounded)).next()?;
        let is_child =
            |it: &Shard| it.is_pending && it.ancestors.iter().any(|it| it.id == parent.id);
        self.shards.rows.get(next).filter(|row| row.shard.as_ref().is_some_and(is_child))
    }

    /// Gives a namespace's settings to its other shards.
    pub(super) fn update_shards(&mut self, rows: &mut Rows, root: &NamespaceRow) {
        let changed = self.all_shards(root).skip(1).filter_map(|old| {
            let NamespaceRow { id, region_id, shard, last_epoch, .. } = old.clone();
            let new = NamespaceRow {
                id,
                region_id,
                shard,
                last_epoch,
                votes: Vec::new(),
                ..root.clone()
            };
            (new != *old).then_some(new)
        });
        for row in Vec::from_iter(changed) {
            self.put_namespace(rows, row);
        }
    }

    /// Lets a namespace split by key. It first gets a region of its own.
    pub(super) fn make_sharded(&mut self, rows: &mut Rows, name: &str) -> Result<(), Error> {
        let row = self.namespace(name).cloned().ok_or_else(|| not_found(name))?;
        check_splits(&row)?;
        if row.shard.is_none() {
            let shard = Some(Shard { root_id: row.id, ..Shard::default() });
            self.dedicate(rows, &row);
            self.put_namespace(rows, NamespaceRow { shard, ..row });
        }
        Ok(())
    }

    /// Gives a new namespace its shards of slots, each in a new region.
    pub(super) fn create_slot_shards(
        &mut self,
        rows: &mut Rows,
        root: NamespaceRow,
        command: &CreateNamespaceCommand,
    ) {
        let (slot_shards, replicas) = (command.slot_shards, root.replicas);
        for number in 0..slot_shards {
            let id = if number == 0 { root.id } else { self.new_namespace_id(rows) };
            let region = self.found_region_avoiding(rows, replicas, &command.avoid);
            let plan =
                RegionPlan { replicas, namespace_id: id, ..self.plans[&RegionId(region)].clone() };
            let shard = Some(Shard { root_id: root.id, slot_shards, number, ..Shard::default() });
            self.put_namespace(
                rows,
                NamespaceRow { id, region_id: plan.id, shard, ..root.clone() },
            );
            self.put_plan(rows, plan);
        }
    }

    /// Records a pending shard that starts at a key's group, unless one does.
    pub(super) fn split_shard(
        &mut self,
        rows: &mut Rows,
        command: &SplitShard,
    ) -> Result<(), Error> {
        let (root, key) = (command.namespace_id, Bytes::copy_from_slice(group::of(&command.key)));
        let parent = self.last_shard(root, Bound::Included(key.clone()), |_| true);
        let parent = parent.filter(|row| !row.deleted).cloned();
        let parent = parent.ok_or_else(|| not_found(&format!("of id {root}")))?;
        let name = &parent.name;
        let Some(Shard { end, is_lost, .. }) = parent.shard.clone() else {
            return Err(refused(format!(
                "namespace {name} is not sharded: see `flaredb ns update {name} --sharded --dry-run`"
            )));
        };
        check_splits(&parent)?;
        if start(&parent) == key {
            if is_automatic(&parent) && !command.is_automatic {
                let shard = parent.shard.map(|it| Shard { is_automatic: false, ..it });
                self.put_namespace(rows, NamespaceRow { shard, ..parent });
            }
            return Ok(());
        }
        if self.all_shards(&self.namespaces[&NamespaceId(root)]).count() >= MAX_SHARDS {
            return Err(refused(format!(
                "namespace {name} has {MAX_SHARDS} regions, which is the limit"
            )));
        }
        let own = self.plans.get(&RegionId(parent.region_id));
        let is_settled =
            own.is_some_and(|plan| plan.namespace_id == parent.id && !plan.is_splitting);
        if !is_settled || self.pending_child(&parent).is_some() {
            let text = format!(
                "the region with this key is still being split; `flaredb region list -n {name}` shows what it waits for"
            );
            return Err(Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied));
        }
        let region_id = self.new_region_id(rows);
        let id = self.new_namespace_id(rows);
        let (parent_id, replicas) = (parent.region_id, parent.replicas);
        let plan = RegionPlan {
            id: region_id,
            namespace_id: id,
            parent_id,
            replicas,
            ..RegionPlan::default()
        };
        self.put_plan(rows, RegionPlan { is_splitting: true, ..plan });
        let ancestors = vec![Ancestor { id: parent.id, ..Ancestor::default() }];
        let shard = Shard {
            root_id: root,
            start: key,
            end,
            is_pending: true,
            is_automatic: command.is_automatic,
            is_lost,
            ancestors,
            ..Shard::default()
        };
        self.put_namespace(
            rows,
            NamespaceRow { id, region_id, shard: Some(shard), votes: Vec::new(), ..parent },
        );
        Ok(())
    }

    pub(super) fn new_namespace_id(&mut self, rows: &mut Rows) -> u32 {
        let cluster = self.cluster.clone().unwrap_or_default();
        let id = cluster.next_namespace_id;
        self.put_cluster(rows, ClusterRow { next_namespace_id: id + 1, ..cluster });
        id
    }

    /// Gives a child the keys from its start on. `shard` is what its parent's region has reported.
    pub(super) fn finish_shard(&mut self, rows: &mut Rows, child: NamespaceRow, mut shard: Shard) {
        let parent = self
            .last_shard(shard.root_id, Bound::Excluded(shard.start.clone()), |it| !is_pending(it));
        let Some((parent, old)) = parent.and_then(|it| Some((it.clone(), it.shard.clone()?)))
        else {
            return;
        };
        shard.ancestors.extend(old.ancestors.iter().take(ANCESTORS_KEPT - 1));
        shard.is_automatic = is_automatic(&child);
        let narrowed = Shard { end: shard.start.clone(), ..old.clone() };
        self.put_namespace(
            rows,
            NamespaceRow {
                shard: Some(Shard { end: old.end, is_lost: old.is_lost, ..shard }),
                ..child
            },
        );
        self.put_namespace(rows, NamespaceRow { shard: Some(narrowed), ..parent });
    }

    /// Removes the other shards of a deleted namespace, with their regions. Returns their highest epoch.
    ///
    /// # Errors
    /// A region has not dropped its shard yet.
    pub(super) fn remove_shards(
        &mut self,
        rows: &mut Rows,
        root: &NamespaceRow,
    ) -> Result<u64, Error> {
        let shards = Vec::from_iter(self.all_shards(root).skip(1).cloned());
        if shards.iter().any(|row| row.last_epoch == 0 && !is_pending(row)) {
            let text = format!("some regions have not dropped namespace {} yet", root.name);
            return Err(Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied));
        }
        shards.iter().for_each(|row| self.remove_shard(rows, row));
        Ok(shards.iter().map(|row| row.last_epoch).max().unwrap_or(0))
    }

    pub(super) fn remove_shard(&mut self, rows: &mut Rows, row: &NamespaceRow) {
        self.delete_region_of(rows, row.id);
        rows.push((super::namespace_key(row.id), Bytes::new()));
        Arc::make_mut(&mut self.shards).remove(row);
    }
}
