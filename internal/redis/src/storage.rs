//! The traits through which commands reach a store.

use crate::reply::Abort;
use crate::script_cache::Scripts;
use bytes::Bytes;
use rdb_types::{Expiry, Record};
use std::time::Duration;

/// The most bytes that a command or transaction holds in writes and replies.
pub const MAX_BYTES: usize = 64 << 20;
/// The most keys that a command or transaction reads, and the most that it writes.
pub const MAX_KEYS: usize = 1 << 16;

/// Records in key order.
pub type Records<'a> = Box<dyn Iterator<Item = Result<(Bytes, Record), Abort>> + 'a>;

/// A string and its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The string.
    pub bytes: Bytes,
    /// A stored value has `Never` or `At`.
    pub expiry: Expiry,
}

/// A snapshot of one namespace, as one caller may see it. Each method checks the caller's grants.
pub trait Storage {
    /// Whether the namespace is strong.
    fn is_strong(&self) -> bool;
    /// Fails unless the namespace is strong.
    fn require_strong(&self) -> Result<(), Abort>;
    /// The namespace's default time to live.
    fn default_ttl_ms(&self) -> Option<i64>;
    /// The live record of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Abort>;
    /// The live records whose keys start with `prefix`.
    fn scan(&self, prefix: &[u8]) -> Result<Records<'_>, Abort>;
    /// Checks the grant and the sizes of a write without making it. `None` is a delete.
    fn check_write(&self, key: &Bytes, value: Option<&Value>) -> Result<(), Abort>;
}

/// The memory that a running command may use.
pub trait Budget {
    /// The bytes that are reserved.
    fn reserved_bytes(&self) -> usize;
    /// Grows the reservation to at least `bytes`.
    fn reserve(&self, bytes: usize) -> Result<(), Abort>;
    /// Returns an error that makes the command start over with `bytes` reserved.
    fn demand(&self, bytes: usize) -> Abort;
}

/// The state and settings that all connections share.
pub trait Server {
    /// The clock, in Unix milliseconds.
    fn unix_ms(&self) -> i64;
    /// The size limit of a value.
    fn max_value_bytes(&self) -> u64;
    /// The script cache.
    fn scripts(&self) -> &Scripts;
    /// The time limit for one run of a script.
    fn script_timeout(&self) -> Duration;
    /// The sections of `INFO`: a title, and lines of `name:value`.
    fn info(&self) -> Vec<(&'static str, String)>;
}
