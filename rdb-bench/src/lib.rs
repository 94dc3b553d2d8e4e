//! Benchmarks FlareDB against etcd and Redis, and reports ratios measured within one run.
//!
//! | Module | Provides |
//! |---|---|
//! | [`plan`] | the parameters of a run |
//! | [`target`] | the interface to a database, implemented by [`flaredb`], [`etcd`] and [`redis`] |
//! | [`run`] | the load generator |
//! | [`convergence`], [`failover`], [`switching`] | replication delay, failover time, mode switch pauses |
//! | [`churn`] | disk use, idle CPU and read latency after data is removed |
//! | [`backup`] | the cost of a backup and a restore |
//! | [`summary`], [`report`] | statistics, the table and the JSON file |
//!
//! A slow result is not a failure. Absolute numbers vary between runs, especially on shared machines,
//! so targets are measured alternately and compared within each round.
//!
//! The load is a closed loop: each caller waits for a response before it sends the next request. This
//! finds the peak throughput for a number of callers. Latencies omit the queueing that an open loop
//! would see during a stall.

pub mod backup;
pub mod churn;
pub mod convergence;
pub mod etcd;
pub mod failover;
pub mod flaredb;
pub mod plan;
pub mod redis;
pub mod report;
pub mod run;
pub mod summary;
pub mod switching;
pub mod target;

/// The node indexes of every benchmarked cluster.
const NODES: [usize; 3] = [0, 1, 2];
