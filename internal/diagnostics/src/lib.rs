//! What a store records about itself for the people who operate it.
//!
//! | Module | Contents |
//! |---|---|
//! | [`events`] | the cluster's event log |
//! | [`history`] | the last hour of request rates, latency, CPU and memory |
//! | [`timeline`] | where a request's time goes |
//! | [`slow_log`], [`subject`] | the latest slow requests |
//! | [`usage`] | recent operations, for the dry run of a switch |
//!
//! Invariant: nothing here can reach a replica or change stored data.

pub mod events;
pub mod history;
pub mod slow_log;
pub mod subject;
pub mod timeline;
pub mod usage;
