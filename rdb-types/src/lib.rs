//! Domain types shared by all FlareDB crates: ids, timestamps, records, namespaces, digests and
//! tokens.
//!
//! This crate does no I/O and does not depend on the wire protocol. Time and randomness are passed
//! in as arguments.

pub mod collection;
pub mod counter;
pub mod deadlines;
pub mod digest;
pub mod element;
pub mod expiry;
pub mod grant;
pub mod group;
pub mod ids;
pub mod key;
pub mod key_set;
pub mod keyspace;
pub mod listing;
pub mod merge;
pub mod namespace;
pub mod reason;
pub mod record;
pub mod request_id;
pub mod session;
pub mod sharding;
pub mod shift;
pub mod sketch;
pub mod skipped;
pub mod timestamp;
pub mod vector;
pub mod watch_token;

pub use digest::Digest;
pub use expiry::{Deadline, Expiry};
pub use grant::{Grant, Keys, Level};
pub use ids::{Epoch, NamespaceId, RegionId, StoreId};
pub use key::GlobalKey;
pub use namespace::{Atomics, Durability, Mode, NameError, NamespaceName, Policies, Reads};
pub use reason::Reason;
pub use record::Record;
pub use request_id::RequestId;
pub use session::{ClusterTag, SessionToken};
pub use sharding::{ShardSet, Sharding};
pub use shift::Shift;
pub use skipped::Skipped;
pub use timestamp::{HybridClock, Timestamp};
pub use vector::{Dot, VersionVector};
pub use watch_token::{WatchCursor, WatchToken};
