//! Fault types for TCP runs, and the fault schedule generated from a seed.
//!
//! Faults identify hosts by their network names.

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::fmt;

/// One fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Drops the traffic between each pair, in both directions.
    Partition(Vec<(String, String)>),
    /// Drops the traffic from the first host to the second.
    OneWay(String, String),
    /// Holds the traffic between each pair until the links are healed.
    Hold(Vec<(String, String)>),
    /// Heals every link, and delivers the held traffic.
    Repair,
    /// Sets the maximum latency, in milliseconds.
    Latency(u64),
    /// Kills a store's process. Its sockets close, and its disk keeps everything.
    Kill {
        /// The store's index.
        store: usize,
        /// Time until the restart, in milliseconds.
        down_ms: u64,
    },
    /// Cuts a store's power. Its sockets go silent, and its disk loses unsynced writes.
    PowerCut {
        /// The store's index.
        store: usize,
        /// Time until the restart, in milliseconds.
        down_ms: u64,
    },
}

/// A fault and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// The time of the fault, in milliseconds from the start of the run.
    pub at_ms: u64,
    /// The fault.
    pub fault: Fault,
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>6} ms  {:?}", self.at_ms, self.fault)
    }
}

/// The maximum latency of a healthy network, in milliseconds.
pub const HEALTHY_LATENCY_MS: u64 = 2;

/// Generates a seed's faults for `stores` and `clients`, from `from_ms` to `until_ms`.
pub fn plan(
    seed: u64,
    stores: &[String],
    clients: &[String],
    from_ms: u64,
    until_ms: u64,
) -> Vec<Planned> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ 0x7c9);
    let pause_ms = *[800, 2_000, 4_000].choose(&mut rng).unwrap_or(&2_000);
    let mut planned = Vec::new();
    let mut at_ms = from_ms;
    loop {
        at_ms += rng.random_range(pause_ms / 4..=pause_ms * 2);
        if at_ms >= until_ms {
            break;
        }
        let fault = fault(&mut rng, stores, clients);
        let end = match &fault {
            Fault::Partition(_) | Fault::OneWay(..) | Fault::Hold(_) => Some(Fault::Repair),
            Fault::Latency(_) => Some(Fault::Latency(HEALTHY_LATENCY_MS)),
            _ => None,
        };
        planned.push(Planned { at_ms, fault });
        if let Some(fault) = end {
            let at_ms = (at_ms + rng.random_range(200..=5_000)).min(until_ms);
            planned.push(Planned { at_ms, fault });
        }
    }
    planned.sort_by_key(|planned| planned.at_ms);
    planned
}

fn fault(rng: &mut Xoshiro256PlusPlus, stores: &[String], clients: &[String]) -> Fault {
    let store = rng.random_range(0..stores.len());
    let down_ms = *[50, 300, 1_500, 4_000].choose(rng).unwrap_or(&300);
    match rng.random_range(0..100) {
        0..22 => Fault::Partition(links(rng, store, stores, clients)),
        22..30 => {
            let other = (store + rng.random_range(1..stores.len())) % stores.len();
            Fault::OneWay(stores[store].clone(), stores[other].clone())
        }
        30..46 => Fault::Hold(links(rng, store, stores, clients)),
        46..56 => Fault::Latency(*[20, 60, 250].choose(rng).unwrap_or(&60)),
        56..80 => Fault::Kill { store, down_ms },
        _ => Fault::PowerCut { store, down_ms },
    }
}

/// Picks some of a store's links: to the other stores, to the clients, to all hosts, or to one store.
fn links(
    rng: &mut Xoshiro256PlusPlus,
    store: usize,
    stores: &[String],
    clients: &[String],
) -> Vec<(String, String)> {
    let others = || {
        let others = stores.iter().enumerate().filter(|(at, _)| *at != store);
        others.map(|(_, name)| name).collect::<Vec<_>>()
    };
    let ends: Vec<&String> = match rng.random_range(0..4) {
        0 => others(),
        1 => clients.iter().collect(),
        2 => others().into_iter().chain(clients).collect(),
        _ => others().choose(rng).copied().into_iter().collect(),
    };
    let link = |end: &String| (stores[store].clone(), end.clone());
    ends.into_iter().map(link).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_seed_has_one_plan_and_every_kind_of_fault_is_planned() {
        let names = |what: &str, count| (1..=count).map(|n| format!("{what}-{n}")).collect();
        let (stores, clients): (Vec<_>, Vec<_>) = (names("store", 3), names("client", 2));
        let plan_for = |seed| plan(seed, &stores, &clients, 0, 60_000);
        assert_eq!(plan_for(4), plan_for(4));
        assert_ne!(plan_for(4), plan_for(5));
        let all = (0..100).flat_map(plan_for).map(|planned| {
            let name = format!("{:?}", planned.fault);
            name.split(['(', ' ']).next().unwrap_or_default().to_owned()
        });
        let kinds = ["Hold", "Kill", "Latency", "OneWay", "Partition", "PowerCut", "Repair"];
        assert_eq!(all.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>(), kinds);
    }
}
