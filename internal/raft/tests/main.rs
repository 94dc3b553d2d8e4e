//! Tests the Raft layer and its transport through their public interfaces.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests panic on unexpected results")]
#![allow(clippy::print_stdout, reason = "tests report measurements and skipped checks")]

mod raft_suite;
mod transport;
