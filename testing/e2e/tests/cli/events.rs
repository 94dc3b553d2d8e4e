//! `flaredb events` and `GET /v1/events`, through an incident on real stores.

use super::real_stores::{TIMEOUT, client, endpoints, json, start};
use super::run;
use futures::{StreamExt, stream};
use rdb_proto::auth::CreateTokenRequest;
use rdb_testkit::cluster::{Cluster, DATA};
use rdb_testkit::http;
use rdb_testkit::wait::{ensure, eventually};
use serde_json::{Value, json};

fn events(cluster: &Cluster, store: usize, filters: &str) -> Vec<Value> {
    let args = Vec::from_iter(["events"].into_iter().chain(filters.split_whitespace()));
    serde_json::from_value(json(&cluster.addr(store).to_string(), &args)).unwrap()
}

fn succeed(endpoints: &str, args: &[&str]) {
    let ran = run(endpoints, &[args, &["--timeout", "30s"]].concat());
    assert_eq!(ran.code, 0, "{args:?}: {}", ran.err);
}

fn field(events: &[Value], name: &str) -> Value {
    events.iter().map(|event| event[name].clone()).collect()
}

/// Waits until a store lists an event that matches.
async fn await_event(cluster: &Cluster, store: usize, filters: &str) {
    let is_listed = async || ensure(!events(cluster, store, filters).is_empty(), "it has none");
    eventually(TIMEOUT, filters, is_listed).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_survivor_tells_the_whole_history() {
    let mut cluster = start(3, &[]).await;
    let (all, third) = (endpoints(&cluster), cluster.addr(2).to_string());
    let backup = cluster.dir().join("all.backup").display().to_string();
    succeed(&all, &["ns", "create", "shop"]);
    succeed(&all, &["put", "-n", "shop", "k", "v"]);
    succeed(&third, &["backup", "create", &backup]);
    succeed(&all, &["ns", "delete", "shop", "--yes"]);
    succeed(&third, &["backup", "restore", &backup, "-n", "shop"]);
    succeed(&all, &["ns", "set-mode", "shop", "eventual"]);
    let story = "--kind namespace.created,namespace.deleted,restore,switch -n shop";
    let kinds = json!([
        "namespace.created",
        "namespace.deleted",
        "restore.started",
        "restore.finished",
        "switch.started",
        "switch.finished",
    ]);
    for store in 0..3 {
        assert_eq!(field(&events(&cluster, store, story), "kind"), kinds, "{store}");
    }

    // Each election is listed once, although every store saw it.
    let leader = (cluster.leader_of(DATA).await.unwrap() + 1) % 3;
    let last = events(&cluster, 0, "--limit 1")[0]["time"].as_str().unwrap().to_owned();
    cluster.move_leader(DATA, leader).await.unwrap();
    let won = format!("--kind election --store {} --since {last}", leader + 1);
    await_event(&cluster, 0, &won).await;
    let elections = events(&cluster, 0, "--kind election");
    for (at, election) in elections.iter().enumerate() {
        assert!(elections[..at].iter().all(|it| it["message"] != election["message"]));
    }

    // A store that joins later has the earlier events, and keeps those of a store that has left.
    let fourth = cluster.join(0, &[]).unwrap();
    cluster.wait_ready(fourth).await.unwrap();
    succeed(&all, &["member", "remove", "3", "--yes"]);
    let members = events(&cluster, fourth, "--kind member");
    assert_eq!(field(&members, "store_id"), json!([4, 4, 3, 3]), "{members:#?}");

    // Store 1 stops, the others crash, and only store 4 returns.
    assert!(cluster.stop(0).await.unwrap().success());
    await_event(&cluster, fourth, "--kind store.stopped --store 1").await;
    let file = cluster.node(fourth).data_dir().join("events.log");
    let is_saved = async || {
        ensure(std::fs::read_to_string(&file).unwrap().contains("store 1 is shutting"), "")
    };
    eventually(TIMEOUT, "the log is on disk", is_saved).await.unwrap();
    cluster.kill_all(&[1, fourth]);
    cluster.launch(fourth).unwrap();
    let http_addr = cluster.http_addr(fourth);
    let has_no_quorum = async || {
        let response = http::get(http_addr, "/v1/events?kind=quorum&since=1h&limit=1").await?;
        ensure(response.body.contains("quorum.lost"), response.body)
    };
    eventually(TIMEOUT, "the outage is listed", has_no_quorum).await.unwrap();
    await_event(&cluster, fourth, "--kind store.unreachable --store 2 --severity warning").await;
    assert_eq!(field(&events(&cluster, fourth, story), "kind"), kinds);
    let backups = events(&cluster, fourth, "--kind backup");
    assert_eq!(field(&backups, "store_id").as_array().unwrap().len(), 2, "{backups:#?}");
    assert!(backups.iter().any(|it| it["kind"] == "backup.sent" && it["store_id"] == 3));
    let restarts = events(&cluster, fourth, "--kind store.restarted");
    assert_eq!(field(&restarts, "store_id"), json!([4]));

    let survivor = cluster.addr(fourth).to_string();
    let table = run(&survivor, &["events", "-n", "shop", "--limit", "1", "-o", "table"]);
    assert!(table.out().contains("switch.finished  namespace shop is now eventual"));
    for note in ["raise --limit", "events of store 1 may be", "events of store 2 may be"] {
        assert!(table.code == 0 && table.err.contains(note), "{}", table.err);
    }
    let mistake = run(&survivor, &["events", "--kind", "elections"]);
    assert!(mistake.code != 0 && mistake.err.contains("use cluster, election,"), "{}", mistake.err);
    for query in ["since=yesterday", "severity=loud", "limit=0", "kind=", "knd=store"] {
        let response = http::get(http_addr, &format!("/v1/events?{query}")).await.unwrap();
        assert_eq!(response.status, 400, "{query}: {}", response.body);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_store_copies_a_log_that_takes_several_replies() {
    const TOKENS: usize = 210;
    let mut cluster = start(1, &[]).await;
    let (first, client) = (endpoints(&cluster), client(&cluster));
    let create = async |number| {
        let (name, grants) = (format!("t{number}"), vec!["monitor".to_owned()]);
        let request = CreateTokenRequest { name, grants, ..Default::default() };
        client.create_token(request).await.unwrap();
    };
    stream::iter(0..TOKENS).for_each_concurrent(16, create).await;
    succeed(&first, &["token", "rotate", "t0"]);
    succeed(&first, &["token", "revoke", "t1"]);

    let second = cluster.join(0, &["--non-voting"]).unwrap();
    cluster.wait_ready(second).await.unwrap();
    succeed(&first, &["member", "promote", "2"]);
    await_event(&cluster, second, "--kind member.promoted --store 2").await;
    let mut kinds = vec!["auth.token_created"; TOKENS];
    kinds.extend(["auth.token_rotated", "auth.token_revoked"]);
    assert_eq!(field(&events(&cluster, second, "--kind auth --limit 1000"), "kind"), json!(kinds));

    cluster.kill(second);
    await_event(&cluster, 0, "--kind quorum.lost").await;
    cluster.restart(second).await.unwrap();
    await_event(&cluster, 0, "--kind quorum.restored").await;
}
