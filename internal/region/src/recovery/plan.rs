//! Chooses the source of each region from the survivors' reports. No I/O.

use crate::meta::MetaState;
use crate::meta::recovery::shards::{cover, is_replaced};
use crate::placement;
use rdb_proto::raft::recover_cluster::{self, Held};
use rdb_proto::raft::survivor_report::Replica;
use rdb_proto::raft::{NamespaceRow, RecoverCluster, RegionDescriptor, SurvivorReport};
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A source continues this far after the survivors' logs, in case one of them ran again after its report.
const TERM_GAP: u64 = 100;
const INDEX_GAP: u64 = 1_000_000;

/// A region that has a surviving replica.
#[derive(Clone, Debug)]
pub struct Surviving {
    /// Its id and range.
    pub descriptor: RegionDescriptor,
    /// The stores with a replica, the most advanced first. Never empty.
    pub stores: Vec<StoreId>,
    /// The term in which the source continues.
    pub term: u64,
    /// The index after which it continues.
    pub index: u64,
    /// The term and index at which the source's log ends now.
    pub log_end: (u64, u64),
    /// The number of voters that the source knew of.
    pub voters: u32,
    namespaces: Vec<Held>,
}

impl Surviving {
    /// The store whose replica the others copy.
    pub fn source(&self) -> StoreId {
        self.stores[0]
    }

    fn of(mut candidates: Vec<Candidate<'_>>) -> Option<Surviving> {
        candidates.sort_by_key(|it| (Reverse(it.rank()), it.store));
        let replicas = || candidates.iter().map(|it| it.replica);
        let source = candidates.first()?;
        Some(Surviving {
            descriptor: source.descriptor.clone(),
            stores: candidates.iter().map(|it| it.store).collect(),
            term: replicas().map(|it| it.term).max()? + TERM_GAP,
            index: replicas().map(|it| it.last_index.max(it.applied_index)).max()? + INDEX_GAP,
            log_end: (source.replica.last_term, source.replica.last_index),
            voters: source.replica.voters,
            namespaces: source.namespaces.clone(),
        })
    }
}

struct Candidate<'r> {
    store: StoreId,
    descriptor: RegionDescriptor,
    /// The parent, if it has not applied the split.
    replica: &'r Replica,
    is_unsplit: bool,
    namespaces: Vec<Held>,
}

impl Candidate<'_> {
    /// A parent's log ends, for a child, at the split.
    fn rank(&self) -> (bool, u64, u64) {
        let Replica { last_term, last_index, .. } = *self.replica;
        (!self.is_unsplit && last_index > 0, last_term, last_index)
    }
}

/// What a recovery does. It depends only on the reports.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The regions that survive, including the meta region.
    pub regions: BTreeMap<RegionId, Surviving>,
    /// The namespaces, and the key ranges of sharded ones, that have no surviving replica.
    pub lost: Vec<NamespaceRow>,
    /// The parent and the namespace of each region that was split off.
    splits: BTreeMap<RegionId, (RegionId, NamespaceId)>,
}

fn replicas(report: &SurvivorReport) -> impl Iterator<Item = (&RegionDescriptor, &Replica)> {
    report.replicas.iter().filter_map(|it| Some((it.descriptor.as_ref()?, it)))
}

/// The regions of a report, each with its namespaces and children. A plan fits any report of the same shape.
pub fn shape(report: &SurvivorReport) -> BTreeMap<u64, (BTreeSet<u32>, BTreeSet<u64>)> {
    let shape = |replica: &Replica| {
        let split_off = replica.splits.iter().map(|it| it.namespace_id);
        let namespaces = replica.namespaces.iter().map(|it| it.id).chain(split_off).collect();
        (namespaces, replica.splits.iter().map(|it| it.child_id).collect())
    };
    replicas(report).map(|(region, replica)| (region.id, shape(replica))).collect()
}

impl Plan {
    /// The report with the most advanced replica of the meta region.
    pub fn newest(reports: &[SurvivorReport]) -> Option<&SurvivorReport> {
        reports.iter().min_by_key(|report| {
            let meta = replicas(report).find(|(region, _)| region.id == RegionId::META.0);
            (Reverse(meta.map(|(_, it)| (it.last_term, it.last_index))), report.store_id)
        })
    }

