//! The commands that can run in a transaction. Each gets its arguments with the command's name first.

pub(crate) mod bits;
pub(crate) mod expiry;
pub(crate) mod hashes;
pub mod keys;
pub mod keyspace;
pub(crate) mod lcs;
pub(crate) mod lists;
mod ordered;
pub mod server;
pub(crate) mod sets;
pub(crate) mod sketches;
pub(crate) mod sort;
pub(crate) mod sorted_sets;
pub(crate) mod streams;
pub mod strings;
