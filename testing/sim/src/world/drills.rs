//! Checks of progress and truthfulness, on the cluster that the faults have left.
//!
//! Under overlapping faults almost any error is allowed, and healing hides a stuck state. A drill therefore injects one
//! fault into a healthy cluster, and requires exactly what the guarantees promise while the fault lasts.

mod availability;
mod copies;
mod expiry;
mod grey;
mod left_out;
mod lost_region;
mod merge;
mod primary;
mod rebuild;
mod recovery;
mod whole;

use super::World;
use crate::client::CALL_TIMEOUT;
use crate::client_network::{CallError, Operation};
use crate::features::Feature::*;
use crate::invariants::kept::Writes;
use crate::invariants::liveness::{self, WITHIN};
use crate::operator::{Done, eventually};
use crate::plan::Keep;
use crate::workload::requests::{self, number};
use rdb_proto::convert::policies_to_wire;
use rdb_proto::kv;
use rdb_proto::raft::Policies;
use rdb_proto::raft::change_placement::{Change, SplitShard};
use rdb_types::{Mode, StoreId};
use std::time::Duration;

pub(super) const WAKES: &str = "failovers of sleeping regions";
/// Longer than any drill.
const FOR_GOOD_MS: u64 = 3_600_000;
/// A key on each side of [`World::split`].
const KEYS: [&str; 2] = ["a", "z"];

fn put(name: &str, key: &'static str, value: u64) -> Operation<kv::PutResponse> {
    requests::put(kv::PutRequest {
        namespace: name.to_owned(),
        key: key.into(),
        value: number(value),
        ..Default::default()
    })
}

fn get(name: &str, key: &'static str) -> Operation<kv::GetResponse> {
    requests::get(kv::GetRequest { namespace: name.to_owned(), key: key.into(), read: None })
}

impl World {
    pub(super) async fn drill(&mut self) -> Option<()> {
        // A run with a plan of its own tests only that plan.
        if self.options.plan.is_some() {
            return Some(());
        }
        let tables = self.operator.tables();
        let is_redundant = tables.voters().len() >= 3;
        let can_forward = is_redundant && self.operator.is_scaled_out() && self.stores.len() > 3;
        // A drill injects one fault at a time. A namespace that outgrows its region would add an election.
        let operator = self.operator.clone();
        self.command(|| operator.change(Change::Pause(true))).await?;
        if can_forward && self.has(Keys) {
            self.fail_sleeping_leader().await?;
        }
        if is_redundant
            && self.has(Restarts)
            && self.eventual_ledger.with_writes(Writes::clocks_are_right)
        {
            self.restart_in_turn().await?;
        }
        if can_forward && self.has(Corruption) {
            self.corrupt_serving_replica().await?;
        }
        if can_forward && self.has(Shards) && self.has(Partitions) {
            self.split_in_partition().await?;
            self.shard_unnoticed().await?;
        }
        if can_forward
            && self.has(Shards)
            && self.eventual_ledger.with_writes(Writes::clocks_are_right)
        {
            self.merge_empty_shards().await?;
        }
        if can_forward && self.has(AcceptMissing) {
            self.leave_replica_out().await?;
        }
        let is_timely = is_redundant && self.eventual_ledger.with_writes(Writes::clocks_are_right);
        if is_timely && self.has(Caches) && self.has(Crashes) {
            self.expire_in_cache_during_outage().await?;
        }
        if is_timely && self.has(Caches) && self.has(Partitions) {
            self.evict_without_lowest_replica().await?;
        }
        if is_timely && self.has(Commands) {
            self.switch_among_renames().await?;
        }
        if is_timely && self.has(Commands) && self.has(Crashes) {
            self.crash_during_commands().await?;
        }
        if is_timely && self.has(Fields) && self.has(Weather) {
            self.write_among_expiring_fields().await?;
        }
        if is_redundant && self.has(Copies) {
            self.start_copies().await?;
        }

        if can_forward && self.has(LostRegion) {
            self.lose_region().await?;
            self.heal().await;
            self.settle_map().await?;
        }
        // Each of these leaves the cluster unfit for another drill.
        if is_redundant && self.has(Recovery) && self.skewed.is_empty() {
            self.recover().await?;
        } else if is_redundant
            && self.has(Members)
            && self.has(Corruption)
            && self.eventual_ledger.with_writes(Writes::clocks_are_right)
        {
            self.rebuild().await?;
        } else if self.has(Journal) && self.has(Corruption) {
            self.damage_journal().await;
        } else if is_redundant && self.has(Clocks) && self.skewed.is_empty() {
            match self.options.seed % 3 {
                0 => self.correct_all_clocks().await?,
                _ => self.start_with_wrong_clock().await?,
            }
        } else if is_timely && self.has(Copies) && self.options.seed.is_multiple_of(2) {
            self.start_from_disk_snapshot().await?;
        } else if is_timely && self.has(Grey) {
            self.hang_leaders_disk().await?;
        } else if can_forward && self.has(Slots) && self.skewed.is_empty() {
            self.fail_announced_owner().await?;
        } else if is_redundant {
            self.fail_announced_primary().await?;
        }
        Some(())
    }

