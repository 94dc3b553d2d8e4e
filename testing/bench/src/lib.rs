//! Benchmarks FlareDB against etcd, Kvrocks and Valkey, and reports ratios measured within one run.
//!
//! | Module | Provides |
//! |---|---|
//! | [`suite`] | the default run and its sections |
//! | [`eventual`], [`failover`], [`switching`] | eventual writes and their delay, failover time, mode switch pauses |
//! | [`redis_failover`] | lost writes and pauses of Sentinel and Cluster clients, beside Valkey |
//! | [`archive`] | the cost, lag and size of a continuous backup, and its restore |
//! | [`sites`] | latency in three distant zones and a change of the preferred one, beside Valkey |
//! | [`churn`] | disk use, idle CPU and read latency after data is removed |
//! | [`backup`] | the cost of a backup and a restore |
//! | [`import`] | the rate of an import from Valkey |
//! | [`memory`] | peak memory under a budget, and the time to restart |
//! | [`soak`] | memory, disk use, open files and latency during a long run |
//! | [`scale`] | each store's work as a cluster grows, idle replicas, splits and moves |
//! | [`console`] | load times of the web console |
//! | `flaredb`, [`etcd`], `valkey` | the servers and their clients |
//! | `target`, `resp` | load from `rdb-load`, and from `valkey-benchmark` |
//! | `record`, `host`, `cost` | samples, with the CPU time and disk writes of the servers; the time and memory of a command |
//! | `summary`, `floor`, `report`, `plot` | medians and ratios, targets, the table and the JSON file, the SVG plots |
//!
//! A slow result is not a failure. Absolute numbers vary between runs, especially on shared machines,
//! so systems are measured alternately and compared within each round.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

pub mod archive;
pub mod backup;
pub mod churn;
pub mod console;
mod convergence;
mod cost;
pub mod etcd;
pub mod eventual;
pub mod failover;
mod flaredb;
mod floor;
mod host;
pub mod import;
pub mod load;
pub mod memory;
mod plot;
mod record;
pub mod redis_failover;
mod report;
mod resp;
pub mod scale;
pub mod sites;
pub mod soak;
pub mod suite;
mod summary;
pub mod switching;
mod target;
pub mod upgrade;
mod valkey;

/// The node indexes of every replicated cluster.
const NODES: [usize; 3] = [0, 1, 2];
