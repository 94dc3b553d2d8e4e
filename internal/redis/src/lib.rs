//! Redis commands as functions on a snapshot. This crate has no sockets, no tasks and no store.
//!
//! A data command runs on a [`db::Db`]: a [`storage::Storage`] snapshot, plus the writes made so far. The caller commits
//! those writes if nothing that was read has changed. `docs/redis.md` lists the commands.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`parse`], [`reply`], [`output`] | requests and replies in RESP2 and RESP3 |
//! | [`table`] | each command's arity, keys and handler |
//! | [`args`], [`glob`] | arguments and patterns |
//! | [`commands`] | the data commands |
//! | [`script`], [`script_cache`] | Lua |
//! | [`storage`], [`db`] | the traits that a store implements, and the state of a running transaction |
//! | [`memory`] | those traits over a map, for tests |

pub mod args;
pub mod commands;
pub mod db;
pub mod glob;
pub mod memory;
pub mod output;
pub mod parse;
pub mod reply;
pub mod script;
pub mod script_cache;
pub mod storage;
pub mod table;
