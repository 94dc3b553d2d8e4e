//! Waits until a healed cluster has finished everything that it was asked to do.

use super::World;
use crate::features::Feature;
use crate::invariants::{convergence, done_or_undone, liveness, members};
use crate::operator::Operator;
use crate::store::SimStore;
use crate::switch_observer::SwitchObserver;
use crate::workload::switched::SWITCHED;
use rdb_region::Summary;
use rdb_region::layout::eventual::all_unreported;
use rdb_region::placement::{Role, members, voters};
use rdb_storage::{Family, View};
use rdb_types::StoreId;
use std::collections::BTreeSet;
use tokio::task::JoinSet;

const SETTLES: &str = "placement settles";
/// Time limit for all moves and splits.
const SETTLED_WITHIN_MS: u64 = 90_000;
/// Time for which nothing must change. A request that was in flight, or the allocator, would act sooner.
const STEADY_MS: u64 = 3_000;

impl World {
    pub(super) async fn settle(&mut self, clients: JoinSet<()>) -> Option<()> {
        if self.has(Feature::Members) {
            let verdict = self
                .poll((STEADY_MS, members::WITHIN_MS), |it| {
                    it.unsettled_member().map_or(Ok(()), Err)
                })
                .await?;
            verdict.map_err(|(invariant, why)| self.findings.report(invariant, why)).ok()?;
        }
        // A stalled store also blocks the steps below, which have longer time limits.
        self.write_everywhere(|name| name == "default").await?;
        self.wait_for_switches().await?;
        self.during(clients.join_all()).await?;
        self.settle_map().await?;
        self.converge().await?;
        let has_reported = |world: &World| {
            (!world.stores.values().any(has_unreported_quarantine)).then_some(()).ok_or(())
        };
        // The verdict compares the lists of quarantined writes.
        self.poll((100, liveness::WITHIN_MS), has_reported).await.map(drop)
    }

    async fn wait_for_switches(&mut self) -> Option<()> {
        if self.operator.tables().namespace(SWITCHED).is_none() {
            return Some(());
        }
        let began_ms = self.trace.now_ms();
        let has_ended = |it: &World| {
            it.switches.unsettled(&it.client_net.running(), it.stores.len()).map_or(Ok(()), Err)
        };
        let why = self.poll((0, done_or_undone::WITHIN_MS), has_ended).await?.err();
        // An isolated store wrote with a skewed clock. The others hold its writes back, yet it still responds,
        // so no seal can complete without them (docs/reference/limits.md).
        let is_by_design =
            !self.skewed.is_empty() && SwitchObserver::is_held(&self.client_net.running());
        self.switches
            .settled(self.trace.now_ms() - began_ms, why.filter(|_| !is_by_design).as_deref());
        Some(())
    }

    /// Waits until the cluster matches its map, and the map stays as it is.
    pub(super) async fn settle_map(&mut self) -> Option<()> {
        if !self.skewed.is_empty() {
            return Some(());
        }
        let mut plans = self.operator.tables().plans.clone();
        let is_paused = self.operator.tables().placement().is_paused;
        let times = (
            if is_paused { 300 } else { STEADY_MS },
            SETTLED_WITHIN_MS + 1_000 * plans.len() as u64,
        );
        let is_steady = |world: &World| {
            check_settled(&world.operator)?;
            let before = std::mem::replace(&mut plans, world.operator.tables().plans.clone());
            (before == plans).then_some(()).ok_or("the map keeps changing".to_owned())
        };
        self.poll(times, is_steady).await?.map_err(|why| self.findings.report(SETTLES, why)).ok()
    }

    /// Waits until all replicas of eventual namespaces have equal version vectors.
    async fn converge(&mut self) -> Option<()> {
        let began_ms = self.trace.now_ms();
        let are_equal = |it: &World| {
            let (why, held) = it.eventual.differing(
                &it.client_net.running(),
                it.stores.len(),
                !it.skewed.is_empty(),
            );
            why.map_or(Ok(()), |why| Err((why, held)))
        };
        match self.poll((0, convergence::WITHIN_MS), are_equal).await? {
            Ok(()) => self.convergence.converged_ms = self.trace.now_ms() - began_ms,
            Err((why, 0)) => {
                self.findings.check(convergence::NAME, convergence::in_time(None, &why))
            }
            Err((_, held)) => self.convergence.held = held,
        }
        Some(())
    }
}

fn has_unreported_quarantine(store: &SimStore) -> bool {
    let Some(process) = store.process() else {
        return false;
    };
    let tables = process.core.namespaces().tables();
    process.core.manager().data_peers().iter().any(|peer| {
        tables.namespaces.keys().any(|namespace| {
            let unreported = all_unreported(peer.home(), *namespace);
            store.disk.engine.scan(Family::Conflicts, &unreported, false).next().is_some()
        })
    })
}

fn check_settled(operator: &Operator) -> Result<(), String> {
    let tables = operator.tables();
    // A paused allocator does not spread the voters again after an outage.
    let is_paused = tables.placement().is_paused;
    let zones = |stores: &BTreeSet<StoreId>| {
        BTreeSet::from_iter(stores.iter().map(|it| tables.zone(*it))).len()
    };
    for (region, plan) in &tables.plans {
        let (replicas, wanted) = (operator.replicas(*region), voters(plan));
        let all: BTreeSet<StoreId> = tables.roles(*region).into_keys().collect();
        let is_final = !plan.is_splitting
            && members(plan).all(|(_, it)| it.role() == Role::Voter)
            && wanted.len() == tables.wanted_voters(plan).min(tables.voters().len())
            && (is_paused || zones(&wanted) == zones(&tables.voters()).min(wanted.len()))
            && replicas.iter().map(|(store, _)| store).eq(&all)
            && operator.leader(*region).is_some()
            && replicas.iter().all(|(_, peer)| {
                let members = peer.cell().with(Summary::members);
                let is_merging = peer.cell().with(|it| {
                    it.namespaces.values().any(|it| it.closing.is_some() || it.closed.is_some())
                });
                !is_merging
                    && members.voters == wanted
                    && members.all == all
                    && !peer.report().unreported_writes
            });
        if !is_final {
            let replicas = replicas.iter().map(|(store, peer)| {
                let (it, members) = (peer.report(), peer.cell().with(Summary::members));
                let state = (it.term, it.leader, it.applied_index, it.behind, it.member_waits);
                format!("; store {store}: {members:?} {state:?}")
            });
            return Err(format!("{plan:?}{}", replicas.collect::<String>()));
        }
        let best =
            |stores: &BTreeSet<StoreId>| stores.iter().map(|it| tables.preference(*it)).min();
        let is_intact = replicas.iter().all(|(_, peer)| peer.corruption().first().is_none());
        if let Some((leader, peer)) = operator.leader(*region).filter(|_| is_intact)
            && Some(tables.preference(leader))
                > best(&if is_paused { wanted } else { tables.voters() })
        {
            let (zones, why) = (tables.preferred_zones(), peer.report().unmet_preference);
            return Err(format!("store {leader} leads {plan:?} in spite of {zones:?}: {why}"));
        }
    }
    for (store, process) in operator.net.running() {
        let peers = process.core.manager().peers();
        if let Some(peer) = peers.iter().find(|peer| tables.is_deleted_region(peer.id())) {
            return Err(format!("store {store} still has region {}", peer.id()));
        }
    }
    let mut rows = tables.rows();
    if let Some(row) = rows
        .find(|it| if it.deleted { it.last_epoch == 0 } else { it.settled_attempt < it.attempt })
    {
        return Err(format!("a switch or a deletion has not finished: {row:?}"));
    }

    Ok(())
}
