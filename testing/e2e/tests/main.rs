//! Black-box tests of the programs and the client library.
//!
//! Invariant: this binary links neither the server nor RocksDB, so a change to them does not rebuild it.
//! Tests that need their code are in `testing/embedded`.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests panic on unexpected results")]
#![allow(clippy::print_stdout, reason = "tests report measurements and skipped checks")]

mod bad_input;
mod bench;
mod bootstrap;
mod cli;
mod client;
mod consistency;
mod console;
mod disk_faults;
mod full_disk;
mod http;
mod like_redis;
mod network;
mod operations;
mod placement;
mod quickstart;
mod rebuild;
mod redis;
mod redis_clients;
mod security;
mod txn;
