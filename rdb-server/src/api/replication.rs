//! Combines the reports of all reachable stores into the replication status of a namespace. Does no
//! I/O.
//!
//! Invariant: the lag of a reachable replica is its own version vector measured against the union
//! of all vectors. An unreachable replica is described by what the others last heard from it.

use rdb_proto::convert::{self, known, vector};
use rdb_proto::raft::{
    NamespaceReport, NamespaceRow, RegionReport, RegionStatus, ReplicaStatus, StoreStatus,
};
use rdb_types::{Mode, RegionId, Skipped, StoreId, VersionVector};
use std::collections::BTreeMap;
use std::time::Duration;

/// Each store's status, or the error from requesting it.
pub(super) type Statuses = BTreeMap<StoreId, Result<StoreStatus, String>>;

/// Builds a namespace's replication status for each of its regions, from the statuses of the stores that hold it.
/// `contact_age` returns the time since the last contact with a store.
pub(super) fn region_statuses(
    row: &NamespaceRow,
    regions: &[RegionId],
    statuses: &Statuses,
    contact_age: impl Fn(StoreId) -> Option<Duration>,
) -> Vec<RegionStatus> {
    regions
        .iter()
        .map(|region| Region::from_statuses(row, region.0, statuses).status(statuses, &contact_age))
        .collect()
}

/// The replicas' reports of one region.
struct Region<'s> {
    id: u64,
    mode: i32,
    reports: BTreeMap<StoreId, &'s RegionReport>,
    /// Each replica's report of the namespace, if it has installed the namespace.
    namespaces: BTreeMap<StoreId, &'s NamespaceReport>,
    /// The union of the replicas' vectors, and the sequence numbers in it that are not writes.
    known: (VersionVector, Skipped),
    commit_index: u64,
}

