//! The workloads that [`crate::client`] runs, and their histories.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`strong`] | registers and write-once keys in strong namespaces |
//! | [`bank`] | transfers in transactions |
//! | [`commands`] | every Redis command, on shared keys and under any policies |
//! | [`listings`] | Redis jobs that list keys, and `FLUSHDB` |
//! | [`merging`] | Redis commands that merge in eventual namespaces |
//! | [`eventual`] | sessions in eventual namespaces |
//! | [`switched`] | a namespace that switches modes |
//! | [`library`] | the operations of [`strong`], through `rdb-client` |
//! | [`keys`], [`watches`] | write-once and expiring keys in any mode, and watches of them |
//! | [`bounded`] | Redis reads of those keys within `max_staleness` |
//! | [`waiters`] | blocked Redis clients |
//! | [`caches`] | a namespace that evicts |
//! | [`feeds`] | keyspace notifications and client-side caching |
//! | [`fields`] | the expiry of a hash's fields in both modes |
//! | [`sketches`] | HyperLogLog in both modes |
//! | [`chain`], [`restores`], [`archive`] | backups, restores, exports and archives |
//! | [`ledger`], [`registers`] | the history of strong clients |
//! | [`requests`], [`jobs`] | calls, keys and values |
//! | [`audit`] | the calls of the final checks |
//!
//! To add a workload, add a file with a [`Profile`](crate::client::Profile) and an implementation of
//! [`Workload`](crate::client::Workload), and start its clients in `World::spawn_clients`. [`bank`] is the shortest
//! example.

pub(crate) mod archive;
pub(crate) mod audit;
pub(crate) mod bank;
pub(crate) mod bounded;
pub(crate) mod caches;
pub(crate) mod chain;
pub(crate) mod commands;
pub mod eventual;
pub(crate) mod feeds;
pub(crate) mod fields;
pub(crate) mod jobs;
pub(crate) mod keys;
pub mod ledger;
pub(crate) mod library;
pub(crate) mod listings;
pub mod merging;
pub(crate) mod registers;
pub(crate) mod requests;
pub(crate) mod restores;
pub(crate) mod sketches;
pub(crate) mod strong;
pub mod switched;
pub(crate) mod waiters;
pub(crate) mod watches;
