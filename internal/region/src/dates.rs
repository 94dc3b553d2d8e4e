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
//! - Only a leader moves dates, or two stores with different leads would undo each other's work forever. An eventual replica that is
//!   cut off from it only postpones them.
//! - Moves take disk space, so they wait while clients' writes are rejected for the lack of it.

use crate::layout;
use bytes::Bytes;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::{NamespaceId, RegionId, Shift};
use std::ops::RangeInclusive;

/// The most dates that one batch moves.
const PER_BATCH: usize = 256;
/// The most bytes of records that it rewrites. The last may exceed it.
const BYTES_PER_BATCH: usize = 4 << 20;

/// The most urgent batch of index rows that need work, and its namespace. Those are the dates with a stale clock lead,
/// and the ones up to the time beside each namespace, which a split or an expiry has left behind.
///
/// # Errors
/// A read failed.
pub fn pending(
    view: &dyn View,
    home: RegionId,
    namespaces: impl IntoIterator<Item = (NamespaceId, u64)>,
    is_stale: impl Fn(Shift) -> bool,
) -> Result<Option<(NamespaceId, Vec<Bytes>)>, StorageError> {
    let parse = |row: &Bytes| {
        layout::parse_date(row)
            .ok_or_else(|| StorageError::corruption("the index of dates", "a key is too short"))
    };
    let mut runs = Vec::new();
    for (namespace, past_ms) in namespaces {
        let mut rest = layout::all_dates(home, namespace);
        while let Some((first, _)) = view.scan(Family::Expiry, &rest, false).next().transpose()? {
            let (_, of_run, at_ms) = parse(&first)?;
            let end = |through_ms| layout::dates_end(home, namespace, of_run, through_ms);
            let through_ms = if is_stale(of_run) { u64::MAX } else { past_ms };
            if at_ms <= through_ms {
                runs.push((at_ms, namespace, KeyRange::new(first, end(through_ms))));
            }
            rest.start = end(u64::MAX);
        }
    }
    let Some((_, namespace, run)) = runs.into_iter().min_by_key(|(at_ms, ..)| *at_ms) else {
        return Ok(None);
    };
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for row in view.scan(Family::Expiry, &run, false).take(threshold(PER_BATCH).max(2)) {
        let (row, _) = row?;
        bytes += view.get(Family::Data, parse(&row)?.0.as_bytes())?.map_or(0, |it| it.len());
        rows.push(row);
        if bytes >= BYTES_PER_BATCH {
            break;
        }
    }
    Ok(Some((namespace, rows)))
}

/// Whether any region has a date within a span of cluster time that a wall time has not reached. It may read the whole index.
///
/// # Errors
/// A read failed.
pub fn any_within(
    view: &dyn View,
    span: &RangeInclusive<u64>,
    wall_ms: u64,
) -> Result<bool, StorageError> {
    for row in view.scan(Family::Expiry, &KeyRange::all(), false) {
        if let Some((_, lead, at_ms)) = layout::parse_date(&row?.0)
            && span.contains(&at_ms)
            && lead.back().unsigned(at_ms) > wall_ms
        {
            return Ok(true);
        }
    }
    Ok(false)
}
