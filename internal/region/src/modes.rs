//! Cluster-wide view of namespace modes, merged from the stores' reports of each region.
//!
//! [`reconciler`] decides when a switch ends, [`mismatch`] finds stores that disagree with the cluster, and
//! [`since`] tracks the age of switches. All are pure: reports, rows and times are arguments.
//!
//! Invariant: a report reflects committed state of its region. The newest report wins, whichever store sends it,
//! and stale reports are harmless.

pub mod mismatch;
pub mod reconciler;
pub mod since;

use rdb_proto::convert;
use rdb_proto::raft::{NamespaceReport, RegionReport, State, SwitchProgress};
use rdb_types::{Mode, NamespaceId, RegionId};
use std::collections::BTreeMap;

/// The name of a wire-encoded mode.
pub fn mode_name(mode: i32) -> &'static str {
    convert::mode(mode).map_or("nothing", Mode::as_str)
}

/// A namespace's state in one region, according to the newest reports.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RegionView {
    /// The wire-encoded mode. 0 if the namespace is not installed in the region, or no store reports it.
    pub mode: i32,
    /// The newest epoch reported.
    pub epoch: u64,
    /// The highest switch attempt that the region has received.
    pub attempt: u64,
    /// Whether writes are paused while the replicas converge.
    pub sealing: bool,
    /// The leader's progress in the newest attempt.
    pub progress: Option<SwitchProgress>,
    /// The longest write pause of the last mode change, among replicas at the newest epoch.
    pub write_pause_us: u64,
    /// The number of replicas that report the namespace.
    pub replicas: usize,
    /// The number of those [`RegionView::replicas`] that are at the newest epoch.
    pub replicas_at_epoch: usize,
    /// The lowest end of its shard that a replica reports.
    pub end: Option<bytes::Bytes>,
}

impl RegionView {
    /// Whether the region has completed this attempt.
    pub fn followed(&self, target: i32, attempt: u64) -> bool {
        self.mode == target && self.attempt >= attempt && !self.sealing
    }

    fn add(&mut self, report: &NamespaceReport) {
        self.replicas += 1;
        let end = report.shard.as_ref().and_then(|shard| crate::layout::shard_range(shard).end);
        self.end = self.end.take().into_iter().chain(end).min();
        let newest = (report.epoch, report.attempt) >= (self.epoch, self.attempt);
        if report.epoch > self.epoch {
            self.replicas_at_epoch = 0;
            self.write_pause_us = 0;
        }
        if report.epoch >= self.epoch {
            self.replicas_at_epoch += 1;
            self.write_pause_us = self.write_pause_us.max(report.write_pause_us);
        }
        if newest {
            self.mode = report.mode;
            self.epoch = report.epoch;
            self.attempt = report.attempt;
            self.sealing = report.sealing;
        }
        let known = self.progress.as_ref().map_or(0, |progress| progress.attempt);
        // A former leader may still report an earlier attempt.
        if let Some(progress) = &report.progress
            && progress.attempt >= known
        {
            self.progress = Some(progress.clone());
        }
    }
}

/// Merges reports into a view of each expected region. A region without reports gets the default view.
pub fn regions<'r>(
    namespace: NamespaceId,
    expected: &[RegionId],
    reports: impl IntoIterator<Item = &'r RegionReport>,
) -> BTreeMap<RegionId, RegionView> {
    let mut views: BTreeMap<RegionId, RegionView> =
        expected.iter().map(|region| (*region, RegionView::default())).collect();
    for report in reports {
        let Some(view) = views.get_mut(&RegionId(report.region_id)) else {
            continue;
        };
        let mut namespaces = report.namespaces.iter();
        if let Some(reported) = namespaces.find(|reported| reported.namespace_id == namespace.0) {
            view.add(reported);
        }
    }
    views
}

/// The write pause of the switch into the current mode. Only a seal pauses writes, so this is 0 for an eventual
/// namespace, whose regions still report the previous seal.
pub fn write_pause_us(mode: i32, regions: &BTreeMap<RegionId, RegionView>) -> u64 {
    if convert::mode(mode) != Some(Mode::Strong) {
        return 0;
    }
    let pauses = regions.values().map(|region| region.write_pause_us);
    pauses.max().unwrap_or(0)
}

/// The namespace's state as shown to users.
pub fn state(is_switching: bool, regions: &BTreeMap<RegionId, RegionView>) -> State {
    if regions.values().any(|region| region.sealing) {
        State::Sealing
    } else if is_switching {
        State::Switching
    } else {
        State::Stable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(epoch: u64, attempt: u64, mode: i32) -> NamespaceReport {
        NamespaceReport { namespace_id: 7, epoch, attempt, mode, ..Default::default() }
    }

    fn view(reports: &[NamespaceReport]) -> RegionView {
        let reports: Vec<_> = reports
            .iter()
            .map(|report| RegionReport {
                region_id: 2,
                namespaces: vec![report.clone()],
                ..Default::default()
            })
            .collect();
        let mut views = regions(NamespaceId(7), &[RegionId(2), RegionId(3)], &reports);
        assert_eq!(views[&RegionId(3)], RegionView::default());
        views.remove(&RegionId(2)).unwrap()
    }

    #[test]
    fn the_newest_report_wins_in_any_order() {
        let sealing = NamespaceReport { sealing: true, ..report(3, 4, 2) };
        // Within an epoch, the higher attempt is newer.
        let reported = report(3, 5, 2);
        for order in [
            [report(2, 3, 1), sealing.clone(), reported.clone()],
            [reported, report(2, 3, 1), sealing],
        ] {
            let view = view(&order);
            assert_eq!((view.mode, view.epoch, view.attempt), (2, 3, 5));
            assert!(!view.sealing);
            assert_eq!((view.replicas, view.replicas_at_epoch), (3, 2));
        }
    }

    #[test]
    fn the_write_pause_comes_from_the_newest_epoch() {
        let pause =
            |epoch, write_pause_us| NamespaceReport { write_pause_us, ..report(epoch, 1, 1) };
        for order in [
            [pause(5, 10), pause(4, 900), pause(5, 30)],
            [pause(4, 900), pause(5, 30), pause(5, 10)],
        ] {
            assert_eq!(view(&order).write_pause_us, 30);
        }
    }

    #[test]
    fn progress_comes_from_the_newest_attempt() {
        let report_of = |attempt, step: &str| NamespaceReport {
            progress: Some(SwitchProgress { step: step.into(), attempt, ..Default::default() }),
            ..report(3, 4, 2)
        };
        for order in [
            [report_of(5, "draining"), report_of(4, "sealing")],
            [report_of(4, "sealing"), report_of(5, "draining")],
        ] {
            let progress = view(&order).progress.unwrap();
            assert_eq!((progress.attempt, progress.step.as_str()), (5, "draining"));
        }
    }

    #[test]
    fn a_region_has_followed_once_it_has_the_mode_and_is_not_sealing() {
        let switched = RegionView { mode: 2, attempt: 4, ..Default::default() };
        assert!(switched.followed(2, 4) && switched.followed(2, 3));
        assert!(!switched.followed(2, 5) && !switched.followed(1, 4));
        let sealing = RegionView { sealing: true, ..switched };
        assert!(!sealing.followed(2, 4));
        let regions_with = |view: &RegionView| BTreeMap::from([(RegionId(2), view.clone())]);
        assert_eq!(state(true, &regions_with(&sealing)), State::Sealing);
        let still = RegionView { sealing: false, ..sealing };
        assert_eq!(state(true, &regions_with(&still)), State::Switching);
        assert_eq!(state(false, &regions_with(&still)), State::Stable);
    }
}
