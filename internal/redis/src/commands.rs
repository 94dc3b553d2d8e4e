//! The commands that can run in a transaction. Each gets its arguments with the command's name first.

pub(crate) mod expiry;
pub(crate) mod keys;
pub mod keyspace;
pub(crate) mod server;
pub(crate) mod streams;
pub mod strings;
