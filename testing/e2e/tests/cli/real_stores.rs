//! Commands whose results depend on real stores.

use super::run;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rdb_client::{Client, ClientOptions, PutOptions, ScanOptions};
use rdb_testkit::cluster::Cluster;
use rdb_testkit::mesh::Mesh;
use rdb_testkit::proxy;
use rdb_testkit::wait::{ensure, eventually};
use serde_json::Value;
use std::time::Duration;

pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn prepare(count: usize, args: &[&str]) -> Cluster {
    rdb_e2e::cluster::prepare(count, args)
}

pub(super) async fn start(count: usize, args: &[&str]) -> Cluster {
    let mut cluster = prepare(count, args);
    cluster.start_all().await.unwrap();
    cluster
}

pub(super) fn endpoints(cluster: &Cluster) -> String {
    cluster.endpoints().join(",")
}

pub(crate) fn client(cluster: &Cluster) -> Client {
    Client::new(ClientOptions::new(cluster.endpoints()).with_request_timeout(TIMEOUT)).unwrap()
}

/// Runs a command that must succeed, and returns its JSON output.
pub(super) fn json(endpoints: &str, args: &[&str]) -> Value {
    let ran = run(endpoints, &[args, &["-o", "json", "--timeout", "30s"]].concat());
    assert_eq!(ran.code, 0, "{args:?}: {}", ran.err);
    serde_json::from_str(ran.out()).unwrap()
}

pub(super) async fn put_all(
    client: &Client,
    namespace: &str,
    pairs: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>,
) {
    let puts = pairs
        .into_iter()
        .map(|(key, value)| client.put(namespace, key, value, PutOptions::default()));
    let puts = futures::stream::iter(puts).buffer_unordered(64);
    puts.try_for_each(async |_| Ok(())).await.unwrap();
}

/// The key, value and expiry time of every record.
pub(super) async fn records(client: &Client, namespace: &str) -> Vec<(Bytes, Bytes, i64)> {
    let scan = client.scan(namespace, ScanOptions::default());
    scan.map_ok(|it| (it.key, it.value, it.expires_at_ms)).try_collect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_endpoints_of_another_cluster() {
    let (local, other) = tokio::join!(start(1, &[]), start(1, &[]));
    let (local, other) = (local.addr(0).to_string(), other.addr(0).to_string());
    let alone = json(&other, &["status"]);
    assert_eq!(alone["foreign_endpoints"], serde_json::json!({}));

    let both = format!("{local},{other}");
    let status = json(&both, &["status"]);
    assert_eq!(status["verdict"], "degraded");
    let foreign = serde_json::json!({ &other: alone["cluster_id"] });
    assert_eq!(status["foreign_endpoints"], foreign);
    let screen = run(&both, &["status"]);
    let finding = format!("endpoint {other} belongs to another cluster");
    assert!(screen.out().contains(&finding), "{}", screen.out());

    let backup = run(&both, &["backup", "create", "-"]);
    assert_eq!((backup.code, backup.out()), (2, ""), "{}", backup.err);

    let id = alone["cluster_id"].as_str().unwrap();
    assert_eq!(run(&both, &["put", "k", "v", "--cluster-id", id]).code, 0);
    assert_eq!([&local, &other].map(|at| run(at, &["get", "k"]).code), [3, 0]);
    let refused = run(&local, &["get", "k", "--cluster-id", id]);
    assert!(
        refused.err.contains("belongs to cluster") && !refused.err.contains("Start your"),
        "{}",
        refused.err
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_the_view_of_its_endpoints_and_never_replaces_one() {
    let mut cluster = prepare(3, &[]);
    let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await.unwrap();
    cluster.start_all().await.unwrap();
    let forwarded = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tunnel = forwarded.local_addr().unwrap().to_string();
    let (_open, blocked) = tokio::sync::watch::channel(false);
    let delay = Duration::ZERO;
    tokio::spawn(proxy::serve(forwarded, cluster.addr(2), proxy::Link { delay, blocked }));
    mesh.isolate(2);

    let (first, third) = (cluster.addr(0), cluster.addr(2).to_string());
    let cut_off = "store 3 is running, but store 1 cannot reach it";
    for (endpoints, code, store, finding) in [
        (format!("{first},{third}"), 0, 1, cut_off),
        (format!("{third},{first}"), 0, 1, cut_off),
        (third, 4, 3, "may be cut off from a majority"),
        (tunnel, 4, 3, "may be cut off from a majority"),
    ] {
        let shown = eventually(TIMEOUT, "the partition is shown", async || {
            let ran = run(&endpoints, &["status", "-o", "json"]);
            let status: Value = serde_json::from_str(ran.out()).map_err(|_| ran.err.clone())?;
            let findings = status["findings"].to_string();
            let is_right = findings.contains(finding) && !findings.contains("--replace 3");
            ensure(is_right && ran.code == code && status["answered_by"] == store, ran.out())
        });
        shown.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_round_trips() {
    let mut cluster = prepare(2, &[]);
    let delay = Duration::from_millis(10);
    let _mesh = Mesh::between(&mut cluster.nodes, delay).await.unwrap();
    cluster.start_all().await.unwrap();
    let endpoint = cluster.addr(0).to_string();
    let measured = eventually(TIMEOUT, "both stores have measured", async || {
        let stores = &json(&endpoint, &["status"])["stores"];
        let times = [(0, "2"), (1, "1")].map(|(at, to)| stores[at]["round_trip_us"][to].as_u64());
        ensure(times.iter().all(|us| *us >= Some(20_000)), format!("{times:?}"))
    });
    measured.await.unwrap();
    assert!(run(&endpoint, &["status"]).out().contains("RTT"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancel_and_dismiss_report_no_ops() {
    let cluster = start(1, &[]).await;
    let endpoint = cluster.addr(0).to_string();
    let cancel = run(&endpoint, &["ns", "set-mode", "default", "--cancel", "-o", "raw"]);
    assert_eq!((cancel.code, cancel.out().trim()), (0, "nothing to cancel"));
    let cancel = run(&endpoint, &["member", "remove", "1", "--cancel"]);
    assert!(cancel.code == 0 && cancel.err.contains("nothing to cancel"), "{}", cancel.err);
    let dismissed = json(&endpoint, &["conflicts", "default", "dismiss", "--all"]);
    assert_eq!(dismissed["dismissed"], "0");
    let unlisted = run(&endpoint, &["conflicts", "default", "dismiss", "2-0000000000000001-6b"]);
    assert_eq!(unlisted.code, 2, "{}", unlisted.err);
    assert!(unlisted.err.contains("no reachable replica lists"), "{}", unlisted.err);
}
