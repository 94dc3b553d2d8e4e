//! Final checks of a run with merging commands: every store's rows, then its replies against the history.

use super::World;
use crate::client_network::CallError;
use crate::invariants::kept::Writes;
use crate::invariants::liveness;
use crate::invariants::merging::{Call, Faults};
use crate::workload::audit::call_with_retries;
use crate::workload::collections::run;
use crate::workload::merging::{History, LEASE_PREFIX, MERGED, durability};
use rdb_types::{Durability, NamespaceId, StoreId};
use std::time::Duration;
use tokio::time::Instant;

/// The most commands in one job of the final reads.
const READS_PER_JOB: usize = 32;

impl World {
    /// The clients must have stopped, and the replicas converged.
    pub(super) async fn check_merging(&mut self) {
        let clocks_are_right = self.eventual_ledger.with_writes(Writes::clocks_are_right);
        for history in self.merging.clone() {
            // After clock skew, a switch may stay unfinished.
            if history.namespace == MERGED || self.skewed.is_empty() {
                for id in self.ids.clone() {
                    let expiring = clocks_are_right.then_some(LEASE_PREFIX);
                    self.check_rows(history.namespace, id, expiring).await;
                    let found = self.read_merged(&history, id).await;
                    self.check_merged(&history, id, &found, clocks_are_right);
                }
            }
        }
    }

    /// Returns each of the history's reads with the numbers in its reply.
    async fn read_merged(&self, history: &History, id: StoreId) -> Vec<(String, Vec<u64>)> {
        let give_up = Instant::now() + Duration::from_millis(liveness::WITHIN_MS);
        let (reads, mut found) = (history.reads(), Vec::new());
        for reads in reads.chunks(READS_PER_JOB) {
            let job = reads.join(";");
            let read = || run(history.namespace, &job);
            match call_with_retries(&self.client_net, id, give_up, read).await {
                Ok(replies) => found.extend(reads.iter().cloned().zip(history.numbers(&replies))),
                Err(CallError { reason, message, .. }) => {
                    let what = format!("read failed at store {id}: {reason}: {message}");
                    self.findings.report(liveness::NAME, what);
                }
            }
        }
        found
    }

    fn check_merged(
        &self,
        history: &History,
        id: StoreId,
        found: &[(String, Vec<u64>)],
        clocks_are_right: bool,
    ) {
        let tables = self.tables();
        let row = tables.namespace(history.namespace);
        let seals = row.map(|row| self.switches.seals(NamespaceId(row.id))).unwrap_or_default();
        let is_relaxed =
            history.namespace == MERGED && durability(self.options.seed) == Durability::Relaxed;
        let may_be_lost = |call: &Call| {
            let during = call.began_ms..=call.acknowledged_ms.unwrap_or(call.began_ms);
            let crashed = |writes: &Writes| writes.crashed_before_sync(call.store, during.clone());
            seals.values().any(|seals| call.may_be_left_out(seals))
                || (is_relaxed && self.eventual_ledger.with_writes(crashed))
        };
        let faults = Faults { may_be_lost: &may_be_lost, clocks_are_right };
        for (read, numbers) in found {
            history.check(id, read, numbers, faults);
        }
    }
}
