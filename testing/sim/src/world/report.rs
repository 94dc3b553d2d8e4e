//! The result of a run.

use super::World;
use crate::eventual_observer::EventualCoverage;
use crate::features::{Counts, Feature, Features};
use crate::invariants::{Violation, kept};
use crate::journal::JournalCoverage;
use crate::observer::Coverage;
use crate::plan::Planned;
use crate::replica_observer::{KEY_SPLITS, MERGES, MOVES, RETURNS, SPLITS};
use crate::switch_observer::Switches;
use crate::trace::Trace;
use crate::traffic::Traffic;
use crate::workload::ledger::Tally;
use crate::workload::{keys, merging, watches};
use crate::write_observer::MISSED_SPLITS;
use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet};

/// The events of [`Report::counts`] that a full search must reach.
pub const RARE_EVENTS: [&str; 10] = [
    MOVES,
    RETURNS,
    SPLITS,
    KEY_SPLITS,
    MERGES,
    MISSED_SPLITS,
    kept::LEFT_OUT,
    keys::SCANS,
    watches::EVENTS,
    super::drills::WAKES,
];

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The violated invariants.
    pub violations: Vec<Violation>,
    /// The fault schedule.
    pub plan: Vec<Planned>,
    /// The hash of all events, and their number.
    pub trace: (u64, u64),
    /// Simulated milliseconds.
    pub simulated_ms: u64,
    /// Restarts of stores after a crash.
    pub restarts: u64,
    /// The features that took effect.
    pub exercised: Features,
    /// How often each event of interest happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// The measurements of the idle cluster, if they were asked for.
    pub traffic: Option<Traffic>,
    /// Counts of client outcomes.
    pub tally: Tally,
    /// Counts of merging commands, by namespace.
    pub merging: BTreeMap<&'static str, merging::Counts>,
    /// Counts of the Raft state that was checked.
    pub coverage: Coverage,
    /// Counts of what the journals did.
    pub journal: JournalCoverage,
    /// Counts of what was checked in eventual namespaces.
    pub eventual: EventualCoverage,
    /// Counts of what was checked in switches.
    pub switches: Switches,
    /// Switches that config votes alone started.
    pub voted: u64,
    /// Acknowledged writes to the switched namespace: (strong, eventual).
    pub switched_acknowledged: (usize, usize),
    /// The number of regions that received those writes.
    pub switched_regions: usize,
    /// Eventual writes that each store acknowledged in each simulated second.
    pub eventual_by_second: BTreeMap<(StoreId, u64), u64>,
}

impl Report {
    pub(super) fn new(violations: Vec<Violation>, trace: &Trace, counts: &Counts) -> Report {
        Report {
            violations,
            trace: (trace.hash(), trace.events()),
            simulated_ms: trace.now_ms(),
            exercised: counts.exercised.lock().clone(),
            counts: counts.events.lock().clone(),
            ..Report::default()
        }
    }
}

impl World {
    pub(super) fn report(&self) -> Report {
        let EventualCoverage { entries, digests, .. } = self.eventual.coverage();
        let acknowledged = self.eventual_ledger.with_writes(|writes| writes.acknowledged());
        let mut report = Report {
            restarts: self.restarts,
            traffic: self.traffic.clone(),
            tally: self.ledger.tally(),
            merging: self.merging.iter().map(|it| (it.namespace, it.counts())).collect(),
            coverage: self.observer.coverage(),
            journal: self.stores.values().map(|store| store.disk.journal.coverage()).sum(),
            eventual: EventualCoverage { entries, digests, acknowledged, ..self.convergence },
            switches: self.switches.switches(),
            voted: self.vote_observer.voted(),
            switched_acknowledged: self.switched_ledger.acknowledged(),
            switched_regions: self
                .switched_ledger
                .with(|acked, _, _| BTreeSet::from_iter(acked.iter().map(|it| it.region)).len()),
            eventual_by_second: self.eventual_ledger.by_second(),
            ..Report::new(self.findings.all(), &self.trace, &self.counts)
        };
        report.exercised = self
            .options
            .features
            .iter()
            .copied()
            .filter(|it| self.took_effect(*it, &report))
            .collect();
        report
    }

    fn took_effect(&self, feature: Feature, report: &Report) -> bool {
        let happened = |event| report.counts.contains_key(event);
        match feature {
            Feature::LatePlacement | Feature::Zones => {
                report.exercised.contains(&Feature::Placement)
            }
            Feature::Shards => happened(KEY_SPLITS),
            Feature::Slots => self.operator.tables().rows().any(|row| row.shard_number() > 0),
            Feature::Moves => happened(MOVES) || happened(SPLITS),
            Feature::Grpc | Feature::Thresholds => report.coverage.entries > 0,
            Feature::Registers => report.tally.acknowledged > 0,
            Feature::Bank => report.tally.transfers > 0,
            Feature::Sessions => report.eventual.acknowledged > 0,
            Feature::Switched => report.switched_regions > 0,
            Feature::Merging => report.merging.values().any(|it| it.checked > 0),
            Feature::Switches => report.switches.sealed > 0,
            Feature::Votes => report.voted > 0,
            Feature::AcceptMissing => happened(kept::LEFT_OUT),
            Feature::Members => {
                !self.fleet.former.is_empty() || self.stores.len() as u64 > self.options.stores
            }
            _ => report.exercised.contains(&feature),
        }
    }
}
