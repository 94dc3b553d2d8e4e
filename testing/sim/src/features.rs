//! The features that a seed can combine, and the record of those that a run exercised.
//!
//! Each seed turns on a random subset, because a run with everything on stays shallow.

use Feature::*;
use clap::ValueEnum;
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// A layout, a workload, an operator's action or a kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Feature {
    /// Namespaces have their own regions and numbers of replicas.
    Placement,
    /// Namespaces get their numbers of replicas only while clients run.
    LatePlacement,
    /// The stores are in three zones.
    Zones,
    /// Namespaces split by key. Some become sharded while they are in use.
    Shards,
    /// Stores run on the real journal.
    Journal,
    /// Stores use their TCP transport, and some clients use `rdb-client`.
    Grpc,
    /// The cluster forms with `--store-id auto`, under crashes and lost volumes.
    AutoIds,
    /// Pages, chunks, uploads, sweeps, the work of a tick and the limits of short jobs are up to 512 times smaller.
    Thresholds,
    /// Clients need tokens.
    Tokens,

    /// Reads, writes, swaps and scans in strong namespaces.
    Registers,
    /// Transfers in transactions.
    Bank,
    /// Sessions in eventual namespaces, with both kinds of durability.
    Sessions,
    /// Registers in a namespace that may switch modes.
    Switched,
    /// Keys that are written once, expire, and are scanned and watched, in namespaces of every kind.
    Keys,
    /// Every Redis command, under random policies.
    Commands,
    /// Redis commands that merge in eventual namespaces.
    Merging,
    /// Blocked Redis clients.
    Waiters,
    /// A namespace that evicts.
    Caches,
    /// HyperLogLog sketches.
    Sketches,
    /// Keyspace notifications and client-side caching.
    Feeds,
    /// Fields of hashes that expire.
    Fields,
    /// Leaders read from leases.
    Leases,
    /// Redis connections read locally, within `max_staleness`.
    BoundedReads,
    /// Namespaces have a bound on unreplicated writes.
    Unreplicated,

    /// Backups of several regions.
    Backups,
    /// Restores that are interrupted and run again, and exports.
    Restores,
    /// A continuous backup of all namespaces.
    Archives,
    /// Requests to switch modes, and to cancel a switch.
    Switches,
    /// Switches that the config files start.
    Votes,
    /// Switches and removals may leave a store out.
    AcceptMissing,
    /// Stores join, leave, change roles and are replaced.
    Members,
    /// Replicas move, and namespaces get regions of their own.
    Moves,
    /// Namespaces are deleted and created again.
    Deletions,
    /// The preferred zones change.
    Preferences,
    /// Stores restart gracefully.
    Restarts,
    /// Copies of running stores start on other hosts.
    Copies,
    /// The cluster is recovered from some of its stores.
    Recovery,

    /// Partitions of every shape.
    Partitions,
    /// Messages are delayed, lost, repeated and reordered.
    Weather,
    /// Crashes, also at syncs, votes and the steps of an action.
    Crashes,
    /// Disks are slow or full, or fail to sync.
    DiskFaults,
    /// Stores freeze, syncs hang and reads fail for a while, also on two stores at once.
    Grey,
    /// Bits flip, and the end of a journal is damaged.
    Corruption,
    /// Clocks drift and jump.
    Clocks,
    /// A region loses its quorum, which does not return while it is checked.
    LostRegion,
    /// Most namespaces that the operator creates are sharded by slot.
    Slots,
}

/// A set of features.
pub type Features = BTreeSet<Feature>;

const WORKLOADS: [Feature; 8] =
    [Registers, Bank, Sessions, Switched, Keys, Commands, Merging, Waiters];

/// Each of these is drawn by an RNG of its own, so that adding one changes only the seeds that get it.
const SEPARATE: &[Feature] = &[
    Caches,
    Sketches,
    Feeds,
    Fields,
    Leases,
    BoundedReads,
    Unreplicated,
    Preferences,
    Archives,
    Slots,
];

impl Feature {
    /// Every feature.
    pub fn all() -> impl Iterator<Item = Feature> {
        Feature::value_variants().iter().copied()
    }

    /// The percentage of seeds that draw it, the fewest stores that it needs, and the features that it needs.
    fn rule(self) -> (u32, u64, &'static [Feature]) {
        match self {
            Placement => (55, 4, &[]),
            LatePlacement | LostRegion => (30, 4, &[Placement]),
            Zones | Shards | Moves => (60, 4, &[Placement]),
            Preferences => (60, 4, &[Placement, Zones]),
            Slots => (60, 4, &[Placement, Shards]),
            Grpc => (20, 1, &[]),
            AutoIds => (18, 4, &[]),
            Copies => (60, 3, &[Grpc]),
            Recovery => (15, 4, &[]),
            Votes => (60, 1, &[Switched]),
            Switches | Crashes => (70, 1, &[]),
            AcceptMissing => (40, 3, &[Switches]),
            Members | Restarts | Unreplicated => (30, 3, &[]),
            Partitions | Weather => (60, 2, &[]),
            Clocks | Grey => (30, 3, &[]),
            Caches | Sketches | Feeds | Fields | Archives => (30, 1, &[]),
            Commands | Registers | Sessions | Switched | DiskFaults => (40, 1, &[]),
            Leases => (40, 2, &[]),
            BoundedReads => (60, 2, &[Keys]),
            Journal => (75, 1, &[]),
            Thresholds | Tokens | Bank | Keys | Merging | Waiters | Backups | Restores
            | Deletions | Corruption => (25, 1, &[]),
        }
    }

