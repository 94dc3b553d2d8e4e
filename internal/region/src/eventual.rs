//! Decision logic for eventual namespaces: every replica accepts writes, and the newest timestamp wins.
//!
//! - [`applier`] accepts, merges, expires and garbage-collects writes.
//! - [`state`], [`conflicts`], [`listing`], [`live_keys`] and [`checkpoints`] hold and read a replica's per-namespace state.
//!   [`crate::layout::eventual`] defines its keys.
//! - [`reports`] evaluates the version vectors of the other replicas, and [`unreplicated`] the age of what they lack.
//! - [`outbox`], [`window`] and [`shares`] decide what to send to each replica. [`tail`] keeps the newest entries in
//!   memory for that.
//!
//! All of it is pure: it reads rows through a view, takes times as arguments and returns a batch.
//! `rdb_server::peer::eventual` does the I/O. Only [`rdb_types::merge`] decides which of two records wins.
//!
//! # Invariants
//!
//! For each namespace in each region:
//!
//! - The store that accepts a write assigns its timestamp and sequence number. Neither ever changes.
//! - A replica applies each origin's writes in sequence, without gaps. Its vector records the last one.
//! - The vector, digest, records and origin logs change in one atomic batch.
//! - No entry, vector or range leaves a store before it is synced.

pub mod applier;
pub mod checkpoints;
pub mod conflicts;
pub mod listing;
pub mod live_keys;
pub mod outbox;
pub mod reports;
pub mod shares;
pub mod state;
pub mod tail;
pub mod unreplicated;
pub mod window;

#[cfg(test)]
mod applier_tests;
#[cfg(test)]
mod model_tests;

pub use applier::{EventualApplier, Merged};
pub use reports::{Lag, Report, Reports};
pub use state::EventualState;
