//! Two replicas of a region stop for the whole drill. Everything else must go on, and commands must report what they did.

use super::{FOR_GOOD_MS, KEYS, World, put};
use crate::client::CALL_TIMEOUT;
use crate::features::Feature;
use crate::invariants::liveness::WITHIN;
use crate::invariants::{done_or_undone, truthful_errors};
use crate::operator::eventually;
use crate::outages::Outage;
use crate::workload::audit::{call_with_retries, failed_at};
use crate::workload::requests::delete;
use crate::workload::restores::export;
use futures::TryFutureExt;
use rdb_client::ReadOptions;
use rdb_proto::kv;
use rdb_proto::raft::UpdateNamespaceModeRequest;
use rdb_region::meta::shards;
use rdb_region::placement::voters;
use rdb_types::{Mode, RegionId, StoreId};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const OTHERS_SERVE: &str = "regions with a quorum serve";
const WAY_OUT: &str = "a lost region blocks no command";
const NAME: &str = "lost";

impl World {
    pub(super) async fn lose_region(&mut self) -> Option<()> {
        let dead = self.separate_replicas().await?;
        let (tables, operator) = (self.operator.tables(), self.operator.clone());
        let has_quorum = |region: &RegionId| {
            let voters = voters(&tables.plans[region]);
            2 * voters.iter().filter(|it| !dead.contains(it)).count() > voters.len()
        };
        self.outages.begin(Outage::Crash, &dead, FOR_GOOD_MS);
        self.counts.exercise(Feature::LostRegion);
        let (holders, others) = self.holders(NAME)?;
        let store = others.into_iter().chain(holders).find(|it| !dead.contains(it))?;
        let give_up = Instant::now() + WITHIN;
        for row in tables
            .rows()
            .filter(|row| !row.deleted && has_quorum(&rdb_region::placement::own_region(row)))
        {
            let mut keys =
                (0..=u8::MAX).map(|last| [&shards::start(row)[..], b"\0", &[last]].concat());
            let key =
                keys.find(|key| row.sharding().shard_number(key) == row.shard_number())?.into();
            let request =
                kv::DeleteRequest { namespace: row.name.clone(), key, ..Default::default() };
            let write =
                call_with_retries(&operator.net, store, give_up, || delete(request.clone()));
            self.require(OTHERS_SERVE, write.map_ok(drop).map_err(failed_at(store, &row.name)))
                .await?;
        }
        let cli = operator.cli(store).ok()?;
        let stale = async || match export(&cli, NAME, ReadOptions::stale()).await {
            Ok(found) if found.len() == KEYS.len() => Ok(()),
            other => Err(format!("a stale export at store {store} gave {other:?}")),
        };
        self.require(OTHERS_SERVE, eventually(WITHIN, stale)).await?;
        if !has_quorum(&RegionId::META) {
            return Some(());
        }
        self.list_without_replicas(&cli, store).await?;
        self.switch_without_quorum(&cli, store).await?;
        // The region may also be lost just after a switch has been accepted.
        self.command(|| operator.switch_to(NAME, Mode::Eventual, None)).await?;
        let limit = Duration::from_millis(done_or_undone::WITHIN_MS);
        self.require(WAY_OUT, eventually(limit, || operator.delete(NAME))).await
    }

    /// Creates the namespace, and returns two replicas of its last shard. If it has another shard, that one survives them.
    async fn separate_replicas(&mut self) -> Option<[StoreId; 2]> {
        self.create(NAME, Mode::Strong).await?;
        let operator = self.operator.clone();
        if self.has(Feature::Shards) {
            self.split(NAME).await?;
            self.settle_map().await?;
        }

        let tables = operator.tables();
        let regions = tables.regions_of(tables.namespace(NAME)?);
        let (first, last) = (voters(&tables.plans[&regions[0]]), *regions.last()?);
        let mut dead = Vec::from_iter(voters(&tables.plans[&last]));
        dead.sort_by_key(|it| first.contains(it));
        if regions.len() > 1
            && first.contains(&dead[0])
            && let Some((from, to)) = self.pick_move(&dead)
        {
            self.command(|| operator.move_replica(last, from, to)).await?;
            self.settle_map().await?;
            return Some([to, dead.into_iter().find(|it| *it != from)?]);
        }
        Some([dead[0], dead[1]])
    }

    /// The last replica of the region stops too, for a while.
    async fn list_without_replicas(
        &mut self,
        cli: &rdb_client::Client,
        store: StoreId,
    ) -> Option<()> {
        let (_, last, _) = self.replicas_of(NAME).pop()?;
        if last != store {
            self.outages.begin(Outage::Crash, &[last], 3_000);
        }
        let listed = self.during(cli.list_namespaces()).await?;
        let row = listed.iter().flatten().find(|it| it.name == NAME);
        self.expect(
            truthful_errors::NAME,
            row.is_none_or(|it| it.keys == KEYS.len() as u64 || it.missing_regions > 0),
            format!("the list has {row:?}"),
        )?;
        self.during(sleep(Duration::from_secs(5))).await
    }

    async fn switch_without_quorum(
        &mut self,
        cli: &rdb_client::Client,
        store: StoreId,
    ) -> Option<()> {
        let request = UpdateNamespaceModeRequest {
            namespace: NAME.to_owned(),
            mode: kv::Mode::Eventual.into(),
            wait: true,
            ..Default::default()
        };
        let switch = async {
            let mut changes = cli.update_mode(request).await?;
            while changes.next().await?.is_some() {}
            Ok::<_, rdb_client::ClientError>(())
        };
        let result = self.during(timeout(2 * WITHIN, switch)).await?;
        self.expect(
            WAY_OUT,
            matches!(result, Ok(Err(_))),
            format!("a switch without a quorum gave {result:?}"),
        )?;
        let error = result.ok()?.err()?;
        self.during(sleep(CALL_TIMEOUT)).await?;
        let receipt =
            self.call(store, || put(NAME, KEYS[0], 2)).await?.ok().and_then(|it| it.receipt);
        let is_eventual = receipt.is_some_and(|it| it.mode() == kv::Mode::Eventual);
        self.expect(
            truthful_errors::NAME,
            !is_eventual || error.metadata.get("outcome").is_none_or(|it| it != "not_applied"),
            format!("a shard is eventual after: {error}"),
        )
    }
}
