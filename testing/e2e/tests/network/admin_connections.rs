//! Administration of a store whose clients hold every connection.

use crate::network::raw::Connection;
use rdb_client::NamespaceOptions;
use rdb_e2e::calls::{LONG_TIMEOUT, Plain, refused};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{self, Resp};
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administration_works_while_redis_clients_hold_every_connection() {
    let mut cluster = Cluster::prepare(1, &["--max-connections", "8"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let mut idle = Vec::new();
    eventually(LONG_TIMEOUT, "Redis clients hold every connection", async || {
        let mut connection = Resp::connect(ports[0].addr()).await;
        if connection.run("PING").await == "+PONG" {
            idle.push(connection);
        }
        ensure(idle.len() == 8, idle.len())
    })
    .await;

    let client = cluster.client();
    assert_eq!(client.cluster_status().await.unwrap().stores.len(), 1);
    client.create_namespace("new", NamespaceOptions::default()).await.unwrap();
    refused(Plain::on(&cluster, 0).await.get("key").await)
        .is(Code::ResourceExhausted, "OVERLOADED");

    // A connection that makes administrative calls outlasts a younger one that makes none.
    let admin = Connection::open(cluster.addr(0), 1 << 20).await;
    let status = async || {
        let status = admin.status_of("/flaredb.admin.v1.Admin/ClusterStatus", &[]);
        assert_eq!(status.await.unwrap().code(), Code::Ok);
    };
    status().await;
    let silent = Connection::open(cluster.addr(0), 1 << 20).await;
    eventually(LONG_TIMEOUT, "the silent connection is closed", async || {
        status().await;
        ensure(silent.is_closed(), "open")
    })
    .await;
    status().await;
    eventually(2 * LONG_TIMEOUT, "the unused connection is closed", async || {
        ensure(admin.is_closed(), "open")
    })
    .await;
}
