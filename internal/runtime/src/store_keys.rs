//! Keys of the rows that belong to the store rather than a region.
//!
//! They are stored in the `region` family under the reserved region id 0.

use bytes::{BufMut, Bytes, BytesMut};

/// The key of a store-level row.
///
/// - `clock`: the upper bound on issued timestamps.
/// - `agreed-time`: the time that a majority last agreed to.
/// - `plan`: the cluster's bootstrap config.
/// - `roster`: the current members.
/// - `promise`: the only disk that may name this one in a bootstrap config.
/// - `starts`: the data directory's incarnation, which counts its starts.
/// - `forwarded/NAMESPACE`: the upper bound on the request ids of eventual writes that went to other stores.
/// - `forwarded-ahead/NAMESPACE`: a tighter bound on those that came from a fast clock.
/// - `forwarded-to/NAMESPACE`: the replica that was last sent such a write with an id that has no time.
/// - `seen/STORE`: the last incarnation seen of that store.
pub fn row(name: &str) -> Bytes {
    let mut key = BytesMut::with_capacity(8 + name.len());
    key.put_u64(0);
    key.put_slice(name.as_bytes());
    key.freeze()
}

/// The marker that names the snapshot being installed in a region. It exists exactly while the region's rows are
/// neither the old nor the new ones.
pub fn installing(region: rdb_types::RegionId) -> Bytes {
    row(&format!("installing/{region}"))
}

/// The marker of a snapshot that was received from the leader, until [`installing`] replaces it.
pub fn received(region: rdb_types::RegionId) -> Bytes {
    row(&format!("received/{region}"))
}
