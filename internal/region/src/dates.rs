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
//! - Only a leader makes dates earlier, or two stores with different leads would undo each other's work forever. An eventual replica
//!   postpones those that are due, and all of them while it is cut off from the leader.
//! - A date does not pass with too small a clock lead: whoever advances the time first postpones the dates that are [`Due`]. This keeps
//!   the keys whose old deadline has come while the stores were stopped, or sooner than the background work.
//! - Moves take disk space, so they wait while clients' writes are rejected for the lack of it. Those that are due stop only on a full disk.

use crate::layout;
use bytes::Bytes;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::{Deadline, GlobalKey, NamespaceId, RegionId, Shift};

/// The most dates that one batch moves.
const PER_BATCH: usize = 256;
/// The most bytes of records that it rewrites. The last may exceed it.
const BYTES_PER_BATCH: usize = 4 << 20;
/// How far ahead of the time dates have been postponed, at least. The index is searched once in that time.
const DUE_WITHIN_MS: u64 = 1000;

/// The dates that are about to pass, or whose time has come unnoticed, although the clocks have been set back since they were given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// They have a smaller clock lead than this one.
    pub lead: Shift,
    /// Their span of cluster time. It continues the last one, so that dates which cannot move are not tried forever.
    after_ms: u64,
    through_ms: u64,
}

impl Due {
    /// The dates to postpone before the time reaches `now_ms`, given that those of `self` have been. Without a clock lead there are none.
    pub fn next(self, lead: Shift, now_ms: u64) -> Option<Due> {
        let after_ms = if lead == self.lead { self.through_ms } else { 0 };
        let through_ms = now_ms + 2 * DUE_WITHIN_MS;
        (lead.0 > 0 && now_ms + DUE_WITHIN_MS > after_ms).then_some(Due {
            lead,
            after_ms,
            through_ms,
        })
    }

    /// Whether a reader may use the time `now_ms`, given that the dates of `self` have been postponed.
    pub fn covers(self, lead: Shift, now_ms: u64) -> bool {
        lead.0 <= 0 || (lead == self.lead && now_ms + DUE_WITHIN_MS / 2 < self.through_ms)
    }

    /// Whether the index row of a date that has just arrived is among these, and has not passed by the corrected clock.
    pub fn includes(self, row: &Bytes, now_ms: u64, advanced_ms: u64) -> bool {
        layout::parse_date(row).is_some_and(|(_, of, at_ms)| {
            let date = Deadline { at_ms, date_lead: Some(of) };
            (advanced_ms + 1..=self.through_ms).contains(&at_ms)
                && date.postponed(self.lead).at_ms > at_ms.max(now_ms)
        })
    }

    /// The index rows of a namespace, in batches. Those up to `passed_ms` are left out, because no key comes back.
    /// So are those of unreadable records, which must not cost the others their dates. [`pending`] reports them.
    pub fn batches(
        self,
        view: &dyn View,
        home: RegionId,
        namespace: NamespaceId,
        passed_ms: u64,
    ) -> impl Iterator<Item = Result<Vec<Bytes>, StorageError>> + Send {
        let (mut rest, passed_ms) =
            (layout::all_dates(home, namespace), passed_ms.max(self.after_ms));
        let mut next = move || {
            while let Some((first, _)) =
                view.scan(Family::Expiry, &rest, false).next().transpose()?
            {
                let (_, of_run, _) = parse(&first)?;
                let end = |ms| layout::dates_end(home, namespace, of_run, ms);
                if of_run.0 < self.lead.0 && passed_ms < self.through_ms {
                    let (start, end) = (first.max(end(passed_ms)), end(self.through_ms));
                    let rows =
                        batch(view, &KeyRange::new(start.min(end.clone()), end), |_| Ok(()))?;
                    if let Some(last) = rows.last() {
                        rest.start = [&last[..], &[0]].concat().into();
                        return Ok(Some(rows));
                    }
                }
                rest.start = end(u64::MAX);
            }
            Ok(None)
        };
        std::iter::from_fn(move || next().transpose())
    }
}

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
    let earliest = runs.into_iter().min_by_key(|(at_ms, ..)| *at_ms);
    earliest.map(|(_, namespace, run)| Ok((namespace, batch(view, &run, Err)?))).transpose()
}

/// The first index rows of a range, as many as one write moves. A row is skipped if `unreadable` accepts its record's error.
fn batch(
    view: &dyn View,
    range: &KeyRange,
    unreadable: impl Fn(StorageError) -> Result<(), StorageError>,
) -> Result<Vec<Bytes>, StorageError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for row in view.scan(Family::Expiry, range, false) {
        let (row, _) = row?;
        match view.get(Family::Data, parse(&row)?.0.as_bytes()) {
            Ok(record) => {
                bytes += record.map_or(0, |it| it.len());
                rows.push(row);
            }
            Err(error) => unreadable(error)?,
        }
        if bytes >= BYTES_PER_BATCH || rows.len() >= threshold(PER_BATCH).max(2) {
            break;
        }
    }
    Ok(rows)
}

fn parse(row: &Bytes) -> Result<(GlobalKey, Shift, u64), StorageError> {
    layout::parse_date(row)
        .ok_or_else(|| StorageError::corruption("the index of dates", "a key is too short"))
}
