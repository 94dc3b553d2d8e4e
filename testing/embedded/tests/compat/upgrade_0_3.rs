//! Collections, placement and shards, with the binaries of release 0.3.0 or later and this build together.

use crate::compat::dataset::{self, cli, contents, redis};
use crate::compat::fixture::{all_read, converged_listing};
use crate::compat::migration::has_format;
use crate::compat::upgrade::released_cli;
use crate::compat::{LONG_TIMEOUTS, TIMEOUT, client_of, release_has, released};
use futures::future::join_all;
use rdb_e2e::cluster::{Cluster, DATA};
use rdb_e2e::load::{Workload, WorkloadOptions};
use rdb_e2e::process::server;
use rdb_e2e::resp::{Resp, add_ports};
use rdb_e2e::wait::eventually;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use std::path::Path;
use std::time::Duration;

async fn populated(program: &Path) -> (Cluster, Vec<Port>) {
    let mut cluster = Cluster::prepare(3, &LONG_TIMEOUTS);
    cluster.nodes.iter_mut().for_each(|node| node.set_program(program));
    let ports = add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    dataset::populate(&cluster, [ports[0].addr(), ports[1].addr()]).await;
    dataset::place(&cluster, ports[0].addr()).await;
    (cluster, ports)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn the_released_cli_works_with_new_stores() {
    let (cluster, _ports) = populated(server()).await;
    let gaps = include_bytes!("../../../../rdb-cli/tests/fixtures/format-3.backup");
    std::fs::write(cluster.dir().join("gaps.backup"), gaps).unwrap();
    let of_gaps = if release_has("debug") { "are not in the backup" } else { "format version 3" };
    // Arguments, exit code, and part of the output.
    for (args, code, text) in [
        ("region list -n big -o table", 0, "big [i..st)"),
        ("-n big get hash", 0, "Ada"),
        ("-n big export big.jsonl", 0, "exported 8 records"),
        ("-n imported import big.jsonl", 0, r#""records":"8""#),
        ("backup create all.backup -o jsonl", 0, r#""format":2"#),
        ("backup restore all.backup -n big --as restored", 0, r#""records":"8""#),
        ("backup create --stale stale.backup -n wide", 0, "stale backup"),
        ("backup restore gaps.backup", 1, of_gaps),
        ("events --kind region.split", 0, "big"),
        ("status", 0, "automatic moves are paused"),
    ] {
        let (status, output) = released_cli(&cluster, args).await;
        assert!(
            status == Some(code) && output.contains(text),
            "flaredb {args}: {status:?}\n{output}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn a_placed_cluster_rolls_back_and_then_upgrades_under_load() {
    let (old, new) = (&*released("rdb-server"), server());
    let (mut cluster, ports) = populated(old).await;
    let clients = [0, 1, 2].map(|store| client_of(cluster.addr(store)));
    converged_listing(&clients).await;
    let read = |port| join_all(["default", "cart", "big", "wide"].map(|name| contents(port, name)));
    let before = read(ports[0].addr()).await;
    let options = WorkloadOptions { pace: Duration::from_millis(20), ..WorkloadOptions::default() };
    let strong = Workload::start(&cluster, options);

    let steps = [(0, new), (1, new), (1, old), (0, old), (0, new), (1, new), (2, new)];
    for (count, (store, program)) in (1..).zip(steps) {
        // Each build must replay the other's journal too.
        match store {
            1 => cluster.kill(store),
            _ => assert!(cluster.stop(store).await.success()),
        }
        cluster.node_mut(store).set_program(program);
        cluster.launch(store);
        cluster.wait_all_ready().await;
        eventually(TIMEOUT, "every region has a leader", async || {
            let regions = clients[store].list_regions(Default::default()).await.unwrap().regions;
            ensure(regions.iter().all(|it| it.leader != 0), format!("{regions:?}"))
        })
        .await;
        strong.more(20).await;
        for namespace in ["cart", "solo", "big", "wide"] {
            redis(ports[store].addr(), namespace, &["INCR steps"]).await;
            all_read(&clients, namespace, "steps", Some(&format!("{count}"))).await;
        }
        // A store that folded this member too early could not roll back.
        let member = format!("{}{count}", "x".repeat(70_000));
        let commands = [&*format!("ZADD long 0 {member}"), &format!("ZRANK long {member}")];
        let replies = redis(ports[store].addr(), "default", &commands).await;
        assert!(replies.ends_with(&format!(":{}\n", count - 1)), "step {count}");
        if count == 2 {
            cli(&cluster, &["ns split big set", "ns split wide set", "backup create mixed"]).await;
            let report = clients[0].store_report(3).await.unwrap();
            assert_ne!(report.error.contains("older release"), release_has("debug"), "{report:?}");
        }
        assert_eq!(read(ports[store].addr()).await, before, "step {count}");
    }
    strong.stop().await.check(&cluster).await;

    let path = cluster.node(0).data_dir().to_owned();
    eventually(TIMEOUT, "format 5", async || ensure(has_format(&path, 5), "not yet")).await;
    cluster.kill(0);
    cluster.node_mut(0).set_program(old);
    cluster.launch(0);
    // Release 0.5.0 knows that format.
    if release_has("backup follow") {
        cluster.wait_all_ready().await;
        return assert_eq!(read(ports[0].addr()).await, before);
    }
    assert!(!cluster.node_mut(0).wait_exit(TIMEOUT).await.unwrap().success());
    assert!(cluster.log(0).contains("has format version 5"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn large_values_work_in_a_mixed_cluster_and_large_commits_after_the_upgrade() {
    let mut cluster = Cluster::prepare(3, &LONG_TIMEOUTS);
    cluster.node_mut(2).set_program(&released("rdb-server"));
    let ports = add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    cluster.move_leader(DATA, 0).await;
    let (mut new, large) = (Resp::connect(ports[0].addr()).await, "x".repeat(8_000_000));
    assert_eq!(new.call(&["SET", "large", &large]).await, "+OK");
    for field in ["a", "b"] {
        assert_eq!(new.call(&["HSET", "hash", field, &large]).await, ":1");
    }
    assert!(new.run("RENAME hash renamed").await.contains("the limit is 15 MiB"));
    new.expect(&[
        ("MSET k1 v k2 v", "+OK"),
        ("CONFIG SET maxmemory-policy allkeys-lru", "-"),
        ("CONFIG SET notify-keyspace-events KEA", "-"),
        ("CLIENT TRACKING ON", "-"),
        ("FUNCTION FLUSH", "-"),
        (
            "EVAL return(redis.call('DEL',redis.call('SCAN',0,'MATCH','k*','COUNT',1)[2][1])) 0",
            ":1",
        ),
    ])
    .await;
    cli(&cluster, &["ns create cart --mode eventual"]).await;
    let mut cart = Resp::connect(ports[0].addr()).await;
    cart.expect(&[("SELECT cart", "+OK"), ("PFADD s a", "-"), ("EXISTS s", ":0")]).await;
    let (status, output) = released_cli(&cluster, "get large").await;
    assert!(status == Some(0) && output.contains(&large), "{status:?}");
    eventually(TIMEOUT, "the old store has the keys", async || {
        let keys = Resp::connect(ports[2].addr()).await.run("KEYS *").await;
        ensure(keys == r#"["hash", "k2", "large"]"#, keys)
    })
    .await;

    cluster.kill(2);
    cluster.node_mut(2).set_program(server());
    cluster.launch(2);
    eventually(TIMEOUT, "the rename works", async || {
        let reply = Resp::connect(ports[0].addr()).await.run("RENAME hash renamed").await;
        ensure(reply == "+OK", reply)
    })
    .await;
    new.expect(&[("HSTRLEN renamed b", ":8000000")]).await;
    new.expect(&[("CONFIG SET maxmemory-policy allkeys-lru", "+OK")]).await;
    cart.expect(&[
        ("PFADD s a", ":1"),
        ("CONFIG SET notify-keyspace-events KEA", "+OK"),
        ("CLIENT TRACKING ON", "+OK"),
    ])
    .await;
}
