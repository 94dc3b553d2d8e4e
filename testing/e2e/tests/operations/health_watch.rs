//! The `Watch` method of `grpc.health.v1`.

use rdb_e2e::calls::{Plain, channel};
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::wait::eventually;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_health_watch_reports_only_changes() {
    let cluster = Cluster::start(1, &[]).await;
    let health = HealthClient::new(channel(cluster.addr(0)).await);
    let request = |service: &str| HealthCheckRequest { service: service.to_owned() };
    // Returns after the statuses have been refreshed at least once.
    let publish = async |namespace: &str| {
        let store = Plain::on(&cluster, 0).await.namespace(namespace);
        store.put("k", "v").await.unwrap();
        eventually(START, "the namespace has a status", async || {
            let status = health.clone().check(request(namespace)).await;
            status.map_err(|status| status.to_string())
        })
        .await;
    };
    publish("first").await;
    let mut watches = Vec::new();
    for service in ["", "flaredb.kv.v1.Kv", "first"] {
        let mut watch = health.clone().watch(request(service)).await.unwrap().into_inner();
        let first = watch.message().await.unwrap().unwrap();
        assert_eq!(first.status(), ServingStatus::Serving, "{service:?}");
        watches.push((service, watch));
    }
    let mut unknown = health.clone().watch(request("second")).await.unwrap().into_inner();
    let first = unknown.message().await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::ServiceUnknown);
    publish("second").await;
    let created = unknown.message().await.unwrap().unwrap();
    assert_ne!(created.status(), ServingStatus::ServiceUnknown);
    cluster.node(0).signal("TERM").unwrap();
    for (service, mut watch) in watches {
        let next = watch.message().await.unwrap().unwrap();
        assert_eq!(next.status(), ServingStatus::NotServing, "{service:?}");
    }
}
