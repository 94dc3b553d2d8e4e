//! The commands and membership changes that release 0.2.0 added, with a release's binaries, and the rejection of stores up to 0.2.0.

use crate::compat::upgrade::released_cli;
use crate::compat::{LONG_TIMEOUTS, client_of, mixed_cluster, released};
use rdb_client::{PutOptions, ReadOptions};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::process::server;
use rdb_e2e::resp::{self, Resp};
use rdb_testkit::node::Node;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn the_released_cli_works_with_new_stores() {
    let cluster = mixed_cluster(&[], &[]).await;
    let txn = r#"{"success":[{"put":{"key":"from-txn","value":"1"}}]}"#;
    std::fs::write(cluster.dir().join("txn.json"), txn).unwrap();
    // Arguments, exit code, and part of the output.
    for (args, code, text) in [
        ("incr hits", 0, "1"),
        ("txn txn.json", 0, r#""succeeded":true"#),
        ("lock job -- false", 1, ""),
        ("export all.csv", 0, "exported 2 records"),
        ("-n copy import all.csv", 0, r#""records":"2""#),
        ("backup create all.backup", 0, ""),
        ("backup verify all.backup", 0, ""),
        ("ns delete copy --yes", 0, ""),
        ("backup restore all.backup -n copy", 0, ""),
        ("-n copy get from-txn", 0, "1"),
        ("-n copy del --prefix from", 0, "1"),
        ("ns update copy --max-keys 1", 0, ""),
        ("-n copy put another 1", 1, "QUOTA_EXCEEDED"),
        ("verify copy --deep", 0, ""),
        ("auth status", 0, "false"),
        ("member list", 0, r#""store_id":3"#),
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
async fn the_released_cli_fails_loudly_on_a_collection() {
    let mut cluster = Cluster::prepare(1, &LONG_TIMEOUTS);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let mut redis = Resp::connect(ports[0].addr()).await;
    redis.expect(&[("SET a v", "+OK"), ("HSET b field value", ":1")]).await;
    let record = r#"{"elements":[{"member":"m"}],"key":"a","type":"set"}"#;
    std::fs::write(cluster.dir().join("new.jsonl"), record).unwrap();
    std::fs::write(cluster.dir().join("new.backup"), b"FLAREBAK\0\0\0\x02").unwrap();
    for (args, text) in [
        ("export out", "hash"),
        ("export out --format csv", "hash"),
        ("backup create out", "upgrade"),
        ("import new.jsonl", "unknown field"),
        ("backup restore new.backup", "format version 2"),
    ] {
        let (status, output) = released_cli(&cluster, args).await;
        assert!(status != Some(0) && output.contains(text), "flaredb {args}: {status:?}\n{output}");
        assert!(!cluster.dir().join("out").exists(), "flaredb {args}");
    }
    redis.expect(&[("GET a", "\"v\"")]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn each_build_joins_through_the_other_and_removes_it() {
    let mut cluster = mixed_cluster(&[0, 1], &[]).await;
    let client = cluster.client();
    let put = client.put("default", "k", "v", PutOptions::default());
    put.await.unwrap();
    for (program, seed) in [(server(), 0), (&released("rdb-server"), 2)] {
        let store = cluster.len();
        let mut node = Node::new(program, cluster.dir(), store, &LONG_TIMEOUTS).unwrap();
        node.set_flag("--join", &cluster.addr(seed).to_string());
        cluster.nodes.push(node);
        cluster.launch(store);
        cluster.wait_all_ready().await;
        let joined = client_of(cluster.addr(store));
        let got = joined.get("default", "k", ReadOptions::default()).await;
        assert_eq!(got.unwrap().value, "v");
    }
    for store in [4, 3] {
        let args = format!("member remove {} --yes", store + 1);
        let (status, output) = released_cli(&cluster, &args).await;
        assert_eq!(status, Some(0), "{output}");
        let exit = cluster.node_mut(store).wait_exit(crate::compat::TIMEOUT).await;
        assert!(exit.unwrap().success());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn the_release_is_refused_until_all_stores_are_upgraded() {
    let mut cluster = mixed_cluster(&[0, 1, 2], &[]).await;
    cluster.client().put("default", "k", "v", PutOptions::default()).await.unwrap();
    assert!(cluster.stop(0).await.success());
    cluster.node_mut(0).set_program(server());
    cluster.launch(0);
    cluster.says(0, "upgrade them together").await;

    cluster.kill_all(&[0, 1, 2]);
    (1..3).for_each(|store| cluster.node_mut(store).set_program(server()));
    cluster.start_all().await.unwrap();
    let got = cluster.client().get("default", "k", ReadOptions::default()).await;
    assert_eq!(got.unwrap().value, "v");
}