    /// A store whose journal has lost synced records must not start.
    async fn damage_journal(&mut self) {
        let id = self.ids()[0];
        let journal = self.stores[&id].disk.journal.clone();
        journal.close();
        self.crash(id, Keep::Everything, Duration::ZERO).await;
        journal.damage_end();
        self.corrupted.insert(id);
        self.start(id).await;
    }

    fn expect(&self, invariant: &'static str, holds: bool, otherwise: String) -> Option<()> {
        self.findings.check(invariant, holds.then_some(()).ok_or(otherwise));
        holds.then_some(())
    }

    /// Calls a store once, unless the client's own connection fails.
    async fn call<T: Send + 'static>(
        &mut self,
        store: StoreId,
        operation: impl Fn() -> Operation<T>,
    ) -> Option<Result<T, CallError>> {
        let net = self.client_net.clone();
        loop {
            match self.during(net.call(store, CALL_TIMEOUT * 2, operation())).await? {
                Err(error) if error.disconnected && error.maybe_applied => {}
                result => return Some(result),
            }
        }
    }

    /// Repeats a command until it succeeds.
    async fn command<F: Future<Output = Done>>(&mut self, attempt: impl Fn() -> F) -> Option<()> {
        self.require(liveness::NAME, eventually(WITHIN, attempt)).await
    }

    async fn create_unsharded(&mut self, name: &str, mode: Mode) -> Option<()> {
        self.trace.record(format_args!("drill: {name}"));
        let operator = self.operator.clone();
        let replicas = operator.is_scaled_out().then_some(3);
        let policies =
            Policies { atomics: "local".to_owned(), ..policies_to_wire(&Default::default()) };
        self.command(|| operator.create(name, mode, replicas, Some(policies.clone()))).await
    }

    /// Creates a namespace in which the [`KEYS`] hold 1. With placement it has three replicas, and may be sharded.
    async fn create(&mut self, name: &str, mode: Mode) -> Option<()> {
        self.create_unsharded(name, mode).await?;
        let (operator, store) = (self.operator.clone(), self.ids()[0]);
        if operator.is_scaled_out() && self.has(Shards) {
            self.command(|| operator.change(Change::MakeSharded(name.to_owned()))).await?;
        }
        for key in KEYS {
            self.command(async || {
                operator
                    .net
                    .call(store, CALL_TIMEOUT, put(name, key, 1))
                    .await
                    .map(drop)
                    .map_err(|it| it.message)
            })
            .await?;
        }
        self.settle_map().await?;
        // An append that the previous drill dropped is sent again only after its timeout. The drill's own checks report a
        // store that is still behind after this.
        let is_known = async || {
            let plans = &operator.tables().plans;
            let is_current = operator.net.running().iter().all(|(_, process)| {
                let tables = process.core.namespaces().tables();
                tables.namespace(name).is_some() && tables.plans == *plans
            });
            is_current.then_some(()).ok_or_else(String::new)
        };
        self.during(eventually(Duration::from_secs(5), is_known)).await.map(drop)
    }

    /// Asks for a split between the [`KEYS`].
    async fn split(&mut self, name: &str) -> Option<()> {
        let operator = self.operator.clone();
        let split = SplitShard {
            namespace_id: operator.tables().namespace(name)?.id,
            key: "m".into(),
            is_automatic: false,
        };
        self.command(|| operator.change(Change::SplitShard(split.clone()))).await
    }

    /// The stores that hold a namespace's first shard, and the others.
    fn holders(&self, name: &str) -> Option<(Vec<StoreId>, Vec<StoreId>)> {
        let holders = self.operator.tables().holders(self.operator.region_of(name)?);
        Some(self.ids().into_iter().partition(|it| holders.contains(it)))
    }

    /// A store of `holders`, and a voter in its zone to which its replica can move.
    fn pick_move(&self, holders: &[StoreId]) -> Option<(StoreId, StoreId)> {
        let tables = self.operator.tables();
        let targets = tables.voters().into_iter().filter(|to| !holders.contains(to));
        let mut moves = targets.flat_map(|to| holders.iter().map(move |from| (*from, to)));
        moves.find(|(from, to)| tables.zone(*from) == tables.zone(*to))
    }

    fn pick(&self, stores: &[StoreId]) -> StoreId {
        stores[self.options.seed as usize % stores.len()]
    }
}
