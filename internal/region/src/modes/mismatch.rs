//! Tracks stores that declare or apply a mode other than the cluster's. Pure: findings and times are arguments.
//!
//! A differing declaration is a mismatch immediately. A store that has not applied the cluster's mode and epoch
//! gets a grace period, because changes take time to propagate. Start times are local and reset on restart.
//!
//! # Invariants
//!
//! - The committed mode always takes precedence.
//! - Each mismatch begins once and ends once.

use super::{RegionView, mode_name};
use rdb_proto::raft::{ModeMismatch, NamespaceReport, NamespaceRow, RegionReport};
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A store's declared and applied mode of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedMode {
    /// The wire-encoded mode in its configuration, or 0 if it declares none.
    pub declared: i32,
    /// The wire-encoded mode that it applies, or 0 if it does not know the namespace.
    pub applied: i32,
    /// The highest epoch among its regions.
    pub epoch: u64,
    /// A region in which the store lags, with the store's epoch and the cluster's.
    pub behind: Option<(RegionId, u64, u64)>,
    /// Whether it serves nothing until a snapshot resync.
    pub fresh_copy_needed: bool,
}

impl ObservedMode {
    /// Compares a store's region reports with the newest known state of each region.
    pub fn of(
        row: &NamespaceRow,
        declared: i32,
        reports: &[RegionReport],
        newest: &BTreeMap<RegionId, RegionView>,
    ) -> ObservedMode {
        let mut observed = ObservedMode { declared, ..ObservedMode::default() };
        for report in reports {
            let region = RegionId(report.region_id);
            let Some(newest) = newest.get(&region) else {
                continue;
            };
            let mut namespaces = report.namespaces.iter();
            let local = namespaces.find(|local| local.namespace_id == row.id);
            observed.add(region, local, newest);
        }
        observed
    }

    fn add(&mut self, region: RegionId, local: Option<&NamespaceReport>, newest: &RegionView) {
        let (mode, epoch) = local.map_or((0, 0), |local| (local.mode, local.epoch));
        // If regions differ, report the mode of the one with the highest epoch.
        if epoch >= self.epoch && mode != 0 {
            self.applied = mode;
        }
        self.epoch = self.epoch.max(epoch);
        self.fresh_copy_needed |= local.is_some_and(|local| local.fresh_copy_needed);
        if epoch < newest.epoch {
            self.behind = Some((region, epoch, newest.epoch));
        }
    }

    /// Whether the declared mode is neither the current nor the target mode. Either may be final until the switch ends.
    pub fn declares_another(&self, row: &NamespaceRow) -> bool {
        self.declared != 0 && self.declared != row.target && self.declared != row.mode
    }

    /// Whether the applied state differs from the cluster's. During a switch, regions may be in either mode.
    pub fn applies_another(&self, row: &NamespaceRow) -> bool {
        let switching = row.attempt > row.settled_attempt;
        self.behind.is_some()
            || self.fresh_copy_needed
            || (!switching && self.applied != 0 && self.applied != row.mode)
    }

    /// Describes how the store differs from the cluster.
    pub fn differs(&self, row: &NamespaceRow) -> String {
        let mut differences = Vec::new();
        if self.declares_another(row) {
            differences.push(format!("declares {}", mode_name(self.declared)));
        }
        if self.applies_another(row) {
            differences.push(self.applies());
        }
        differences.join(" and ")
    }

    /// Describes the mode and epoch that the store applies.
    pub fn applies(&self) -> String {
        let resync_note =
            if self.fresh_copy_needed { ", and is waiting for a snapshot resync" } else { "" };
        match self.behind {
            Some((region, epoch, newest)) => format!(
                "applies {} (epoch {epoch} of region {region}, where the cluster is at {newest}){resync_note}",
                mode_name(self.applied)
            ),
            None => format!("applies {}{resync_note}", mode_name(self.applied)),
        }
    }
}

