//! JSON types for the cluster status.

use super::{Digits, mode_name};
use rdb_proto::admin;
use rdb_status::view::{name, reports};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// The cluster as seen by the responding store.
#[derive(Debug, Serialize, ToSchema)]
pub struct Cluster {
    cluster_id: String,
    answered_by: u32,
    /// The Unix time of the last backup of all namespaces; 0 if there was none.
    last_backup_ms: Digits,
    stores: Vec<Store>,
    regions: Vec<Region>,
    namespaces: Vec<ClusterNamespace>,
}

/// A store.
#[derive(Debug, Serialize, ToSchema)]
pub struct Store {
    store_id: u32,
    address: String,
    /// Empty if it has none.
    zone: String,
    reachable: bool,
    /// The reason why the store is unreachable.
    error: String,
    /// The server version. Like the other optional fields, absent if the store is unreachable.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    uptime_ms: Option<Digits>,
    #[serde(skip_serializing_if = "Option::is_none")]
    http_address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    clock_off: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    clock_skew_ms: Option<Digits>,
    /// The round-trip time to each store that this one reaches, by store id.
    #[serde(skip_serializing_if = "Option::is_none")]
    round_trip_us: Option<BTreeMap<String, Digits>>,
}

/// A region and its replicas.
#[derive(Debug, Serialize, ToSchema)]
pub struct Region {
    region_id: Digits,
    replicas: Vec<RegionReplica>,
}

/// The Raft state of one replica.
#[derive(Debug, Serialize, ToSchema)]
pub struct RegionReplica {
    store_id: u32,
    /// The leader known to this replica; 0 if none.
    leader: u32,
    term: Digits,
    applied_index: Digits,
    commit_index: Digits,
    quorum: bool,
}

/// A namespace as recorded in the cluster metadata.
#[derive(Debug, Serialize, ToSchema)]
pub struct ClusterNamespace {
    id: u32,
    name: String,
    mode: &'static str,
    target: &'static str,
}

impl From<admin::ClusterStatusResponse> for Cluster {
    fn from(it: admin::ClusterStatusResponse) -> Cluster {
        let mut ids = BTreeSet::from_iter(it.regions.iter().map(|region| region.id));
        ids.extend(it.plans.iter().filter(|plan| !plan.is_splitting).map(|plan| plan.id));
        let regions = ids
            .into_iter()
            .map(|id| Region { region_id: id.into(), replicas: replicas_of(id, &it) });
        let rows = it.namespaces.iter().filter(|row| !row.deleted);
        Cluster {
            cluster_id: it.cluster_id.clone(),
            answered_by: it.answered_by,
            last_backup_ms: it.last_backup_ms.into(),
            regions: regions.collect(),
            namespaces: rows
                .map(|row| ClusterNamespace {
                    id: row.id,
                    name: row.name.clone(),
                    mode: mode_name(row.mode),
                    target: mode_name(row.target),
                })
                .collect(),
            stores: it.stores.into_iter().map(Store::from).collect(),
        }
    }
}

fn replicas_of(region: u64, status: &admin::ClusterStatusResponse) -> Vec<RegionReplica> {
    reports(status, region)
        .map(|(store, report)| RegionReplica {
            store_id: name(store).0,
            leader: report.leader,
            term: report.term.into(),
            applied_index: report.applied_index.into(),
            commit_index: report.commit_index.into(),
            quorum: report.quorum,
        })
        .collect()
}

impl From<admin::StoreSummary> for Store {
    fn from(it: admin::StoreSummary) -> Store {
        let member = it.member.unwrap_or_default();
        let status = it.status;
        let clock = status.as_ref().and_then(|status| status.clock);
        Store {
            store_id: member.store_id,
            address: member.address,
            zone: it.zone,
            reachable: it.reachable,
            error: it.error,
            uptime_ms: status.as_ref().map(|status| status.uptime_ms.into()),
            http_address: status.as_ref().map(|status| status.http_address.clone()),
            round_trip_us: status.as_ref().map(|status| {
                let times = status.round_trip_us.iter();
                times.map(|(store, us)| (store.to_string(), (*us).into())).collect()
            }),
            version: status.map(|status| status.version),
            clock_off: clock.map(|clock| clock.off),
            clock_skew_ms: clock.and_then(|clock| clock.skew_ms).map(Digits::from),
        }
    }
}
