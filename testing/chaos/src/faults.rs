//! The [`Fault`] trait and the list of faults.
//!
//! A fault draws all its random choices when it is created, so a schedule is the same on every
//! machine. Only the leader is determined at run time.
//!
//! To add a fault, add a file, entries in [`Kind::ALL`] and [`Kind::make`], and its documentation.

mod clocks;
mod disk_full;
mod flipped_bit;
mod freeze;
mod kill;
mod membership;
mod partition;
mod torn_tail;

use crate::load::Load;
use crate::placed::Placed;
use crate::testbed::Testbed;
use rdb_testkit::Error;
use rdb_testkit::rng::Rng;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;

pub use partition::Shape;

/// The future returned by a step of a fault.
pub type Step<'a, T> = Pin<Box<dyn Future<Output = Result<T, Error>> + 'a>>;

/// The cluster and workloads that a fault acts on.
pub struct Context<'a> {
    /// The cluster under test.
    pub cluster: &'a mut Testbed,
    /// The workload on the strong namespace.
    pub load: &'a Load,
    /// The workload on the eventual namespace. Client N writes only to store N, counting from 0.
    pub eventual: &'a Load,
    /// Like `eventual`, on the namespace that switches modes.
    pub switched: &'a Load,
    /// The workloads on sharded namespaces, once placement is enabled.
    pub placed: Option<&'a mut Placed>,
}

/// The result of injecting a fault.
pub struct Injected {
    /// The injection time, from which write unavailability is measured.
    pub at: Instant,
    /// Describes what was done, for the report.
    pub description: String,
}

/// Recovery time targets. Linearizability and durability are checked for every fault.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryTargets {
    /// Writes resume within this time of the injection. `None` if the fault leaves no quorum.
    pub during: Option<Duration>,
    /// Writes resume within this time of healing.
    pub after: Duration,
}

/// The targets for a fault that leaves a quorum.
pub(crate) const QUORUM_LEFT: RecoveryTargets =
    RecoveryTargets { during: Some(Duration::from_secs(3)), after: Duration::from_secs(3) };

/// A fault, with all its choices made.
pub trait Fault {
    /// Describes the fault for the schedule.
    fn plan(&self) -> String;
    /// Fails with the reason if this machine does not support the fault.
    fn possible(&self, _cluster: &Testbed) -> Result<(), String> {
        Ok(())
    }
    /// The recovery targets.
    fn targets(&self) -> RecoveryTargets {
        QUORUM_LEFT
    }
    /// The time between injection and healing.
    fn lasts(&self) -> Duration;
    /// Injects the fault.
    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected>;
    /// Runs fault-specific checks while it lasts. Returns a line for the report, or an empty string.
    fn watch<'a>(&'a mut self, _ctx: &'a mut Context<'_>) -> Step<'a, String> {
        Box::pin(async { Ok(String::new()) })
    }
    /// Removes the fault. The runner then waits for the stores.
    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()>;
}

/// The kinds of faults.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// kill -9 of any store
    KillOne,
    /// kill -9 of the leader
    KillLeader,
    /// kill -9 of all stores at once
    KillAll,
    /// SIGSTOP of the leader, SIGCONT later
    FreezeLeader,
    /// Isolate the leader
    CutLeader,
    /// Isolate a follower
    CutFollower,
    /// Partition the leader from one follower; both still reach the third store
    CutPair,
    /// Drop one store's outgoing traffic
    CutOneWay,
    /// Isolate every store
    CutAll,
    /// Fill one store's disk
    DiskFull,
    /// Kill a store and leave a torn write at the end of its journal
    TornTail,
    /// Kill a store and flip one bit in one of its files
    FlippedBit,
    /// Skew one store's clock and make it jump
    Clocks,
    /// Destroy a store's disk and replace the store, with a kill or a partition during the change
    Replace,
    /// Join a new store, then drain and remove an old one, with a kill or a partition during the change
    JoinRemove,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Kind; 15] = [
        Kind::KillOne,
        Kind::KillLeader,
        Kind::KillAll,
        Kind::FreezeLeader,
        Kind::CutLeader,
        Kind::CutFollower,
        Kind::CutPair,
        Kind::CutOneWay,
        Kind::CutAll,
        Kind::DiskFull,
        Kind::TornTail,
        Kind::FlippedBit,
        Kind::Clocks,
        Kind::Replace,
        Kind::JoinRemove,
    ];

    /// The name that `--only` accepts.
    pub fn name(self) -> &'static str {
        match self {
            Kind::KillOne => "kill-one",
            Kind::KillLeader => "kill-leader",
            Kind::KillAll => "kill-all",
            Kind::FreezeLeader => "freeze-leader",
            Kind::CutLeader => "cut-leader",
            Kind::CutFollower => "cut-follower",
            Kind::CutPair => "cut-pair",
            Kind::CutOneWay => "cut-one-way",
            Kind::CutAll => "cut-all",
            Kind::DiskFull => "disk-full",
            Kind::TornTail => "torn-tail",
            Kind::FlippedBit => "flipped-bit",
            Kind::Clocks => "clocks",
            Kind::Replace => "replace",
            Kind::JoinRemove => "join-remove",
        }
    }

    /// Creates a random fault of this kind. `longest` caps the duration of freezes, partitions and interrupted
    /// membership changes.
    pub fn make(self, rng: &mut Rng, longest: Duration) -> Box<dyn Fault> {
        match self {
            Kind::KillOne => Box::new(kill::Kill::one(rng)),
            Kind::KillLeader => Box::new(kill::Kill::leader(rng)),
            Kind::KillAll => Box::new(kill::Kill::all(rng)),
            Kind::FreezeLeader => Box::new(freeze::Freeze::new(rng, longest)),
            Kind::CutLeader => Box::new(partition::Partition::new(Shape::Leader, rng, longest)),
            Kind::CutFollower => Box::new(partition::Partition::new(Shape::Follower, rng, longest)),
            Kind::CutPair => Box::new(partition::Partition::new(Shape::Pair, rng, longest)),
            Kind::CutOneWay => Box::new(partition::Partition::new(Shape::OneWay, rng, longest)),
            Kind::CutAll => Box::new(partition::Partition::new(Shape::All, rng, longest)),
            Kind::DiskFull => Box::new(disk_full::DiskFull::new(rng)),
            Kind::TornTail => Box::new(torn_tail::TornTail::new(rng)),
            Kind::FlippedBit => Box::new(flipped_bit::FlippedBit::new(rng)),
            Kind::Clocks => Box::new(clocks::Clocks::new(rng)),
            Kind::Replace => Box::new(membership::Change::replace(rng, longest)),
            Kind::JoinRemove => Box::new(membership::Change::join_remove(rng, longest)),
        }
    }
}

/// A uniformly random duration between `low` and `high` milliseconds.
fn millis(rng: &mut Rng, low: u64, high: u64) -> Duration {
    Duration::from_millis(rng.between(low, high))
}

/// Checks that a store exited with code 1 and an error message, without panicking. Returns the message.
fn clean_exit(
    cluster: &Testbed,
    store: usize,
    status: std::process::ExitStatus,
) -> Result<String, Error> {
    let log = cluster.node(store).log_since_start();
    let last = log.lines().last().unwrap_or_default().trim().to_owned();
    if status.code() == Some(1) && !log.contains("panicked at") && !last.is_empty() {
        Ok(last)
    } else {
        Err(Error::Broken(format!(
            "store {} exited with {status} and no clear error; last log line: {last:?}",
            store + 1
        )))
    }
}
