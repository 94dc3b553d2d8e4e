//! The load generator of `flaredb bench` and `rdb-bench`.
//!
//! A [`Generator`] writes a set of keys and then runs a [`Workload`] on them through any number of
//! [`Caller`]s. It does not start servers or create namespaces.
//!
//! In a closed loop, each caller sends its next request when the previous one returns. This finds the
//! peak throughput, but its latencies omit the requests that a stall delays. In an open loop, requests
//! are due at a fixed rate, and latency counts from the time when each was due.

mod caller;
mod generator;
mod workload;

pub use caller::{Caller, Namespace};
pub use generator::{Generator, Load, Measurement};
pub use workload::Workload;
