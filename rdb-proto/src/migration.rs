//! The lease and the description of a recorded migration.

use crate::migrations::Migration;
use crate::migrations::migration::State;

impl Migration {
    /// A migration counts as running for this long after each renewal.
    pub const LEASE_MS: u64 = 8000;
    /// The most ids of one server.
    pub const MAX_SERVER_IDS: usize = 64;

    /// Whether it holds its lease. A clock that steps back ends the lease too.
    pub fn is_running(&self, now_ms: u64) -> bool {
        self.state() == State::Running && self.renewed_at_ms.abs_diff(now_ms) < Migration::LEASE_MS
    }

    /// For example, "`import --follow` from redis://cache:6379/0 to namespace default".
    pub fn describe(&self) -> String {
        let namespace = match self.namespace.as_str() {
            "" => "another namespace".to_owned(),
            name => format!("namespace {name}"),
        };
        let (server, flag) = (&self.server, if self.follows { " --follow" } else { "" });
        match self.is_export {
            true => format!("`export{flag}` from {namespace} to {server}"),
            false => format!("`import{flag}` from {server} to {namespace}"),
        }
    }
}
