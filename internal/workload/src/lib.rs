//! What `flaredb demo` shares with the tests: clients that record their calls for `rdb-check`, and their helpers.
//!
//! What only tests need belongs in `rdb-testkit`, which no shipped program links.

pub mod ports;
pub mod rng;
mod switch;
pub mod wait;
pub mod workload;

pub use switch::switch;

use std::fmt::Display;
use std::path::Path;
use std::process::{Command, Stdio};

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

/// A command with empty stdin and without inherited `FLAREDB_*` variables.
pub fn clean(program: &Path) -> Command {
    let mut command = Command::new(program);
    let configured =
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("FLAREDB_"));
    for (name, _) in configured {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}
