//! Redis commands as functions on a snapshot. This crate has no sockets, no tasks and no store.
//!
//! A data command runs on a [`db::Db`]: a [`storage::Storage`] snapshot, plus the writes made so far. The caller commits
//! those writes if nothing that was read has changed. `docs/reference/redis-commands.md` lists the commands.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`parse`], [`reply`], [`output`] | requests and replies in RESP2 and RESP3 |
//! | [`packed`] | replies between stores |
//! | [`command`], [`table`] | each command's arity, keys and handler |
//! | [`acl`] | the rules of a user, and the categories and key flags of commands |
//! | [`args`], [`float`], [`glob`] | arguments, numbers and patterns |
//! | [`commands`] | the data commands |
//! | [`pubsub`] | publishing, and the encoding of messages |
//! | [`script`], [`script_cache`] | Lua |
//! | [`db`], [`changes`] | a running transaction, and its reads and writes |
//! | [`monitoring`] | hits, misses and tracked reads, and the text for `MONITOR` |
//! | [`notices`] | the keyspace events of each command |
//! | [`collection`], [`members`], [`fields`] | the headers and rows of collections |
//! | [`elements`] | the contents of collections, for export, import and viewers |
//! | [`dump`] | Redis's serialization format, for RDB files, `DUMP` and `RESTORE` |
//! | [`storage`] | the traits that a store implements |
//! | [`memory`] | those traits over a map, for tests and for checking libraries |

pub mod acl;
pub mod args;
pub mod changes;
mod collection;
pub mod command;
pub mod commands;
pub mod cursors;
pub mod db;
pub mod dump;
pub mod elements;
mod fields;
pub mod float;
pub mod glob;
mod long_double;
mod members;
pub mod memory;
pub mod monitoring;
pub mod notices;
mod now;
pub mod output;
pub mod packed;
pub mod parse;
pub mod pubsub;
pub mod reply;
pub mod script;
pub mod script_cache;
pub mod storage;
pub mod table;

pub use now::Now;

#[cfg(test)]
mod tests;