    fn with_needs(self) -> impl Iterator<Item = Feature> {
        self.rule().2.iter().copied().chain([self])
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// Limits on what seeds choose. The default has none.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Selection {
    /// Turn these features on in every run.
    #[arg(long, value_delimiter = ',')]
    pub with: Vec<Feature>,
    /// Turn these features off, with those that need them.
    #[arg(long, value_delimiter = ',', hide_possible_values = true)]
    pub omit: Vec<Feature>,
    /// Turn on nothing but --with.
    #[arg(long)]
    pub only: bool,
    /// The initial number of stores. By default the seed chooses from 1 to 9.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub stores: Option<u64>,
}

impl Selection {
    /// Checks that some run fits.
    ///
    /// # Errors
    /// A feature of `with` conflicts with `omit` or with `stores`.
    pub fn check(&self) -> Result<(), String> {
        for feature in &self.with {
            if let Some(needed) = feature.with_needs().find(|it| self.omit.contains(it)) {
                return Err(format!("--with {feature} contradicts --omit {needed}"));
            }
            if self.stores.is_some_and(|stores| stores < feature.rule().1) {
                return Err(format!("{feature} needs {} stores", feature.rule().1));
            }
        }
        Ok(())
    }

    /// Returns a seed's features and its number of stores.
    pub fn draw(&self, seed: u64) -> (Features, u64) {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0xfea7);
        let mut features = Features::from_iter(self.with.iter().flat_map(|it| it.with_needs()));
        let most = self.stores.unwrap_or(match rng.random_range(0..25) {
            few @ (1 | 2) => few,
            _ => u64::MAX,
        });
        let mut roll = |it: Feature| match SEPARATE.iter().position(|other| *other == it) {
            Some(at) => Xoshiro256PlusPlus::seed_from_u64(seed ^ ((at as u64 + 1) << 48))
                .random_range(0..100),
            None => rng.random_range(0..100),
        };
        let mut drawn = Vec::from_iter(Feature::all().filter(|it| roll(*it) < it.rule().0));
        drawn.extend(WORKLOADS.choose(&mut rng));

        drawn.sort_by_key(|it| it.rule().2.len());
        for feature in drawn.into_iter().filter(|it| !self.only && !self.omit.contains(it)) {
            let (_, stores, needs) = feature.rule();
            if stores <= most && needs.iter().all(|it| features.contains(it)) {
                features.insert(feature);
            }
        }
        let usual: &[u64] = match features.contains(&Placement) {
            true => &[4, 4, 5, 5, 6, 6, 6, 7, 8, 9],
            false => &[3, 3, 3, 3, 3, 4, 5],
        };
        let fewest = features.iter().map(|it| it.rule().1).max().unwrap_or(1);
        let stores = usual[rng.random_range(0..usual.len())].min(most).max(fewest);
        (features, self.stores.unwrap_or(stores))
    }
}

/// What happened in a run. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct Counts {
    pub(crate) events: Arc<Mutex<BTreeMap<&'static str, u64>>>,
    pub(crate) exercised: Arc<Mutex<Features>>,
}

impl Counts {
    pub(crate) fn add(&self, event: &'static str) {
        *self.events.lock().entry(event).or_default() += 1;
    }

    /// Records that a feature took effect. One that is merely turned on proves nothing.
    pub(crate) fn exercise(&self, feature: Feature) {
        self.exercised.lock().insert(feature);
    }
}

/// For each pair of features, the number of runs that exercised both.
#[derive(Clone, Debug)]
pub struct Pairs(pub BTreeMap<(Feature, Feature), u64>);

impl Default for Pairs {
    fn default() -> Pairs {
        let pairs = Feature::all().flat_map(|one| Feature::all().map(move |other| (one, other)));
        Pairs(pairs.filter(|(one, other)| one < other).map(|pair| (pair, 0)).collect())
    }
}

impl Pairs {
    /// Adds a run.
    pub fn record(&mut self, exercised: &Features) {
        for ((one, other), runs) in &mut self.0 {
            *runs += u64::from(exercised.contains(one) && exercised.contains(other));
        }
    }

    /// The pairs that never met.
    pub fn missing(&self) -> Vec<(Feature, Feature)> {
        self.0.iter().filter(|(_, runs)| **runs == 0).map(|(pair, _)| *pair).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_draw_every_pair_and_every_size() {
        let (mut pairs, mut sizes) = (Pairs::default(), BTreeSet::new());
        assert!(pairs.missing().contains(&(Shards, Waiters)));
        for seed in 0..1_000 {
            let (features, stores) = Selection::default().draw(seed);
            pairs.record(&features);
            sizes.insert(stores);
            let with = Vec::from_iter(features.clone());
            let exact = Selection { with, omit: Vec::new(), only: true, stores: Some(stores) };
            assert_eq!((exact.check(), exact.draw(seed)), (Ok(()), (features, stores)));
        }
        assert_eq!(pairs.missing(), []);
        assert!(sizes.into_iter().eq(1..=9));
    }

    #[test]
    fn contradictory_selections_are_rejected() {
        let shards = Selection { with: vec![Shards], ..Selection::default() };
        assert!(Selection { stores: Some(3), ..shards.clone() }.check().is_err());
        assert!(Selection { omit: vec![Placement], ..shards.clone() }.check().is_err());
        assert!(shards.check().is_ok());
    }
}
