//! Computes the replication lag of eventual namespaces from a cluster status.
//!
//! A reachable replica's lag is the difference between its version vector and the union of all
//! vectors. An unreachable replica's lag is what the others last recorded.

use crate::view::{name, plan, regions_of, reports};
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::convert::{self, known, vector};
use rdb_proto::raft::planned_replica::Role;
use rdb_proto::raft::{HeldStream, NamespaceReport, NamespaceRow};
use rdb_types::{Mode, VersionVector};
use std::collections::BTreeMap;

/// An eventual namespace on one store, all regions together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Replica {
    /// The store id.
    pub store: u32,
    /// Whether the store responded.
    pub reachable: bool,
    /// The number of writes that another replica has and this one lacks, or `None` if unknown.
    pub lag_writes: Option<u64>,
    /// The age of the oldest missing write.
    pub lag_ms: u64,
    /// Entries in its conflict log.
    pub conflicts: u64,
    /// Entries evicted from that log.
    pub conflicts_dropped: u64,
    /// Origins whose writes it holds back because of clock skew.
    pub held: Vec<HeldStream>,
    /// Whether another replica has the same vector but a different digest.
    pub differs: bool,
    /// Whether it rejects writes because of `max_unreplicated`.
    pub rejects_writes: bool,
    /// Whether another replica's write does not fit on its disk.
    pub lacks_space: bool,
}

/// The namespaces that are eventual, each with its replicas.
pub fn of(answer: &ClusterStatusResponse) -> Vec<(&NamespaceRow, Vec<Replica>)> {
    let eventual =
        |row: &&NamespaceRow| !row.deleted && convert::mode(row.mode) == Some(Mode::Eventual);
    let rows = answer.namespaces.iter().filter(eventual);
    rows.map(|row| (row, replicas(answer, row))).collect()
}

fn replicas(answer: &ClusterStatusResponse, row: &NamespaceRow) -> Vec<Replica> {
    let regions = regions_of(answer, row);
    let holds = |store: u32, region: u64| {
        plan(answer, region).filter(|plan| plan.replicas > 0).is_none_or(|plan| {
            let mut members = plan.members.iter();
            members.any(|it| it.store_id == store && it.role() != Role::Removed && !it.is_deleted)
        })
    };
    let mut replicas: BTreeMap<u32, Replica> = answer
        .stores
        .iter()
        .filter(|store| regions.iter().any(|region| holds(name(store).0, *region)))
        .map(|store| {
            let replica =
                Replica { store: name(store).0, reachable: store.reachable, ..Replica::default() };
            (replica.store, replica)
        })
        .collect();
    for region in regions {
        let reports: BTreeMap<u32, &NamespaceReport> = reports(answer, region)
            .filter(|(store, _)| holds(name(store).0, region))
            .filter_map(|(store, report)| {
                let mut namespaces = report.namespaces.iter();
                let report = namespaces.find(|report| report.namespace_id == row.id)?;
                Some((name(store).0, report))
            })
            .collect();
        let vectors: BTreeMap<u32, VersionVector> = reports
            .iter()
            .map(|(store, report)| (*store, vector(&report.vector).unwrap_or_default()))
            .collect();
        let (known, skipped) = known(reports.values().copied());
        for replica in replicas.values_mut().filter(|it| holds(it.store, region)) {
            let report = reports.get(&replica.store);
            let seen = reports.values().flat_map(|report| &report.lags);
            let seen = seen.filter(|lag| lag.store_id == replica.store);
            let writes = match vectors.get(&replica.store) {
                Some(local) => Some(skipped.writes(local, &known)),
                // A replica never loses writes, so the smallest reported lag is the most recent.
                None => seen.clone().map(|lag| lag.writes).min(),
            };
            if writes.is_some_and(|writes| writes > 0) {
                let oldest_ms = seen.map(|lag| lag.oldest_ms).max();
                replica.lag_ms = replica.lag_ms.max(oldest_ms.unwrap_or(0));
            }
            // A region without data of the namespace is not reported and adds no lag.
            if let Some(writes) = writes {
                *replica.lag_writes.get_or_insert(0) += writes;
            }
            let Some(report) = report else { continue };
            replica.conflicts += report.conflicts;
            replica.conflicts_dropped += report.conflicts_dropped;
            replica.rejects_writes |= report.is_beyond_unreplicated;
            replica.lacks_space |= report.lacks_space;
            replica.held.extend(report.held.iter().cloned());
            replica.differs |= reports.values().any(|other| differ(report, other));
        }
    }
    replicas.into_values().collect()
}

