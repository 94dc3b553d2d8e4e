//! Graceful shutdown as a load balancer sees it.

use rdb_e2e::calls::{LONG_TIMEOUT, Plain};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::http;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const LEAVING: &str = "[-] leaving: this store is shutting down";

/// Waits until `/readyz` reports that the store is shutting down.
async fn wait_for_leaving(addr: SocketAddr) {
    eventually(LONG_TIMEOUT, "/readyz says that it leaves", async || {
        let page = http::get(addr, "/readyz").await?;
        ensure(page.status == 503 && page.body.contains(LEAVING), format!("{page:?}"))
    })
    .await;
}

/// An in-flight request prolongs the drain. The main HTTP server has stopped accepting and waits for it, but new
/// connections still get a response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_store_answers_probes_and_finishes_in_flight_requests() {
    let mut cluster = Cluster::start(1, &[]).await;
    let addr = cluster.http_addr(0);
    let mut begun = TcpStream::connect(addr).await.unwrap();
    let head = "PUT /v1/kv/default/k HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n";
    begun.write_all(head.as_bytes()).await.unwrap();
    // `100 Continue` shows that the store has started to handle the request.
    let mut interim = [0; 25];
    begun.read_exact(&mut interim).await.unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");

    cluster.node(0).signal("TERM").unwrap();
    // Only the shutdown responder returns this error, so the main HTTP server has stopped accepting.
    eventually(LONG_TIMEOUT, "requests are refused", async || {
        let page = http::get(addr, "/v1/kv/default/k").await?;
        ensure(page.status == 503 && page.body.contains("NOT_READY"), format!("{page:?}"))
    })
    .await;
    let ready = http::get(addr, "/readyz").await.unwrap();
    assert_eq!(ready.status, 503);
    assert!(ready.body.contains(LEAVING), "{ready:?}");
    let alive = http::get(addr, "/livez").await.unwrap();
    assert_eq!(alive.status, 200);
    let metrics = http::get(addr, "/metrics").await.unwrap();
    assert!(metrics.body.ends_with("# EOF\n"), "{metrics:?}");

    begun.write_all(b"hello").await.unwrap();
    let mut answer = String::new();
    begun.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    let ended = cluster.node_mut(0).wait_exit(LONG_TIMEOUT).await.unwrap();
    assert_eq!(ended.code(), Some(0));
    assert!(cluster.log(0).contains("stopped"), "{}", cluster.log(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_serves_during_its_shutdown_delay_until_a_second_signal() {
    // The delay is longer than any timeout in this test.
    let mut cluster = Cluster::start(3, &["--shutdown-delay", "1m"]).await;
    let leader = cluster.leader_of(rdb_e2e::cluster::DATA).await;
    let addr = cluster.http_addr(leader);
    cluster.node(leader).signal("TERM").unwrap();
    wait_for_leaving(addr).await;
    // The store has transferred leadership but still serves, because a load balancer may not have noticed yet.
    let plain = Plain::on(&cluster, leader).await;
    eventually(LONG_TIMEOUT, "it serves on", async || {
        let put = plain.put("k", "v").await;
        put.map(drop).map_err(|status| status.to_string())
    })
    .await;
    wait_for_leaving(addr).await;
    cluster.node(leader).signal("TERM").unwrap();
    let ended = cluster.node_mut(leader).wait_exit(LONG_TIMEOUT).await.unwrap();
    assert_eq!(ended.code(), Some(0));
}
