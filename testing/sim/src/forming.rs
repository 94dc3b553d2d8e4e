//! Simulation of stores that share one command line with `--store-id auto`, over simulated TCP.
//!
//! The stores start in any order, crash, lose their volumes and stall on the network, most often just after they have
//! stored a step. One of them is not in the list. A run checks that:
//!
//! - the volumes never hold two clusters,
//! - no store id is given to two directories,
//! - no store stops with an error,
//! - after the faults, exactly the current volumes are the voters,
//! - copies of running stores then stop, and their originals restart ([`drill`]),
//! - a recovery then leaves one cluster, which has the acknowledged writes ([`recovery`]).
//!
//! Every fourth seed wipes all but one listed volume. That can cost the quorum, so those seeds skip the last three checks.

mod drill;
mod host;
mod recovery;

use crate::tcp::host::PORT;
use host::Host;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_proto::raft::Candidacy;
use rdb_server::config::{AUTO_STORE_ID, Config, Mode, NamespaceConfig};
use rdb_server::store::discovery::admitted_member;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const TICK_MS: u64 = 2;
/// The duration of the faults.
const FAULTS_MS: u64 = 15_000;
const TIMEOUT_MS: u64 = 60_000;
/// The time by which the cluster must have settled.
const LAST_MS: u64 = FAULTS_MS + TIMEOUT_MS;

/// Counts of what happened in a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Processes killed.
    pub crashes: u64,
    /// Volumes lost before their store had an id.
    pub early_wipes: u64,
    /// Volumes of members lost.
    pub member_wipes: u64,
    /// Promises dropped because the coordinator had lost its volume.
    pub renewals: u64,
    /// Copies of running stores that were started.
    pub copies: u64,
    /// Recoveries that were killed, and run again.
    pub interrupted_recoveries: u64,
    /// Stores that stopped because their cluster was recovered twice.
    pub rivals: u64,
}

/// Runs one seed.
///
/// # Errors
/// The first violation.
pub fn run(seed: u64) -> Result<Tally, String> {
    World::new(seed).run()
}

struct World {
    sim: turmoil::Sim<'static>,
    rng: Xoshiro256PlusPlus,
    /// The last one is not listed.
    hosts: Vec<Arc<Host>>,
    is_reckless: bool,
    /// Whether the cluster has settled since it last lost a volume that it may count on.
    can_lose_volume: bool,
    /// The start time of each host that is down.
    due_ms: BTreeMap<usize, u64>,
    last_states: Vec<Candidacy>,
    /// The directory of each id that was assigned, by cluster.
    ids: BTreeMap<(String, u32), String>,
    tally: Tally,
}

