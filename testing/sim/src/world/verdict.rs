//! Final checks, run after all faults have healed.
//!
//! They wait in turn for every store to serve, for switches to finish and for replicas to converge. They then read
//! and compare all data.

use super::{OBSERVE_INTERVAL, World};
use crate::client_network::CallError;
use crate::eventual_observer::EventualCoverage;
use crate::invariants::kept::Writes;
use crate::invariants::{convergence, done_or_undone, linearizable, liveness};
use crate::store::SimStore;
use crate::switch_observer::SwitchObserver;
use crate::workload::audit;
use crate::workload::eventual::{RELAXED, SYNCED};
use crate::workload::switched::SWITCHED;
use rdb_region::layout::eventual as layout;
use rdb_storage::{Family, View};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

impl World {
    /// Heals all faults, and checks the client histories and the stores' data.
    pub(super) async fn heal_and_check(&mut self, clients: &mut JoinSet<()>) -> EventualCoverage {
        self.heal().await;
        if self.options.members {
            self.settle_members().await;
            if self.findings.any() {
                return EventualCoverage::default();
            }
        }
        let healed = Instant::now();
        // In-flight calls end by their own deadlines.
        while let Ok(Some(_)) =
            timeout_at(Instant::now() + OBSERVE_INTERVAL, clients.join_next()).await
        {}
        // Probe first. A stalled store also blocks a switch, which has a longer time limit.
        self.probe(healed).await;
        self.wait_for_switches(healed).await;
        let mut eventual = self.converge().await;
        while clients.join_next().await.is_some() {}
        if eventual.held == 0 {
            // The writes of the last calls may be held too.
            eventual.held = self.converge().await.held;
        }
        self.wait_for_quarantine_reports().await;
        if self.options.members {
            self.account_for_left_out_writes();
        }
        self.check_collections().await;
        if eventual.held == 0 {
            self.check_merging().await;
        }
        self.compare_data(eventual.held == 0).await;
        self.stores.keys().for_each(|id| self.check_journal(*id));
        let (running, most_clocks_correct) = (self.client_net.running(), self.far_ahead.len() < 2);
        let disks = self.stores.iter();
        let disks = disks.map(|(id, store)| (*id, store.disk.clone()));
        let assumptions = (most_clocks_correct, eventual.held == 0);
        self.switches.check_history(&running, &disks.collect(), &self.switched_ledger, assumptions);
        let coverage = self.eventual.coverage();
        eventual.entries = coverage.entries;
        eventual.digests = coverage.digests;
        eventual.acknowledged = self.eventual_ledger.with_writes(|writes| writes.acknowledged());
        let verdict = linearizable::check(&self.ledger.calls());
        self.findings.check(linearizable::NAME, verdict);
        // Run this last, because no ledger records these writes. Skip it if clock skew could justify a rejection.
        if self.eventual_ledger.with_writes(Writes::clocks_are_right) {
            self.write_everywhere().await;
        }
        eventual
    }

    /// Waits until every store has reported its quarantined writes to the others.
    async fn wait_for_quarantine_reports(&mut self) {
        let give_up = Instant::now() + Duration::from_millis(liveness::WITHIN_MS);
        while self.stores.values().any(has_unreported_quarantine) && Instant::now() < give_up {
            self.advance_until(Instant::now() + OBSERVE_INTERVAL).await;
        }
    }

    /// Checks that every store accepts writes in each region of the namespaces that are not always strong.
    async fn write_everywhere(&self) {
        let give_up = Instant::now() + Duration::from_millis(liveness::WITHIN_MS);
        let (eventual, switched) = (self.options.eventual.0, self.options.switched.0);
        let namespaces = [(RELAXED, eventual), (SYNCED, eventual), (SWITCHED, switched)];
        for (namespace, _) in namespaces.into_iter().filter(|(_, clients)| *clients > 0) {
            for id in &self.ids {
                let taken = audit::accepts_writes(&self.client_net, *id, namespace, give_up).await;
                let verdict = taken.map_err(|CallError { reason, message, .. }| {
                    format!("write to {namespace} failed at store {id}: {reason}: {message}")
                });
                self.findings.check(liveness::NAME, verdict);
            }
        }
    }

    /// Waits until the last switch has ended.
    async fn wait_for_switches(&mut self, healed: Instant) {
        if self.options.switched.0 == 0 {
            return;
        }
        loop {
            let running = self.client_net.running();
            let why = self.switches.unsettled(&running, self.ids.len());
            let took_ms = healed.elapsed().as_millis() as u64;
            if why.is_none() || took_ms >= done_or_undone::WITHIN_MS {
                // An isolated store wrote with a skewed clock. The others hold its writes back, yet it still responds,
                // so no seal can complete without them (docs/reference/limits.md).
                let by_design = !self.skewed.is_empty() && SwitchObserver::is_held(&running);
                let why = why.filter(|_| !by_design);
                return self.switches.settled(took_ms, why.as_deref());
            }
            self.advance_until(Instant::now() + Duration::from_millis(50)).await;
        }
    }

