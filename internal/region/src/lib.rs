//! One region's state machine in both consistency modes, and the decisions about all regions. This crate does no
//! networking. Start at [`machine`].
//!
//! # Layers
//!
//! A module uses only its own layer and those below it.
//!
//! | Layer | Module | Contents |
//! |---|---|---|
//! | cluster decisions | [`placement`] | the allocator: which stores shall hold each region |
//! | | `legacy` | the log entries that only earlier releases proposed |
//! | | [`member_steps`] | the next step of a join, a removal or a change of role |
//! | | [`leaders`] | the target of a leadership transfer |
//! | | [`modes`] | a mode switch across regions |
//! | | [`recovery`] | rebuilding the regions after a permanent loss of quorum |
//! | a region's writers | [`machine`], [`install`] | the state machine that Raft drives, and its snapshots |
//! | | [`apply`] | the pure function from state and log entry to write batch and response |
//! | | [`eventual::applier`] | accepting, merging and garbage-collecting eventual writes |
//! | a region's state | [`cell`] | what the writers publish to readers |
//! | | [`history`], [`change`] | recent changes, for watches |
//! | | [`switching`], [`sharding`] | the rules of a mode switch and of a split |
//! | | [`session`] | what a read with a session token must wait for |
//! | | [`row_index`] | in-memory indexes of the rows of collections |
//! | | [`deferred`] | the rows of large writes, until they are in place |
//! | | [`live_records`], [`archive`] | the records of a backup, and the changed rows of a continuous one |
//! | | [`rewrites`] | how many large values one batch stores again |
//! | | [`eviction`] | which keys a cache removes |
//! | | [`scrub`], [`audit`] | reading all rows to find corruption, and rows that contradict each other |
//! | | [`replicas`], [`owned`] | which regions one store holds, and which rows each owns |
//! | | [`state`], the rest of [`eventual`] | a region's replicated and local metadata |
//! | cluster tables | [`meta`] | namespaces, stores, tokens and the map of regions |
//! | rows | [`layout`], [`request_ids`], [`members`] | keys and encodings |
//!
//! The tables are below a region's state because the meta region replicates them. They know nothing of that state, and
//! no region's state depends on the allocator.
//!
//! # Invariants
//!
//! - The applied index, the digest, the modes and the request-id table change in the same atomic batch as the data
//!   that they describe.
//! - Apply is deterministic. It uses no clock, RNG or hash-map order: the entry holds all of its inputs.

pub mod apply;
pub mod archive;
pub mod audit;
mod cell;
pub mod change;
pub mod checkpoint;
pub mod dates;
pub mod deferred;
mod dropping;
pub mod eventual;
pub mod eviction;
pub mod expiring;
pub mod history;
mod install;
pub mod inventory;
pub mod layout;
pub mod leaders;
mod legacy;
pub mod live_records;
pub mod machine;
pub mod member_steps;
pub mod members;
pub mod meta;
pub mod modes;
mod notices;
pub mod owned;
pub mod placement;
pub mod quarantine;
pub mod recovery;
pub mod removals;
pub mod replicas;
pub mod request_ids;
pub mod rewrites;
pub mod row_index;
pub mod scrub;
pub mod session;
pub mod sharding;
pub mod state;
pub mod sweep;
pub mod switching;
pub mod txn;

pub use machine::RegionMachine;
pub use state::{NamespaceState, RegionState, Summary};