fn cluster_of(state: &Candidacy) -> Option<&String> {
    Some(&state.admission.as_ref()?.bootstrap.as_ref()?.cluster_id)
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let listed: u16 = if rng.random_bool(0.2) { 5 } else { 3 };
        let mut config = Config::default();
        config.store.id = AUTO_STORE_ID;
        config.cluster.join = (0..listed).map(|at| format!("store-{at}:{PORT}")).collect();
        config.cluster.bootstrap_expect = Some(listed);
        config.cluster.replace_lost = rng.random_bool(0.5);
        let eventual = NamespaceConfig { mode: Some(Mode::Eventual), ..NamespaceConfig::default() };
        config.namespaces.insert("cart".to_owned(), eventual);
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .tick_duration(Duration::from_millis(TICK_MS))
            .min_message_latency(Duration::ZERO)
            .max_message_latency(Duration::from_millis(rng.random_range(2..60)))
            .simulation_duration(Duration::from_secs(86_400))
            .tcp_capacity(1 << 16)
            .build();
        let (mut hosts, mut due_ms) = (Vec::new(), BTreeMap::new());
        for at in 0..=listed {
            let host = Host::new(format!("store-{at}"), at < listed, config.clone(), rng.random());
            hosts.push(host.clone());
            let name = host.name.clone();
            sim.host(name.clone(), move || host.clone().run());
            sim.crash(name);
            due_ms.insert(usize::from(at), rng.random_range(0..1_000));
        }
        World {
            sim,
            rng,
            last_states: vec![Candidacy::default(); hosts.len()],
            hosts,
            is_reckless: seed.is_multiple_of(4),
            can_lose_volume: true,
            due_ms,
            ids: BTreeMap::new(),
            tally: Tally::default(),
        }
    }

    fn run(mut self) -> Result<Tally, String> {
        for now_ms in (0..LAST_MS).step_by(TICK_MS as usize) {
            for (at, _) in self.due_ms.extract_if(.., |_, due_ms| *due_ms <= now_ms) {
                self.sim.bounce(self.hosts[at].name.clone());
            }
            self.run_for(TICK_MS)?;
            let changed = self.check()?;
            let is_settled = self.is_settled();
            self.can_lose_volume |= is_settled;
            if now_ms < FAULTS_MS {
                self.inject(changed, now_ms);
            } else if now_ms == FAULTS_MS {
                self.release();
            } else if is_settled || (self.is_reckless && now_ms > FAULTS_MS + 5_000) {
                if !self.is_reckless {
                    self.drill()?;
                    self.recover()?;
                }
                return Ok(self.tally);
            }
        }
        let states: Vec<String> = self.hosts.iter().map(|host| host.describe()).collect();
        Err(format!("the cluster did not settle: {states:#?}"))
    }

    /// Checks the volumes. Returns a host whose stored state has just changed.
    fn check(&mut self) -> Result<Option<usize>, String> {
        let mut changed = None;
        for (at, host) in self.hosts.iter().enumerate() {
            let (state, last) = (host.state.lock(), &mut self.last_states[at]);
            if *state == *last {
                continue;
            }
            let is_renewed = !last.promised.is_empty() && state.store_uuid != last.store_uuid;
            self.tally.renewals += u64::from(is_renewed);
            if let (Some(cluster), Some(member)) = (cluster_of(&state), admitted_member(&state)) {
                let owner = self.ids.entry((cluster.clone(), member.store_id));
                if *owner.or_insert_with(|| state.store_uuid.clone()) != state.store_uuid {
                    return Err(format!("two directories have the id {}", member.store_id));
                }
            }
            last.clone_from(&state);
            changed = Some(at);
        }
        let clusters: BTreeSet<_> = self.last_states.iter().filter_map(cluster_of).collect();
        match clusters.len() {
            0 | 1 => Ok(changed),
            _ => Err(format!("a second cluster has formed: {clusters:?}")),
        }
    }

    fn is_settled(&self) -> bool {
        let volumes: BTreeSet<_> =
            self.last_states.iter().map(|it| it.store_uuid.clone()).collect();
        self.due_ms.is_empty() && self.hosts.iter().all(|host| *host.voters.lock() == volumes)
    }

    fn inject(&mut self, changed: Option<usize>, now_ms: u64) {
        let (count, once_a_second) = (self.hosts.len(), TICK_MS as f64 / 1_000.0);
        if self.rng.random_bool(once_a_second) {
            let [one, other] = [(); 2].map(|()| self.rng.random_range(0..count));
            if one != other {
                self.sim.hold(self.hosts[one].name.clone(), self.hosts[other].name.clone());
            }
        }
        if self.rng.random_bool(once_a_second) {
            self.release();
        }
        let at = match changed.filter(|_| self.rng.random_bool(0.25)) {
            Some(at) => at,
            None if self.rng.random_bool(once_a_second / 2.0) => self.rng.random_range(0..count),
            None => return,
        };
        if self.due_ms.insert(at, now_ms + self.rng.random_range(0..800)).is_none() {
            self.sim.crash(self.hosts[at].name.clone());
            self.hosts[at].crash();
            self.tally.crashes += 1;
        }
        if self.rng.random_bool(0.6) {
            self.wipe(at);
        }
    }

    fn wipe(&mut self, at: usize) {
        let state = &self.last_states[at];
        let (is_member, has_promised) = (state.admission.is_some(), !state.promised.is_empty());
        let mut listed = self.last_states[..self.hosts.len() - 1].iter().enumerate();
        let is_allowed = match self.is_reckless {
            true => !is_member || listed.any(|(other, it)| other != at && it.admission.is_some()),
            // The cluster may have admitted a candidate that does not know it yet.
            false if !is_member && !has_promised && self.ids.is_empty() => true,
            false => std::mem::take(&mut self.can_lose_volume),
        };
        if is_allowed {
            self.hosts[at].wipe();
            self.last_states[at] = Candidacy::default();
            self.tally.member_wipes += u64::from(is_member);
            self.tally.early_wipes += u64::from(!is_member);
        }
    }

    fn run_for(&mut self, duration_ms: u64) -> Result<(), String> {
        for _ in 0..duration_ms / TICK_MS {
            self.sim.step().map_err(|error| format!("a store stopped: {error}"))?;
        }
        Ok(())
    }

    fn run_until(&mut self, failure: &str, is_done: impl Fn(&World) -> bool) -> Result<(), String> {
        for _ in 0..TIMEOUT_MS / TICK_MS {
            if is_done(self) {
                return Ok(());
            }
            self.run_for(TICK_MS)?;
        }
        Err(failure.to_owned())
    }

    fn release(&self) {
        for (at, one) in self.hosts.iter().enumerate() {
            for other in &self.hosts[..at] {
                self.sim.release(one.name.clone(), other.name.clone());
            }
        }
    }
}
