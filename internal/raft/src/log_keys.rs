//! Key layout of the `raft_log` and `raft_state` column families.
//!
//! ```text
//! raft_log    region (8 bytes, big endian), index (8 bytes, big endian)   -> Entry
//! raft_state  region (8 bytes, big endian), name                          -> Vote or LogId
//! ```
//!
//! A region's entries are contiguous and sorted by index.

use bytes::{BufMut, Bytes, BytesMut};
use rdb_storage::KeyRange;
use rdb_types::RegionId;

/// The last vote.
pub(crate) const VOTE: &str = "vote";
/// The last entry that was purged from the front of the log.
pub(crate) const PURGED: &str = "purged";
/// The last entry that is known to be committed.
pub(crate) const COMMITTED: &str = "committed";

/// The key of an entry.
pub(crate) fn entry(region: RegionId, index: u64) -> Bytes {
    let mut key = BytesMut::with_capacity(16);
    key.put_u64(region.0);
    key.put_u64(index);
    key.freeze()
}

/// The index in an entry's key, or `None` if it is not an entry key of this region.
pub(crate) fn index_of(region: RegionId, key: &[u8]) -> Option<u64> {
    let index = key.strip_prefix(region.0.to_be_bytes().as_slice())?;
    Some(u64::from_be_bytes(index.try_into().ok()?))
}

/// The entries from `start` up to `end`, exclusive.
pub(crate) fn entries(region: RegionId, start: u64, end: u64) -> KeyRange {
    KeyRange::new(entry(region, start), entry(region, end))
}

/// The key range of all entries of a region. Index 2^64 - 1 is never used, because no entry could follow it.
pub(crate) fn all_entries(region: RegionId) -> KeyRange {
    entries(region, 0, u64::MAX)
}

/// The key of a log state record, such as the vote.
pub(crate) fn state(region: RegionId, name: &str) -> Bytes {
    let mut key = BytesMut::with_capacity(8 + name.len());
    key.put_u64(region.0);
    key.put_slice(name.as_bytes());
    key.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_keys_of_a_region_are_contiguous_and_ordered() {
        let region = RegionId(0x0102);
        assert!(entry(region, 255) < entry(region, 256));
        assert!(entry(region, u64::MAX - 1) < entry(RegionId(0x0103), 0));
        assert!(all_entries(region).contains(&entry(region, 0)));
        assert!(all_entries(region).contains(&entry(region, u64::MAX - 1)));
        assert!(!all_entries(region).contains(&entry(RegionId(0x0101), u64::MAX)));
        assert!(!all_entries(region).contains(&entry(RegionId(0x0103), 0)));
    }

    #[test]
    fn an_index_is_read_back_only_from_a_key_of_the_region() {
        let region = RegionId(7);
        assert_eq!(index_of(region, &entry(region, 42)), Some(42));
        assert_eq!(index_of(RegionId(8), &entry(region, 42)), None);
        assert_eq!(index_of(region, &state(region, VOTE)), None);
    }
}
