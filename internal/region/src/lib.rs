//! One region's state machine, in both consistency modes. This crate does no networking.
//!
//! | Module | Contents |
//! |---|---|
//! | [`machine`] | the state machine that Raft drives; start here |
//! | [`apply`] | the pure function from state and log entry to write batch and response |
//! | [`state`], [`layout`] | a region's metadata, and the keys of its rows |
//! | [`eventual`] | accepting, merging and garbage-collecting eventual writes |
//! | [`switching`], [`modes`] | a mode switch within one region, and across regions |
//! | [`member_steps`] | the next step of a join, a removal or a change of role |
//! | [`meta`] | the meta region's tables of namespaces and stores |
//! | [`placement`], [`replicas`] | which stores shall hold each region, and which regions one store holds |
//! | [`history`], [`change`] | recent changes, for watches |
//! | [`session`] | what a read with a session token must wait for |
//! | [`scrub`] | reading all rows to find corruption |
//!
//! # Invariants
//!
//! - The applied index, the digest, the modes and the request-id table change in the same atomic batch as the data
//!   that they describe.
//! - Apply is deterministic. It uses no clock, RNG or hash-map order: the entry holds all of its inputs.

pub mod apply;
mod cell;
pub mod change;
pub mod checkpoint;
mod dropping;
pub mod eventual;
pub mod expiring;
pub mod history;
mod install;
pub mod layout;
pub mod machine;
pub mod member_steps;
pub mod members;
pub mod meta;
pub mod modes;
pub mod owned;
pub mod placement;
pub mod quarantine;
pub mod recovery;
pub mod removals;
pub mod replicas;
pub mod request_ids;
pub mod scrub;
pub mod session;
pub mod sharding;
pub mod state;
pub mod sweep;
pub mod switching;
pub mod txn;

pub use machine::RegionMachine;
pub use state::{NamespaceState, RegionState, Summary};