/// Whether two replicas hold different data for the same writes. Compares their current state if possible, otherwise
/// their checkpoints.
fn differ(one: &NamespaceReport, other: &NamespaceReport) -> bool {
    if one.partial || other.partial || one.epoch != other.epoch {
        return false;
    }
    if (&one.vector, one.expired_through_ms) == (&other.vector, other.expired_through_ms) {
        return one.digest != other.digest;
    }
    let both = one.checkpoint.as_ref().zip(other.checkpoint.as_ref());
    both.is_some_and(|(one, other)| {
        (one.at_ms, &one.vector) == (other.at_ms, &other.vector) && one.digest != other.digest
    })
}

/// The namespace's lag objective, or 0 if it has none.
pub fn objective_ms(row: &NamespaceRow) -> u64 {
    let policies = row.policies.as_ref();
    policies.map_or(0, |policies| u64::try_from(policies.max_lag_ms).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::admin::StoreSummary;
    use rdb_proto::raft::{
        Member, RegionDescriptor, RegionReport, ReplicaLag, StoreStatus, VectorPart,
    };

    fn report(sequence: u64, digest: u8, lags: &[(u32, u64, u64)]) -> NamespaceReport {
        NamespaceReport {
            namespace_id: 4,
            digest: vec![digest].into(),
            vector: vec![VectorPart { origin: 1, sequence }],
            lags: lags
                .iter()
                .map(|(store_id, writes, oldest_ms)| ReplicaLag {
                    store_id: *store_id,
                    writes: *writes,
                    oldest_ms: *oldest_ms,
                    ..Default::default()
                })
                .collect(),
            conflicts: 2,
            ..Default::default()
        }
    }

    fn answer(reports: Vec<Option<NamespaceReport>>) -> ClusterStatusResponse {
        let stores = reports.into_iter().zip(1..).map(|(report, store_id)| {
            let status = report.map(|report| StoreStatus {
                regions: vec![RegionReport {
                    region_id: 2,
                    namespaces: vec![report],
                    ..Default::default()
                }],
                ..Default::default()
            });
            StoreSummary {
                member: Some(Member { store_id, ..Default::default() }),
                reachable: status.is_some(),
                status,
                ..Default::default()
            }
        });
        ClusterStatusResponse {
            stores: stores.collect(),
            regions: vec![RegionDescriptor { id: 2, ..Default::default() }],
            namespaces: vec![NamespaceRow { id: 4, mode: 2, ..Default::default() }],
            ..Default::default()
        }
    }

    fn seen(reports: Vec<Option<NamespaceReport>>) -> Vec<(Option<u64>, u64, bool)> {
        let answer = answer(reports);
        let (_, replicas) = of(&answer).remove(0);
        replicas
            .iter()
            .map(|replica| (replica.lag_writes, replica.lag_ms, replica.differs))
            .collect()
    }

    #[test]
    fn lag_uses_own_vector_if_reachable_and_peer_reports_otherwise() {
        let here = || Some(report(9, 7, &[(2, 99, 40), (3, 5, 70)]));
        assert_eq!(
            seen(vec![here(), Some(report(6, 8, &[])), None]),
            [(Some(0), 0, false), (Some(3), 40, false), (Some(5), 70, false)]
        );
        // After a restart, no store has a record of the unreachable replica.
        assert_eq!(
            seen(vec![Some(report(9, 7, &[])), None]),
            [(Some(0), 0, false), (None, 0, false)]
        );
    }

    #[test]
    fn divergence_at_a_checkpoint_is_reported() {
        let at = |last, digest| NamespaceReport {
            checkpoint: Some(rdb_proto::raft::Checkpoint {
                digest: vec![digest; 16].into(),
                ..Default::default()
            }),
            ..report(last, 7, &[])
        };
        assert!(differ(&at(8, 1), &at(9, 2)));
        assert!(!differ(&at(8, 1), &at(9, 1)));
        assert!(!differ(&at(9, 1), &at(9, 2)), "it was repaired since");
    }

    #[test]
    fn divergence_under_equal_vectors_is_reported() {
        assert_eq!(
            seen(vec![Some(report(9, 7, &[])), Some(report(9, 8, &[]))]),
            [(Some(0), 0, true), (Some(0), 0, true)]
        );
    }
}