/// A mismatch that began or ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The namespace.
    pub namespace: NamespaceId,
    /// The store that differs.
    pub store: StoreId,
    /// The store's current modes.
    pub has: ObservedMode,
    /// Whether the mismatch began, rather than ended.
    pub began: bool,
    /// A description of the difference.
    pub differs: String,
}

#[derive(Clone, Debug)]
struct Since {
    at: Instant,
    unix_ms: u64,
    reported: bool,
    /// The last observation. `applies` describes any difference in the applied mode.
    has: ObservedMode,
    applies: String,
}

/// The current mismatches and their start times.
#[derive(Debug, Default)]
pub struct Mismatches(BTreeMap<(NamespaceId, StoreId), Since>);

impl Mismatches {
    /// Records a store's modes, and returns a change if a mismatch began or ended.
    pub fn observe(
        &mut self,
        row: &NamespaceRow,
        store: StoreId,
        has: ObservedMode,
        (now, unix_ms): (Instant, u64),
        mismatch_after: Duration,
    ) -> Option<Change> {
        let namespace = NamespaceId(row.id);
        let key = (namespace, store);
        let change = |began, has: ObservedMode| Change {
            namespace,
            store,
            differs: has.differs(row),
            has,
            began,
        };
        let declares = has.declares_another(row);
        if !declares && !has.applies_another(row) {
            let ended = self.0.remove(&key)?;
            return ended.reported.then(|| change(false, has));
        }
        let since = self.0.entry(key).or_insert(Since {
            at: now,
            unix_ms,
            reported: false,
            has: ObservedMode::default(),
            applies: String::new(),
        });
        since.has = has.clone();
        since.applies = if has.applies_another(row) { has.applies() } else { String::new() };
        let is_due = declares || now.saturating_duration_since(since.at) >= mismatch_after;
        if since.reported || !is_due {
            return None;
        }
        since.reported = true;
        Some(change(true, has))
    }

    /// Drops the entries that `keep` rejects, such as deleted namespaces or stores that another store tracks.
    pub fn retain(&mut self, keep: impl Fn(NamespaceId, StoreId) -> bool) {
        self.0.retain(|(namespace, store), _| keep(*namespace, *store));
    }

    /// Encodes the reported mismatches for other stores.
    pub fn to_wire(&self) -> Vec<ModeMismatch> {
        let reported = self.0.iter().filter(|(_, since)| since.reported);
        reported
            .map(|((namespace, store), since)| ModeMismatch {
                namespace_id: namespace.0,
                store_id: u32::from(store.get()),
                since_ms: i64::try_from(since.unix_ms).unwrap_or(i64::MAX),
                applied: since.has.applied,
                epoch: since.has.epoch,
                applies: since.applies.clone(),
            })
            .collect()
    }

