//! Tests that a store without a replica turns to another one when its own choice stops or is corrupt.

use super::forwarding::select;
use super::*;
use futures::future::join_all;
use rdb_client::{NamespaceOptions, PolicyChange};
use rdb_e2e::calls::{Plain, text};
use rdb_e2e::cluster::SLOW_ELECTIONS;
use rdb_e2e::resp;
use rdb_testkit::corrupt::flip_bit;
use rdb_testkit::rng::Rng;
use rdb_testkit::wait::ensure;
use rdb_types::{Atomics, Mode};
use std::cell::Cell;

/// The index of the store that serves a client's requests.
async fn serving(plain: &Plain) -> usize {
    plain.get("none").await.unwrap().receipt.unwrap().store_id as usize - 1
}

/// A stopping store closed its connections under forwarded writes, whose clients got `OUTCOME_UNKNOWN`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_restarts_give_the_clients_of_other_stores_no_error() {
    let mut cluster = prepare(4, &SLOW_ELECTIONS);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    for (namespace, mode) in [("cart", Mode::Eventual), ("shop", Mode::Strong)] {
        admin
            .create_namespace(namespace, NamespaceOptions::new(mode).with_replicas(3))
            .await
            .unwrap();
        let store = outsider(&cluster, &settled(&admin, namespace).await) as usize - 1;
        client_of(&cluster, &[store])
            .change_policies(namespace, PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .unwrap();
        let plain = Plain::on(&cluster, store).await.namespace(namespace);
        let (rounds, is_done) = (Cell::new(0), Cell::new(false));
        let write = async |client| {
            let mut redis = select(ports[store].addr(), namespace).await;
            for count in (1..).take_while(|_| !is_done.get()) {
                assert_eq!(redis.run(&format!("INCR n{client}")).await, format!(":{count}"));
                assert_eq!(redis.run(&format!("SET s{client} {count}")).await, "+OK");
                plain.put("without an id", "v").await.unwrap();
                rounds.set(rounds.get() + 1);
            }
        };
        let restart = async {
            for _ in 0..3 {
                let enough = rounds.get() + 12;
                eventually(SETTLE, "writes", async || ensure(rounds.get() > enough, "few")).await;
                let replica = serving(&plain).await;
                assert!(cluster.stop(replica).await.success());
                cluster.restart(replica).await;
            }
            is_done.set(true);
        };
        tokio::join!(join_all((0..4).map(write)), restart);
    }
    for store in 0..cluster.len() {
        assert_eq!(cluster.log(store).lines().find(|line| line.contains("ERROR")), None);
    }
}

/// A store kept to its replica of an eventual namespace, and passed on `CORRUPTION` although the others were intact.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_leaves_a_corrupt_replica() {
    let (cluster, admin) =
        start(4, &[&SLOW_ELECTIONS[..], &["--rebuild", "off"]].concat(), true).await;
    admin
        .create_namespace("cart", NamespaceOptions::new(Mode::Eventual).with_replicas(3))
        .await
        .unwrap();
    let store = outsider(&cluster, &settled(&admin, "cart").await) as usize - 1;
    let plain = Plain::on(&cluster, store).await.namespace("cart");
    // These do not compress, and are enough for an idle store to flush them.
    let mut rng = Rng::new(1);
    let mut value = || String::from_iter((0..64 << 10).map(|_| rng.between(48, 122) as u8 as char));
    let values = Vec::from_iter((0..24).map(|_| value()));
    for (key, value) in values.iter().enumerate() {
        plain.put(&format!("k{key}"), value).await.unwrap();
    }
    let replica = serving(&plain).await;
    flip_bit(cluster.node(replica).data_dir(), &values[3].as_bytes()[300..316]).await.unwrap();
    eventually(SETTLE, "a read has met the corruption", async || {
        assert!(text(&plain.get("k3").await.unwrap()).as_ref() == Some(&values[3]));
        ensure(serving(&plain).await != replica, "the same replica serves")
    })
    .await;
    cluster.says(replica, "stored data is corrupt").await;
}
