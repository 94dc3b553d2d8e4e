//! The released binaries together with this build: the old CLI, a rolling upgrade, and leadership transfer.

use crate::compat::{TIMEOUT, client_of, mixed_cluster, released, switch};
use bytes::Bytes;
use futures::TryStreamExt;
use rdb_client::proto::{kv, raft};
use rdb_client::{NamespaceOptions, PolicyChange, PutOptions, ReadOptions, ScanOptions};
use rdb_e2e::cluster::{Cluster, DATA, META};
use rdb_e2e::load::{Workload, WorkloadOptions};
use rdb_e2e::process::server;
use rdb_e2e::wait::eventually;
use rdb_testkit::node::Node;
use rdb_types::{Mode, Reason};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn the_released_cli_works_with_new_stores() {
    let cluster = mixed_cluster(&[], &[]).await;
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn a_rolling_upgrade_under_load_loses_nothing() {
    let mut cluster = mixed_cluster(&[0, 1, 2], &[]).await;
    let client = cluster.client();
    client.create_namespace("logs", NamespaceOptions::new(Mode::Eventual)).await.unwrap();
    let strong = Workload::start(
        &cluster,
        WorkloadOptions { pace: Duration::from_millis(20), ..WorkloadOptions::default() },
    );
    let (acknowledged, done) = (RefCell::new(Vec::new()), Cell::new(false));
    let eventual = async {
        let mut pace = tokio::time::interval(Duration::from_millis(20));
        for number in (0..).take_while(|_| !done.get()) {
            pace.tick().await;
            let key = Bytes::from(format!("key-{number}"));
            let options = PutOptions::default().with_timeout(Duration::from_secs(3));
            let store = client.on_endpoint(number % 3);
            if store.put("logs", key.clone(), key.clone(), options).await.is_ok() {
                acknowledged.borrow_mut().push(key);
            }
        }
    };
    let writes_continue = async || {
        let goal = acknowledged.borrow().len() + 6;
        strong.more(30).await;
        eventually(TIMEOUT, "eventual writes continue", async || {
            let count = acknowledged.borrow().len();
            (count >= goal).then_some(()).ok_or(format!("{count} of {goal}"))
        })
        .await;
    };
    let upgrade = async {
        for store in 0..3 {
            writes_continue().await;
            assert!(cluster.stop(store).await.success());
            writes_continue().await;
            cluster.node_mut(store).set_program(server());
            cluster.launch(store);
            cluster.wait_all_ready().await;

            // Until the last round, the next store runs the release, so each build leads one switch.
            let upgraded = client_of(cluster.addr(store));
            for (leader, mode) in [(store, kv::Mode::Strong), ((store + 1) % 3, kv::Mode::Eventual)]
            {
                cluster.move_leader(META, leader).await;
                cluster.move_leader(DATA, leader).await;
                switch(&upgraded, "logs", mode).await;
                writes_continue().await;
            }
            let name = format!("temporary-{store}");
            upgraded.put(&name, "k", "v", PutOptions::default()).await.unwrap();
            upgraded.delete_namespace(&name).await.unwrap();
            let error = upgraded.describe_namespace(&name).await.unwrap_err();
            assert_eq!(error.reason, Some(Reason::NamespaceNotFound));

            let counted = upgraded.increment("default", "counter", 1, Default::default()).await;
            assert_eq!(counted.unwrap(), store as i64 + 1);
        }
        done.set(true);
    };
    tokio::join!(eventual, upgrade);

    strong.stop().await.check(&cluster).await;
    for args in ["verify default", "verify logs"] {
        eventually(TIMEOUT, args, async || match released_cli(&cluster, args).await {
            (Some(0), _) => Ok(()),
            (_, output) => Err(output),
        })
        .await;
    }
    let acknowledged = acknowledged.into_inner();
    for store in 0..3 {
        let client = client_of(cluster.addr(store));
        eventually(TIMEOUT, "every acknowledged write is present", async || {
            let rows =
                client.scan("logs", ScanOptions::default()).map_ok(|row| (row.key, row.value));
            let rows: BTreeMap<_, _> = rows.try_collect().await.unwrap();
            let lost = acknowledged.iter().find(|key| rows.get(*key) != Some(key));
            lost.map_or(Ok(()), |key| Err(format!("store {} lacks {key:?}", store + 1)))
        })
        .await;
        assert!(!cluster.log(store).contains("panicked"));
    }
}

/// Release 0.5.0 applies a quota whatever the protection, so a new replica must not reject it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn old_and_new_stores_agree_on_a_quota_that_races_with_protection() {
    let cluster = mixed_cluster(&[2], &[]).await;
    cluster.move_leader(META, 0).await;
    let [new, old] = [0, 2].map(|store| client_of(cluster.addr(store)));
    for round in 0..10 {
        let name = format!("race-{round}");
        new.create_namespace(&name, NamespaceOptions::default()).await.unwrap();
        let (max_keys, is_done) = (Cell::new(1_000_000), Cell::new(false));
        let shrink = async || {
            while !is_done.get() {
                let max_keys = Some(max_keys.replace(max_keys.get() - 1));
                let quota =
                    raft::SetQuota { namespace: name.clone(), max_keys, ..Default::default() };
                let _ = new.set_quota(quota.with_policy("allkeys-lru").unwrap()).await;
            }
        };
        let protect = async {
            // A release before 0.5.0 rules it out.
            let _ = new.change_policies(&name, PolicyChange::default().with_protect(true)).await;
            is_done.set(true);
        };
        tokio::join!(protect, futures::future::join_all((0..8).map(|_| shrink())));
        let (ours, theirs) =
            tokio::join!(new.describe_namespace(&name), old.describe_namespace(&name));
        assert_eq!(ours.unwrap().quota, theirs.unwrap().quota, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn the_release_cannot_join_once_every_member_is_upgraded() {
    let mut cluster = mixed_cluster(&[], &[]).await;
    let mut node = Node::new(&released("rdb-server"), cluster.dir(), 3, &[]).unwrap();
    node.set_flag("--join", &cluster.addr(0).to_string());
    cluster.nodes.push(node);
    cluster.launch(3);
    cluster.says(3, "every member runs a later release").await;
}

/// The election timeout is longer than the wait for a new leader, so only a transfer can produce one. Each transfer is
/// requested once and must take exactly one term.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make upgrade-check"]
async fn leadership_transfers_between_old_and_new_stores() {
    // Store 0 is old and store 1 is new. Store 2 gives each build the majority in turn.
    for old in [&[0, 2][..], &[0]] {
        let mut cluster = mixed_cluster(old, &[]).await;
        cluster.move_leader(META, 2).await;
        cluster.move_leader(DATA, 2).await;
        disable_elections(&mut cluster, 0).await;
        disable_elections(&mut cluster, 1).await;
        transfer(&cluster, 2, 0).await;
        disable_elections(&mut cluster, 2).await;
        transfer(&cluster, 0, 1).await;
        transfer(&cluster, 1, 0).await;
    }
}

/// Restarts a follower with an election timeout that outlasts the test.
async fn disable_elections(cluster: &mut Cluster, store: usize) {
    cluster.kill(store);
    cluster.node_mut(store).set_flag("--election-min", "10m");
    cluster.node_mut(store).set_flag("--election-max", "11m");
    cluster.launch(store);
    cluster.wait_all_ready().await;
}

async fn transfer(cluster: &Cluster, from: usize, to: usize) {
    let client = client_of(cluster.addr(from));
    let put = client.put("default", "k", "v", PutOptions::default()).await.unwrap();
    for region in [META, DATA] {
        // A follower that lags rejects the transfer.
        let term = caught_up_with(cluster, region, from).await;
        assert_eq!(client.transfer_leader(region, to as u32 + 1).await.unwrap(), [region]);
        assert_eq!(caught_up_with(cluster, region, to).await, term + 1);
    }
    let got = client.get("default", "k", ReadOptions::linearizable()).await.unwrap();
    assert_eq!(got.version, put.version);
}

/// Waits until every store follows `leader` and has applied its log. Returns the term.
async fn caught_up_with(cluster: &Cluster, region: u64, leader: usize) -> u64 {
    let id = leader as u32 + 1;
    eventually(TIMEOUT, &format!("store {id} leads region {region}"), async || {
        let goal = cluster.report(leader, region).await?;
        for store in 0..3 {
            let seen = cluster.report(store, region).await?;
            if (seen.leader, seen.term, seen.applied_index) != (id, goal.term, goal.last_index) {
                return Err(format!("{seen:?}"));
            }
        }
        Ok(goal.term)
    })
    .await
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
