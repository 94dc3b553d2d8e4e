//! Finds the deadlines that must follow a corrected clock.
//!
//! A date such as that of `EXPIREAT` is stored in cluster time, like a lifetime. After a correction it would be off by the
//! step, so the region's leader [moves](rdb_types::Deadline::moved) it with a write. An index lists the dates by the clock lead
//! that converted them, and then by time. The work is therefore whatever that index has under another lead: it needs no
//! state, survives restarts and splits, and includes late writes. The most urgent dates come first.
//!
//! # Invariants
//!
//! - The index only proposes keys. The record decides whether it moves, so replicas with different leftover rows agree.
//! - Only a leader moves dates. Two stores with different leads would otherwise undo each other's work forever.

use crate::layout;
use bytes::Bytes;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::{NamespaceId, RegionId, Shift};

/// The most dates that one batch moves.
const PER_BATCH: usize = 256;

/// Some index rows of a namespace that need work: the dates that do not have `lead`, if that is given, and those up to
/// `past_ms`, which a split or an expiry has left behind.
///
/// # Errors
/// A read failed.
pub fn pending(
    view: &dyn View,
    (home, namespace): (RegionId, NamespaceId),
    lead: Option<Shift>,
    past_ms: u64,
) -> Result<Vec<Bytes>, StorageError> {
    let (mut rest, mut rows) = (layout::all_dates(home, namespace), Vec::new());
    while let Some((first, _)) = view.scan(Family::Expiry, &rest, false).next().transpose()? {
        let (_, of_rows) = layout::parse_date(&first)
            .ok_or_else(|| StorageError::corruption("the index of dates", "a key is too short"))?;
        let end = |through_ms| layout::dates_end(home, namespace, of_rows, through_ms);
        let is_stale = lead.is_some_and(|lead| lead != of_rows);
        let range = KeyRange::new(first, end(if is_stale { u64::MAX } else { past_ms }));
        if !range.is_empty() {
            let left = threshold(PER_BATCH).max(2) - rows.len();
            for row in view.scan(Family::Expiry, &range, false).take(left) {
                rows.push(row?.0);
            }
        }
        rest.start = end(u64::MAX);
    }
    Ok(rows)
}
