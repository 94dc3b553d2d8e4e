//! Tests requests that began before their namespace was sharded and split, and what a split leaves in the parent.
//!
//! Such a request once followed its first key to the child, which then stored its other keys where nothing found them.

use super::forwarding::select;
use super::shards::{create, split};
use super::*;
use futures::future::join_all;
use rdb_client::{NamespaceOptions, PolicyChange};
use rdb_e2e::calls::{Plain, refused};
use rdb_e2e::resp::{self, Resp};
use rdb_proto::kv::{TxnOp, TxnRequest};
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use rdb_types::{Atomics, Mode};

async fn start_with_ports(count: usize, args: &[&str]) -> (Cluster, Vec<Port>, Client) {
    let mut cluster = prepare(count, args);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let client = enable(&cluster, true).await;
    (cluster, ports, client)
}

/// Commands on both sides of `m`, each on its own connection.
struct Crossing([Resp; 3]);

impl Crossing {
    async fn connect(port: &Port, name: &str) -> Crossing {
        let connect = || select(port.addr(), name);
        let mut all = [connect().await, connect().await, connect().await];
        eventually(SETTLE, "the store knows the policy", async || {
            let reply = connect().await.run("SET z 1 NX").await;
            ensure(reply == "+OK", reply)
        })
        .await;
        all[0].expect(&[("MSET a old b 1 x 1", "+OK"), ("SADD y m", ":1")]).await;
        Crossing(all)
    }

    async fn send(&mut self) {
        for (resp, commands) in self.0.iter_mut().zip(["GET z; SET a new", "RENAME y c", "DEL b x"])
        {
            resp.send(commands).await;
        }
    }

    async fn check(&mut self) {
        let [pipeline, rename, delete] = &mut self.0;
        assert_eq!([pipeline.reply().await, pipeline.reply().await], [r#""1""#, "+OK"]);
        pipeline.expect(&[("GET a", r#""new""#)]).await;
        let reply = rename.reply().await;
        assert!(reply == "+OK" || reply.starts_with("-CROSSSLOT"), "{reply}");
        rename.expect(&[(if reply == "+OK" { "SCARD c" } else { "SCARD y" }, ":1")]).await;
        assert_eq!(delete.reply().await, ":2");
        delete.until_within("DBSIZE", 3..=3).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_missed_the_sharding_and_a_split_loses_no_write() {
    let (cluster, ports, admin) = start_with_ports(4, &[]).await;
    for (name, mode) in [("strong", Mode::Strong), ("eventual", Mode::Eventual)] {
        admin.create_namespace(name, NamespaceOptions::new(mode).with_replicas(3)).await.unwrap();
        admin
            .change_policies(name, PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .unwrap();
        let frozen = outsider(&cluster, &settled(&admin, name).await) as usize - 1;
        let other = cluster.other_than(&[frozen]);
        cluster.move_leader(rdb_e2e::cluster::META, other).await;
        let (mut crossing, plain) =
            (Crossing::connect(&ports[frozen], name).await, Plain::on(&cluster, frozen).await);
        let client = client_of(&cluster, &[other]);
        cluster.pause(frozen);
        client.shard_namespace(name, false).await.unwrap();
        split(&client, name, "m").await;
        crossing.send().await;
        let txns = [TxnOp::get("z"), TxnOp::delete("z")].map(async |op| {
            let request =
                TxnRequest { namespace: name.to_owned(), ..TxnRequest::of([op, TxnOp::get("a")]) };
            refused(plain.kv.clone().txn(request).await)
                .is(tonic::Code::InvalidArgument, "INVALID_ARGUMENT");
        });
        tokio::join!(join_all(txns), async { cluster.resume(frozen) });
        crossing.check().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_are_in_flight_during_the_sharding_and_a_split_lose_no_write() {
    let (_cluster, ports, client) =
        start_with_ports(1, &["--script-timeout", "3s", "--request-timeout", "30s"]).await;
    let in_mode = async |(name, mode)| {
        client.create_namespace(name, NamespaceOptions::new(mode).with_replicas(1)).await.unwrap();
        client
            .change_policies(name, PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .unwrap();
        let (mut crossing, mut slow) =
            (Crossing::connect(&ports[0], name).await, select(ports[0].addr(), name).await);
        // The script keeps the other commands waiting until its timeout.
        slow.send("EVAL while(1)do\nend 3 x y z").await;
        resp::until_held(ports[0].addr(), name, "SET z 1 XX").await;
        crossing.send().await;
        client.shard_namespace(name, false).await.unwrap();
        split(&client, name, "m").await;
        crossing.check().await;
    };
    join_all([("strong", Mode::Strong), ("eventual", Mode::Eventual)].map(in_mode)).await;
}

/// The parent keeps the expiry index rows of the keys that it has given away. They once hid all later rows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_parent_removes_expired_collections_after_a_split() {
    let (cluster, ports, client) = start_with_ports(3, &[]).await;
    create(&client, "cache", Mode::Eventual, 3).await;
    let region = settled(&client, "cache").await.id;
    let mut redis = select(ports[0].addr(), "cache").await;
    // Some hundreds have expired at any time, and wait for the other replicas' reports.
    let commands = Vec::from_iter(
        (0..4000)
            .flat_map(|at| [format!("HSET z{at} f v"), format!("PEXPIRE z{at} {}", 200 + at / 2)]),
    );
    redis.pipeline(&Vec::from_iter(commands.iter().map(|it| (it.as_str(), ":1")))).await;
    split(&client, "cache", "m").await;
    redis.expect(&[("HSET a f v", ":1"), ("PEXPIRE a 50", ":1")]).await;
    eventually(SETTLE / 3, "the parent is empty", async || {
        let report = cluster.report(0, region).await?;
        ensure(report.namespaces.iter().all(|it| it.bytes == 0), format!("{report:?}"))
    })
    .await;
}
