//! Simulations of whole clusters, and model checking of the mode switch.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests panic on unexpected results")]
#![allow(clippy::print_stdout, reason = "tests report measurements and skipped checks")]

mod normal_build;
mod runs;
mod slow_disk;
mod slow_network;
mod stories;
mod switch_model;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