    /// The namespaces in which a store mismatches.
    pub fn namespaces(&self) -> BTreeSet<NamespaceId> {
        let reported = self.0.iter().filter(|(_, since)| since.reported);
        reported.map(|((namespace, _), _)| *namespace).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::modes::regions;

    const STRONG: i32 = 1;
    const EVENTUAL: i32 = 2;
    const AFTER: Duration = Duration::from_secs(10);

    fn row(mode: i32, target: i32) -> NamespaceRow {
        NamespaceRow {
            id: 7,
            mode,
            target,
            attempt: 1,
            settled_attempt: u64::from(mode == target),
            ..Default::default()
        }
    }

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    fn report_of(mode: i32, epoch: u64) -> RegionReport {
        RegionReport {
            region_id: 2,
            namespaces: vec![NamespaceReport {
                namespace_id: 7,
                mode,
                epoch,
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn what_counts_as_another_mode() {
        let stable = row(STRONG, STRONG);
        let switching = row(STRONG, EVENTUAL);
        let newest = regions(NamespaceId(7), &[RegionId(2)], &[report_of(STRONG, 5)]);
        for (row, declared, report, declares, applies) in [
            (&stable, 0, report_of(STRONG, 5), false, false),
            (&stable, STRONG, report_of(STRONG, 5), false, false),
            (&stable, EVENTUAL, report_of(STRONG, 5), true, false),
            (&stable, 0, report_of(EVENTUAL, 4), false, true),
            (&stable, 0, report_of(EVENTUAL, 5), false, true),
            (&stable, 0, RegionReport { region_id: 2, ..Default::default() }, false, true),
            // During a switch, either mode may be applied or declared.
            (&switching, EVENTUAL, report_of(EVENTUAL, 5), false, false),
            (&switching, STRONG, report_of(STRONG, 5), false, false),
            (&switching, 0, report_of(STRONG, 4), false, true),
        ] {
            let has = ObservedMode::of(row, declared, std::slice::from_ref(&report), &newest);
            assert_eq!(has.declares_another(row), declares, "{has:?}");
            assert_eq!(has.applies_another(row), applies, "{has:?}");
        }
        let behind = ObservedMode::of(&stable, 0, &[report_of(EVENTUAL, 4)], &newest);
        assert_eq!(
            behind.applies(),
            "applies eventual (epoch 4 of region 2, where the cluster is at 5)"
        );
    }

    #[test]
    fn mismatches_are_reported_once_and_lag_only_after_a_delay() {
        let mut mismatches = Mismatches::default();
        let row = row(STRONG, STRONG);
        let began = Instant::now();
        let mut observe = |has: ObservedMode, after_s: u64| {
            let now = (began + Duration::from_secs(after_s), 1000 + after_s);
            let change = mismatches.observe(&row, store(2), has, now, AFTER);
            (change.map(|change| change.began), mismatches.to_wire())
        };
        let declares = ObservedMode { declared: EVENTUAL, ..ObservedMode::default() };
        let mismatch = |since_ms| {
            vec![ModeMismatch { namespace_id: 7, store_id: 2, since_ms, ..Default::default() }]
        };
        let lags = |since_ms| {
            vec![ModeMismatch {
                applied: EVENTUAL,
                epoch: 3,
                applies: "applies eventual (epoch 3 of region 2, where the cluster is at 5)".into(),
                ..mismatch(since_ms).remove(0)
            }]
        };
        assert_eq!(observe(ObservedMode::default(), 0), (None, vec![]));
        assert_eq!(observe(declares.clone(), 1), (Some(true), mismatch(1001)));
        assert_eq!(observe(declares, 2), (None, mismatch(1001)));
        assert_eq!(observe(ObservedMode::default(), 3), (Some(false), vec![]));
        assert_eq!(observe(ObservedMode::default(), 4), (None, vec![]));
        let behind = ObservedMode {
            applied: EVENTUAL,
            epoch: 3,
            behind: Some((RegionId(2), 3, 5)),
            ..ObservedMode::default()
        };
        assert_eq!(observe(behind.clone(), 5), (None, vec![]));
        assert_eq!(observe(behind.clone(), 14), (None, vec![]));
        assert_eq!(observe(behind.clone(), 15), (Some(true), lags(1005)));
        assert_eq!(observe(ObservedMode::default(), 16), (Some(false), vec![]));
        // A store that catches up within the grace period is not reported.
        assert_eq!(observe(behind, 17), (None, vec![]));
        assert_eq!(observe(ObservedMode::default(), 18), (None, vec![]));
    }

    #[test]
    fn retain_drops_untracked_stores() {
        let mut mismatches = Mismatches::default();
        let row = row(STRONG, STRONG);
        let now = (Instant::now(), 1);
        for id in 1..=3 {
            let has = ObservedMode { declared: EVENTUAL, ..ObservedMode::default() };
            mismatches.observe(&row, store(id), has, now, AFTER);
        }
        assert_eq!(mismatches.namespaces(), [NamespaceId(7)].into());
        mismatches.retain(|_, id| id == store(2));
        assert_eq!(mismatches.to_wire().len(), 1);
        mismatches.retain(|_, _| false);
        assert!(mismatches.namespaces().is_empty());
    }
}
