//! Shared support for the integration tests, `rdb-chaos` and `rdb-bench`.
//!
//! | Module | Provides |
//! |---|---|
//! | [`cluster`], [`node`] | a cluster of server processes, and one such process |
//! | [`mesh`], [`proxy`] | TCP proxies that delay or partition traffic between stores |
//! | [`security`] | certificates and a root token |
//! | [`fuzz`] | mutated input for decoders |
//! | [`corrupt`] | a bit flip in a store's SST files |
//! | [`workload`] | clients that record their calls for `rdb-check` |
//! | [`mock`] | a mock store for client and CLI tests |
//! | [`http`], [`metrics`] | an HTTP client and a parser for `/metrics` |
//! | [`ports`], [`wait`], [`rng`], [`process`] | port allocation, polling, a seeded RNG, process utilities |
//!
//! This crate does not depend on `rdb-server`, so it can run any version of the server.

pub mod cluster;
pub mod corrupt;
pub mod fuzz;
pub mod http;
pub mod mesh;
pub mod metrics;
pub mod mock;
pub mod node;
pub mod process;
pub mod proxy;
pub mod security;
pub mod workload;

pub use rdb_workload::{Error, ports, rng, wait};
