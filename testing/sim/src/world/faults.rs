//! Injects a plan's faults into the stores, network and clocks, and heals them.

use super::World;
use crate::disk::DiskSettings;
use crate::episodes::Episodes;
use crate::features::Feature;
use crate::plan::{CorruptionSite, Fault, Keep, Step, SwitchRequest};
use crate::store::SimStore;
use crate::workload::switched::SWITCHED;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rdb_proto::convert;
use rdb_proto::raft::SetTarget;
use rdb_raft::transport::Lane;
use rdb_runtime::error::Outcome;
use rdb_storage::Family;
use rdb_types::{Mode, RegionId, StoreId};
use std::time::Duration;
use tokio::time::Instant;

/// The default of `max_clock_skew`.
const MAX_SKEW_MS: u64 = 500;

impl World {
    pub(super) async fn inject(&mut self, fault: &Fault) {
        if matches!(fault, Fault::ClockJump(..) | Fault::ClockDrift(..)) {
            self.eventual_ledger.record_clock_fault();
            self.switched_ledger.record_clock_fault();
            self.keys.shared.lock().writes.record_clock_fault();
        }
        // An operator's command counts only once it has an effect.
        if !matches!(fault, Fault::Episode(..)) {
            fault
                .needs()
                .iter()
                .filter(|it| **it >= Feature::Partitions)
                .for_each(|it| self.counts.exercise(*it));
        }
        match fault {
            Fault::Episode(episode, seed) => {
                let episodes = Episodes {
                    options: self.options.clone(),
                    operator: self.operator.clone(),
                    faults: self.outages.clone(),
                    steps: self.steps.clone(),
                    counts: self.counts.clone(),
                    rng: Xoshiro256PlusPlus::seed_from_u64((*seed).into()),
                };
                self.episodes.spawn_local(episodes.run(*episode));
            }
            Fault::Cuts(_, cut) => self.outages.partition(cut.clone()),
            Fault::Weather(weather) => self.network.set_weather(*weather),
            Fault::Crash { stores, down_ms, keep } => {
                for id in stores {
                    self.crash(*id, *keep, Duration::from_millis(*down_ms)).await;
                }
            }
            Fault::CrashAtSync { store, point, after, down_ms } => {
                self.down.insert(*store, Duration::from_millis(*down_ms));
                self.on_disk(*store, |settings| settings.stop_at = Some((*point, *after)));
            }
            Fault::CrashAfterVote { store, after, down_ms } => {
                self.down.insert(*store, Duration::from_millis(*down_ms));
                self.crash_trigger.after_votes(*store, *after);
                // Votes are rare, so crash the leader to force an election.
                self.crash_leader().await;
            }
            Fault::CrashAtStep { step, whom, down_ms } => {
                self.at_step_ms = *down_ms;
                self.crash_trigger.at_step(*step, *whom);
            }
            Fault::FailSync(id) => {
                if let Some(store) = self.stores.get(id) {
                    store.disk.engine.fail_next_sync();
                }
            }
            Fault::Full(id, full) => {
                if let Some(store) = self.stores.get(id) {
                    store.disk.engine.set_full(*full);
                    self.eventual_ledger.set_full(*id, *full);
                }
            }
            Fault::SlowDisk(id, us) => self.on_disk(*id, |settings| settings.sync_us = *us),
            Fault::FlipBit { store, site, nth } => {
                let family = match site {
                    CorruptionSite::Record => Family::Data,
                    CorruptionSite::Entry => Family::RaftLog,
                    CorruptionSite::LogState => Family::RaftState,
                    CorruptionSite::Region => Family::Region,
                    CorruptionSite::RequestIds => Family::RequestIds,
                };
                if let Some(store) = self.stores.get(store) {
                    store.disk.corrupt(family, *nth);
                    self.corrupted.insert(store.id);
                    self.switches.corrupted(store.id);
                }
            }
            Fault::Repair(id) => self.repair(*id).await,
            Fault::ClockJump(id, by_ms) => {
                // A smaller jump does not make replicas hold back this store's writes. The threshold is twice the allowed skew.
                if by_ms.unsigned_abs() > 1_000 {
                    self.skewed.insert(*id);
                }
                if *by_ms > 1_000 {
                    self.far_ahead.insert(*id);
                }
                if let Some(store) = self.stores.get(id) {
                    store.clock.jump(*by_ms);
                }
            }
            Fault::Clog(id, by_ms) => {
                let by = Duration::from_millis(*by_ms);
                self.network.clog(*id, Lane::Origins, by);
            }
            Fault::Switch(id, ask) => self.switch(*id, *ask),
            Fault::Members(id, change) => self.change_members(*id, *change).await,
            Fault::Declare(id, mode) => {
                self.vote_observer.record_declaration(*id, *mode);
                if let Some(store) = self.stores.get(id) {
                    store.declare(SWITCHED, *mode);
                }
            }
            Fault::ClockDrift(id, ppm) => {
                if let Some(store) = self.stores.get(id) {
                    store.clock.drift(*ppm);
                }
            }
        }
    }

