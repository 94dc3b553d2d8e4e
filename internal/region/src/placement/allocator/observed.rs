//! The allocator's view of the cluster, merged from the stores' reports.

use rdb_proto::raft::{RegionReport, StoreStatus};
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A disk that keeps an operation waiting this long cannot take a copy.
const HUNG_MS: u64 = 4000;

/// A store's condition.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreState {
    /// How long it has been silent. `None` if it has just reported.
    pub silent_for: Option<Duration>,
    /// The size of its disk, and the space above its reserve. `None` if unknown.
    pub disk_bytes: Option<(u64, u64)>,
    /// Whether its clock is skewed or its disk is almost full, so that it would give leadership away.
    pub is_impaired: bool,
    /// Whether any of its replicas is corrupt. The whole store may then stop at any time.
    pub is_corrupt: bool,
    /// Whether its disk hangs.
    pub is_hung: bool,
}

/// A region's condition, from its newest report.
#[derive(Clone, Debug, Default)]
pub struct RegionState {
    /// Its leader, if it has one with a quorum.
    pub leader: Option<StoreId>,
    /// The voters of its Raft group.
    pub voters: BTreeSet<StoreId>,
    /// The stores whose replicas are intact and serve.
    pub serving: BTreeSet<StoreId>,
    /// The bytes of each namespace.
    pub bytes: BTreeMap<u32, u64>,
}

impl RegionState {
    /// The bytes of all its namespaces.
    pub fn total_bytes(&self) -> u64 {
        self.bytes.values().sum()
    }
}

/// The cluster as its stores report it.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Every member.
    pub stores: BTreeMap<StoreId, StoreState>,
    /// Every region that a store reported.
    pub regions: BTreeMap<RegionId, RegionState>,
}

impl Observed {
    /// Merges each store's status, or the length of its silence.
    pub fn of<'s>(
        statuses: impl IntoIterator<Item = (StoreId, Result<&'s StoreStatus, Duration>)>,
    ) -> Observed {
        let (mut observed, mut newest) = (Observed::default(), BTreeMap::new());
        for (store, status) in statuses {
            let disk = status.ok().and_then(|status| status.disk);
            let clock = status.ok().and_then(|status| status.clock);
            let state = StoreState {
                silent_for: status.err(),
                disk_bytes: disk.map(|it| match it.room {
                    0 if !status.is_ok_and(|it| it.snapshot_lacks_space) => {
                        (it.total_bytes, it.free_bytes.saturating_sub(it.reserve_bytes))
                    }
                    _ => (it.total_bytes, 0),
                }),
                is_impaired: disk.is_some_and(|it| it.room > 0)
                    || clock.is_some_and(|it| it.off)
                    || status.is_ok_and(|it| it.slow_disk_ms > 0),
                is_hung: status.is_ok_and(|it| it.slow_disk_ms >= HUNG_MS),
                is_corrupt: status
                    .is_ok_and(|it| it.regions.iter().any(|it| !it.damage.is_empty())),
            };
            observed.stores.insert(store, state);
            for report in status.iter().flat_map(|status| &status.regions) {
                let region = observed.regions.entry(RegionId(report.region_id)).or_default();
                if report.behind.is_empty() && report.damage.is_empty() && !report.resyncing {
                    region.serving.insert(store);
                }
                let position = (report.term, report.applied_index);
                if newest.get(&report.region_id).is_none_or(|newest| *newest < position) {
                    newest.insert(report.region_id, position);
                    region.adopt(report);
                }
            }
        }
        observed
    }

    pub(super) fn responds(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|state| state.silent_for.is_none())
    }

    /// Whether a store responds, but its disk hangs.
    pub fn is_hung(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|state| state.is_hung)
    }

    pub(super) fn is_corrupt(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|state| state.is_corrupt)
    }

    /// Whether a store has space for a copy. It holds the snapshot and the installed data at once.
    pub(super) fn fits(&self, store: StoreId, bytes: u64) -> bool {
        let disk = self.stores.get(&store).and_then(|state| state.disk_bytes);
        disk.is_none_or(|(_, free)| free > bytes.saturating_mul(2))
    }
}

impl RegionState {
    fn adopt(&mut self, report: &RegionReport) {
        self.leader = StoreId::new(report.leader.into()).filter(|_| report.quorum);
        self.voters = report.voters.iter().filter_map(|id| StoreId::new((*id).into())).collect();
        self.bytes = report.namespaces.iter().map(|it| (it.namespace_id, it.bytes)).collect();
    }
}
