//! Shared test support.

pub mod mock;