    /// Asks a store to switch the namespace, as its service does. Does not wait: the request may or may not reach the
    /// cluster tables.
    fn switch(&self, id: StoreId, ask: SwitchRequest) {
        let Some(process) = self.stores.get(&id).and_then(SimStore::process) else {
            return;
        };
        let core = process.core.clone();
        let name = SWITCHED.to_owned();
        let tables = core.namespaces().tables();
        let Some(row) = tables.namespace(&name) else {
            return;
        };
        let wire = convert::mode_to_wire;
        let mut set = SetTarget { name, ..SetTarget::default() };
        match ask {
            SwitchRequest::Other if row.mode == wire(Mode::Strong) => {
                set.mode = wire(Mode::Eventual)
            }
            SwitchRequest::Other | SwitchRequest::Strong => set.mode = wire(Mode::Strong),
            SwitchRequest::Eventual => set.mode = wire(Mode::Eventual),
            SwitchRequest::StrongWithout(missing) => {
                set.mode = wire(Mode::Strong);
                set.accept_missing = vec![u32::from(missing.get())];
                self.switched_ledger.may_leave_out();
            }
            SwitchRequest::Cancel => set.cancel = true,
        }
        // The planted bug allows an exclusion that the ledger does not record.
        if set.mode == wire(Mode::Strong) && self.bugs.leaves_out_unasked() {
            let other = self.stores.keys().find(|other| **other != id);
            set.accept_missing.extend(other.map(|other| u32::from(other.get())));
        }
        let pending =
            self.vote_observer.record_request(convert::mode(set.mode).filter(|_| !set.cancel));
        let (trace, crash_trigger) = (self.trace.clone(), self.crash_trigger.clone());
        process.tasks.spawn(async move {
            let deadline = Instant::now() + Duration::from_secs(3);
            match core.namespaces().set_target(set, deadline).await {
                Ok(row) => {
                    pending.answered(row.attempt);
                    trace.record(format_args!(
                        "switch at store {id}: attempt {} to {}",
                        row.attempt, row.target
                    ));
                    crash_trigger.stepped(Step::Asked, RegionId::META);
                }
                Err(error) => {
                    if error.outcome == Some(Outcome::NotApplied) {
                        pending.refused();
                    }
                    trace.record(format_args!("switch at store {id}: {}", error.reason));
                }
            }
        });
    }

    /// Crashes the store that leads the first data region.
    async fn crash_leader(&mut self) {
        let leader = self.stores.iter().find(|(_, store)| {
            store.process().is_some_and(|process| {
                let peers = process.core.manager().data_peers();
                peers.first().is_some_and(|peer| peer.quorum().is_leader())
            })
        });
        if let Some(id) = leader.map(|(id, _)| *id) {
            self.crash(id, Keep::Some, Duration::from_millis(300)).await;
        }
    }

    /// Restores a corrupted disk, and restarts the store.
    async fn repair(&mut self, id: StoreId) {
        if self.corrupted.remove(&id) {
            self.crash(id, Keep::Everything, Duration::ZERO).await;
            if let Some(store) = self.stores.get(&id) {
                store.disk.repair();
                self.switches.repaired(id);
            }
        }
    }

    fn on_disk(&self, id: StoreId, change: impl FnOnce(&mut DiskSettings)) {
        if let Some(store) = self.stores.get(&id) {
            store.disk.configure(change);
        }
    }

    /// Heals all faults, and starts the stores that are down.
    pub(super) async fn heal(&mut self) {
        self.episodes.shutdown().await;
        self.outages.heal();
        self.crash_trigger.cancel_all();
        let mut with_failed_sync = Vec::new();
        for (id, store) in &self.stores {
            store.clock.drift(0);
            self.eventual_ledger.set_full(*id, false);
            store.disk.configure(|settings| *settings = DiskSettings::HEALTHY);
            if store.disk.engine.is_failing() {
                with_failed_sync.push(*id);
            }
        }
        // Small jumps and drifts can add up to more than the allowed skew.
        let clocks = Vec::from_iter(self.stores.iter().map(|(id, it)| (*id, it.clock.wall_ms())));
        for (id, own_ms) in &clocks {
            let apart = clocks.iter().filter(|(_, ms)| ms.abs_diff(*own_ms) > MAX_SKEW_MS);
            self.skewed.extend((apart.count() > clocks.len() / 2).then_some(*id));
        }
        for id in self.corrupted.clone() {
            self.repair(id).await;
        }
        // A disk whose sync failed recovers only when its machine reboots.
        for id in with_failed_sync {
            self.crash(id, Keep::Nothing, Duration::ZERO).await;
        }
    }
}
