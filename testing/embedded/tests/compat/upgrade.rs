//! The released binaries together with this build: the old CLI, the restart of all stores, and a rolling restart by mistake.

use crate::compat::data_dirs_0_4::flaredb;
use crate::compat::dataset::cli;
use crate::compat::migration::{files_of, has_format};
use crate::compat::{LONG_TIMEOUTS, TIMEOUT, client_of, released, released_cluster};
use bytes::Bytes;
use futures::TryStreamExt;
use rdb_client::{PutOptions, ReadOptions, ScanOptions};
use rdb_e2e::cluster::{Cluster, DATA, META};
use rdb_e2e::load::{Workload, background};
use rdb_e2e::process::server;
use rdb_e2e::wait::eventually;
use rdb_testkit::node::Node;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn the_released_cli_works_with_new_stores() {
    let cluster = Cluster::start(3, &LONG_TIMEOUTS).await;
    // Arguments, exit code, and part of the output.
    for (args, code, text) in [
        ("ns create logs --mode eventual", 0, "eventual"),
        ("put k first --request-id once", 0, r#""version""#),
        ("put k second --ttl 1h", 0, r#""mode":"strong""#),
        ("put k first --request-id once", 0, r#""version""#),
        ("get k", 0, "second"),
        ("cas k 1 lost", 5, ""),
        ("cas fresh 0 won", 0, ""),
        ("scan -o raw", 0, "fresh\twon\nk\tsecond\n"),
        ("del k", 0, r#""existed":true"#),
        ("get k", 3, ""),
        ("-n logs put line one", 0, r#""mode":"eventual""#),
        ("-n logs cas line 0 two", 1, "WRONG_MODE"),
        ("conflicts logs restore --all", 0, r#""restored":"0""#),
        ("ns set-mode logs strong --dry-run", 0, ""),
        ("ns modes", 0, r#""mode":"eventual""#),
        ("ns set-mode logs strong", 0, "strong"),
        ("-n logs get line --linearizable", 0, "one"),
        ("verify logs", 0, ""),
        ("ns describe logs", 0, r#""mode":"strong""#),
        ("ns list", 0, "logs"),
        ("status -o json", 0, "cluster_id"),
        ("log-level warn", 0, "warn"),
        ("reload", 0, ""),
        ("ns delete logs --yes", 0, ""),
        ("ns describe logs", 3, "NAMESPACE_NOT_FOUND"),
    ] {
        let (status, output) = released_cli(&cluster, args).await;
        assert!(
            status == Some(code) && output.contains(text),
            "flaredb {args}: {status:?}\n{output}"
        );
    }
}

/// Runs `change` while clients write to the strong `default` and the eventual `logs`, and checks that no acknowledged write is lost.
/// It gets the strong workload.
async fn under_load(cluster: &mut Cluster, change: impl AsyncFnOnce(&mut Cluster, &Workload)) {
    let (client, count) = (cluster.client(), cluster.len());
    let strong = Workload::start(cluster, background());
    let (acknowledged, done) = (RefCell::new(Vec::new()), Cell::new(false));
    let eventual = async {
        let mut pace = tokio::time::interval(Duration::from_millis(20));
        for number in (0..).take_while(|_| !done.get()) {
            pace.tick().await;
            let key = Bytes::from(format!("{}-{number}", ["a", "z"][number % 2]));
            let options = PutOptions::default().with_timeout(Duration::from_millis(500));
            if client
                .on_endpoint(number % count)
                .put("logs", key.clone(), key.clone(), options)
                .await
                .is_ok()
            {
                acknowledged.borrow_mut().push(key);
            }
        }
    };
    let writes_continue = async || {
        let goal = acknowledged.borrow().len() + 6;
        strong.more(60).await;
        let has_more = async || ensure(acknowledged.borrow().len() >= goal, "too few");
        eventually(TIMEOUT, "eventual writes continue", has_more).await;
    };
    tokio::join!(eventual, async {
        writes_continue().await;
        change(cluster, &strong).await;
        writes_continue().await;
        done.set(true);
    });

    strong.stop().await.check(cluster).await;
    let acknowledged = acknowledged.into_inner();
    for store in 0..count {
        let client = client_of(cluster.addr(store));
        eventually(TIMEOUT, "every acknowledged write is present", async || {
            let rows =
                client.scan("logs", ScanOptions::default()).map_ok(|row| (row.key, row.value));
            let rows: BTreeMap<_, _> = rows.try_collect().await.map_err(|it| it.to_string())?;
            let lost = acknowledged.iter().find(|key| rows.get(*key) != Some(key));
            lost.map_or(Ok(()), |key| Err(format!("store {} lacks {key:?}", store + 1)))
        })
        .await;
        assert!(!cluster.log(store).contains("panicked"));
    }
    for name in ["default", "logs"] {
        flaredb(cluster.addr(0), &["verify", name, "--deep"]).await;
    }
}

async fn with_logs(count: usize) -> Cluster {
    let cluster = released_cluster(count, &[]).await;
    cli(&cluster, &["ns create logs --mode eventual"]).await;
    cluster
}

/// Stops these stores at once, and starts each with this build as soon as it has exited.
async fn upgrade(cluster: &mut Cluster, stores: &[usize]) {
    stores.iter().for_each(|store| cluster.node(*store).signal("TERM").unwrap());
    for store in stores {
        assert!(cluster.node_mut(*store).wait_exit(TIMEOUT).await.unwrap().success());
        cluster.node_mut(*store).set_program(server());
        cluster.launch(*store);
    }
    for store in stores {
        cluster.wait_ready(*store).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn a_restart_of_all_stores_loses_nothing_and_keeps_the_voters() {
    for count in [1, 3, 9] {
        let (mut cluster, all) = (with_logs(count).await, Vec::from_iter(0..count));
        under_load(&mut cluster, async |cluster, _| upgrade(cluster, &all).await).await;
        // It needs the map, and makes the allocator look at the voters.
        flaredb(cluster.addr(0), &["ns", "create", "one", "--replicas", "1"]).await;
        let status = cluster.cluster_status(0).await.unwrap();
        for region in [META, DATA] {
            assert_eq!(cluster.report(0, region).await.unwrap().voters.len(), count);
            assert_eq!(
                status.plans.iter().find(|it| it.id == region).unwrap().members.len(),
                count
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn shards_lose_nothing_when_all_stores_are_killed_for_the_upgrade() {
    let mut cluster = with_logs(4).await;
    cli(&cluster, &["cluster enable-placement --yes"]).await;
    for name in ["default", "logs"] {
        let lines = [
            format!("ns update {name} --replicas 3 --yes"),
            format!("ns update {name} --sharded --yes"),
            format!("ns split {name} m"),
        ];
        cli(&cluster, &lines.each_ref().map(String::as_str)).await;
    }
    under_load(&mut cluster, async |cluster, _| {
        cluster.kill_all(&[0, 1, 2, 3]);
        (0..4).for_each(|store| cluster.node_mut(store).set_program(server()));
        cluster.restart_all(&[0, 1, 2, 3]).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn a_store_that_was_down_is_refused_and_named_until_it_is_upgraded() {
    let mut cluster = with_logs(3).await;
    under_load(&mut cluster, async |cluster, strong| {
        cluster.kill(2);
        upgrade(cluster, &[0, 1]).await;
        strong.more(30).await;
        cluster.launch(2);
        let (new, old) = (client_of(cluster.addr(0)), client_of(cluster.addr(2)));
        eventually(TIMEOUT, "the old store accepts a write", async || {
            old.put("logs", "late", "v", PutOptions::default()).await.map_err(|it| it.to_string())
        })
        .await;
        cluster.cli_says(0, &["status"], "runs another release").await;
        let (code, output) = released_cli(cluster, "member remove 3 --accept-missing --yes").await;
        assert!(code == Some(1) && output.contains("stop it before you remove it"), "{output}");
        assert!(!new.get("logs", "late", ReadOptions::stale()).await.unwrap().found);
        upgrade(cluster, &[2]).await;
        crate::compat::fixture::all_read(&[new], "logs", "late", Some("v")).await;
    })
    .await;
}

/// It was refused for its version before it could learn of its removal, and kept acknowledging eventual writes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn a_removed_store_that_returns_with_the_old_release_stops() {
    let mut cluster = with_logs(3).await;
    cluster.kill(2);
    upgrade(&mut cluster, &[0, 1]).await;
    flaredb(cluster.addr(0), &["member", "remove", "3", "--accept-missing", "--yes"]).await;
    cluster.launch(2);
    cluster.says(2, "was removed").await;
    cluster.node_mut(2).wait_exit(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn a_rolling_restart_harms_nothing_says_what_to_do_and_can_be_undone() {
    let mut cluster = with_logs(3).await;
    let path = cluster.node(0).data_dir().to_owned();
    under_load(&mut cluster, async |cluster, strong| {
        assert!(cluster.stop(0).await.success());
        let before = files_of(&path);
        cluster.node_mut(0).set_program(server());
        cluster.launch(0);
        cluster.says(0, "restart all stores together").await;
        let probe = rdb_testkit::http::get(cluster.http_addr(0), "/readyz").await.unwrap();
        assert!(
            probe.status == 503 && probe.body.contains("the previous release still runs"),
            "{}",
            probe.body
        );
        assert!(rdb_storage::DataDir::open(&path, 1).is_err(), "the directory is not locked");
        strong.more(30).await;
        let (code, output) = released_cli(cluster, "member can-stop 2").await;
        assert_ne!(code, Some(0), "{output}");
        cluster.cli_says(1, &["status"], "waits until all stores are restarted").await;
        assert!(cluster.stop(0).await.success());
        assert!(files_of(&path) == before);

        cluster.node_mut(0).set_program(&released("rdb-server"));
        cluster.restart(0).await;
        strong.more(30).await;
        // An operator who keeps rolling completes the upgrade.
        for store in 0..3 {
            assert!(cluster.stop(store).await.success());
            cluster.node_mut(store).set_program(server());
            cluster.launch(store);
        }
        cluster.wait_all_ready().await;
    })
    .await;

    cluster.kill(0);
    cluster.node_mut(0).set_program(&released("rdb-server"));
    cluster.launch(0);
    cluster.says(0, "format version 6").await;
    assert!(has_format(&path, 6));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn stores_upgrade_at_new_addresses_and_ignore_another_cluster_at_the_old() {
    let mut cluster = with_logs(3).await;
    cluster.kill_all(&[0, 1, 2]);
    let mut other = Cluster::prepare(1, &[]);
    other.node_mut(0).set_addrs(cluster.addr(1), cluster.http_addr(1));
    other.node_mut(0).remove_flag("--peer");
    other.node_mut(0).set_program(&released("rdb-server"));
    other.restart(0).await;

    // The first store is given no new address, so only the others can tell it that they have gone ahead.
    let ports = [(); 3].map(|()| [Port::take().unwrap(), Port::take().unwrap()]);
    for (node, [grpc, http]) in cluster.nodes.iter_mut().zip(&ports) {
        node.set_addrs(grpc.addr(), http.addr());
        node.remove_flag("--peer");
        node.set_flag("--join", &ports[0][0].addr().to_string());
        node.set_program(server());
    }
    cluster.restart_all(&[0, 1, 2]).await;
    cli(&cluster, &["-n logs put k v", "put k v"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn neither_version_joins_the_other() {
    let old = released("rdb-server");
    for (mut cluster, program) in
        [(Cluster::start(1, &[]).await, &*old), (released_cluster(1, &[]).await, server())]
    {
        let mut node = Node::new(program, cluster.dir(), 1, &[]).unwrap();
        node.set_flag("--join", &cluster.addr(0).to_string());
        cluster.nodes.push(node);
        cluster.launch(1);
        cluster.says(1, "wire version").await;
        assert_eq!(cluster.cluster_status(0).await.unwrap().stores.len(), 1);
    }
}

/// Runs the released `flaredb` and returns its exit code and output.
pub(crate) async fn released_cli(cluster: &Cluster, args: &str) -> (Option<i32>, String) {
    let mut command = Command::new(released("flaredb"));
    command.current_dir(cluster.dir());
    command.args(["--endpoints", &cluster.endpoints_from(0).join(",")]);
    let output = command.args(args.split(' ')).output().await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code(), text.unwrap())
}
