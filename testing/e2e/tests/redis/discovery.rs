//! Tests the Sentinel and Cluster ports.

mod zones;

use rdb_client::PolicyChange;
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::resp::{DISCOVERY_FLAGS, Resp, add_ports_as};
use rdb_e2e::wait::eventually;
use rdb_testkit::cluster::DATA;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use std::time::Duration;

const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";
/// With these, a busy machine does not move the primary.
const STEADY: &[&str] =
    &["--election-min=500ms", "--election-max=1s", "--quorum-timeout=5s", "--request-timeout=1m"];

struct Stores {
    cluster: Cluster,
    data: Vec<Port>,
    sentinels: Vec<Port>,
    nodes: Vec<Port>,
}

async fn connect(port: &Port) -> Resp {
    Resp::connect(port.addr()).await
}

/// Waits until a new connection gets a reply that contains `wanted`.
async fn replies(port: &Port, command: &str, wanted: &str) {
    eventually(START, command, async || {
        let reply = connect(port).await.run(command).await;
        ensure(reply.contains(wanted), reply)
    })
    .await;
}

impl Stores {
    async fn start(args: &[&str]) -> Stores {
        Stores::start_in(["", "", ""], args).await
    }

    async fn start_in(zones: [&str; 3], args: &[&str]) -> Stores {
        let mut cluster = Cluster::prepare(3, &[STEADY, args].concat());
        for (store, zone) in zones.into_iter().enumerate().filter(|it| !it.1.is_empty()) {
            cluster.node_mut(store).set_flag("--zone", zone);
        }
        let [data, sentinels, nodes] = DISCOVERY_FLAGS.map(|flag| add_ports_as(&mut cluster, flag));
        cluster.add_mesh(Duration::ZERO).await;
        cluster.start_all().await.unwrap();
        for sentinel in &sentinels {
            replies(sentinel, "SENTINEL CKQUORUM mymaster", "OK 3").await;
        }
        Stores { cluster, data, sentinels, nodes }
    }

