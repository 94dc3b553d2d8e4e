//! Tests that the dry run of a switch reports the recent operations of each token.

use super::redis::connect_with;
use super::{Secure, get_stale, put};
use futures::future::join_all;
use rdb_client::{Client, ReadOptions, WriteOptions};
use rdb_e2e::cluster::START;
use rdb_e2e::resp;
use rdb_e2e::wait::eventually;
use rdb_proto::kv::{Mode, TxnOp, TxnRequest};
use rdb_proto::raft::{UpdateNamespaceModeRequest, Usage};
use rdb_testkit::wait::ensure;

async fn dry_run(client: &Client, namespace: &str, mode: Mode) -> Usage {
    let request = UpdateNamespaceModeRequest {
        namespace: namespace.to_owned(),
        mode: mode.into(),
        dry_run: true,
        ..Default::default()
    };
    let change = client.update_mode(request).await.unwrap().next().await.unwrap().unwrap();
    change.plan.unwrap().usage.unwrap()
}

fn lines(usage: &Usage) -> Vec<String> {
    let impacts = usage.impacts.iter();
    impacts.map(|it| format!("{} {} {} {:?}", it.effect, it.kind, it.count, it.tokens)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dry_run_sums_the_operations_of_all_stores_by_kind_and_token() {
    let mut secure = Secure::prepare(3, &["--resp-db", "0=shop"]);
    for node in &mut secure.cluster.nodes {
        secure.ca.require_token(node);
    }
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..3).await;
    let web = secure.token("web", "admin:shop write:cart").await;
    let jobs = secure.token("jobs", "write:shop/job:").await;

    // At least one of the two stores forwards its jobs to the leader.
    for (store, port) in ports.iter().enumerate().take(2) {
        let client = secure.with_token(store, &web);
        eventually(START, "the store knows the tokens", async || {
            let known = get_stale(&secure.with_token(store, &jobs), "shop", "job:k").await;
            ensure(known.is_ok(), format!("{known:?}"))
        })
        .await;
        put(&client, "shop", "k").await.unwrap();
        put(&client, "cart", "k").await.unwrap();
        client.get("shop", "k", ReadOptions::linearizable()).await.unwrap();
        let increment = TxnRequest::of([TxnOp::increment("n", 1)]);
        client.txn("shop", increment, WriteOptions::default()).await.unwrap();

        let mut redis = connect_with(&secure.ca.files(), port.addr());
        let steps = [
            (&*format!("AUTH {jobs}"), "+OK"),
            ("GET job:none", ""),
            ("SET job:k v", "+OK"),
            ("SET denied v", "-NOPERM"),
            ("INCR job:n", ":"),
            ("HSET job:h f v", ":"),
            ("SETNX job:k v", ":0"),
            ("EVAL redis.call('set','job:k','v');return(1) 0", ":1"),
            ("EVAL return(redis.call('rpush','job:q','v')) 0", ":"),
        ];
        redis.expect(&steps).await;
    }

    let usage = dry_run(&secure.root(), "shop", Mode::Eventual).await;
    let expected = [
        r#"rejected queue 2 {"jobs": 2}"#,
        r#"rejected linearizable_read 2 {"web": 2}"#,
        r#"rejected read_modify_write 2 {"jobs": 2}"#,
        r#"rejected increment 4 {"jobs": 2, "web": 2}"#,
        r#"rejected script 2 {"jobs": 2}"#,
        r#"weakened write 4 {"jobs": 2, "web": 2}"#,
        r#"weakened element_write 2 {"jobs": 2}"#,
        r#"weakened read 2 {"jobs": 2}"#,
    ];
    assert_eq!(lines(&usage), expected, "{}", usage.coverage);
    assert!(usage.shortest_window_ms > 0 && usage.incomplete_stores.is_empty(), "{usage:?}");
    let usage = dry_run(&secure.root(), "cart", Mode::Strong).await;
    assert_eq!(lines(&usage), [r#"needs_quorum write 2 {"web": 2}"#]);

    // The admin of a namespace sees all counts, but only its own name.
    let admin = secure.with_token(0, &web);
    let usage = dry_run(&admin, "shop", Mode::Eventual).await;
    assert_eq!(lines(&usage)[3], r#"rejected increment 4 {"web": 2}"#);
    assert!(usage.tokens_hidden && !format!("{usage:?}").contains("jobs"), "{usage:?}");

    secure.cluster.kill(1);
    let usage = dry_run(&admin, "shop", Mode::Eventual).await;
    assert_eq!(lines(&usage)[3], r#"rejected increment 2 {"web": 1}"#);
    assert!(usage.coverage.contains("store 2 did not answer"), "{}", usage.coverage);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_redis_writers_keep_their_own_grants_and_counts() {
    let mut secure = Secure::prepare(1, &["--resp-db", "0=shop"]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..1).await;
    let mut connections = Vec::new();
    for name in ["a", "b"] {
        let secret = secure.token(name, &format!("write:shop/{name}:")).await;
        for _ in 0..4 {
            let mut connection = connect_with(&secure.ca.files(), ports[0].addr());
            connection.expect(&[(&format!("AUTH {secret}"), "+OK")]).await;
            connections.push((name, connection));
        }
    }
    let writers = connections.iter_mut().map(async |(name, connection)| {
        for round in 0..10 {
            connection.expect(&[(&format!("SET {name}:{round} v"), "+OK")]).await;
        }
        let reply = if *name == "a" { "+OK" } else { "-NOPERM" };
        connection.expect(&[("SET a:last v", reply)]).await;
    });
    join_all(writers).await;
    let usage = dry_run(&secure.root(), "shop", Mode::Eventual).await;
    assert_eq!(lines(&usage), [r#"weakened write 84 {"a": 44, "b": 40}"#]);
    assert!(secure.audit(0).iter().any(|record| record["token"] == "b"));

    secure.root().revoke_token("a").await.unwrap();
    let writers = connections.iter_mut().map(async |(name, connection)| {
        let reply = if *name == "a" { "-NOAUTH" } else { "+OK" };
        connection.expect(&[(&format!("SET {name}:0 w"), reply)]).await;
    });
    join_all(writers).await;
}
