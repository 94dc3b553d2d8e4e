//! Final checks of a run with merging commands: every store's rows, then its replies against the history.

use super::World;
use crate::features::Feature;
use crate::invariants::kept::Writes;
use crate::invariants::merging::{Call, Faults};
use crate::workload::merging::{History, LEASE_PREFIX, MERGED, durability};
use crate::workload::{fields, sketches};
use rdb_redis::reply::Reply;
use rdb_types::{Durability, NamespaceId, StoreId};

/// The most commands in one job of the final reads.
const READS_PER_JOB: usize = 32;

impl World {
    /// The clients must have stopped, and the replicas converged.
    pub(super) async fn check_merging(&mut self) -> Option<()> {
        let clocks_are_right = self.eventual_ledger.with_writes(Writes::clocks_are_right);
        for history in self.merging.clone() {
            // After clock skew, a switch may stay unfinished.
            if history.namespace == MERGED || self.skewed.is_empty() {
                self.check_rows(history.namespace, clocks_are_right.then_some(LEASE_PREFIX))
                    .await?;
                for id in self.ids() {
                    let found = self.read_merged(&history, id).await?;
                    self.check_merged(&history, id, &found, clocks_are_right);
                }
            }
        }
        Some(())
    }

    /// Like [`World::check_merging`], for HyperLogLog.
    pub(super) async fn check_sketches(&mut self) -> Option<()> {
        let history =
            if self.skewed.is_empty() { self.sketches.lock().clone() } else { Default::default() };
        for (key, bounds) in history {
            for store in self.ids() {
                let found = self.run_job(sketches::VISITS, store, &format!("GET {key}")).await?;
                let verdict = bounds.check(&found, self.may_lose_eventual_writes());
                self.findings.check(
                    sketches::NAME,
                    verdict.map_err(|why| format!("{key} at store {store}: {why}")),
                );
            }
            self.counts.exercise(Feature::Sketches);
        }
        Some(())
    }

    /// Like [`World::check_merging`], for fields that expire.
    pub(super) async fn check_fields(&mut self) -> Option<()> {
        let clocks_are_right = self.eventual_ledger.with_writes(Writes::clocks_are_right);
        self.check_rows(fields::FIELDS, clocks_are_right.then_some(fields::VOLATILE_PREFIX))
            .await?;
        let renewed =
            if self.may_lose_eventual_writes() { Vec::new() } else { self.renewed.lock().clone() };
        for (field, store) in renewed.into_iter().zip(self.ids().into_iter().cycle()) {
            let found = self.run_job(fields::FIELDS, store, &format!("HGET {field}")).await?;
            let verdict = (found == [Reply::text(1)]).then_some(());
            self.findings.check(
                fields::NAME,
                verdict.ok_or(format!("{field} is {found:?} at store {store}")),
            );
        }
        if !self.renewed.lock().is_empty() {
            self.counts.exercise(Feature::Fields);
        }
        Some(())
    }

    /// Returns each of the history's reads with the numbers in its reply.
    async fn read_merged(
        &mut self,
        history: &History,
        id: StoreId,
    ) -> Option<Vec<(String, Vec<u64>)>> {
        let mut found = Vec::new();
        for reads in
            history.reads().chunks(if self.has(Feature::Shards) { 1 } else { READS_PER_JOB })
        {
            let replies = self.run_job(history.namespace, id, &reads.join(";")).await?;
            found.extend(reads.iter().cloned().zip(history.numbers(&replies)));
        }
        Some(found)
    }

    fn check_merged(
        &self,
        history: &History,
        id: StoreId,
        found: &[(String, Vec<u64>)],
        clocks_are_right: bool,
    ) {
        let (tables, may_forward) = (self.operator.tables(), self.has(Feature::Placement));
        let row = tables.namespace(history.namespace);
        let seals = row.map(|row| self.switches.seals(NamespaceId(row.id))).unwrap_or_default();
        let is_relaxed =
            history.namespace == MERGED && durability(self.options.seed) == Durability::Relaxed;
        let may_be_lost = |call: &Call| {
            if may_forward {
                // The reply does not name the replica.
                return self.has(Feature::AcceptMissing)
                    || (is_relaxed && self.eventual_ledger.with_writes(Writes::any_crashed));
            }
            let during = call.began_ms..=call.acknowledged_ms.unwrap_or(call.began_ms);
            let crashed = |writes: &Writes| writes.crashed_before_sync(call.store, during.clone());
            seals.values().any(|seals| call.may_be_left_out(seals))
                || (is_relaxed && self.eventual_ledger.with_writes(crashed))
        };
        let faults = Faults { may_be_lost: &may_be_lost, clocks_are_right, may_forward };
        for (read, numbers) in found {
            history.check(id, read, numbers, faults);
        }
    }
}
