//! Extracts the leader, replica progress and digests from a cluster status.

use super::cluster::{Cluster, TIMEOUT};
use rdb_client::Client;
use rdb_client::proto::admin::ClusterStatusResponse;
use rdb_client::proto::raft::{NamespaceReport, RegionReport};
use rdb_types::{RegionId, StoreId};
use rdb_workload::wait::eventually;
use std::collections::BTreeMap;

/// One store's view of the cluster.
pub(super) struct View(pub(super) ClusterStatusResponse);

impl View {
    /// Polls the cluster status until `find` returns a value.
    pub(super) async fn wait<T>(
        client: &Client,
        what: &str,
        find: impl Fn(&View) -> Option<T>,
    ) -> Result<T, rdb_workload::Error> {
        eventually(TIMEOUT, what, async || {
            let status = client.cluster_status().await.map_err(|it| it.to_string())?;
            find(&View(status)).ok_or_else(|| "not yet".to_owned())
        })
        .await
    }

    /// The data region leader with the highest term that any replica reports.
    pub(super) fn leader(&self) -> Option<StoreId> {
        let newest = self
            .reports()
            .filter(|(_, report)| report.leader != 0)
            .max_by_key(|(_, report)| report.term)?;
        StoreId::new(newest.1.leader.into())
    }

    /// The highest index that any replica knows to be committed, in each data region.
    pub(super) fn committed(&self) -> BTreeMap<u64, u64> {
        let mut committed = BTreeMap::new();
        for (_, report) in self.reports() {
            let index: &mut u64 = committed.entry(report.region_id).or_default();
            *index = (*index).max(report.commit_index);
        }
        committed
    }

    /// Whether `store` has applied every region up to its index in `committed`.
    pub(super) fn has_applied(&self, store: StoreId, committed: &BTreeMap<u64, u64>) -> bool {
        committed.iter().all(|(region, index)| {
            self.reports().any(|(of, report)| {
                of == store && report.region_id == *region && report.applied_index >= *index
            })
        })
    }

    /// The region id, applied index and digest of each of a store's replicas of a namespace.
    pub(super) fn digests(
        &self,
        store: StoreId,
        namespace: &str,
    ) -> Result<Vec<(u64, u64, String)>, String> {
        let row = self.0.namespaces.iter().find(|row| row.name == namespace && !row.deleted);
        let id =
            row.ok_or_else(|| format!("the cluster does not know the namespace {namespace}"))?.id;
        let of_store = self.reports().filter(|(of, _)| *of == store);
        let digests: Vec<_> = of_store
            .filter_map(|(_, report)| {
                let of_namespace = |namespace: &&NamespaceReport| namespace.namespace_id == id;
                let digest = &report.namespaces.iter().find(of_namespace)?.digest;
                let hex = hex::encode(digest);
                Some((report.region_id, report.applied_index, hex))
            })
            .collect();
        if digests.is_empty() {
            Err(format!("store {store} reports no replica of {namespace}"))
        } else {
            Ok(digests)
        }
    }

    /// Whether every store responds and has applied the whole log.
    pub(super) fn is_caught_up(&self, cluster: &Cluster) -> bool {
        let committed = self.committed();
        let all_last = self.reports().all(|(_, report)| report.last_index == report.applied_index);
        !committed.is_empty()
            && all_last
            && cluster.ids().into_iter().all(|store| self.has_applied(store, &committed))
    }

    /// The data region reports of all stores that responded.
    fn reports(&self) -> impl Iterator<Item = (StoreId, &RegionReport)> {
        let stores = self
            .0
            .stores
            .iter()
            .filter_map(|store| Some((store.member.as_ref()?, store.status.as_ref()?)));
        stores.flat_map(|(member, status)| {
            let id = StoreId::new(member.store_id.into());
            let data = status.regions.iter().filter(|report| report.region_id != RegionId::META.0);
            data.filter_map(move |report| Some((id?, report)))
        })
    }
}
