//! Announces the owners of database 0's shards, if it is sharded by slot. [`super::owners`] chooses them.

use super::choice::Candidate;
use super::{PrimaryService, owners};
use rdb_proto::kv::Mode;
use rdb_proto::raft::{NamespaceRow, SlotOwners, command};
use rdb_redis_server::topology::{Primary, SlotMap};
use rdb_region::meta::MetaState;
use rdb_region::meta::map::Role;
use rdb_runtime::error::Error;
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;
use tokio::time::Instant;

fn has_cluster_port(tables: &MetaState, store: StoreId) -> bool {
    tables
        .stores
        .get(&store)
        .and_then(|row| row.redis.as_ref())
        .is_some_and(|it| !it.cluster.is_empty())
}

fn announced(tables: &MetaState, shard: &NamespaceRow) -> Option<StoreId> {
    let owners = tables
        .slot_owners()
        .filter(|it| it.namespace_id == rdb_region::meta::shards::root_id(shard))?;
    let store = StoreId::new((*owners.stores.get(shard.shard_number() as usize)?).into())?;
    has_cluster_port(tables, store).then_some(store)
}

impl PrimaryService {
    /// The shards of database 0 by number, or none unless it is sharded by slot.
    pub(super) fn slot_shards<'t>(&self, tables: &'t MetaState) -> Vec<&'t NamespaceRow> {
        let root = self.database_0(tables).filter(|row| row.sharding().slot_shards() != 0);
        root.into_iter().flat_map(|root| tables.shards_of(root)).collect()
    }

    /// The ids of those that this store leads.
    pub(super) fn led_shards(&self, tables: &MetaState) -> Vec<u32> {
        let leads = |row: &&NamespaceRow| {
            self.regions.get(RegionId(row.region_id)).is_some_and(|it| it.is_leader())
        };
        self.slot_shards(tables).into_iter().filter(leads).map(|row| row.id).collect()
    }

    /// Notes which stores lead the shards, by their last probes. A leader that was cut off may still claim one.
    pub(super) fn track_leaders(&self) {
        let (probes, mut leaders, mut claims) =
            (self.probes.lock(), self.leaders.lock(), BTreeMap::new());
        for (store, probe) in probes.iter() {
            for shard in &probe.leads {
                claims.entry(*shard).and_modify(|it| *it = None).or_insert(Some(*store));
            }
        }
        leaders.retain(|shard, (store, _)| claims.get(shard) == Some(&Some(*store)));
        for (shard, store) in claims.into_iter().filter_map(|(shard, store)| Some((shard, store?)))
        {
            leaders.entry(shard).or_insert((store, Instant::now()));
        }
    }

    /// The primary stands in for an owner that is not announced, or that no quorum can replace.
    pub(super) fn slot_map(
        &self,
        tables: &MetaState,
        all: &[Candidate],
        primary: &Primary,
        is_cut_off: bool,
    ) -> Option<SlotMap> {
        let shards = self.slot_shards(tables);
        let serves =
            |store: &StoreId| !is_cut_off || all.iter().any(|it| it.store == *store && it.serves());
        let stand_in = if let Primary::Store(store) = primary { Some(*store) } else { None };
        Some(SlotMap {
            namespace: shards.first()?.name.clone(),
            owners: shards
                .iter()
                .map(|row| announced(tables, row).filter(serves).or(stand_in))
                .collect(),
            epoch: tables.slot_owners().map_or(0, |it| it.epoch),
        })
    }

    /// Whether a store owns a shard.
    pub(super) fn is_owner(&self, tables: &MetaState, store: StoreId) -> bool {
        self.slot_shards(tables).iter().any(|row| announced(tables, row) == Some(store))
    }

    /// The announcement that is due, if any.
    pub(super) fn next_owners(&self, tables: &MetaState) -> Option<SlotOwners> {
        let rows = self.slot_shards(tables);
        let (namespace_id, mut all) = (rows.first()?.id, self.candidates(tables));
        all.retain(|it| has_cluster_port(tables, it.store));
        let leaders = self.leaders.lock();
        let shard = |row: &&NamespaceRow| {
            let roles = tables.roles(RegionId(row.region_id)).into_iter();
            owners::Shard {
                owner: announced(tables, row),
                replicas: roles
                    .filter(|(_, role)| *role < Role::Leaving)
                    .map(|(store, _)| store)
                    .collect(),
                is_strong: row.mode() == Mode::Strong,
                leader: leaders.get(&row.id).map(|(store, since)| (*store, since.elapsed())),
            }
        };
        let return_after = self.regions.context().config.load().placement.return_after;
        let stores =
            owners::replacement(&Vec::from_iter(rows.iter().map(shard)), &all, return_after)?;
        let epoch = tables.slot_owners().map_or(0, |it| it.epoch) + 1;
        Some(SlotOwners {
            namespace_id,
            stores: stores.iter().map(|it| it.get().into()).collect(),
            epoch,
        })
    }

    pub(super) async fn announce_owners(
        &self,
        owners: SlotOwners,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (epoch, stores) = (owners.epoch, format!("{:?}", owners.stores));
        self.regions
            .require(RegionId::META)?
            .propose(command::Kind::AnnounceOwners(owners), deadline)
            .await?;
        tracing::info!(stores, epoch, "announced the owners of shards to Redis Cluster clients");
        Ok(())
    }
}
