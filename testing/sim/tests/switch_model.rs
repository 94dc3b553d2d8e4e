//! Model checks for a region with three replicas. Each test explores every ordering of events within stated bounds.
//!
//! Mode switches and tombstone collection have separate models, which keeps each state space small. Production code
//! makes the decisions. The models supply the environment: an agreed log, replicas that write and sync, delayed and
//! lost messages, crashes that lose unsynced writes, leader changes, membership changes, moves and splits.
//!
//! | File | Contents |
//! |---|---|
//! | `world.rs`, `model.rs` | state and actions of the switch model |
//! | `leader.rs`, `membership.rs`, `placement.rs`, `replica.rs`, `log.rs` | state transitions |
//! | `properties.rs` | safety and reachability properties |
//! | `switches.rs`, `joins.rs`, `removals.rs`, `moves.rs` | tests and their bounds |
//! | `gc.rs`, `gc/` | the GC model: tombstone collection and the initial state of a joining store |
//! | `closing.rs` | the model of a shard that closes for a merge |
//! | `loads.rs` | the model of a load that replaces a namespace |
//! | `reads.rs` | the model of a follower's linearizable read |
//! | `leases.rs` | the model of a leader's linearizable read, by a round or from a lease |
//! | `ahead.rs` | the model of batches of jobs that are evaluated before their predecessors have committed |
//! | `rules.rs` | protocol rules that a test can disable to show that each is necessary |
//!
//! Production code under test:
//! - [`rdb_server::peer::switch::SwitchMachine`] queries replicas and proposes steps;
//! - [`rdb_region::member_steps`] chooses the steps of a join, a removal or a move;
//! - [`rdb_region::meta::MetaState`] changes the map of regions, and [`rdb_region::replicas`] chooses when a store
//!   fetches or deletes a replica;
//! - [`rdb_region::switching`] applies steps, validates replicas and distinguishes eventual periods;
//! - [`rdb_region::eventual::Reports`] determines which writes are causally stable;
//! - [`rdb_region::eventual::EventualState`] decides what may be merged, how collection advances the GC watermark,
//!   and what a replica retains after a snapshot resync;
//! - [`rdb_types::merge`] resolves conflicts between records.
//!
//! Neither model covers time (a timeout may fire in any state), Raft quorums and elections (there is
//! one agreed log, and the leader has all of it), expiry or disk corruption. A partitioned or dead store is one whose
//! messages are lost or stay in flight.
//!
//! Each test prints the number of distinct states in which it checked the properties.

#![allow(unreachable_pub, reason = "the modules of a test are seen by the test alone")]

mod ahead;
mod closing;
mod gc;
mod joins;
mod leader;
mod leases;
mod loads;
mod log;
mod membership;
mod model;
mod moves;
mod placement;
mod properties;
mod reads;
mod removals;
mod replica;
mod rules;
mod switches;
mod world;

use rules::Rule;
use stateright::{Checker, Expectation, HasDiscoveries, Model};
use std::fmt::Debug;
use std::hash::Hash;
use std::time::Instant;

/// A model state that can be printed in a trace.
trait ModelState: Clone + Debug + PartialEq + Hash + Send + Sync + 'static {
    /// A one-line summary for counterexample traces.
    fn trace_line(&self) -> String;
}

/// Explores all states. Asserts that every safety property holds and every reachability property is reached.
fn holds<M>(model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: ModelState,
    M::Action: Clone + Debug + PartialEq,
{
    let began = Instant::now();
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!(
        "{} states, maximum depth {}, in {:.1?}",
        checker.unique_state_count(),
        checker.max_depth(),
        began.elapsed()
    );
    let mut discoveries = checker.discoveries();
    for property in checker.model().properties() {
        let (name, found) = (property.name, discoveries.remove(property.name));
        match (property.expectation, found) {
            (Expectation::Sometimes, None) => panic!("not reached: {name}"),
            (Expectation::Sometimes, Some(_)) | (_, None) => {}
            (_, Some(path)) => panic!("{name}: broken by\n{}", format_trace(path.into_vec())),
        }
    }
}

/// Asserts that a safety property is violated with `rule` disabled.
fn caught<M>(rule: Rule, model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: ModelState,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let found = checker.discoveries().into_iter();
    let broken = found.filter_map(|(name, path)| {
        let property = checker.model().property(name);
        let mut trace: Vec<_> = path.into_vec();
        // The checker finishes a block of states before it stops, and reports the last violation. Truncate the path at
        // the first.
        let breaks = |(moment, _): &(M::State, _)| !(property.condition)(checker.model(), moment);
        trace.truncate(trace.iter().position(breaks)? + 1);
        (property.expectation == Expectation::Always).then_some((name, trace))
    });
    let Some((name, trace)) = broken.min_by_key(|(name, trace)| (trace.len(), *name)) else {
        panic!("no counterexample found with {rule:?} disabled");
    };
    println!(
        "{rule:?}: {} steps until \"{name}\" breaks\n{}",
        trace.len() - 1,
        format_trace(trace)
    );
}

/// Formats a trace of actions and the states between them.
fn format_trace<A: Debug>(path: Vec<(impl ModelState, Option<A>)>) -> String {
    let mut trace = String::new();
    for (moment, action) in path {
        trace += &format!("  {}\n", moment.trace_line());
        if let Some(action) = action {
            trace += &format!("{action:?}\n");
        }
    }
    trace
}
