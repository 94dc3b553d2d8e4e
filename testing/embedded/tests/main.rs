//! Tests that link the server or the storage crate, to embed a store or to open its files.
//! Black-box tests are in `testing/e2e`.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests panic on unexpected results")]
#![allow(clippy::print_stdout, reason = "tests report measurements and skipped checks")]

mod audit;
mod compat;
mod config;
mod corruption;
mod fuzz;
mod journal;
mod membership;
mod operations;
