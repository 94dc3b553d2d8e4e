//! The parameters of a run.

use super::FIRST_FAULT_MS;
use crate::bugs::Bug;
use crate::features::{Feature, Features, Selection};
use crate::plan::{self, Planned};
use std::collections::BTreeSet;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The seed from which all random choices derive.
    pub seed: u64,
    /// The features that are turned on.
    pub features: Features,
    /// The initial number of stores.
    pub stores: u64,
    /// The fault schedule, or `None` to generate it from the seed and the features.
    pub plan: Option<Vec<Planned>>,
    /// Indexes of the plan's faults to omit.
    pub without: BTreeSet<usize>,
    /// The planted bug, if any.
    pub bug: Option<Bug>,
    /// The clients' rates, in percent of the usual ones.
    pub load: u64,
    /// Whether the clients of [`Feature::Registers`] only write, at exactly their rate.
    pub only_writes: bool,
    /// The number of namespaces without clients. With six for each store, namespaces with three replicas share regions.
    pub idle: u64,
    /// Whether to measure the traffic of the idle cluster at the end.
    pub measures: bool,
    /// Duration of the fault phase, in simulated seconds.
    pub fault_s: u64,
    /// Print every event.
    pub print: bool,
}

impl RunOptions {
    /// Returns the options that a seed chooses.
    pub fn new(seed: u64, selection: &Selection) -> RunOptions {
        let (features, stores) = selection.draw(seed);
        RunOptions {
            seed,
            // A write costs more with more replicas, and small regions split often.
            load: if features.contains(&Feature::Placement) { 30 } else { 300 / stores.max(3) },
            features,
            stores,
            plan: None,
            without: BTreeSet::new(),
            bug: None,
            only_writes: false,
            idle: 0,
            measures: false,
            fault_s: 10,
            print: false,
        }
    }

    /// Returns the options for exactly these features, and those that they need.
    pub fn only(seed: u64, stores: u64, features: &[Feature]) -> RunOptions {
        let with = features.to_vec();
        RunOptions::new(
            seed,
            &Selection { with, omit: Vec::new(), only: true, stores: Some(stores) },
        )
    }

    /// Returns the options for measuring the simulator's speed: 200 strong writes a second. Faults would inflate the
    /// result, because stores that are down do no work.
    pub fn steady() -> RunOptions {
        let usual = RunOptions::only(1, 3, &[Feature::Registers, Feature::Journal]);
        RunOptions { only_writes: true, fault_s: 60, ..usual }
    }

    /// Whether a feature is turned on.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Whether the run has no faults, and no operator's actions.
    pub(crate) fn is_calm(&self) -> bool {
        self.features.iter().all(|it| *it < Feature::Switches)
    }

    /// The command that repeats a run with a generated plan.
    pub fn replay_command(&self) -> String {
        let flag = |name: &str, values: Vec<String>| match values.is_empty() {
            true => String::new(),
            false => format!(" --{name} {}", values.join(",")),
        };
        let RunOptions { seed, stores, fault_s, idle, .. } = self;
        format!(
            "rdb-sim run --seed {seed} --stores {stores} --seconds {fault_s} --only{}{}{}{}",
            flag("with", self.features.iter().map(Feature::to_string).collect()),
            flag("without", self.without.iter().map(usize::to_string).collect()),
            flag("bug", self.bug.iter().map(Bug::to_string).collect()),
            flag("idle", Vec::from_iter((*idle > 0).then(|| idle.to_string()))),
        )
    }

    pub(super) fn mixed_seed(&self) -> u64 {
        self.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5eed
    }

    /// The time from the clients' start to the healing.
    pub(super) fn until_ms(&self) -> u64 {
        FIRST_FAULT_MS + self.fault_s * 1_000
    }

    pub(super) fn plan(&self) -> Vec<Planned> {
        let generate = || {
            plan::mix::plan(self.seed, &self.features, self.stores, FIRST_FAULT_MS..self.until_ms())
        };
        self.plan.clone().unwrap_or_else(generate)
    }
}
