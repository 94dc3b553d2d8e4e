//! Tests the transport over TCP (ordering, timeouts, connection failures, invalid callers and
//! input, limits) and its fault injection wrapper.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test and its helpers may stop at what they did not expect"
)]

mod abuse;
mod breaks;
mod calls;
mod faults;
mod harness;
