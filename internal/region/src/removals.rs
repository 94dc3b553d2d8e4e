//! Removal markers, which record when a key or an element was removed.
//!
//! A strong delete or a swept tombstone leaves no record. While quarantined writes can still be restored, it leaves
//! a marker instead. After a namespace's first seal, so does a record written through Raft that expires in eventual
//! mode. This module defines the format; `apply/switch.rs` and the eventual writer decide when to write a marker.

use crate::layout;
use crate::state::NamespaceState;
use bytes::Bytes;
use rdb_storage::{Family, StorageError, View};
use rdb_types::{Epoch, GlobalKey, Record, RegionId, Timestamp};

/// Encodes a removal marker.
pub fn encode_marker((epoch, timestamp): (Epoch, Timestamp)) -> Bytes {
    [epoch.0.to_be_bytes(), timestamp.0.to_be_bytes()].concat().into()
}

/// Returns the latest epoch in which a key or an element may have been removed and the timestamp of the
/// removal. Returns `None` if there is no marker; [`NamespaceState::removed_in`] covers unmarked removals.
///
/// # Errors
/// Reading failed, or the row is corrupt.
pub fn removed_in(
    view: &dyn View,
    region: RegionId,
    state: &NamespaceState,
    global: &GlobalKey,
) -> Result<Option<(Epoch, Timestamp)>, StorageError> {
    if let Some(dead) = view.get(Family::Data, global.as_bytes())? {
        let dead = Record::decode(dead).map_err(|error| {
            let what = format!("a dead record of region {region}");
            StorageError::corruption(what, error.to_string())
        })?;
        // The record died no later than the period that the last seal ended, and is not swept yet.
        if !state.counts(&dead) {
            return Ok(Some((state.before_last_seal(), dead.timestamp)));
        }
    }
    let Some(marker) = view.get(Family::Expiry, &layout::removed(region, global))? else {
        return Ok(None);
    };
    let part = |range: std::ops::Range<usize>| {
        Some(u64::from_be_bytes(marker.get(range)?.try_into().ok()?))
    };
    match (part(0..8), part(8..16)) {
        (Some(epoch), Some(timestamp)) => Ok(Some((Epoch(epoch), Timestamp(timestamp)))),
        _ => Err(StorageError::corruption(
            format!("a removal marker in region {region}"),
            "it is too short",
        )),
    }
}
