//! Tests that `WAIT` confirms a connection's own writes through a store without a replica.

use super::forwarding::select;
use super::*;
use rdb_client::NamespaceOptions;
use rdb_e2e::resp;
use rdb_testkit::wait::ensure;
use rdb_types::Mode;

/// `WAIT` once took its target from the next replica, which had never seen the writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_only_a_dead_replica_has_is_not_confirmed() {
    let mut cluster = prepare(4, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.add_mesh(Duration::ZERO).await;
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    admin
        .create_namespace("cart", NamespaceOptions::new(Mode::Eventual).with_replicas(3))
        .await
        .unwrap();
    let outsider = outsider(&cluster, &settled(&admin, "cart").await) as usize - 1;
    let mut writers = Vec::new();
    let written =
        client_of(&cluster, &[outsider]).put("cart", "k", "old", Default::default()).await.unwrap();
    let serving = written.receipt.unwrap().store_id as usize - 1;
    (0..4)
        .filter(|it| ![outsider, serving].contains(it))
        .for_each(|it| cluster.mesh().partition(serving, it));
    for write in [("SET k new", "+OK"), ("HSET h f v", ":1"), ("MSET a 1 b 2", "+OK")] {
        let mut redis = select(ports[outsider].addr(), "cart").await;
        redis.expect(&[write]).await;
        writers.push(redis);
    }
    cluster.kill(serving);
    eventually(SETTLE, "another replica serves", async || {
        let reply = writers[0].run("EXISTS h").await;
        ensure(reply == ":0", reply)
    })
    .await;
    for redis in &mut writers {
        redis.expect(&[("WAIT 1 300", ":0")]).await;
    }
    cluster.mesh().heal();
    cluster.restart(serving).await;
    for redis in &mut writers {
        redis.expect(&[("WAIT 2 0", ":2")]).await;
    }
}