    /// Waits until these stores all name the same one of them.
    async fn primary(&self, among: &[usize]) -> usize {
        eventually(START, "the Sentinels agree", async || {
            let mut answers = Vec::new();
            for store in among {
                answers.push(connect(&self.sentinels[*store]).await.run(ASK).await);
            }
            let address =
                |store: usize| format!(r#"["127.0.0.1", "{}"]"#, self.data[store].addr().port());
            among
                .iter()
                .copied()
                .find(|store| answers.iter().all(|it| *it == address(*store)))
                .ok_or(answers.join(" "))
        })
        .await
    }
}

fn others(store: usize) -> [usize; 2] {
    [(store + 1) % 3, (store + 2) % 3]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_is_published_moves_the_clients_and_is_not_undone() {
    let mut stores = Stores::start(&[]).await;
    let old = stores.primary(&[0, 1, 2]).await;
    let (mut client, mut sentinel) =
        (connect(&stores.data[old]).await, connect(&stores.sentinels[old]).await);
    client
        .expect(&[
            ("ROLE", r#"["master", :0, []]"#),
            ("SET k v", "+OK"),
            ("CLUSTER SLOTS", "-ERR unsupported"),
            (ASK, "-ERR unknown"),
        ])
        .await;
    // This client reads its replies only after the failover.
    let mut slow = connect(&stores.data[old]).await;
    slow.call(&["SET", "large", &"x".repeat(500_000)]).await;
    slow.write("GET large\r\nINCR n\r\n".repeat(40).as_bytes()).await;
    replies(&stores.data[old], "GET n", "40").await;
    sentinel
        .expect(&[
            ("ROLE", r#"["sentinel", ["mymaster"]]"#),
            ("GET k", "-ERR unknown"),
            ("PUBLISH +switch-master forged", "-ERR unknown"),
            (&format!("SUBSCRIBE{}", " c".repeat(1000)), "-ERR too many"),
            ("SENTINEL", "-ERR wrong number"),
            ("SENTINEL MASTER other", "-ERR No such master"),
            ("SENTINEL GET-MASTER-ADDR-BY-NAME other", "*-1"),
            ("SENTINEL REPLICAS mymaster", "[]"),
            ("HELLO 3", "%["),
            ("SENTINEL MASTERS", r#"[%["name", "mymaster", "ip", "127.0.0.1""#),
            ("SUBSCRIBE +switch-master", ">["),
            ("SENTINEL FAILOVER mymaster", "+OK"),
        ])
        .await;
    let new = stores.primary(&others(old)).await;
    let [from, to] = [old, new].map(|store| stores.data[store].addr().port());
    assert!(sentinel.reply().await.contains(&format!("mymaster 127.0.0.1 {from} 127.0.0.1 {to}")));
    assert_eq!(client.reply().await, "closed");
    let mut status = tokio::process::Command::new(rdb_e2e::process::cli());
    let status = status
        .env("FLAREDB_ENDPOINTS", stores.cluster.endpoints().join(","))
        .arg("status")
        .output()
        .await
        .unwrap();
    let status = String::from_utf8(status.stdout).unwrap();
    assert!(
        status.contains(&format!("Redis primary: store {}, 127.0.0.1:{to}", new + 1)),
        "{status}"
    );

    let id = connect(&stores.nodes[new]).await.run("CLUSTER MYID").await;
    stores.cluster.stop(new).await;
    let last = stores.primary(&others(new)).await;
    stores.cluster.restart(new).await;
    replies(&stores.nodes[last], "CLUSTER SLOTS", &id).await;
    assert_eq!(stores.primary(&[0, 1, 2]).await, last);
    for count in 1..=40 {
        slow.skip(500_011).await;
        assert_eq!(slow.reply().await, format!(":{count}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_lease_reads_the_primary_and_the_leader_stay_together() {
    let stores = Stores::start(&[]).await;
    let [leader, _] = others(stores.primary(&[0, 1, 2]).await);
    connect(&stores.data[0]).await.expect(&[("SET k v", "+OK")]).await;
    stores
        .cluster
        .client()
        .change_policies("default", PolicyChange::default().with_reads(rdb_types::Reads::Lease))
        .await
        .unwrap();
    stores.cluster.move_leader(DATA, leader).await;
    replies(&stores.sentinels[0], ASK, &stores.data[leader].addr().port().to_string()).await;

    replies(&stores.sentinels[leader], "SENTINEL FAILOVER mymaster", "+OK").await;
    let successor = stores.primary(&others(leader)).await;
    eventually(START, "leadership follows a manual failover", async || {
        ensure(stores.cluster.leader_of(DATA).await == successor, "another store leads")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_store_sheds_its_clients_while_it_still_runs() {
    let mut stores = Stores::start(&["--shutdown-delay", "1m"]).await;
    let old = stores.primary(&[0, 1, 2]).await;
    let mut client = connect(&stores.nodes[old]).await;
    client.expect(&[("SUBSCRIBE c", "[")]).await;
    stores.cluster.node(old).signal("TERM").unwrap();
    assert_eq!(client.reply().await, "closed");
    stores.primary(&others(old)).await;
    stores.cluster.node_mut(old).check_running().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_is_cut_off_sheds_its_strong_clients_and_reports_unknown_outcomes() {
    let stores = Stores::start(&["--namespace-mode", "cart=eventual"]).await;
    let old = stores.primary(&[0, 1, 2]).await;
    let mut idle = Vec::new();
    for port in [&stores.data[old], &stores.sentinels[old], &stores.nodes[old]] {
        idle.push(connect(port).await);
        idle.last_mut().unwrap().expect(&[("SUBSCRIBE c", "[")]).await;
    }
    let (mut writer, mut cart) =
        (connect(&stores.nodes[old]).await, connect(&stores.nodes[old]).await);
    cart.expect(&[("SELECT cart", "+OK")]).await;
    writer.expect(&[("PING", "+PONG")]).await;
    stores.cluster.mesh().isolate(old);
    let reply = writer.run("INCR n").await;
    for mut connection in idle.into_iter().chain([writer]) {
        assert_eq!(connection.reply().await, "closed");
    }
    assert!(reply.starts_with("-OUTCOMEUNKNOWN") || reply.starts_with("-CLUSTERDOWN"), "{reply}");
    assert_eq!(reply.starts_with("-CLUSTERDOWN"), reply.contains("was not applied"), "{reply}");
    cart.expect(&[("SET k v", "+OK")]).await;
    replies(&stores.sentinels[old], ASK, "-IDONTKNOW").await;
    replies(&stores.sentinels[old], "SENTINEL MASTERS", "[]").await;
    replies(&stores.nodes[old], "CLUSTER INFO", "cluster_state:fail").await;
    cart.expect(&[("SELECT 0", "+OK")]).await;
    let reply = cart.run("SET k v").await;
    assert!(reply.starts_with("-CLUSTERDOWN region") || reply == "closed", "{reply}");
    replies(&stores.nodes[old], "HELLO 3", "-CLUSTERDOWN").await;
    replies(&stores.data[old], "SET k v", "-LOADING NOQUORUM").await;
    replies(&stores.nodes[stores.primary(&others(old)).await], "SET k v", "+OK").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eventual_database_0_has_a_primary_on_each_side_of_a_partition() {
    let stores = Stores::start(&["--namespace-mode", "default=eventual"]).await;
    let alone = others(stores.primary(&[0, 1, 2]).await)[0];
    stores.cluster.mesh().isolate(alone);
    for (side, write) in [(&[alone][..], "SADD s a"), (&others(alone), "SADD s b")] {
        replies(&stores.nodes[stores.primary(side).await], write, ":1").await;
    }
    let mut client = connect(&stores.data[alone]).await;
    client.expect(&[("SCARD s", ":1")]).await;
    stores.cluster.mesh().heal();
    assert_eq!(client.reply().await, "closed");
    replies(&stores.data[stores.primary(&[0, 1, 2]).await], "SCARD s", ":2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_port_shows_one_shard_and_redirects_to_its_primary() {
    let stores = Stores::start(&[]).await;
    let at = stores.primary(&[0, 1, 2]).await;
    let (address, other) = (stores.nodes[at].addr(), others(at)[0]);
    let (mut primary, mut replica) =
        (connect(&stores.nodes[at]).await, connect(&stores.nodes[other]).await);
    let (moved, slots) = (
        format!("-MOVED 12182 {address}"),
        format!(r#"[[:0, :16383, ["127.0.0.1", :{}"#, address.port()),
    );
    primary
        .expect(&[
            ("MSET foo 1 bar 2", "+OK"),
            ("ROLE", r#"["master""#),
            ("DBSIZE", ":2"),
            ("CLUSTER SLOTS", &slots),
            ("SUBSCRIBE c", "["),
        ])
        .await;
    replica
        .expect(&[
            ("CLUSTER SLOTS", &slots),
            ("ROLE", r#"["slave""#),
            ("GET foo", &moved),
            ("READONLY", "+OK"),
            ("INCR foo", &moved),
            ("MULTI", "+OK"),
            ("DEL foo", &moved),
            ("EXEC", "-EXECABORT"),
            ("GET foo", r#""1""#),
            ("READWRITE", "+OK"),
            ("GET foo", &moved),
            ("PUBSUB NUMSUB c", r#"["c", :0]"#),
        ])
        .await;
    let nodes = replica.run("CLUSTER NODES").await;
    assert_eq!(
        ["master -", "slave ", "myself,slave", "0-16383"].map(|it| nodes.matches(it).count()),
        [1, 2, 1, 1],
        "{nodes}"
    );
    connect(&stores.data[other])
        .await
        .expect(&[("INCR foo", ":2"), ("PUBSUB NUMSUB c", r#"["c", :1]"#)])
        .await;
    for port in [&stores.nodes[at], &stores.sentinels[at]] {
        let mut connection = connect(port).await;
        connection.write(b"*1\r\n$9999999999\r\n").await;
        assert!(connection.reply().await.starts_with("-ERR Protocol error"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_warns_of_an_address_that_another_announces() {
    let cluster = Cluster::start(
        2,
        &["--resp-cluster-addr", "127.0.0.1:0", "--resp-cluster-advertise-addr", "db.example:1"],
    )
    .await;
    eventually(START, "one of them warns", async || {
        ensure(
            (0..2).any(|store| cluster.log(store).contains("also announces db.example:1")),
            "neither",
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_has_the_ports_and_the_name_that_each_store_announces() {
    let stores = Stores::start(&["--sentinel-name", "mymaster"]).await;
    for (store, port) in
        stores.cluster.cluster_status(0).await.unwrap().stores.iter().zip(&stores.nodes)
    {
        let redis = store.redis.as_ref().unwrap();
        assert_eq!((&*redis.sentinel_name, &redis.cluster), ("mymaster", &port.addr().to_string()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_primary_of_an_eventual_database_0_is_replaced_if_it_can_open_no_connection() {
    let stores = Stores::start(&["--namespace-mode", "default=eventual"]).await;
    let old = stores.primary(&[0, 1, 2]).await;
    stores.cluster.mesh().mute(old);
    stores.primary(&others(old)).await;
}
