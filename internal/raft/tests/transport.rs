//! Tests the transport over TCP (ordering, timeouts, connection failures, invalid callers and
//! input, limits) and its fault injection wrapper.

mod abuse;
mod breaks;
mod calls;
mod faults;
mod frames;
mod harness;
