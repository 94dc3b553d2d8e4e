//! Decides, on the meta region's leader, when a mode switch completes or is aborted.
//!
//! The decision is level-triggered. It depends only on the namespace's row, the regions' reports and how long this
//! leader has seen no progress, so any store can repeat it at any time and a new leader can take over. A new leader
//! restarts the timer, which at worst delays the abort of a stuck switch.
//!
//! # Invariants
//!
//! - An attempt completes only when every region has followed it.
//! - A rollback is never aborted, because there is no other state to return to.

use super::{RegionView, mode_name};
use crate::meta::modes::{is_rolling_back, is_switching};
use rdb_proto::raft::{NamespaceRow, SwitchProgress};
use rdb_types::RegionId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// An abort gives the reasons of this many regions.
const MAX_REASONS: usize = 3;

/// The reconciler's next action for a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Complete the attempt: every region has followed it.
    Settle,
    /// Abort the attempt: it timed out.
    GiveUp {
        /// The reason for the delay.
        why: String,
        /// The stores that it waited for.
        waiting_for: Vec<u32>,
    },
    /// No action for now.
    Wait,
}

/// Decides the next action for a namespace. `seen_for` is how long this store, as leader of the meta region, has seen
/// no region follow the row's attempt.
pub fn next(
    row: &NamespaceRow,
    regions: &BTreeMap<RegionId, RegionView>,
    seen_for: Duration,
    switch_timeout: Duration,
) -> Next {
    if !is_switching(row) {
        return Next::Wait;
    }
    let mut pending =
        regions.iter().filter(|(_, region)| !region.followed(row.target, row.attempt)).peekable();
    if pending.peek().is_none() {
        // The region map is not known here yet if it is empty.
        return if regions.is_empty() { Next::Wait } else { Next::Settle };
    }
    if is_rolling_back(row) || seen_for < switch_timeout {
        return Next::Wait;
    }
    let waiting_for: BTreeSet<u32> = pending
        .clone()
        .filter_map(|(_, region)| progress_of(region, row.attempt))
        .flat_map(|progress| progress.waiting_for.iter().copied())
        .collect();
    let mut reasons: Vec<String> =
        pending.map(|(id, region)| reason(*id, region, row.attempt)).collect();
    if reasons.len() > MAX_REASONS + 1 {
        let more = reasons.drain(MAX_REASONS..).count();
        reasons.push(format!("and {more} more regions"));
    }
    Next::GiveUp {
        why: format!(
            "it was not {} within {} ms: {}",
            mode_name(row.target),
            switch_timeout.as_millis(),
            reasons.join("; ")
        ),
        waiting_for: waiting_for.into_iter().collect(),
    }
}

/// Returns the region leader's progress report if it is for this attempt.
pub fn progress_of(region: &RegionView, attempt: u64) -> Option<&SwitchProgress> {
    let progress = region.progress.as_ref();
    progress.filter(|progress| progress.attempt == attempt)
}

/// Returns the leader's reason for the delay. Strips the store prefix if it waits for a single store.
pub fn why_of(progress: &SwitchProgress) -> &str {
    let why = progress.why.as_str();
    match progress.waiting_for.as_slice() {
        [store] => why.strip_prefix(&format!("store {store}: ")).unwrap_or(why),
        _ => why,
    }
}

