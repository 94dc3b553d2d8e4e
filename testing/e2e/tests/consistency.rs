//! Tests the consistency guarantees on stores that are killed, suspended, partitioned and restarted.
//! `rdb-server/tests/test_consistency.rs` has the basic scenarios.

mod anti_entropy;
mod atomics;
mod clocks;
mod conflicts;
mod deletion;
mod identity;
mod partitions;
mod pauses;
mod policies;
mod replicas;
mod sessions;
mod stale_directories;
mod switches;
mod watch;
