//! The primary that is announced to Redis clients, or the owner of a shard, fails and returns.

use super::{FOR_GOOD_MS, World};
use crate::outages::Outage;
use crate::world::setup::DATABASE_0;
use rdb_proto::kv;
use rdb_proto::raft::{NamespaceRow, RedisAddresses};
use rdb_redis_server::topology::Primary;
use rdb_types::{Mode, RegionId, StoreId};

const AGREED: &str = "stores announce one working primary";
const OWNED: &str = "stores announce a working owner of each shard";

impl World {
    pub(super) async fn fail_announced_primary(&mut self) -> Option<()> {
        let all = self.ids();
        all.iter().try_for_each(|store| self.start_discovery(*store))?;
        let first = self.agreed_primary(&all).await?;
        let fault = [Outage::Crash, Outage::Isolate, Outage::Mute, Outage::Deafen]
            [self.options.seed as usize % 4];
        self.outages.begin(fault, &[first], FOR_GOOD_MS);
        let second = self
            .agreed_primary(&Vec::from_iter(all.iter().copied().filter(|it| *it != first)))
            .await?;
        self.heal().await;
        self.poll((0, FOR_GOOD_MS), |it| it.operator.process(first).map(drop).ok_or(()))
            .await?
            .ok()?;
        if fault == Outage::Crash {
            self.start_discovery(first)?;
        }
        let last = self.agreed_primary(&all).await?;
        self.counts.add("failovers of the announced primary");
        // A store gives way to one in a more preferred zone, and with a skewed clock to any.
        let tables = self.operator.tables();
        let is_preferred = tables.preference(last) < tables.preference(second);
        let stays = last == second || is_preferred || !self.skewed.is_empty();
        self.expect(
            AGREED,
            stays,
            format!("store {last} replaced store {second} when store {first} returned"),
        )
    }

    pub(super) async fn fail_announced_owner(&mut self) -> Option<()> {
        let (all, operator, seed) = (self.ids(), self.operator.clone(), self.options.seed as usize);
        all.iter().try_for_each(|store| self.start_discovery(*store))?;
        let mode = [Mode::Strong, Mode::Eventual][seed / 4 % 2];
        self.command(|| operator.create_with_slots((DATABASE_0, 4), mode, Some(3), None)).await?;
        let failing = self.agreed_owners(&all).await?[0];
        let fault = [Outage::Crash, Outage::Isolate, Outage::Mute, Outage::Deafen][seed % 4];
        if (mode, fault) == (Mode::Eventual, Outage::Mute) {
            // An owner that still answers gives way only to a store that has been healthy for `return_after`.
            self.during(tokio::time::sleep(std::time::Duration::from_secs(30))).await?;
        }
        self.outages.begin(fault, &[failing], FOR_GOOD_MS);
        self.agreed_owners(&Vec::from_iter(all.into_iter().filter(|it| *it != failing))).await?;
        self.counts.add("failovers of an announced owner");
        self.heal().await;
        Some(())
    }

    /// Waits until these stores have named the same owners for a second: of each shard a replica among them, or its leader.
    async fn agreed_owners(&mut self, stores: &[StoreId]) -> Option<Vec<StoreId>> {
        let mut agreed = Vec::new();
        let check = |world: &World| {
            let (operator, tables) = (&world.operator, world.operator.tables());
            let map_of = |store: &StoreId| {
                Some(operator.process(*store)?.api.redis.topology().slots.clone()?.owners)
            };
            let named = Vec::from_iter(stores.iter().map(map_of));
            agreed = named[0].iter().flatten().flatten().copied().collect();
            let shards = Vec::from_iter(
                tables.namespace(DATABASE_0).into_iter().flat_map(|it| tables.shards_of(it)),
            );
            let serves = |(row, owner): (&&NamespaceRow, &StoreId)| {
                let region = RegionId(row.region_id);
                let is_leader = operator.leader(region).is_some_and(|(leader, _)| leader == *owner);
                stores.contains(owner)
                    && tables.holders(region).contains(owner)
                    && (is_leader || row.mode() != kv::Mode::Strong)
            };
            let holds = named.iter().all(|it| *it == named[0])
                && agreed.len() == shards.len()
                && shards.iter().zip(&agreed).all(serves);
            holds.then_some(()).ok_or_else(|| format!("stores {stores:?} name {named:?}"))
        };
        let verdict = self.poll((1_000, 15_000), check).await?;
        let has_agreed = verdict.is_ok();
        self.findings.check(OWNED, verdict);
        has_agreed.then_some(agreed)
    }

    fn start_discovery(&self, store: StoreId) -> Option<()> {
        let addresses =
            RedisAddresses { cluster: format!("store-{store}:7379"), ..Default::default() };
        self.operator.process(store).map(|it| it.api.start_discovery(Some(addresses)))
    }

    /// Waits until these stores have named the same one of them for a second.
    async fn agreed_primary(&mut self, stores: &[StoreId]) -> Option<StoreId> {
        let mut agreed = None;
        let check = |world: &World| {
            let named = stores
                .iter()
                .map(|it| Some(world.operator.process(*it)?.api.redis.topology().primary.clone()));
            let named = Vec::from_iter(named);
            agreed = stores
                .iter()
                .copied()
                .find(|store| named.iter().all(|it| *it == Some(Primary::Store(*store))));
            agreed.map(drop).ok_or_else(|| format!("stores {stores:?} name {named:?}"))
        };
        let verdict = self.poll((1_000, 8_000), check).await?;
        self.findings.check(AGREED, verdict);
        agreed
    }
}
