//! Tests that a job keeps its caller's grants when the leader runs it.

use super::Secure;
use super::redis::connect_with;
use rdb_client::NamespaceOptions;
use rdb_e2e::cluster::START;
use rdb_e2e::resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::security::ROOT_TOKEN;
use rdb_testkit::wait::ensure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_jobs_are_denied_and_audited_where_they_arrived() {
    let mut secure = Secure::prepare(2, &["--resp-db", "0=shop"]);
    for node in &mut secure.cluster.nodes {
        secure.ca.require_token(node);
    }
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..2).await;
    let secret = secure.token("app", "write:shop/app:").await;
    let mut waiters = Vec::new();
    // One of the stores leads.
    for (store, port) in ports.iter().enumerate() {
        let connect = || connect_with(&secure.ca.files(), port.addr());
        let (mut root, mut app) = (connect(), connect());
        root.expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK"), ("RPUSH secret 1", ":")]).await;
        eventually(START, "the store knows the token", async || {
            let reply = app.run(&format!("AUTH {secret}")).await;
            ensure(reply == "+OK", reply)
        })
        .await;
        let steps = [
            ("RPUSH app:q 1", ":1"),
            ("LMOVE secret app:q LEFT LEFT", "-NOPERM"),
            ("EVAL redis.call('lpop','app:q');redis.pcall('lpop','secret') 0", "-NOPERM"),
            ("BLPOP app:q 0", r#"["app:q", "1"]"#),
            ("BLMOVE app:q secret LEFT LEFT 0", "-NOPERM"),
        ];
        app.expect(&steps).await;
        root.expect(&[("LLEN secret", &format!(":{}", store + 1))]).await;
        let audit = secure.audit(store);
        let denials: Vec<_> = audit.iter().filter(|record| record["token"] == "app").collect();
        assert!(
            denials.len() == 3 && denials.iter().all(|it| it["protocol"] == "resp"),
            "{denials:?}"
        );
        app.write(b"BLPOP app:none 0\r\n").await;
        waiters.push(app);
    }
    secure.root().revoke_token("app").await.unwrap();
    for mut waiter in waiters {
        assert!(waiter.reply().await.starts_with("-NOAUTH"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_without_a_replica_checks_grants_and_audits_denials() {
    let mut secure = Secure::prepare(2, &["--resp-db", "0=solo"]);
    for node in &mut secure.cluster.nodes {
        secure.ca.require_token(node);
    }
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..2).await;
    let root = secure.root();
    eventually(START, "placement is enabled", async || {
        root.enable_placement(Default::default()).await.map_err(|error| error.to_string())
    })
    .await;
    root.set_placement_paused(true).await.unwrap();
    root.create_namespace("solo", NamespaceOptions::default().with_replicas(1)).await.unwrap();
    let written = root.put("solo", "secret", "v", Default::default()).await.unwrap();
    let store = 2 - written.receipt.unwrap().store_id as usize;
    let secret = secure.token("app", "write:solo/app:").await;
    let mut app = connect_with(&secure.ca.files(), ports[store].addr());
    eventually(START, "the store knows the token", async || {
        let reply = app.run(&format!("AUTH {secret}")).await;
        ensure(reply == "+OK", reply)
    })
    .await;
    app.expect(&[("RPUSH app:q 1", ":1"), ("LLEN app:q", ":1"), ("WATCH app:q", "+OK")]).await;
    let denied = [
        "GET secret",
        "STRLEN secret",
        "RENAME app:q other",
        "EVAL_RO return(redis.pcall('get','secret')) 0",
        "WATCH secret",
        "DBSIZE",
    ];
    app.expect(&denied.map(|command| (command, "-NOPERM"))).await;
    let denials = |store| secure.audit(store).iter().filter(|it| it["token"] == "app").count();
    assert_eq!((denials(store), denials(1 - store)), (denied.len(), 0));
}
