//! Local storage for one store: ordered byte keys, atomic batches and snapshots.
//!
//! Keys and values are opaque here. Raft, consistency modes, RPC and clocks belong to higher
//! crates.
//!
//! | Module | Contents |
//! |---|---|
//! | [`family`] | column families |
//! | [`batch`] | atomic write batches |
//! | [`engine`] | the [`View`] and [`Engine`] traits |
//! | [`memory`] | an in-memory engine with fault injection, for tests and the simulator |
//! | [`rocks`] | RocksDB as an engine |
//! | [`journal`] | the production engine: RocksDB with a journal in place of its write-ahead log |
//! | [`commit_queue`], [`committer`], `commit_threads`, `commit_inline` | group commit |
//! | [`datadir`] | data directory locking and identity checks |
//! | [`io_watch`] | the waits of the disk operations in flight |
//! | [`reserve`] | free disk space and the reserve file |
//! | [`conformance`] | the test suite that every engine must pass |
//!
//! # Invariants
//!
//! - A batch becomes visible and durable atomically.
//! - Batches apply in submission order. A power loss preserves a prefix of that order, including
//!   everything before the last successful sync.
//! - A failed sync is fatal and never retried.
//! - Corruption is reported, never skipped. Recovery drops only the torn tail of the
//!   write-ahead log or journal, which was never acknowledged.

#![warn(missing_docs)]

pub mod batch;
mod commit_inline;
pub mod commit_queue;
mod commit_threads;
pub mod committer;
pub mod conformance;
pub mod datadir;
pub mod engine;
pub mod error;
pub mod family;
pub mod io_watch;
pub mod journal;
pub mod memory;
pub mod reserve;
pub mod rocks;

pub use batch::{Op, WriteBatch};
pub use commit_queue::{CommitQueue, Done, Durability, Group, Submission, WrittenGroup};
pub use committer::{CommitDriver, Committer, CommitterStats, OnFatal};
pub use datadir::{CandidateDir, DataDir, DataDirError, ReadOnlyDatabase, SideFile, StoreIdentity};
pub use engine::{Engine, EngineStats, KeyRange, Scan, View, Visitor};
pub use error::StorageError;
pub use family::Family;
pub use io_watch::IoWatch;
pub use journal::{JournalEngine, JournalMark, JournalOptions, Salvaged};
pub use memory::MemoryEngine;
pub use reserve::{Reserve, ReserveFile, Space, Unlimited};
pub use rocks::{
    MAX_OPEN_FILES, REREAD_TIMEOUT, RocksEngine, RocksOptions, Scaling, exit_immediately,
};
