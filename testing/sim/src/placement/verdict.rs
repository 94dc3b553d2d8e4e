//! Final checks, run after all faults have healed and the clients have stopped.

use super::faults::Fault;
use super::keys;
use super::operator::Operator;
use super::setup::{self, CHAIN, KEYED, QUIET, WATCHED};
use super::traffic::Traffic;
use super::watches::{self, KeyWatch};
use super::{OBSERVE_INTERVAL, World, leaks};
use crate::client::{Environment, Workload};
use crate::client_network::CallError;
use crate::invariants::{kept, linearizable, liveness};
use crate::workload::audit::{accepts_writes, call_with_retries, read_all};
use crate::workload::registers::{PUTS_NAMESPACE, REGISTER_NAMESPACE};
use crate::workload::requests::{scan, scan_of};
use futures::future::try_join_all;
use rdb_proto::raft::{ConflictRow, MemberState};
use rdb_region::Summary;
use rdb_region::eventual::listing;
use rdb_region::placement::{Role, members, voters};
use rdb_types::{NamespaceId, StoreId, Timestamp};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SETTLES: &str = "placement settles";
const FAILS_OVER: &str = "sleeping regions fail over";
pub(super) const WAKES: &str = "failovers of sleeping regions";

/// Time limit for all moves, splits and switches after healing.
const SETTLED_WITHIN: Duration = Duration::from_secs(90);
/// Time for which the map must not change. The allocator acts more often.
const STEADY_FOR: Duration = Duration::from_secs(3);
const WITHIN: Duration = Duration::from_millis(liveness::WITHIN_MS);

/// Polls `check` until it succeeds or `limit` has passed.
async fn eventually(
    limit: Duration,
    mut check: impl AsyncFnMut() -> Result<(), String>,
) -> Result<(), String> {
    let give_up = Instant::now() + limit;
    loop {
        match check().await {
            Err(_) if Instant::now() < give_up => sleep(OBSERVE_INTERVAL).await,
            verdict => return verdict,
        }
    }
}

fn failed_at(store: StoreId, what: &str) -> impl Fn(CallError) -> String {
    move |error| format!("{what} failed at store {store}: {}: {}", error.reason, error.message)
}

impl World {
    /// Runs a check as in [`World::during`], and reports its failure.
    async fn require(
        &mut self,
        name: &'static str,
        check: impl Future<Output = Result<(), String>>,
    ) -> Option<()> {
        let verdict = self.during(check).await?;
        self.findings.check(name, verdict);
        (!self.findings.any()).then_some(())
    }

    pub(super) async fn check(&mut self, env: &Environment) -> Option<Traffic> {
        let (operator, ledger, keys) =
            (self.operator.clone(), self.ledger.clone(), self.keys.clone());
        self.require(SETTLES, settle(&operator)).await?;
        self.account_for_left_out_writes();
        let (net, stores) = (&env.net, env.net.stores());
        let names = KEYED.map(|(name, _)| name);
        let reads = stores.iter().map(async |store| {
            let give_up = Instant::now() + WITHIN;
            for name in names {
                let read = async || {
                    let pages =
                        call_with_retries(net, *store, give_up, || scan(scan_of(name))).await;
                    let pages = pages.map_err(failed_at(*store, name))?;
                    let entries = Vec::from_iter(pages.into_iter().flat_map(|page| page.entries));
                    let verdict = keys.check(name, &entries, env.trace.now_ms());
                    verdict.map_err(|why| format!("at store {store}, {why}"))
                };
                eventually(WITHIN, read).await?;
            }
            Ok::<_, String>(())
        });
        self.require(kept::NAME, async { try_join_all(reads).await.map(drop) }).await?;
        for (number, name) in (30..).zip(WATCHED) {
            let mut client = env.client(&keys::PROFILE, number, Duration::ZERO);
            let mut watch = KeyWatch::new(name, keys.clone());
            let catch_up = async || {
                if watch.check().is_err() {
                    watch.step(&mut client).await;
                }
                watch.check()
            };
            self.require(watches::NAME, eventually(WITHIN, catch_up)).await?;
        }
        let probes = stores.iter().map(async |store| {
            let give_up = Instant::now() + WITHIN;
            read_all(net, &ledger, *store, give_up).await.map_err(failed_at(*store, "a read"))?;
            for name in names.iter().chain(&CHAIN).chain(&[PUTS_NAMESPACE, REGISTER_NAMESPACE]) {
                accepts_writes(net, *store, name, give_up)
                    .await
                    .map_err(failed_at(*store, name))?;
            }
            Ok::<_, String>(())
        });
        self.require(liveness::NAME, async { try_join_all(probes).await.map(drop) }).await?;
        self.findings.check(linearizable::NAME, linearizable::check(&ledger.calls()));
        self.check_disks().await?;
        let meter = self.meter.clone();
        let traffic = match self.options.measures {
            true => self.during(meter.measure(&operator)).await,
            false => None,
        };
        self.fail_sleeping_leader().await;
        traffic
    }

    /// Records in the ledger the quarantined writes, and those that only a removed store can export.
    fn account_for_left_out_writes(&self) {
        let left_out = |name: &str, row: ConflictRow| {
            if let Some((name, _)) = KEYED.into_iter().find(|(it, _)| *it == name) {
                self.counts.add("writes left out");
                let verdict = self.keys.left_out((name, row.key), Timestamp(row.timestamp));
                self.findings.check(kept::NAME, verdict);
            }
        };
        for store in &self.former {
            self.findings.check(kept::NAME, store.unreplicated(left_out));
        }
        let tables = self.operator.tables();
        for row in tables.rows() {
            // Any one replica must list them all.
            let replica =
                tables.own_regions(row).into_iter().find_map(|it| self.operator.leader(it));
            let Some((store, peer)) = replica else { continue };
            let disk = self.stores[&store].disk.engine.as_ref();
            let listed = listing::listed(disk, peer.home(), NamespaceId(row.id), None).flatten();
            listed.filter(|it| it.quarantined).for_each(|it| left_out(&row.name, it));
        }
    }

