//! The commands and membership changes that release 0.2.0 added, with its binaries and this build together.

use crate::compat::upgrade::released_cli;
use crate::compat::{LONG_TIMEOUTS, client_of, mixed_cluster, released};
use rdb_client::{PutOptions, ReadOptions};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::load::{Workload, WorkloadOptions};
use rdb_e2e::process::server;
use rdb_e2e::resp::{self, Resp};
use rdb_proto::backup::{Record, Records, RestoreRequest, restore_request::Step};
use rdb_proto::events::ListEventsRequest;
use rdb_testkit::node::Node;
use rdb_testkit::wait::{ensure, eventually};
use rdb_types::{Mode, Reason};
use std::time::Duration;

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
async fn a_mixed_cluster_restores_no_collection() {
    let cluster = mixed_cluster(&[2], &[]).await;
    let client = client_of(cluster.addr(0));
    assert_eq!(client.inspect_restore(Vec::new()).await.unwrap().max_format, 1);
    let header =
        Record { key: "k".into(), value: vec![0; 24].into(), kind: 1, ..Record::default() };
    let step = Some(Step::Records(Records { records: vec![header] }));
    let request =
        RestoreRequest { namespace: "default".into(), restore_id: 1, only_lost: false, step };
    assert_eq!(client.restore_step(request).await.unwrap_err().reason, Some(Reason::Unimplemented));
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
async fn the_release_cannot_join_once_every_member_is_upgraded() {
    let mut cluster = Cluster::prepare(3, &LONG_TIMEOUTS);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let mut redis = Resp::connect(ports[0].addr()).await;
    // Before any collection exists, too.
    assert_join_refused(&cluster, 3, None).await;
    redis.expect(&[("HSET h a b", ":1"), ("RPUSH l 1 2", ":2")]).await;
    assert_join_refused(&cluster, 4, None).await;
    redis.expect(&[("HSET h c d", ":1"), ("DEL h", ":1")]).await;
    cluster.kill(2);
    assert_join_refused(&cluster, 5, Some("3")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn a_store_gets_an_id_once_every_member_is_upgraded() {
    let mut cluster = mixed_cluster(&[0], &[]).await;
    cluster.client().put("default", "k", "v", PutOptions::default()).await.unwrap();
    // One store asks the released member, and the other an upgraded one. Both wait.
    for (store, seed, reason) in [(3, 0, "cannot assign ids"), (4, 1, "assign a store id")] {
        let mut node = Node::new(server(), cluster.dir(), store, &LONG_TIMEOUTS).unwrap();
        node.set_flag("--store-id", "auto");
        node.set_flag("--join", &cluster.addr(seed).to_string());
        cluster.nodes.push(node);
        cluster.launch(store);
        cluster.says(store, reason).await;
    }
    assert_eq!(cluster.cluster_status(1).await.unwrap().stores.len(), 3);

    assert!(cluster.stop(0).await.success());
    let seed = cluster.addr(1).to_string();
    let upgraded = cluster.node_mut(0);
    upgraded.set_program(server());
    upgraded.remove_flag("--peer");
    upgraded.set_flag("--join", &seed);
    upgraded.set_flag("--store-id", "auto");
    cluster.launch(0);
    cluster.wait_all_ready().await;
    for store in [0, 3, 4] {
        let got = client_of(cluster.addr(store)).get("default", "k", ReadOptions::default()).await;
        assert_eq!(got.unwrap().value, "v");
    }
    assert_eq!(cluster.cluster_status(1).await.unwrap().stores.len(), 5);
}

/// Starts a released store with `--join`, and checks that it exits for good without becoming a member.
async fn assert_join_refused(cluster: &Cluster, store: usize, replace: Option<&str>) {
    let mut node =
        Node::new(&released("rdb-server"), cluster.dir(), store, &LONG_TIMEOUTS).unwrap();
    node.set_flag("--join", &cluster.addr(0).to_string());
    if let Some(replace) = replace {
        node.set_flag("--replace", replace);
    }
    node.launch().unwrap();
    let status = node.wait_exit(crate::compat::TIMEOUT).await.unwrap();
    let log = node.log();
    assert!(status.code() == Some(1) && log.contains("upgrade this store"), "{status}\n{log}");
    let status = cluster.cluster_status(0).await.unwrap();
    assert_eq!((status.stores.len(), status.removed_stores.len()), (3, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn pubsub_skips_an_older_store_and_its_cluster_opts_in_to_numbered_databases() {
    if crate::compat::is_first_release() {
        return;
    }
    let mut cluster = Cluster::prepare(3, &LONG_TIMEOUTS);
    let ports = resp::add_ports(&mut cluster);
    cluster.node_mut(2).set_program(&released("rdb-server"));
    cluster.node_mut(1).set_flag("--numbered-databases", "true");
    cluster.start_all().await.unwrap();
    let mut subscriber = Resp::connect(ports[1].addr()).await;
    let steps = [("SELECT 1", "+OK"), ("SELECT 0", "+OK"), ("SUBSCRIBE c", "[\"subscribe")];
    subscriber.expect(&steps).await;
    let steps = [("SELECT 1", "-ERR DB index is out of range: start"), ("PUBLISH c x", ":1")];
    Resp::connect(ports[0].addr()).await.expect(&steps).await;
    assert_eq!(subscriber.reply().await, r#"["message", "c", "x"]"#);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn a_partial_upgrade_rolls_back_and_a_complete_one_starts_the_journal() {
    let mut cluster = mixed_cluster(&[0, 1, 2], &[]).await;
    cluster.client().create_namespace("logs", Some(Mode::Eventual), None).await.unwrap();
    let options = WorkloadOptions { pace: Duration::from_millis(20), ..WorkloadOptions::default() };
    let strong = Workload::start(&cluster, options);
    let old = released("rdb-server");
    let (old, new) = (old.as_path(), server());
    // The second start of the new build flushes what the first wrote, so the release must read its files too.
    let steps = [(0, new), (1, new), (1, new), (1, old), (0, old), (0, new), (1, new), (2, new)];
    for (step, (store, program)) in steps.into_iter().enumerate() {
        assert!(cluster.nodes.iter().all(|node| node.journal_segments().is_empty()), "{step}");
        assert!(cluster.stop(store).await.success());
        cluster.node_mut(store).set_program(program);
        cluster.launch(store);
        cluster.wait_all_ready().await;
        strong.more(20).await;
        put_step(&cluster, store, step).await;
        read_steps(&cluster, store, step).await;
    }

    for store in 0..3 {
        cluster.wait_for_journal(store).await.unwrap();
    }
    strong.more(20).await;
    put_step(&cluster, 0, steps.len()).await;
    let history = strong.stop().await;
    cluster.kill_all(&[0, 1, 2]);
    cluster.start_all().await.unwrap();
    history.check(&cluster).await;
    for store in 0..3 {
        read_steps(&cluster, store, steps.len()).await;
    }

    assert!(cluster.stop(0).await.success());
    cluster.node_mut(0).set_program(old);
    cluster.launch(0);
    assert!(!cluster.node_mut(0).wait_exit(crate::compat::TIMEOUT).await.unwrap().success());
    assert!(cluster.node(0).log_since_start().contains("format version 4"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn a_mixed_cluster_has_an_event_log_that_survives_a_rollback() {
    let mut cluster = mixed_cluster(&[0, 1], &[]).await;
    client_of(cluster.addr(0)).create_namespace("logs", None, None).await.unwrap();
    let request = ListEventsRequest { namespace: "logs".into(), ..Default::default() };
    let error = client_of(cluster.addr(0)).list_events(request.clone()).await.unwrap_err();
    assert_eq!(error.reason, Some(Reason::Unimplemented));
    let listed = async |cluster: &Cluster| {
        let attempt = async || {
            let found = cluster.client().list_events(request.clone()).await;
            let found = found.map_err(|error| error.to_string())?;
            let old = found.missing.iter().filter(|it| it.unsupported).count();
            ensure((found.events.len(), old) == (1, 2), format!("{found:?}")).map(|()| found.events)
        };
        eventually(crate::compat::TIMEOUT, "the upgraded store has the event", attempt)
            .await
            .unwrap()
    };
    let before = listed(&cluster).await;
    for program in [&released("rdb-server"), server()] {
        assert!(cluster.stop(2).await.success());
        cluster.node_mut(2).set_program(program);
        cluster.restart(2).await;
    }
    assert_eq!(listed(&cluster).await, before);
}

fn step_value(step: usize) -> String {
    step.to_string().repeat(200_000)
}

/// Writes a large value to the eventual namespace of one store.
async fn put_step(cluster: &Cluster, store: usize, step: usize) {
    let client = client_of(cluster.addr(store));
    client.put("logs", step.to_string(), step_value(step), PutOptions::default()).await.unwrap();
}

/// Waits until a store has the values of all steps up to `last`.
async fn read_steps(cluster: &Cluster, store: usize, last: usize) {
    let client = client_of(cluster.addr(store));
    for step in 0..=last {
        eventually(crate::compat::TIMEOUT, "the value of a step is present", async || {
            let got = client.get("logs", step.to_string(), ReadOptions::stale()).await;
            let value = got.map_err(|error| error.to_string())?.value;
            ensure(value == step_value(step), format!("store {} lacks step {step}", store + 1))
        })
        .await
        .unwrap();
    }
}
