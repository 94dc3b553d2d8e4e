//! Tests the checkers and the `rdb-check` command.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests panic on unexpected results")]
#![allow(clippy::print_stdout, reason = "tests report measurements and skipped checks")]

mod brute_force;
mod command;
mod histories;
mod jepsen_log;
mod outcomes;
mod planted;
mod support;
