//! Tests the guarantees of `specs/003-kvs-consistency/spec.md` against real processes that are
//! killed, suspended, partitioned and restarted. `scripts/verify-raft.sh` runs them, and
//! `testing/e2e/tests/consistency` has further scenarios.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test may stop at what it did not expect"
)]
#![allow(clippy::print_stdout, reason = "what was measured is worth reading")]

#[path = "test_consistency/basic.rs"]
mod basic;
#[path = "test_consistency/crashes.rs"]
mod crashes;
#[path = "test_consistency/eventual.rs"]
mod eventual;
#[path = "test_consistency/modes.rs"]
mod modes;
#[path = "test_consistency/writes.rs"]
mod writes;
