//! Keys of the rows that belong to the store rather than a region.
//!
//! They are stored in the `region` family under the reserved region id 0.

use bytes::{BufMut, Bytes, BytesMut};

/// The key of a store's row: `clock` (the bound above every stamp given out), `agreed-time` (what a majority last
/// agreed to), `plan` (what the
/// cluster started from), `roster` (the current members), `promise` (the one disk that may name this one in a plan), `starts` (how often the
/// directory was started) and `seen/STORE` (the last start of that store that was met).
pub fn row(name: &str) -> Bytes {
    let mut key = BytesMut::with_capacity(8 + name.len());
    key.put_u64(0);
    key.put_slice(name.as_bytes());
    key.freeze()
}

/// Where stands which snapshot a region is being filled from. It is there exactly while the region's own
/// rows are neither the old ones nor the new ones.
pub fn installing(region: rdb_types::RegionId) -> Bytes {
    row(&format!("installing/{region}"))
}

/// The marker of a snapshot that was received from the leader, until [`installing`] replaces it.
pub fn received(region: rdb_types::RegionId) -> Bytes {
    row(&format!("received/{region}"))
}