    /// Waits until all replicas of eventual namespaces have equal version vectors.
    async fn converge(&mut self) -> EventualCoverage {
        let began = Instant::now();
        loop {
            let running = self.client_net.running();
            let (differs, held) =
                self.eventual.differing(&running, self.ids.len(), !self.skewed.is_empty());
            let took_ms = began.elapsed().as_millis() as u64;
            let late = took_ms >= convergence::WITHIN_MS;
            let Some(why) = differs.filter(|_| !late || held == 0) else {
                return EventualCoverage {
                    held: if late { held } else { 0 },
                    converged_ms: took_ms,
                    ..EventualCoverage::default()
                };
            };
            if late {
                let verdict = convergence::in_time(None, &why);
                self.findings.check(convergence::NAME, verdict);
                return EventualCoverage::default();
            }
            self.advance_until(Instant::now() + Duration::from_millis(50)).await;
        }
    }

    /// Checks that every store serves again.
    async fn probe(&mut self, healed: Instant) {
        let limit = healed + Duration::from_millis(liveness::WITHIN_MS);
        for id in self.ids.clone() {
            let (mut took_ms, mut refused) = (None, String::new());
            while Instant::now() < limit {
                let (client_net, ledger) = (self.client_net.clone(), self.ledger.clone());
                let mut probe =
                    tokio::spawn(async move { audit::probe(&client_net, &ledger, id).await });
                // Meanwhile, keep restarting stores that stop or are due.
                while !probe.is_finished() {
                    self.advance_until(Instant::now() + Duration::from_millis(10)).await;
                }
                match (&mut probe).await {
                    Ok(Ok(())) => {
                        took_ms = Some(healed.elapsed().as_millis() as u64);
                        break;
                    }
                    Ok(Err(error)) => {
                        refused = format!(" ({}: {})", error.reason, error.message);
                    }
                    Err(_) => {}
                }
                self.advance_until(Instant::now() + Duration::from_millis(50)).await;
            }
            if took_ms.is_none() {
                refused.push_str(&self.describe_raft_state());
            }
            let verdict = liveness::check(&format!("serving at store {id}{refused}"), took_ms);
            self.findings.check(liveness::NAME, verdict);
        }
    }

    /// Describes each region's Raft state on each store, to help diagnose a stuck run.
    fn describe_raft_state(&self) -> String {
        let mut text = String::new();
        for (id, store) in &self.stores {
            let Some(process) = store.process() else {
                continue;
            };
            for peer in process.core.manager().peers() {
                let report = peer.report();
                text.push_str(&format!(
                    "; store {id}, region {}: term {}, leader {}, committed {}, applied {}, {} waiting",
                    peer.id(),
                    report.term,
                    report.leader,
                    report.commit_index,
                    report.applied_index,
                    peer.waiting()
                ));
            }
        }
        text
    }

    /// Waits until the cluster is idle, then reads and compares all data on every store.
    async fn compare_data(&mut self, converged: bool) {
        let give_up = Instant::now() + Duration::from_millis(liveness::WITHIN_MS);
        self.advance_until(Instant::now() + Duration::from_secs(1)).await;
        for id in self.ids.clone() {
            let read = audit::read_all(&self.client_net, &self.ledger, id, give_up).await;
            if let Err(error) = read {
                let CallError { reason, message, .. } = error;
                let what = format!("read failed at store {id}: {reason}: {message}");
                self.findings.report(liveness::NAME, what);
            }
        }
        sleep(Duration::from_secs(1)).await;
        self.observe();
        for (id, store) in &self.stores {
            if let Some(process) = store.process() {
                let disk = store.disk.engine.as_ref();
                self.observer.recount(*id, &process.core, disk);
            }
        }
        if converged {
            let most_clocks_correct = self.far_ahead.len() < 2;
            self.eventual.compare(
                &self.client_net.running(),
                &self.eventual_ledger,
                most_clocks_correct,
            );
        }
    }
}

fn has_unreported_quarantine(store: &SimStore) -> bool {
    let Some(process) = store.process() else {
        return false;
    };
    let tables = process.core.namespaces().tables();
    process.core.manager().data_peers().iter().any(|peer| {
        tables.namespaces.keys().any(|namespace| {
            let unreported = layout::all_unreported(peer.id(), *namespace);
            let mut rows = store.disk.engine.scan(Family::Conflicts, &unreported, false);
            rows.next().is_some()
        })
    })
}
