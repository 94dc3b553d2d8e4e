//! Deterministic simulator for FlareDB. It runs whole stores on one thread in simulated time, and derives every
//! fault from one seed.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`features`] | what a seed can combine |
//! | [`world`] | one run, from setup to the final checks |
//! | [`plan`], [`episodes`], [`operator`] | the schedule of faults and of an operator's commands |
//! | [`outages`], [`crash_trigger`], [`steps`] | faults that overlap, or are aimed at a step |
//! | [`store`], [`process`], [`disk`], [`journal`], [`network`], [`clock`], [`client_network`] | a store's simulated environment |
//! | [`client`], [`resp`], [`workload`] | the client loop, Redis connections, and the workloads |
//! | [`invariants`], [`observer`] and the other observers | correctness checks |
//! | [`bugs`] | planted bugs that test the checks |
//! | [`search`] | seed search and failure minimization |
//!
//! The stores run unmodified `rdb-server` code with an injected network, disk, clock and RNG.

pub mod bugs;
mod client;
pub mod client_network;
pub mod clock;
pub mod crash_trigger;
pub mod disk;
pub mod episodes;
pub mod eventual_observer;
pub mod features;
pub mod invariants;
pub mod journal;
pub mod network;
pub mod observer;
mod operator;
mod outages;
pub mod plan;
pub mod process;
mod read_errors;
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod real_clock;
mod record_cache;
mod replica_observer;
pub mod resp;
pub mod search;
mod steps;
pub mod store;
pub mod switch_observer;
pub mod trace;
pub mod traffic;
pub mod vote_observer;
pub mod workload;
pub mod world;
mod write_observer;
