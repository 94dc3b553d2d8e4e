//! The traits through which commands reach a store.

use crate::changes::Needs;
use crate::reply::Abort;
use crate::script_cache::Scripts;
use bytes::Bytes;
use rdb_types::collection::Kind;
use rdb_types::key_set::KeySet;
use rdb_types::{Expiry, Record};
use std::ops::Range;
use std::time::{Duration, Instant};

/// Reads a monotonic clock.
pub type Clock = fn() -> Instant;

/// The most bytes that a command or transaction holds in writes and replies.
pub const MAX_BYTES: usize = 64 << 20;
/// The most keys that a command or transaction reads, and the most that it writes.
pub const MAX_KEYS: usize = 1 << 18;

/// The most bytes of keys, values and rows in one log entry. A larger strong transaction uploads its rows first.
pub const MAX_COMMIT_BYTES: usize = 15 << 20;

/// Records in key order.
pub type Records<'a> = Box<dyn Iterator<Item = Result<(Bytes, Record), Abort>> + 'a>;

/// Borrows a row's subkey, its record and its value, which the record may lack. Returns whether to continue.
pub type RowVisitor<'a> = &'a mut dyn FnMut(&[u8], &Record, &[u8]) -> bool;

/// Passes rows to a visitor, until it stops or one is an error.
pub fn visit_each<E>(
    rows: impl Iterator<Item = Result<(Bytes, Record), E>>,
    visit: RowVisitor<'_>,
) -> Result<(), E> {
    for row in rows {
        let (subkey, row) = row?;
        if !visit(&subkey, &row, &row.value) {
            break;
        }
    }
    Ok(())
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// Never `Row`.
    pub kind: Kind,
    /// A string, or the encoded [`Header`](rdb_types::collection::Header) of a collection. The store sets a written
    /// header's timestamps.
    pub bytes: Bytes,
    /// A stored value has `Never` or `At`.
    pub expiry: Expiry,
}

/// A snapshot of one namespace, as one caller may see it.
pub trait Storage {
    /// Whether the namespace is strong.
    fn is_strong(&self) -> bool;
    /// Fails unless the namespace offers this level.
    fn require(&self, needs: Needs) -> Result<(), Abort>;
    /// The namespace's default time to live.
    fn default_ttl_ms(&self) -> Option<i64>;
    /// The number of recent reads of a key, under an LFU policy.
    fn read_count(&self, _key: &[u8]) -> Option<u32> {
        None
    }
    /// Checks the grant to read a key.
    fn check_read(&self, key: &[u8]) -> Result<(), Abort>;
    /// The live record of a key, if the caller may read it.
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Abort>;
    /// The live records whose keys start with `prefix`, if the caller may list them. Rows are left out.
    fn scan(&self, prefix: &[u8]) -> Result<Records<'_>, Abort>;
    /// Like [`Storage::scan`], from a key that has the prefix.
    fn scan_from(&self, prefix: &[u8], from: &Bytes) -> Result<Records<'_>, Abort> {
        let from = from.clone();
        Ok(Box::new(
            self.scan(prefix)?
                .skip_while(move |found| found.as_ref().is_ok_and(|(key, _)| *key < from)),
        ))
    }
    /// The number of keys, if the caller may list them. It may include expired ones that are about to be removed.
    fn count(&self) -> Result<u64, Abort> {
        self.scan(&[])?.map(|found| found.map(|_| 1)).sum()
    }
    /// The Unix time that decides which of a hash's fields are due.
    fn time_ms(&self, _key: &[u8]) -> u64 {
        0
    }
    /// The first live key that is at least `from`, if the caller may list all keys.
    fn seek(&self, from: &[u8]) -> Result<Option<Bytes>, Abort> {
        let mut keys = self.scan(&[])?.map(|found| found.map(|(key, _)| key));
        keys.find(|key| !key.as_ref().is_ok_and(|key| &key[..] < from)).transpose()
    }
    /// A row of a collection whose header the caller has read, even if that header hides it or it is due.
    fn row(&self, owner: &[u8], subkey: &[u8]) -> Result<Option<Record>, Abort>;
    /// Like [`Storage::row`], for a range of subkeys that is not empty. It yields subkeys.
    fn rows(&self, owner: &[u8], subkeys: &Range<Bytes>, is_reverse: bool) -> Records<'_>;
    /// Like an ascending [`Storage::rows`], for a caller that only borrows the rows.
    fn visit_rows(
        &self,
        owner: &[u8],
        subkeys: &Range<Bytes>,
        visit: RowVisitor<'_>,
    ) -> Result<(), Abort> {
        visit_each(self.rows(owner, subkeys, false), visit)
    }
    /// The subkeys of a collection's visible rows with a tag, if the store has an index of them.
    fn subkeys(&self, _owner: &[u8], _tag: u8) -> Option<KeySet> {
        None
    }
    /// Reports rows that were read only to count them, because there was no index.
    fn report_counted(&self, _owner: &[u8], _tag: u8, _rows: u64) {}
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
    /// Fails if the caller would discard a reply of this size. A script checks before it copies each value.
    fn check_reply(&self, _bytes: usize) -> Result<(), Abort> {
        Ok(())
    }
}

/// The state and settings that all connections share.
pub trait Server {
    /// Cluster time in milliseconds, in which deadlines are stored.
    fn cluster_ms(&self) -> i64;
    /// Turns wall time, which clients use, into cluster time.
    fn clock_lead(&self) -> rdb_types::Shift;
    /// A seed for the random choices of one transaction.
    fn seed(&self) -> u64;
    /// The size limit of a value, and of an element.
    fn max_value_bytes(&self) -> u64;
    /// The script cache.
    fn scripts(&self) -> &Scripts;
    /// The time limit for one run of a script.
    fn script_timeout(&self) -> Duration;

    /// The clock that measures that time.
    fn script_clock(&self) -> Clock {
        Instant::now
    }
    /// The sections of `INFO`: a title, and lines of `name:value`.
    fn info(&self) -> Vec<(&'static str, String)>;
}