    /// `tables` are those of [`Plan::newest`]. The data regions may be ahead of them, or behind.
    pub fn new(reports: &[SurvivorReport], tables: &MetaState) -> Plan {
        let splits = known_splits(reports, tables);
        let child_of = BTreeMap::from_iter(splits.iter().map(|(child, from)| (*from, *child)));
        let mut candidates: BTreeMap<RegionId, Vec<Candidate<'_>>> = BTreeMap::new();
        for report in reports {
            let Some(store) = StoreId::new(report.store_id.into()) else { continue };
            for (descriptor, replica) in replicas(report) {
                let mut add = |descriptor: RegionDescriptor, is_unsplit, namespaces| {
                    let region = candidates.entry(RegionId(descriptor.id)).or_default();
                    region.push(Candidate { store, descriptor, replica, is_unsplit, namespaces });
                };
                let mut kept = Vec::new();
                for held in &replica.namespaces {
                    let child = child_of.get(&(RegionId(descriptor.id), NamespaceId(held.id)));
                    match child.filter(|_| !held.dropped) {
                        Some(id) => add(
                            placement::descriptor(id.0, descriptor.id),
                            true,
                            vec![held.clone()],
                        ),
                        None => kept.push(held.clone()),
                    }
                }
                add(descriptor.clone(), false, kept);
            }
        }
        candidates.retain(|id, _| !tables.is_deleted_region(*id));
        let regions = candidates.into_iter();
        let mut regions =
            BTreeMap::from_iter(regions.filter_map(|(id, it)| Some((id, Surviving::of(it)?))));
        let all = Vec::from_iter(regions.values().flat_map(|it| it.namespaces.clone()));
        regions.retain(|_, region| !region.namespaces.iter().any(|it| is_replaced(it, &all)));
        let mut plan = Plan { regions, lost: Vec::new(), splits };
        let held = plan.held(tables);
        let is_lost = |row: &&NamespaceRow| {
            let children = plan.splits.iter().filter(|(_, from)| from.1.0 == row.id);
            let region =
                children.map(|(child, _)| *child).next_back().unwrap_or(placement::own_region(row));
            let is_dropped = row.deleted || held.get(&row.id).is_some_and(|it| it.dropped);
            !is_dropped && !plan.regions.contains_key(&region)
        };
        let mut lost = Vec::new();
        for row in tables.namespaces.values() {
            let is_own = |it: &&Held| it.id != row.id || !is_lost(&row);
            let survivors = Vec::from_iter(held.values().filter(is_own).cloned());
            match cover(row, &survivors) {
                Some(shards) => {
                    let gaps = shards.into_iter().filter(|(held, _)| held.is_none());
                    lost.extend(
                        gaps.map(|(_, range)| NamespaceRow { shard: Some(range), ..row.clone() }),
                    );
                }
                None => lost.extend(is_lost(&row).then(|| row.clone())),
            }
        }
        plan.lost = lost;
        plan
    }

    /// The stores with a replica of a region, its source first.
    pub fn stores_of(&self, region: RegionId) -> &[StoreId] {
        self.regions.get(&region).map_or(&[], |it| &it.stores)
    }

    /// The regions that were split off `parent`, each with its namespace.
    pub fn children_of(&self, parent: RegionId) -> Vec<(RegionId, NamespaceId)> {
        let splits = self.splits.iter().filter(|(_, from)| from.0 == parent);
        splits.map(|(child, from)| (*child, from.1)).collect()
    }

    /// Whether a store must apply the rest of a region's log, for the region or for a child of it.
    pub fn replays(&self, store: StoreId, region: RegionId) -> bool {
        let children = self.children_of(region).into_iter().map(|(child, _)| child);
        children.chain([region]).any(|it| self.stores_of(it).first() == Some(&store))
    }

    /// The namespaces as their sources know them, by id. A namespace in a first region has region 0.
    pub fn held(&self, tables: &MetaState) -> BTreeMap<u32, Held> {
        let mut all: BTreeMap<u32, Held> = BTreeMap::new();
        for (id, region) in &self.regions {
            for held in &region.namespaces {
                let known = all.entry(held.id).or_insert_with(|| held.clone());
                if !held.dropped && held.attempt >= known.attempt {
                    (known.mode, known.attempt) = (held.mode, held.attempt);
                }
                known.dropped |= held.dropped;
                known.region_id = if tables.is_first_region(*id) { 0 } else { id.0 };
            }
        }
        // The child may be lost, while its parent knows that the namespace has left.
        for (child, (_, namespace)) in &self.splits {
            let unknown = Held { id: namespace.0, ..Held::default() };
            if tables.namespaces.contains_key(namespace) && !tables.is_deleted_region(*child) {
                all.entry(namespace.0).or_insert(unknown).region_id = child.0;
            }
        }
        all
    }

    /// The command that rewrites the meta region's tables.
    pub fn command(
        &self,
        reports: &[SurvivorReport],
        tables: &MetaState,
        cluster_id: String,
    ) -> RecoverCluster {
        let wire = |stores: &[StoreId]| Vec::from_iter(stores.iter().map(|it| u32::from(it.get())));
        let mut survivors = wire(self.stores_of(RegionId::META)).into_iter();
        let rosters = reports.iter().flat_map(|report| &report.roster);
        let regions = self.regions.iter().map(|(id, region)| recover_cluster::Surviving {
            id: id.0,
            home_id: region.descriptor.home_id,
            stores: wire(&region.stores),
            voters: region.voters,
        });
        RecoverCluster {
            cluster_id,
            survivor: survivors.next().unwrap_or_default(),
            others: survivors.collect(),
            known: rosters.flat_map(|roster| roster.members.clone()).collect(),
            namespaces: self.held(tables).into_values().collect(),
            regions: regions.collect(),
        }
    }
}

/// The splits that the map, a parent or a child knows of.
fn known_splits(
    reports: &[SurvivorReport],
    tables: &MetaState,
) -> BTreeMap<RegionId, (RegionId, NamespaceId)> {
    let plans = tables.plans.values().filter(|plan| plan.home_id != 0 && !plan.is_splitting);
    let mut splits = Vec::from_iter(plans.map(|it| (it.id, it.home_id, it.namespace_id)));
    for (region, replica) in reports.iter().flat_map(replicas) {
        splits.extend(
            replica
                .splits
                .iter()
                .filter(|it| it.shard.is_none())
                .map(|it| (it.child_id, region.id, it.namespace_id)),
        );
        let own = replica.namespaces.first().filter(|_| region.home_id != 0);
        splits.extend(own.map(|held| (region.id, region.home_id, held.id)));
    }
    let typed = |(child, parent, id)| (RegionId(child), (RegionId(parent), NamespaceId(id)));
    splits.into_iter().map(typed).collect()
}
