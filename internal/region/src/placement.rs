//! Decides which stores shall hold each region. No I/O.
//!
//! [`allocator`] reads the [map](crate::meta::map) and chooses the commands that [change](crate::meta::placement) it.
//! `docs/internals/placement.md` has the design.

pub mod allocator;

pub use crate::layout::{descriptor, home};
pub use crate::meta::map::{ALL, MAX_VOTERS_OF_ALL, Role, member, members, own_region, voters};
pub use crate::meta::spread;

#[cfg(test)]
mod tests;
