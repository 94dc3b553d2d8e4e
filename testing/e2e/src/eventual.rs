//! Creates the eventual namespace `cart` and waits for its replicas to converge.

use crate::calls::{LONG_TIMEOUT, Plain, text};
use crate::cluster::{Cluster, DATA};
use crate::wait::eventually;
use rdb_proto::kv;
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use rdb_proto::raft::{CreateNamespaceRequest, NamespaceReport, Policies};
use tokio::time::Instant;

pub const NAME: &str = "cart";

/// Creates the namespace and waits until every store serves it.
pub async fn create(cluster: &Cluster, policies: Policies) -> u32 {
    let channel = crate::calls::channel(cluster.addr(0)).await;
    let request = CreateNamespaceRequest {
        name: NAME.to_owned(),
        mode: kv::Mode::Eventual as i32,
        policies: Some(policies),
        ..Default::default()
    };
    let made = RaftServiceClient::new(channel).create_namespace(request).await.unwrap();
    let id = made.into_inner().id;
    for store in 0..cluster.len() {
        eventually(LONG_TIMEOUT, "every store knows the namespace", async || {
            report(cluster, store, id).await.map(drop)
        })
        .await;
    }
    id
}

/// A store's report on its replica of the namespace.
pub async fn report(cluster: &Cluster, store: usize, id: u32) -> Result<NamespaceReport, String> {
    let report = cluster.report(store, DATA).await?;
    let mut namespaces = report.namespaces.into_iter();
    namespaces
        .find(|namespace| namespace.namespace_id == id)
        .ok_or_else(|| format!("store {} does not know it yet", store + 1))
}

/// Waits until all stores report the same vector and digest.
pub async fn agree(cluster: &Cluster, id: u32) -> Vec<NamespaceReport> {
    let started = Instant::now();
    let reports = eventually(LONG_TIMEOUT, "all replicas hold the same writes", async || {
        let asked = (0..cluster.len()).map(|store| report(cluster, store, id));
        let reports = futures::future::try_join_all(asked).await?;
        let same = reports
            .windows(2)
            .all(|pair| pair[0].vector == pair[1].vector && pair[0].digest == pair[1].digest);
        if same { Ok(reports) } else { Err(format!("{reports:#?}")) }
    })
    .await;
    println!("equal after {:?}", started.elapsed());
    reports
}

/// Like [`agree`], and also asserts that scans are equal. Do not use it while records are about to expire.
pub async fn converge(cluster: &Cluster, id: u32) -> Vec<NamespaceReport> {
    let reports = agree(cluster, id).await;
    let mut scans = Vec::new();
    for store in 0..cluster.len() {
        let plain = at(cluster, store).await;
        scans.push(plain.all("", kv::ReadOptions::default()).await.unwrap());
    }
    assert!(scans.windows(2).all(|pair| pair[0] == pair[1]), "{scans:?}");
    reports
}

pub async fn at(cluster: &Cluster, store: usize) -> Plain {
    Plain::on(cluster, store).await.namespace(NAME)
}

pub async fn value(store: &Plain, key: &str) -> Option<String> {
    text(&store.get(key).await.unwrap())
}
