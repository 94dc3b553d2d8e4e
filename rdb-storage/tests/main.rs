//! Tests the storage crate through its public interface. Unlike the unit tests, these run with production chunk and cache sizes.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests panic on unexpected results")]
#![allow(clippy::print_stdout, reason = "tests report measurements and skipped checks")]

mod committer;
mod conformance;
mod datadir;
mod full_disk;
mod power_loss;
mod process_exit;
mod recovery;
