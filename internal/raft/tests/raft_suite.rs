//! Tests the Raft layer in isolation, using a test state machine: log conformance, crash recovery
//! and replication under partitions.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::type_complexity,
    reason = "a test may stop at what it did not expect"
)]

mod cluster;
mod cluster_tests;
mod log_tests;
mod machine;
mod rocks;
