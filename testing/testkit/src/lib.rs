//! Shared support for the integration tests, `rdb-chaos`, `rdb-bench` and `flaredb demo`.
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
//! This crate does not depend on `rdb-server`, so it can run any version of the server. `flaredb`
//! links it, so clients for other databases belong in `rdb-bench`.

pub mod cluster;
pub mod corrupt;
pub mod fuzz;
pub mod http;
pub mod mesh;
pub mod metrics;
pub mod mock;
pub mod node;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod rng;
pub mod security;
pub mod wait;
pub mod workload;

use std::fmt::Display;

/// Why a test or a measurement failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The system under test violated a guarantee.
    #[error("BROKEN: {0}")]
    Broken(String),
    /// The harness could not run the test.
    #[error("{0}")]
    Harness(String),
}

impl Error {
    /// A harness failure with its cause.
    pub fn because(what: impl Display, why: impl Display) -> Error {
        Error::Harness(format!("{what}: {why}"))
    }

    /// Prefixes the message with `context`.
    #[must_use]
    pub fn within(self, context: &str) -> Error {
        match self {
            Error::Broken(what) => Error::Broken(format!("{context}: {what}")),
            Error::Harness(what) => Error::Harness(format!("{context}: {what}")),
        }
    }
}

impl From<rdb_client::ClientError> for Error {
    fn from(error: rdb_client::ClientError) -> Error {
        Error::Harness(error.to_string())
    }
}
