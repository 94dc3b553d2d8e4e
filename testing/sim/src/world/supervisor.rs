//! Advances time. Meanwhile it restarts stores, cleans up after those that stopped, and runs the observers.

use super::{OBSERVE_INTERVAL, World};
use crate::features::Feature;
use crate::invariants::{journal_intact, liveness, stays_up};
use crate::plan::Keep;
use crate::process::Ended;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rdb_server::store::StartError;
use rdb_storage::StorageError;
use rdb_types::StoreId;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Time before a store that stopped itself is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(500);

impl World {
    /// Runs `work`. Returns `None` at the first violation.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mut result = None;
        self.supervise(work.map(|it| result = Some(it)).boxed_local()).await;
        result.filter(|_| !self.findings.any())
    }

    /// Runs a check, and reports its failure.
    pub(super) async fn require<T>(
        &mut self,
        invariant: &'static str,
        check: impl Future<Output = Result<T, String>>,
    ) -> Option<T> {
        self.during(check).await?.map_err(|why| self.findings.report(invariant, why)).ok()
    }

    /// Polls `check` until it has succeeded for `steady_ms`, or fails after `limit_ms`.
    pub(super) async fn poll<E>(
        &mut self,
        (steady_ms, limit_ms): (u64, u64),
        mut check: impl FnMut(&World) -> Result<(), E>,
    ) -> Option<Result<(), E>> {
        let (began_ms, mut since_ms) = (self.trace.now_ms(), None);
        loop {
            let now_ms = self.trace.now_ms();
            match check(self) {
                Ok(()) if now_ms >= *since_ms.get_or_insert(now_ms) + steady_ms => {
                    return Some(Ok(()));
                }
                Ok(()) => {}
                Err(why) if now_ms >= began_ms + limit_ms => return Some(Err(why)),
                Err(_) => since_ms = None,
            }
            self.during(sleep(OBSERVE_INTERVAL)).await?;
        }
    }

    async fn supervise(&mut self, mut work: LocalBoxFuture<'_, ()>) {
        while !self.findings.any() {
            let next_start = self.outages.next_due();
            tokio::select! {
                biased;
                Some((id, how)) = self.ended.1.recv() => self.clean_up(id, how).await,
                () = sleep_until(self.next_check) => {
                    self.next_check = Instant::now() + OBSERVE_INTERVAL;
                    self.observe();
                }
                () = sleep_until(next_start.unwrap_or(self.next_check)) => {
                    for id in self.outages.take_due() {
                        self.start(id).await;
                    }
                }
                () = &mut work => return,
            }
        }
    }

    async fn clean_up(&mut self, id: StoreId, how: Ended) {
        self.trace.record(format_args!("store {id}: ended: {how:?}"));
        if let Some(why) =
            self.stores.get(&id).and_then(|it| it.failure()).filter(|_| how == Ended::Failed)
        {
            if self.departs(id, &why).await {
                return;
            }
            self.findings
                .check(stays_up::NAME, stays_up::check(id, &why, self.corrupted.contains(&id)));
        }
        let down = match how {
            Ended::AtStep => Duration::from_millis(self.at_step_ms),
            _ => self.down.remove(&id).unwrap_or(RESTART_DELAY),
        };
        self.crash(id, if how == Ended::Gracefully { Keep::Everything } else { Keep::Some }, down)
            .await;
    }

    pub(super) fn observe(&self) {
        let running = self.client_net.running();
        for (id, process) in &running {
            self.observer.clock(*id, &process.core, self.trace.now_ms());
            self.observer.commits(&process.core);
        }
        // A corrupted disk is checked again once it is repaired.
        for (id, process) in running.iter().filter(|(id, _)| !self.corrupted.contains(id)) {
            let disk = self.stores[id].disk.engine.as_ref();
            self.observer.observe(*id, &process.core, disk);
            self.eventual.observe(*id, process, self.far_ahead.len() < 2);
            self.switches.observe(process);
            self.vote_observer.observe(&process.core);
            self.replicas.observe(&process.core, disk);
        }
        self.replicas.observe_map(&self.operator.tables());
        if self.has(Feature::Members) || self.has(Feature::Moves) {
            self.check_voters();
        }
        self.planted.act();
    }

    pub(super) fn check_journal(&self, id: StoreId) {
        if let Some(store) = self.stores.get(&id)
            && let Some(rows) = store.disk.journal.contents()
        {
            let verdict = journal_intact::check(id, rows.as_ref(), store.disk.engine.as_ref());
            self.findings.check(journal_intact::NAME, verdict);
            self.counts.exercise(Feature::Journal);
        }
    }

    pub(super) async fn start(&mut self, id: StoreId) {
        let Some(store) = self.stores.get_mut(&id).filter(|it| it.process().is_none()) else {
            return;
        };
        self.observer.restarted(id);
        match store.start(
            &self.network,
            &self.bugs,
            &[&self.switches, &self.written],
            &self.trace,
            &self.ended.0,
        ) {
            Ok(process) => {
                self.client_net.open(id, process);
                self.check_journal(id);
            }
            Err(error) => {
                let what = format!("store {id} does not start: {error}");
                self.trace.record(format_args!("{what}"));
                if self.departs(id, &what).await {
                    return;
                }
                // A store is right to refuse to start on a full disk or after a failed sync.
                let is_disk_fault = matches!(
                    &error,
                    StartError::Storage(StorageError::NoSpace { .. } | StorageError::Io { .. })
                );
                if !self.corrupted.contains(&id) && !is_disk_fault {
                    self.findings.report(liveness::NAME, what);
                }
                self.outages.restart_after(id, RESTART_DELAY);
            }
        }
    }

    pub(super) async fn crash(&mut self, id: StoreId, keep: Keep, down: Duration) {
        self.client_net.close(id);
        let Some(store) = self.stores.get_mut(&id).filter(|it| it.process().is_some()) else {
            return;
        };
        // Losing unsynced writes implies that the machine rebooted, not only the process.
        if keep != Keep::Everything {
            store.clock.restart();
        }
        let keep = match keep {
            Keep::Nothing => Some(0),
            Keep::Everything => Some(usize::MAX),
            Keep::Some => None,
        };
        let unsynced = store.disk.engine.unsynced_batches();
        let kept = store.crash(&self.network, &self.trace, keep).await;
        if kept < unsynced {
            self.eventual_ledger.crashed(id);
        }
        self.bugs.crashed(id, &store.disk.engine, kept);
        self.outages.restart_after(id, down);
        self.restarts += 1;
    }
}