impl<'s> Region<'s> {
    fn from_statuses(row: &NamespaceRow, id: u64, statuses: &'s Statuses) -> Region<'s> {
        let answered =
            statuses.iter().filter_map(|(store, status)| Some((*store, status.as_ref().ok()?)));
        let reports: BTreeMap<_, _> = answered
            .filter_map(|(store, status)| {
                let mut regions = status.regions.iter();
                Some((store, regions.find(|report| report.region_id == id)?))
            })
            .collect();
        let namespaces: BTreeMap<_, _> = reports
            .iter()
            .filter_map(|(store, report)| {
                let mut namespaces = report.namespaces.iter();
                Some((*store, namespaces.find(|namespace| namespace.namespace_id == row.id)?))
            })
            .collect();
        let newest = namespaces.values().max_by_key(|report| report.epoch);
        Region {
            id,
            mode: newest.map_or(row.mode, |report| report.mode),
            commit_index: reports.values().map(|report| report.commit_index).max().unwrap_or(0),
            known: known(namespaces.values().copied()),
            reports,
            namespaces,
        }
    }

    fn status(
        &self,
        statuses: &Statuses,
        contact_age: &impl Fn(StoreId) -> Option<Duration>,
    ) -> RegionStatus {
        // Trust the report with the highest term among those that name a leader.
        let leading = self.reports.values().filter(|report| report.leader != 0);
        RegionStatus {
            region_id: self.id,
            leader: leading.max_by_key(|report| report.term).map_or(0, |report| report.leader),
            quorum: self.reports.values().any(|report| report.quorum),
            mode: self.mode,
            replicas: statuses
                .keys()
                .map(|store| self.replica(*store, contact_age(*store)))
                .collect(),
        }
    }

    fn replica(&self, store: StoreId, contact_age: Option<Duration>) -> ReplicaStatus {
        let report = self.reports.get(&store);
        let namespace = self.namespaces.get(&store).copied();
        let replica_vector =
            namespace.and_then(|namespace| vector(&namespace.vector)).unwrap_or_default();
        // This replica's lag as the other replicas report it.
        let reported_lags = self
            .namespaces
            .values()
            .flat_map(|namespace| &namespace.lags)
            .filter(|lag| lag.store_id == u32::from(store.get()));
        let last_contact = reported_lags
            .clone()
            .map(|lag| lag.contact_age_ms)
            .filter(|age_ms| *age_ms != u64::MAX) // never
            .chain(contact_age.map(|age| age.as_millis() as u64))
            .min();
        let eventual = convert::mode(self.mode) == Some(Mode::Eventual);
        let lag_writes = match (report, eventual) {
            (Some(report), false) => self.commit_index.saturating_sub(report.applied_index),
            (Some(_), true) => {
                let (known, skipped) = &self.known;
                skipped.writes(&replica_vector, known)
            }
            // A replica never loses writes, so the smallest reported lag is the most accurate.
            (None, true) => reported_lags.clone().map(|lag| lag.writes).min().unwrap_or(0),
            (None, false) => reported_lags.clone().map(|lag| lag.writes).max().unwrap_or(0),
        };
        let lag_ms = if lag_writes == 0 {
            0
        } else {
            reported_lags.map(|lag| lag.oldest_ms).max().unwrap_or(0)
        };
        let namespace = namespace.cloned().unwrap_or_default();
        ReplicaStatus {
            store_id: u32::from(store.get()),
            reachable: report.is_some(),
            last_contact_ms: last_contact.map_or(-1, saturated),
            lag_writes,
            lag_ms: saturated(lag_ms),
            vector: replica_vector
                .iter()
                .map(|(origin, sequence)| (u32::from(origin.get()), sequence))
                .collect(),
            applied_index: report.map_or(0, |report| report.applied_index),
            digest: namespace.digest,
            epoch: namespace.epoch,
            keys: namespace.keys,
            expired_through_ms: namespace.expired_through_ms,
            partial: namespace.partial,
            unswept_rows: namespace.unswept_rows,
            conflicts: namespace.conflicts,
            conflicts_dropped: namespace.conflicts_dropped,
            held: namespace.held,
            checkpoint: namespace.checkpoint,
        }
    }
}

fn saturated(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::{ReplicaLag, VectorPart};

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    fn row() -> NamespaceRow {
        NamespaceRow { id: 7, mode: convert::mode_to_wire(Mode::Eventual), ..Default::default() }
    }

    fn regions() -> Vec<RegionId> {
        vec![RegionId(2)]
    }

    fn eventual(parts: &[(u32, u64)], lags: &[(u32, u64, u64, u64)]) -> NamespaceReport {
        NamespaceReport {
            namespace_id: 7,
            mode: convert::mode_to_wire(Mode::Eventual),
            epoch: 1,
            vector: parts
                .iter()
                .map(|(origin, sequence)| VectorPart { origin: *origin, sequence: *sequence })
                .collect(),
            lags: lags
                .iter()
                .map(|(store_id, writes, oldest_ms, contact_age_ms)| ReplicaLag {
                    store_id: *store_id,
                    writes: *writes,
                    oldest_ms: *oldest_ms,
                    contact_age_ms: *contact_age_ms,
                })
                .collect(),
            ..Default::default()
        }
    }

    fn status_with(
        namespace: NamespaceReport,
        applied: u64,
        commit: u64,
    ) -> Result<StoreStatus, String> {
        Ok(StoreStatus {
            regions: vec![RegionReport {
                region_id: 2,
                applied_index: applied,
                commit_index: commit,
                namespaces: vec![namespace],
                ..Default::default()
            }],
            ..Default::default()
        })
    }

    #[test]
    fn lag_is_measured_against_the_union_of_all_vectors() {
        let statuses: Statuses = [
            // Both sides of a partition wrote. The third store does not respond.
            (
                store(1),
                status_with(eventual(&[(1, 10), (2, 3)], &[(2, 1, 5, 1), (3, 9, 700, 80)]), 4, 4),
            ),
            (
                store(2),
                status_with(eventual(&[(1, 7), (2, 4)], &[(1, 1, 8, 2), (3, 5, 900, 60)]), 4, 4),
            ),
            (store(3), Err("gone".to_owned())),
        ]
        .into();
        let regions = region_statuses(&row(), &regions(), &statuses, |id| {
            (id == store(1)).then_some(Duration::ZERO)
        });
        let replicas: Vec<_> = regions[0]
            .replicas
            .iter()
            .map(|replica| {
                (replica.reachable, replica.lag_writes, replica.lag_ms, replica.last_contact_ms)
            })
            .collect();
        assert_eq!(replicas, [(true, 1, 8, 0), (true, 3, 5, 1), (false, 5, 900, 60)]);
        assert_eq!(regions[0].replicas[1].vector, [(1, 7), (2, 4)].into());
    }

    #[test]
    fn never_contacted_store_has_no_last_contact() {
        let statuses: Statuses =
            [(store(1), status_with(eventual(&[], &[]), 1, 1)), (store(2), Err("gone".to_owned()))]
                .into();
        let regions = region_statuses(&row(), &regions(), &statuses, |_| None);
        assert_eq!(regions[0].replicas[1].last_contact_ms, -1);
        assert!(!regions[0].replicas[1].reachable);
    }

    #[test]
    fn a_strong_replica_is_behind_by_entries_of_the_log() {
        let strong = || NamespaceReport {
            namespace_id: 7,
            mode: convert::mode_to_wire(Mode::Strong),
            epoch: 1,
            ..Default::default()
        };
        let statuses: Statuses =
            [(store(1), status_with(strong(), 20, 20)), (store(2), status_with(strong(), 17, 18))]
                .into();
        let row = NamespaceRow { mode: convert::mode_to_wire(Mode::Strong), ..row() };
        let regions = region_statuses(&row, &regions(), &statuses, |_| None);
        let lags: Vec<_> = regions[0].replicas.iter().map(|replica| replica.lag_writes).collect();
        assert_eq!(lags, [0, 3]);
    }
}
