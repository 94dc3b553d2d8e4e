//! The primary that is announced to Redis clients fails, and returns.

use super::{FOR_GOOD_MS, World};
use crate::outages::Outage;
use rdb_proto::raft::RedisAddresses;
use rdb_redis_server::topology::Primary;
use rdb_types::StoreId;

const AGREED: &str = "stores announce one working primary";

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
        // A store with a skewed clock gives way to a better one.
        let stays = last == second || !self.skewed.is_empty();
        self.expect(
            AGREED,
            stays,
            format!("store {last} replaced store {second} when store {first} returned"),
        )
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
