//! Helpers for tests that run real `rdb-server` processes, built on `rdb-testkit`.
//!
//! Invariant: everything that a test starts is cleaned up, however the test ends.

#![allow(dead_code, unused_imports, reason = "every test binary uses its own part of this")]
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

pub(crate) mod calls;
pub(crate) mod cluster;
pub(crate) mod load;
pub(crate) mod process;
pub(crate) mod resp;
pub(crate) mod small_disk;
pub(crate) mod tool;
pub(crate) mod wait;

pub(crate) use rdb_testkit::http;
