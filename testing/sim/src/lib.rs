//! Deterministic simulator for FlareDB. It runs whole stores on one thread in simulated time, and derives every
//! fault from one seed.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`world`] | one run, from setup to the final checks |
//! | [`plan`], [`crash_trigger`] | the fault schedule and targeted crashes |
//! | [`store`], [`process`], [`disk`], [`journal`], [`network`], [`clock`], [`client_network`] | a store's simulated environment |
//! | [`client`], [`workload`] | the client loop, and the workloads that it runs |
//! | [`observer`], [`eventual_observer`], [`switch_observer`], [`invariants`] | correctness checks |
//! | [`bugs`] | planted bugs that test the checks |
//! | [`placement`] | runs in which regions move and split |
//! | [`tcp`] | runs with real gRPC and the real client over simulated TCP |
//! | [`search`] | seed search and failure minimization |
//!
//! The stores run unmodified `rdb-server` code with an injected network, disk, clock and RNG.

pub mod bugs;
mod client;
pub mod client_network;
pub mod clock;
pub mod crash_trigger;
pub mod disk;
pub mod eventual_observer;
pub mod forming;
pub mod invariants;
pub mod journal;
pub mod network;
pub mod observer;
pub mod placement;
pub mod plan;
pub mod process;
pub mod search;
pub mod store;
pub mod switch_observer;
pub mod tcp;
pub mod trace;
pub mod vote_observer;
pub mod workload;
pub mod world;