/// Describes why a region has not followed the attempt.
fn reason(id: RegionId, region: &RegionView, attempt: u64) -> String {
    if region.replicas == 0 {
        return format!("no store reports the state of region {id}");
    }
    let Some(progress) = progress_of(region, attempt) else {
        return format!("region {id} has no leader to drive the switch");
    };
    let mut text = format!("region {id}");
    let stores: Vec<String> = progress.waiting_for.iter().map(u32::to_string).collect();
    match stores.as_slice() {
        [] => text.push_str(&format!(" is {}", progress.step)),
        [store] => text.push_str(&format!(" waits for store {store}")),
        stores => text.push_str(&format!(" waits for stores {}", stores.join(", "))),
    }
    if !progress.why.is_empty() {
        text.push_str(&format!(" ({})", why_of(progress)));
    }
    if progress.remaining_writes > 0 {
        text.push_str(&format!(
            ", with {} writes still to be exchanged",
            progress.remaining_writes
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRONG: i32 = 1;
    const EVENTUAL: i32 = 2;
    const LIMIT: Duration = Duration::from_secs(10);

    fn row(mode: i32, target: i32, attempt: u64, settled_attempt: u64) -> NamespaceRow {
        NamespaceRow { mode, target, attempt, settled_attempt, ..Default::default() }
    }

    fn at(mode: i32, attempt: u64) -> RegionView {
        RegionView { mode, attempt, replicas: 3, ..Default::default() }
    }

    fn sealing(attempt: u64) -> RegionView {
        RegionView { sealing: true, ..at(EVENTUAL, attempt) }
    }

    fn regions_with(views: &[RegionView]) -> BTreeMap<RegionId, RegionView> {
        let ids = (2..).map(RegionId);
        ids.zip(views.iter().cloned()).collect()
    }

    #[test]
    fn a_switch_is_over_when_every_region_has_followed() {
        let to_strong = row(EVENTUAL, STRONG, 4, 3);
        let undone = row(EVENTUAL, EVENTUAL, 5, 3);
        for (row, regions, is_complete) in [
            // No switch is requested.
            (row(STRONG, STRONG, 3, 3), &[at(STRONG, 3)][..], false),
            (row(STRONG, STRONG, 0, 0), &[at(STRONG, 0)], false),
            // Not started, partly done, done.
            (to_strong.clone(), &[at(EVENTUAL, 3)], false),
            (to_strong.clone(), &[sealing(4)], false),
            (to_strong.clone(), &[at(STRONG, 4), at(EVENTUAL, 4)], false),
            (to_strong.clone(), &[at(STRONG, 4), at(STRONG, 4)], true),
            // An earlier attempt reached the target mode, but one of its steps may still be in flight.
            (to_strong.clone(), &[at(STRONG, 3)], false),
            // This region has already seen a later attempt.
            (to_strong.clone(), &[at(STRONG, 5)], true),
            // No replica reports, or the regions are unknown.
            (to_strong.clone(), &[RegionView::default()], false),
            (to_strong, &[], false),
            // Rollback.
            (undone.clone(), &[at(STRONG, 4), at(EVENTUAL, 5)], false),
            (undone.clone(), &[sealing(4), at(EVENTUAL, 5)], false),
            (undone, &[at(EVENTUAL, 5), at(EVENTUAL, 5)], true),
        ] {
            let next = next(&row, &regions_with(regions), Duration::ZERO, LIMIT);
            let expected = if is_complete { Next::Settle } else { Next::Wait };
            assert_eq!(next, expected, "{row:?} {regions:?}");
        }
    }

    #[test]
    fn switch_aborts_after_timeout_but_rollback_never_does() {
        let is_aborted = |row: &NamespaceRow, seen_for| {
            let regions = regions_with(&[at(EVENTUAL, 3), at(STRONG, 9)]);
            let next = next(row, &regions, seen_for, LIMIT);
            matches!(next, Next::GiveUp { .. })
        };
        let to_strong = row(EVENTUAL, STRONG, 4, 3);
        assert!(!is_aborted(&to_strong, LIMIT - Duration::from_millis(1)));
        assert!(is_aborted(&to_strong, LIMIT));
        assert!(!is_aborted(&row(STRONG, STRONG, 5, 3), LIMIT * 1000));
        assert!(!is_aborted(&row(STRONG, STRONG, 3, 3), LIMIT * 1000));
    }

    #[test]
    fn abort_reports_the_blocking_regions_and_stores() {
        let waits = RegionView {
            progress: Some(SwitchProgress {
                step: "draining".into(),
                remaining_writes: 12,
                waiting_for: vec![3],
                why: "store 3: it does not answer".into(),
                attempt: 4,
                ..Default::default()
            }),
            ..at(EVENTUAL, 3)
        };
        let earlier = RegionView {
            progress: Some(SwitchProgress {
                attempt: 3,
                waiting_for: vec![1],
                ..Default::default()
            }),
            ..at(EVENTUAL, 3)
        };
        let regions = regions_with(&[waits, at(STRONG, 4), earlier, RegionView::default()]);
        let row = row(EVENTUAL, STRONG, 4, 3);
        let Next::GiveUp { why, waiting_for } = next(&row, &regions, LIMIT, LIMIT) else {
            panic!("it is too late");
        };
        assert_eq!(waiting_for, [3]);
        assert_eq!(
            why,
            "it was not strong within 10000 ms: region 2 waits for store 3 (it does not answer), with 12 writes \
             still to be exchanged; region 4 has no leader to drive the switch; no store reports the state of region 5"
        );
    }
}
