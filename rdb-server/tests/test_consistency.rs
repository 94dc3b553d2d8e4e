//! Tests the guarantees of `specs/003-kvs-consistency/spec.md` against real processes that are
//! killed, suspended, partitioned and restarted.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test may stop at what it did not expect"
)]
#![allow(clippy::print_stdout, reason = "what was measured is worth reading")]

#[path = "test_consistency/anti_entropy.rs"]
mod anti_entropy;
#[path = "test_consistency/atomics.rs"]
mod atomics;
#[path = "test_consistency/basic.rs"]
mod basic;
#[path = "test_consistency/clocks.rs"]
mod clocks;
#[path = "test_consistency/conflicts.rs"]
mod conflicts;
#[path = "test_consistency/corruption.rs"]
mod corruption;
#[path = "test_consistency/crashes.rs"]
mod crashes;
#[path = "test_consistency/deletion.rs"]
mod deletion;
#[path = "test_consistency/eventual.rs"]
mod eventual;
#[path = "test_consistency/identity.rs"]
mod identity;
#[path = "test_consistency/journal.rs"]
mod journal;
#[path = "test_consistency/modes.rs"]
mod modes;
#[path = "test_consistency/partitions.rs"]
mod partitions;
#[path = "test_consistency/pauses.rs"]
mod pauses;
#[path = "test_consistency/policies.rs"]
mod policies;
#[path = "test_consistency/replicas.rs"]
mod replicas;
#[path = "test_consistency/sessions.rs"]
mod sessions;
#[path = "test_consistency/stale_directories.rs"]
mod stale_directories;
mod support;
#[path = "test_consistency/switches.rs"]
mod switches;
#[path = "test_consistency/watch.rs"]
mod watch;
#[path = "test_consistency/writes.rs"]
mod writes;
