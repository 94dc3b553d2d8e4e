//! The Rust client for FlareDB. One [`Client`] serves a whole cluster and is cheap to clone.
//!
//! It selects endpoints, retries within a deadline and batches concurrent operations.
//!
//! ```no_run
//! # async fn example() -> Result<(), rdb_client::ClientError> {
//! use rdb_client::{Client, ClientOptions, PutOptions, ReadOptions};
//! let client = Client::new(ClientOptions::new(["127.0.0.1:50051", "127.0.0.1:50052"]))?;
//! client.put("default", "greeting", "hello", PutOptions::default()).await?;
//! let answer = client.get("default", "greeting", ReadOptions::default()).await?;
//! assert!(answer.found);
//! # Ok(()) }
//! ```
//!
//! Options have a builder method for each field, as in `PutOptions::default().with_ttl(ttl)`. Tell errors apart by
//! [`ClientError::reason`]. Options, errors and enums can gain fields and variants in any release.
//!
//! # Guarantees
//!
//! 1. A call returns by its deadline. Each attempt sends the remaining time to the store.
//! 2. A write of unknown outcome is retried only with the request id of its first attempt.
//! 3. [`Outcome::NotApplied`] means that no attempt was applied.
//! 4. An eventual write that may have been applied is retried only at the same store.
//! 5. Every queue is bounded, and a cancelled call leaks nothing.
//! 6. A client uses one cluster: the first that responds, or the one given to [`Client::pin_cluster`].
//!
//! To read the source, start at [`Client`], then `kv` (single-key operations), `call` (the retry loop), `retry` (the
//! pure retry policy), `endpoints` (routing) and `batch` (the shared stream).

mod address;
mod archive_lag;
mod backup;
mod batch;
mod cache;
mod call;
mod client;
mod cluster_id;
mod collections;
mod conflicts;
mod credentials;
mod diagnostics;
mod dial;
mod discovery;
mod discovery_schedule;
mod endpoints;
mod error;
mod events;
mod failure;
mod fallback;
mod kv;
mod lock;
mod members;
mod migrations;
mod namespaces;
mod node;
mod options;
mod placement;
mod policies;
mod retry;
mod scan;
mod scrub;
mod session;
mod slow_log;
mod switching;
mod tokens;
mod txn;
mod watch;

pub use backup::{BackupBlocks, PointParts};
pub use client::Client;
pub use collections::{ExportPages, PageOptions};
pub use conflicts::{ConflictSelection, Conflicts, Resolved};
pub use credentials::Credentials;
pub use dial::{Dial, Io, Tcp};
pub use error::{ClientError, Outcome};
pub use lock::{Lock, LockOptions};
pub use options::{
    Change, ClientOptions, Consistency, PutOptions, ReadOptions, RetryPolicy, ScanOptions,
    WatchOptions, WriteOptions,
};
pub use policies::{NamespaceOptions, PolicyChange};
/// The protobuf request and response types.
pub use rdb_proto as proto;
pub use rdb_proto::kv::{
    Compare, CompareAndSwapResponse, DeleteResponse, GetResponse, KeyValue, PutResponse, Receipt,
    TxnOp, TxnRequest, TxnResponse, TxnResult, WatchResponse, watch_response::Event as WatchEvent,
};
pub use rdb_types::{Atomics, Durability, Mode, Reads, Reason, Sharding};
pub use scan::Scanner;
pub use switching::ModeChanges;
