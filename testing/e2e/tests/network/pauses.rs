//! Distant stores, paused stores and blocked clients.

use crate::network::raw::{Connection, frame, get};
use futures::future::join_all;
use rdb_e2e::calls::{Plain, text};
use rdb_e2e::cluster::Cluster;
use rdb_testkit::mesh::Mesh;
use std::time::Duration;

/// The simulator's `slow_network` test also checks that leadership is stable. A busy machine cannot guarantee that with
/// the default timers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_200_ms_apart_form_a_cluster_and_serve() {
    let mut cluster = Cluster::prepare(3, &[]);
    let one_way = Duration::from_millis(100);
    let _mesh = Mesh::between(&mut cluster.nodes, one_way).await.unwrap();
    cluster.start_all().await.unwrap();
    let client = async |store: usize| {
        let writer = Plain::on(&cluster, store).await;
        let reader = Plain::on(&cluster, (store + 1) % 3).await;
        for value in ["1", "2"] {
            let key = store.to_string();
            writer.put(&key, value).await.unwrap();
            let found = reader.get(&key).await.unwrap();
            assert_eq!(text(&found).as_deref(), Some(value));
        }
    };
    join_all((0..3).map(client)).await;
}

#[tokio::test]
async fn calls_that_are_cancelled_during_a_pause_leave_the_connection_open() {
    let cluster = Cluster::start(1, &[]).await;
    let connection = Connection::open(cluster.addr(0), 1 << 16).await;
    connection.assert_serves().await;
    cluster.node(0).signal("STOP").unwrap();
    for _ in 0..500 {
        let (_response, mut request) = connection.start("Get").await.unwrap();
        request.send_data(frame(&get("key")), true).unwrap();
        // The connection's task sends the call, and then the reset.
        tokio::task::yield_now().await;
        request.send_reset(h2::Reason::CANCEL);
    }
    tokio::task::yield_now().await;
    cluster.node(0).signal("CONT").unwrap();
    connection.assert_serves().await;
}

#[tokio::test]
async fn a_blocked_client_keeps_its_connection() {
    let cluster = Cluster::start(1, &[]).await;
    let connection = Connection::open(cluster.addr(0), 1 << 16).await;
    connection.assert_serves().await;
    // This blocks the runtime's only thread, so no ping is answered.
    std::thread::sleep(Duration::from_secs(3));
    connection.assert_serves().await;
}
