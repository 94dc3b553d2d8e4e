//! Concurrent updates of different policies all take effect.

use rdb_client::PolicyChange;
use rdb_e2e::calls::{Plain, channel, refused};
use rdb_e2e::cluster::Cluster;
use rdb_proto::kv::PutRequest;
use rdb_proto::raft::UpdateNamespaceRequest;
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use rdb_testkit::http;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_updates_of_different_policies_lose_nothing() {
    let cluster = Cluster::start(3, &[]).await;
    let client = cluster.client();
    let (first, second) = (client.on_endpoint(0), client.on_endpoint(1));
    let plain = Plain::on(&cluster, 0).await;
    let put = PutRequest { key: "k".into(), request_id: "id".into(), ..Default::default() };
    let version = plain.put_as(put.clone()).await.unwrap().version;
    for round in 1..=20u64 {
        let value = round * 100_000;
        let (mut ttl, mut lag) = (PolicyChange::default(), PolicyChange::default());
        let duration = Some(std::time::Duration::from_millis(value));
        (ttl.ttl, lag.max_lag) = (duration, duration);
        let body = format!(r#"{{"policies":{{"conflict_log_bytes":{value}}}}}"#);
        let json = [("content-type".to_owned(), "application/json".to_owned())];
        let path = "/v1/namespaces/default";
        let (ttl, lag, log) = tokio::join!(
            first.change_policies("default", ttl),
            second.change_policies("default", lag),
            http::send(cluster.http_addr(2), "PATCH", path, &json, body.as_bytes()),
        );
        ttl.and(lag).unwrap();
        assert_eq!(log.unwrap().status, 200);
        let now = client.describe_namespace("default").await.unwrap();
        let now = now.policies.unwrap();
        let values = [now.ttl_ms as u64, now.max_lag_ms as u64, now.conflict_log_bytes];
        assert_eq!(values, [value; 3]);
    }
    assert_eq!(plain.put_as(put).await.unwrap().version, version, "a retry under another TTL");

    let unknown = UpdateNamespaceRequest {
        name: "default".into(),
        only: vec!["ttl".into()],
        ..Default::default()
    };
    let mut service = RaftServiceClient::new(channel(cluster.addr(0)).await);
    refused(service.update_namespace(unknown).await)
        .is(Code::InvalidArgument, "INVALID_ARGUMENT")
        .field("only");
}