    async fn check_disks(&mut self) -> Option<()> {
        // The followers apply the last writes.
        self.during(sleep(Duration::from_millis(500))).await?;
        let running = self.net.running().into_iter();
        let stores =
            Vec::from_iter(running.map(|(id, it)| (it.core, self.stores[&id].disk.clone())));
        let is_clean = async || {
            stores.iter().try_for_each(|(core, disk)| leaks::check(core, disk.engine.as_ref()))
        };
        self.require(leaks::NAME, eventually(WITHIN, is_clean)).await?;
        for (core, disk) in &stores {
            self.raft.recount(core.me(), core, disk.engine.as_ref());
        }
        Some(())
    }

    /// Fails the leader of a sleeping region. Another must take over, although no client asks for anything.
    async fn fail_sleeping_leader(&mut self) -> Option<()> {
        let (operator, faults) = (self.operator.clone(), self.faults.clone());
        let region = operator.region_of(QUIET)?;
        let replicas = operator.replicas(region);
        let is_asleep = async || match replicas.iter().all(|(_, peer)| peer.report().is_asleep) {
            true => Ok(()),
            false => Err(String::new()),
        };
        // A region with an eventual namespace or a key that expires may stay awake.
        self.during(eventually(Duration::from_secs(6), is_asleep)).await?.ok()?;
        let (leader, _) = operator.leader(region).filter(|_| replicas.len() >= 3)?;
        let fault = if self.options.seed.is_multiple_of(2) { Fault::Crash } else { Fault::Mute };
        let has_successor = async || match operator.leader(region) {
            Some((store, _)) if store != leader => Ok(()),
            _ => {
                Err(format!("region {region} has no new leader after {fault:?} of store {leader}"))
            }
        };
        let (stores, limit) = ([leader], Duration::from_secs(3));
        let check = async {
            tokio::select! {
                biased;
                () = faults.inject(fault, &stores, liveness::WITHIN_MS) => Ok(()),
                verdict = eventually(limit, has_successor) => verdict,
            }
        };
        self.require(FAILS_OVER, check).await?;
        self.counts.add(WAKES);
        Some(())
    }
}

/// Waits until the cluster matches its map, and the map stays as it is.
async fn settle(operator: &Operator) -> Result<(), String> {
    let (mut plans, mut since) = (operator.tables().plans.clone(), Instant::now());
    let limit = SETTLED_WITHIN + Duration::from_secs(plans.len() as u64);
    let is_steady = async || {
        let (verdict, tables) = (check_settled(operator), operator.tables());
        if verdict.is_err() || tables.plans != plans {
            (plans, since) = (tables.plans.clone(), Instant::now());
        }
        verdict?;
        (since.elapsed() >= STEADY_FOR).then_some(()).ok_or("the map keeps changing".to_owned())
    };
    eventually(limit, is_steady).await
}

fn check_settled(operator: &Operator) -> Result<(), String> {
    let tables = operator.tables();
    let running: BTreeSet<StoreId> = operator.net.running().iter().map(|(id, _)| *id).collect();
    let up = tables.stores.iter().filter(|(_, row)| row.state() == MemberState::Up);
    let up: BTreeSet<StoreId> = up.map(|(id, _)| *id).collect();
    let zones = |stores: &BTreeSet<StoreId>| {
        BTreeSet::from_iter(stores.iter().map(|it| setup::zone(*it))).len()
    };
    for (region, plan) in &tables.plans {
        let (replicas, wanted) = (operator.replicas(*region), voters(plan));
        let all: BTreeSet<StoreId> = tables.roles(*region).into_keys().collect();
        let is_final = !plan.is_splitting
            && members(plan).all(|(_, it)| it.role() == Role::Voter)
            && wanted.len() == tables.wanted_voters(plan)
            && zones(&wanted) == zones(&up).min(wanted.len())
            && replicas.iter().map(|(store, _)| store).eq(&all)
            && operator.leader(*region).is_some()
            && replicas.iter().all(|(_, peer)| {
                let members = peer.cell().with(Summary::members);
                members.voters == wanted && members.all == all && !peer.report().unreported_writes
            });
        if !is_final {
            let replicas = replicas.iter().map(|(store, peer)| {
                let (it, members) = (peer.report(), peer.cell().with(Summary::members));
                let state = (it.term, it.leader, it.applied_index, it.behind, it.member_waits);
                format!("; store {store}: {members:?} {state:?}")
            });
            return Err(format!("{plan:?}{}", replicas.collect::<String>()));
        }
    }
    for (store, process) in operator.net.running() {
        let peers = process.core.manager().peers();
        if let Some(peer) = peers.iter().find(|peer| !tables.plans.contains_key(&peer.id())) {
            return Err(format!("store {store} still has region {}", peer.id()));
        }
    }
    let mut rows = tables.rows();
    if let Some(row) = rows
        .find(|it| if it.deleted { it.last_epoch == 0 } else { it.settled_attempt < it.attempt })
    {
        return Err(format!("a switch or a deletion has not finished: {row:?}"));
    }
    if up != running || up.len() != tables.stores.len() || up.len() != operator.net.stores().len() {
        let states = Vec::from_iter(tables.stores.iter().map(|(id, row)| (id.get(), row.state())));
        return Err(format!("the members are {states:?}, and {running:?} run"));
    }
    Ok(())
}
