//! Helpers for tests that run real `rdb-server` processes, built on `rdb-testkit`.
//!
//! Invariant: everything that a test starts is cleaned up, however the test ends.

#![allow(missing_docs, reason = "only tests use these items, and most wrap a documented one")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test and its helpers may stop at what they did not expect"
)]
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test says what it measured, and one that fails shows the logs of its stores"
)]

pub mod calls;
pub mod cluster;
pub mod eventual;
pub mod faulty_disk;
pub mod load;
pub mod modes;
pub mod namespaces;
pub mod process;
pub mod resp;
pub mod small_disk;
pub mod tool;
pub mod wait;

pub use rdb_testkit::http;
use std::path::Path;

/// The root of the source tree.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}
