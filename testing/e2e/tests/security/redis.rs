//! Tests that the Redis port has the TLS, grants and quotas of the others.

use super::{Client, ClientError, START, Secure, ensure, eventually};
use rdb_client::{ConflictSelection, PolicyChange};
use rdb_e2e::faulty_disk::{Disks, Io};
use rdb_e2e::resp::{self, Resp};
use rdb_proto::backup::CreateRequest;
use rdb_proto::raft::SetQuota;
use rdb_testkit::security::ROOT_TOKEN;
use rdb_tls::Files;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Stdio;
use tokio::io::Join;
use tokio::process::{ChildStdin, ChildStdout, Command};

fn connect(secure: &Secure, addr: SocketAddr) -> Resp<Tunnel> {
    connect_with(&secure.ca.files(), addr)
}

pub(super) fn connect_with(files: &Files, addr: SocketAddr) -> Resp<Tunnel> {
    Resp::over(tunnel(files, addr))
}

type Tunnel = Join<ChildStdout, ChildStdin>;

/// A TLS connection through `openssl s_client`, which ends when its input is closed.
pub(super) fn tunnel(files: &Files, addr: SocketAddr) -> Tunnel {
    let mut openssl = Command::new("openssl");
    openssl.args([
        "s_client",
        "-quiet",
        "-no_ign_eof",
        "-nocommands",
        "-verify_return_error",
        "-connect",
        &addr.to_string(),
        "-CAfile",
    ]);
    openssl.arg(&files.ca);
    if let Some((cert, key)) = &files.identity {
        openssl.arg("-cert").arg(cert).arg("-key").arg(key);
    }
    openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = openssl.spawn().unwrap();
    tokio::io::join(child.stdout.take().unwrap(), child.stdin.take().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_checks_the_token_and_its_grants() {
    let mut secure = Secure::prepare(1, &["--resp-db", "0=shop"]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..1).await;
    let addr = ports[0].addr();
    let log_in_as_root = format!("AUTH {ROOT_TOKEN}");
    Resp::connect(addr).await.expect(&[(&log_in_as_root, "-ERR this port requires TLS")]).await;

    let mut anonymous = connect(&secure, addr);
    anonymous.write(("a ".repeat(1000) + "\r\n").as_bytes()).await;
    assert!(anonymous.reply().await.contains("too big inline request"));

    let (mut root, mut app) = (connect(&secure, addr), connect(&secure, addr));
    root.expect(&[(&log_in_as_root, "+OK"), ("MSET secret 1 readable 2", "+OK")]).await;
    // No command but these four works without a token.
    let names = root.run("COMMAND LIST").await;
    for name in names.split('"').skip(1).step_by(2) {
        let info = root.call(&["COMMAND", "INFO", name]).await;
        let (_, rest) = info.split_once("\", :").unwrap();
        let arity = rest.split(',').next().unwrap().parse::<i64>().unwrap().unsigned_abs() as usize;
        if !["auth", "hello", "quit", "reset"].contains(&name) {
            let reply = app.run(&(name.to_owned() + &" 1".repeat(arity - 1))).await;
            assert!(reply.starts_with("-NOAUTH"), "{name}: {reply}");
        }
    }
    let secret = secure.token("app", "write:shop/app: read:shop/readable").await;
    let steps = [
        ("HELLO 3", "-NOAUTH"),
        ("AUTH wrong", "-WRONGPASS"),
        (&format!("HELLO 2 AUTH default {secret}"), "[\"server"),
        ("SET app:1 v", "+OK"),
        ("GET readable", r#""2""#),
        ("KEYS app:*", r#"["app:1"]"#),
        ("SCAN 0 MATCH app:*", r#"["0", ["app:1"]]"#),
    ];
    app.expect(&steps).await;
    let denied = "GET secret|MGET app:1 secret|EXISTS secret|TTL secret|WATCH secret|SET readable 3|INCR readable|EXPIRE readable 1|DEL readable|\
        MSETEX 2 app:2 v secret v|DELIFEQ readable 2|DELIFEQ secret 0|\
        MSET app:2 v secret v|RENAME secret app:2|RENAME readable app:2|KEYS *|SCAN 0|DBSIZE|FLUSHDB|SELECT cart|\
        EVAL return(redis.pcall('get','secret')) 0|EVAL return(redis.pcall('keys','*')) 0|\
        EVAL redis.call('set','app:2',1);pcall(redis.call,'del','readable') 0";
    for command in denied.split('|') {
        app.expect(&[(command, "-NOPERM")]).await;
    }
    root.expect(&[("MGET secret readable app:2", r#"["1", "2", $-1]"#)]).await;

    let quota = SetQuota { namespace: "shop".to_owned(), max_keys: Some(3), ..SetQuota::default() };
    secure.root().set_quota(quota).await.unwrap();
    for command in ["SET app:2 v", "INCR app:2", "MSET app:1 w app:2 v"] {
        app.expect(&[(command, "-QUOTAEXCEEDED")]).await;
    }
    app.expect(&[
        ("DEL app:1", ":1"),
        ("RESET", "+RESET"),
        ("GET readable", "-NOAUTH"),
        (&format!("AUTH {secret}"), "+OK"),
    ])
    .await;
    secure.root().revoke_token("app").await.unwrap();
    app.expect(&[("GET readable", "-NOAUTH")]).await;
    assert!(secure.audit(0).iter().any(|record| record.to_string().contains(r#""resp""#)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn channels_databases_and_the_client_list_are_under_grants() {
    let mut secure = Secure::prepare(1, &["--resp-db", "0=shop"]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..1).await;
    let log_in = async |secret: &str| {
        let mut connection = connect(&secure, ports[0].addr());
        connection.expect(&[(&format!("AUTH {secret}"), "+OK")]).await;
        connection
    };
    let (mut root, mut hidden) = (log_in(ROOT_TOKEN).await, log_in(ROOT_TOKEN).await);
    hidden.expect(&[("SUBSCRIBE secret", "[\"subscribe"), ("PSUBSCRIBE s*", "[\"psub")]).await;
    root.expect(&[
        ("SELECT 2", "+OK"),
        ("SET k 2", "+OK"),
        ("SELECT 0", "+OK"),
        ("SET k 0", "+OK"),
    ])
    .await;

    let secret = secure.token("app", "write:shop/app: read:shop/news write:db2 write:db3").await;
    let (mut app, mut subscriber) = (log_in(&secret).await, log_in(&secret).await);
    let denied = "SUBSCRIBE app:1 secret|SSUBSCRIBE secret|PSUBSCRIBE *|PSUBSCRIBE app?*|PUBLISH news x|\
        SPUBLISH secret x|PUBSUB NUMSUB secret|EVAL return(redis.pcall('publish','news','x')) 0|\
        EVAL return(redis.pcall('pubsub','numsub','secret')) 0|FLUSHALL";
    for command in denied.split('|') {
        app.expect(&[(command, "-NOPERM")]).await;
    }
    subscriber.expect(&[("SUBSCRIBE news", "[\"subscribe"), ("PSUBSCRIBE app:*", "[\"psub")]).await;
    app.expect(&[
        ("PUBSUB CHANNELS", r#"["news"]"#),
        ("PUBSUB NUMPAT", ":1"),
        ("PUBLISH app:1 allowed", ":1"),
        ("INFO keyspace", r##""# Keyspace\r\ndb2:keys=1,expires=0,avg_ttl=0\r\n""##),
        ("SELECT 3", "+OK"),
        ("SET k v", "-NOPERM there is no namespace db3, and creating it needs the grant admin:db3"),
        ("SELECT 4", "+OK"),
        ("PUBLISH app:1 x", "-NOPERM"),
    ])
    .await;
    assert!(subscriber.reply().await.contains("allowed"));
    assert_eq!(app.run("CLIENT LIST").await.matches(" user=app").count(), 2);
    assert_eq!(app.run("CLIENT LIST").await.matches(" user=").count(), 2);
    assert_eq!(root.run("CLIENT LIST").await.matches(" user=").count(), 4);

    // A login with fewer grants does not keep the earlier subscriptions.
    let mut demoted = log_in(ROOT_TOKEN).await;
    let steps = [("HELLO 3", "%"), ("SUBSCRIBE secret", ">"), (&format!("AUTH {secret}"), "+OK")];
    demoted.expect(&steps).await;
    assert!(demoted.reply().await.starts_with("-NOPERM"));

    secure.root().revoke_token("app").await.unwrap();
    root.run("PUBLISH news withheld").await;
    assert!(subscriber.reply().await.starts_with("-NOAUTH"));
    assert_eq!(subscriber.reply().await, "closed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_through_a_store_that_is_behind_hides_the_code_of_functions() {
    let mut secure = Secure::prepare(3, &[]);
    secure.cluster.nodes.iter_mut().for_each(|node| secure.ca.require_token(node));
    let ports = resp::add_ports(&mut secure.cluster);
    secure.cluster.add_mesh(std::time::Duration::ZERO).await;
    secure.start(0..3).await;
    let mut root = connect(&secure, ports[0].addr());
    root.expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK"), ("SET k v", "+OK")]).await;
    eventually(START, "the user is created", async || {
        let reply = root.run("ACL SETUSER reader on >pw ~* +@read").await;
        ensure(reply == "+OK", reply)
    })
    .await;
    let reader = secure.client(2, &secure.ca.anonymous().with_password("reader", "pw"));
    let back_up = async || {
        reader
            .start_backup(CreateRequest {
                namespaces: vec!["default".to_owned()],
                ..Default::default()
            })
            .await
            .map(drop)
    };
    eventually(START, "a backup without functions is allowed", async || {
        back_up().await.map_err(|error| error.to_string())
    })
    .await;

    secure.cluster.mesh().isolate(2);
    eventually(START, "the other stores have the library", async || {
        let reply = root.load_library().await;
        ensure(reply == r#""lib""# || reply.contains("already exists"), reply)
    })
    .await;
    let heal = async {
        // The backup arrives first, and waits for the metadata.
        assert!(super::get_stale(&reader, "default", "k").await.is_ok());
        root.expect(&[("PING", "+PONG")]).await;
        secure.cluster.mesh().heal();
    };
    let error = tokio::join!(back_up(), heal).0.unwrap_err();
    assert!(!error.is_denied() || error.message.contains("+function|dump"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_grants_apply_to_the_conflicts_of_elements() {
    let mut secure = Secure::prepare(3, &["--resp-db", "0=cart"]);
    secure.cluster.nodes.iter_mut().for_each(|node| secure.ca.require_token(node));
    let ports = resp::add_ports(&mut secure.cluster);
    secure.cluster.add_mesh(std::time::Duration::ZERO).await;
    secure.start(0..3).await;
    let app = secure.with_token(0, &secure.token("app", "write:cart/app:").await);
    let root = secure.with_token(0, ROOT_TOKEN);
    let mut writers = [0, 2].map(|store| connect(&secure, ports[store].addr()));
    for redis in &mut writers {
        redis.expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK"), ("SET warm up", "+OK")]).await;
    }
    secure.cluster.mesh().isolate(2);
    for (value, redis) in writers.iter_mut().enumerate() {
        for key in ["app:1", "secret"] {
            // A field's name grants nothing.
            redis.expect(&[(&format!("HSET {key} app: {value}"), ":1")]).await;
        }
    }
    secure.cluster.mesh().heal();

    // The id of each key's element conflict.
    let list = async |client: &Client, prefix: &'static str| {
        let (mut listing, mut ids) =
            (client.list_conflicts("cart", prefix, 0).await?, BTreeMap::new());
        while let Some(conflict) = listing.next().await? {
            ids.extend(conflict.element.map(|element| (element.key, conflict.id)));
        }
        Ok::<_, ClientError>(ids)
    };
    let ids = eventually(START, "both conflicts are listed", async || {
        let ids = list(&root, "").await.map_err(|error| error.to_string())?;
        ensure(ids.len() == 2, format!("{ids:?}")).map(|()| ids)
    })
    .await;
    assert_eq!(Vec::from_iter(list(&app, "app:").await.unwrap().into_keys()), ["app:1"]);
    for prefix in ["", "secret"] {
        assert!(list(&app, prefix).await.unwrap_err().is_denied());
        assert!(
            app.restore_conflicts("cart", ConflictSelection::prefix(prefix), false)
                .await
                .unwrap_err()
                .is_denied()
        );
    }
    let (own, foreign) = (&ids[&b"app:1"[..]], &ids[&b"secret"[..]]);
    assert!(
        app.restore_conflicts("cart", ConflictSelection::id(foreign), false)
            .await
            .unwrap_err()
            .is_denied()
    );
    assert!(
        app.dismiss_conflicts("cart", ConflictSelection::id(foreign))
            .await
            .unwrap_err()
            .is_denied()
    );
    // The other conflict's id with the token's own key selects nothing.
    let mut parts: Vec<&str> = foreign.split('-').collect();
    parts[2] = own.split('-').nth(2).unwrap();
    assert!(
        app.restore_conflicts("cart", ConflictSelection::id(parts.join("-")), false).await.is_err()
    );
    assert_eq!(
        app.restore_conflicts("cart", ConflictSelection::prefix("app:"), false)
            .await
            .unwrap()
            .count,
        1
    );
    assert!(list(&root, "").await.unwrap().contains_key(&b"secret"[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovery_needs_tls_and_a_token_unless_it_is_anonymous_and_a_failover_needs_root() {
    let mut secure = Secure::prepare(2, &[]);
    secure.cluster.nodes.iter_mut().for_each(|node| secure.ca.require_token(node));
    secure.cluster.nodes[1].set_flag("--sentinel-anonymous", "true");
    let [_data, sentinels, nodes] =
        resp::DISCOVERY_FLAGS.map(|flag| resp::add_ports_as(&mut secure.cluster, flag));
    secure.start(0..2).await;
    let log_in = format!("AUTH {}", secure.token("app", "read:shop").await);
    let (ask, fail_over) = ("SENTINEL MASTERS", "SENTINEL FAILOVER mymaster");
    for (port, command) in [(&sentinels[0], ask), (&nodes[1], "CLUSTER SLOTS")] {
        Resp::connect(port.addr()).await.expect(&[(command, "-ERR this port requires TLS")]).await;
        let mut app = connect(&secure, port.addr());
        app.expect(&[
            (command, "-NOAUTH"),
            ("INFO", "-NOAUTH"),
            ("SUBSCRIBE +sdown", "-NOAUTH"),
            (&log_in, "+OK"),
        ])
        .await;
        eventually(START, "a primary is announced", async || {
            let reply = app.run(command).await;
            ensure(reply.contains("127.0.0.1"), reply)
        })
        .await;
    }
    let (mut anonymous, mut app) =
        (connect(&secure, sentinels[1].addr()), connect(&secure, sentinels[0].addr()));
    anonymous
        .expect(&[
            (ask, r#"[["name", "mymaster""#),
            (fail_over, "-NOAUTH"),
            ("CLIENT LIST", "-NOAUTH"),
            ("GET k", "-ERR unknown"),
        ])
        .await;
    app.expect(&[(&log_in, "+OK"), (fail_over, "-NOPERM")]).await;
    for subscriber in [&mut anonymous, &mut app] {
        subscriber.expect(&[("SUBSCRIBE +switch-master", r#"["subscribe""#)]).await;
    }
    let mut root = connect(&secure, sentinels[0].addr());
    root.expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK")]).await;
    eventually(START, "the primary moves", async || {
        let reply = root.run(fail_over).await;
        ensure(reply == "+OK", reply)
    })
    .await;
    for subscriber in [&mut anonymous, &mut app] {
        assert!(subscriber.reply().await.contains("mymaster 127.0.0.1"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_hears_only_of_keys_that_it_may_read() {
    let mut secure = Secure::prepare(1, &["--resp-db", "1=other"]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..1).await;
    let log_in = async |secret: &str| {
        let mut connection = connect(&secure, ports[0].addr());
        connection.expect(&[(&format!("HELLO 3 AUTH u {secret}"), "%")]).await;
        connection
    };
    let secret = secure.token("app", "write:default/a").await;
    let (mut root, mut listener, mut tracker) =
        (log_in(ROOT_TOKEN).await, log_in(&secret).await, log_in(&secret).await);
    tracker
        .expect(&[
            ("SADD ab 1", ":1"),
            ("SORT ab GET a*", "[_]"),
            ("SORT ab BY b*", "-NOPERM"),
            ("SORT_RO ab GET b*->f", "-NOPERM"),
            ("SORT ab STORE b", "-NOPERM"),
        ])
        .await;
    assert!(tracker.load_library().await.starts_with("-NOPERM"));
    root.load_library().await;
    tracker
        .expect(&[
            ("FCALL get 1 a", "_"),
            ("FCALL put 1 b v", "-NOPERM"),
            ("FUNCTION FLUSH", "-NOPERM"),
        ])
        .await;
    let enable = "CONFIG SET notify-keyspace-events EA";
    listener.expect(&[(enable, "-NOPERM")]).await;
    root.expect(&[(enable, "+OK"), ("SELECT 1", "+OK"), (enable, "+OK")]).await;
    listener.expect(&[(enable, "+OK"), ("PSUBSCRIBE __key*", ">")]).await;
    let redirect = format!("CLIENT TRACKING ON REDIRECT {}", &root.run("CLIENT ID").await[1..]);
    tracker
        .expect(&[
            (&redirect, "-ERR"),
            ("CLIENT TRACKING ON BCAST", "-NOPERM"),
            ("CLIENT TRACKING ON BCAST PREFIX a", "+OK"),
            ("SELECT 1", "-NOPERM"),
        ])
        .await;
    listener.expect(&[("FLUSHDB", "-NOPERM")]).await;
    root.expect(&[
        ("SET a0 v", "+OK"),
        ("SELECT 0", "+OK"),
        ("PUBLISH __keys v", ":"),
        ("MSET b v a1 v", "+OK"),
    ])
    .await;
    listener.expect_events("set a1").await;
    tracker.expect_invalidation("a1").await;
    secure.with_token(0, ROOT_TOKEN).revoke_token("app").await.unwrap();
    root.expect(&[("SET a2 v", "+OK")]).await;
    assert!(listener.reply().await.starts_with("-NOAUTH"));
    assert_eq!(tracker.reply().await, "closed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_monitor_grant_neither_shows_nor_runs_a_tenants_code() {
    let mut secure = Secure::prepare(1, &[]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..1).await;
    let mut redis = connect(&secure, ports[0].addr());
    redis.expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK")]).await;
    let code = "#!lua name=lib\nredis.register_function{function_name='f', callback=function() return 7 end, flags={'no-writes'}}";
    assert_eq!(redis.call(&["FUNCTION", "LOAD", code]).await, r#""lib""#);
    let commands = "FUNCTION LIST WITHCODE|FUNCTION DUMP|FUNCTION STATS|FCALL f 0|FCALL_RO f 0|\
        EVAL return(1) 0|EVAL_RO return(1) 0|PUBSUB NUMPAT";
    for (name, grants, of_code, of_cache) in [
        ("pager", "monitor", "-NOPERM", "-NOPERM"),
        ("neighbor", "monitor admin:other", "-NOPERM", "+OK"),
        ("tenant", "read:default/a", "", "+OK"),
    ] {
        redis.expect(&[(&format!("AUTH {}", secure.token(name, grants).await), "+OK")]).await;
        for command in commands.split('|') {
            let reply = redis.run(command).await;
            let error = reply.split(' ').next().filter(|it| it.starts_with('-'));
            assert_eq!(error.unwrap_or(""), of_code, "{name}: {command}: {reply}");
        }
        redis
            .expect(&[
                ("SCRIPT FLUSH", of_cache),
                ("SELECT default", "+OK"),
                ("PING", "+PONG"),
                ("TIME", "["),
                ("ECHO a", "\"a"),
                ("CONFIG GET maxmemory", "["),
            ])
            .await;
    }
}

/// A store with a Redis port, and a connection of root.
async fn connect_as_root() -> (Secure, rdb_testkit::ports::Port, Resp<Tunnel>) {
    let mut secure = Secure::prepare(1, &["--resp-db", "0=shop"]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let port = resp::add_ports(&mut secure.cluster).remove(0);
    secure.start(0..1).await;
    let mut root = connect(&secure, port.addr());
    root.expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK")]).await;
    (secure, port, root)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mistyped_password_is_not_audited() {
    let (secure, _port, mut root) = connect_as_root().await;
    for word in ["hunter2", "#hunter2", "!hunter2", "+hunter2"] {
        root.expect(&[(&format!("ACL SETUSER app on ~a* {word} +get"), "-ERR")]).await;
        let record = secure.audit(0).pop().unwrap().to_string();
        assert!(record.contains("rules=on ~a* ") && !record.contains("hunter"), "{record}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resetting_a_user_ends_login_by_certificate() {
    let (secure, port, mut root) = connect_as_root().await;
    let mut request = super::new_token("app", "read:shop");
    request.client_certificate = true;
    secure.root().create_token(request).await.unwrap();
    let files = secure.certificate(rdb_tls::Identity::Client("app".to_owned()));
    for (rules, reply) in [("resetpass", ":0"), ("reset on >new ~* +@all", "-NOAUTH")] {
        root.expect(&[(&format!("ACL SETUSER app {rules}"), "+OK")]).await;
        connect_with(&files, port.addr()).expect(&[("EXISTS k", reply)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushing_exporting_and_scrubbing_are_audited_once() {
    let (secure, _port, mut redis) = connect_as_root().await;
    let (root, before) = (secure.root(), secure.audit(0).len());
    redis.expect(&[("FLUSHALL", "+OK"), ("FLUSHDB", "+OK")]).await;
    for prefix in ["", "key"] {
        root.export("shop", prefix, super::ReadOptions::default()).await.unwrap();
    }
    for _ in 0..2 {
        root.poll_scrub("shop", 1).await.unwrap();
    }
    let summary = |it: &super::Value| {
        ["token", "operation", "namespace", "detail"]
            .map(|field| it[field].as_str().unwrap_or("-"))
            .join(" ")
    };
    let expected = [
        "root Delete - FLUSHALL shop",
        "root Delete shop FLUSHDB",
        "root Scan shop export",
        "root Scrub shop -",
    ];
    assert_eq!(Vec::from_iter(secure.audit(0)[before..].iter().map(summary)), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_default_user_without_a_password_is_no_way_around_a_root_token() {
    let mut secure = Secure::prepare(1, &[]);
    let port = resp::add_ports(&mut secure.cluster).remove(0);
    secure.start(0..1).await;
    connect(&secure, port.addr()).expect(&[("ACL SETUSER default resetchannels", "+OK")]).await;
    let error =
        secure.client(0, &secure.ca.anonymous()).enable_auth(Default::default()).await.unwrap_err();
    assert!(error.message.contains("--root-token-file"), "{error}");

    secure.cluster.kill(0);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    secure.start(0..1).await;
    let mut redis = connect(&secure, port.addr());
    eventually(START, "the root token is applied", async || {
        let reply = redis.run("EXISTS k").await;
        ensure(reply.starts_with("-NOAUTH"), reply)
    })
    .await;
    redis.expect(&[("AUTH default wrong", "-WRONGPASS"), ("EXISTS k", "-NOAUTH")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_that_cannot_log_in_does_not_replace_the_last_root_token() {
    let (secure, _port, mut redis) = connect_as_root().await;
    redis
        .expect(&[
            ("ACL SETUSER ops on ~* &* +@all", "+OK"),
            ("ACL SETUSER >hunter2 on", "-ERR the user name"),
        ])
        .await;
    assert!(secure.root().revoke_token("root").await.unwrap_err().message.contains("can log in"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_is_audited_with_its_result() {
    let (secure, _port, mut redis) = connect_as_root().await;
    secure
        .root()
        .change_policies("shop", PolicyChange::default().with_protect(true))
        .await
        .unwrap();
    redis.expect(&[("FLUSHDB", "-"), ("FLUSHALL", "-")]).await;
    let results = secure.audit(0).into_iter().rev().take(2).map(|it| it["result"].clone());
    assert_eq!(Vec::from_iter(results), ["REFUSED"; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_without_a_password_stays_refused_once_there_is_a_root_token() {
    let mut secure = Secure::prepare(3, &[]);
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..3).await;
    let [mut redis, mut unchecked] = [(); 2].map(|()| connect(&secure, ports[0].addr()));
    unchecked.expect(&[("AUTH default wrong", "+OK"), ("ACL SETUSER default -debug", "+OK")]).await;
    redis.expect(&[("ACL SETUSER default -flushall", "+OK"), ("AUTH default wrong", "+OK")]).await;
    secure.cluster.kill(2);
    secure.ca.require_token(&mut secure.cluster.nodes[2]);
    secure.start(2..3).await;
    let mut root = connect(&secure, ports[0].addr());
    eventually(START, "the root token is applied", async || {
        let reply = redis.run("EXISTS k").await;
        ensure(reply.starts_with("-NOAUTH"), reply)
    })
    .await;
    root.expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK"), ("ACL SETUSER default >strong", "+OK")])
        .await;
    for mut connection in [redis, unchecked] {
        connection.expect(&[("EXISTS k", "-NOAUTH")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_concurrent_revocations_leave_an_administrator() {
    let mut secure = Secure::prepare(1, &["--request-timeout", "30s"]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let (port, disks) =
        (resp::add_ports(&mut secure.cluster).remove(0), Disks::of(&mut secure.cluster));
    secure.start(0..1).await;
    // The last administrator is protected only once there are users.
    connect(&secure, port.addr())
        .expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK"), ("ACL SETUSER app on", "+OK")])
        .await;
    let (root, other) = (secure.root(), secure.with_token(0, &secure.token("other", "root").await));
    for client in [&root, &other] {
        client.list_tokens().await.unwrap();
    }

    // Both are checked before either is applied.
    disks.delay(0, Io::Sync, 500);
    let (survivor, error) =
        match tokio::join!(root.revoke_token("root"), other.revoke_token("other")) {
            (Err(error), Ok(_)) => (root, error),
            (Ok(_), Err(error)) => (other, error),
            results => panic!("{results:?}"),
        };
    assert!(error.message.contains("can log in"), "{error}");
    survivor.list_tokens().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_that_a_shutdown_interrupts_is_audited() {
    // The most that a flush deletes in batches.
    const KEYS: usize = 10_000;
    let mut secure = Secure::prepare(1, &["--resp-db", "0=shop", "--request-timeout", "1m"]);
    let (port, disks) =
        (resp::add_ports(&mut secure.cluster).remove(0), Disks::of(&mut secure.cluster));
    secure.start(0..1).await;
    let [mut flusher, mut redis] = [(); 2].map(|()| connect(&secure, port.addr()));
    for first in (0..KEYS).step_by(500) {
        assert_eq!(
            flusher.run_with("MSET", first..first + 500, |at| format!("{at} v")).await,
            "+OK"
        );
    }

    // The batches take far longer than a shutdown waits.
    disks.delay(0, Io::Sync, 750);
    flusher.send("FLUSHDB").await;
    redis.until_within("DBSIZE", 0..=KEYS as u64 - 1).await;
    secure.cluster.node(0).signal("TERM").unwrap();
    assert_eq!(flusher.reply().await, "closed");
    disks.heal(0);
    assert!(secure.cluster.node_mut(0).wait_exit(START).await.unwrap().success());
    let flushes = secure.audit(0).into_iter().filter(|it| it["detail"] == "FLUSHDB");
    assert_eq!(Vec::from_iter(flushes.map(|it| it["result"].clone())), ["OUTCOME_UNKNOWN"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_and_notification_settings_cross_databases_only_within_the_grants() {
    let mut secure = Secure::prepare(1, &[]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..1).await;
    let log_in = async |secret: &str, database: u32| {
        let mut connection = connect(&secure, ports[0].addr());
        let steps = [format!("AUTH {secret}"), format!("SELECT {database}")];
        connection.expect(&[(&steps[0], "+OK"), (&steps[1], "+OK")]).await;
        connection
    };
    let secret = secure.token("tenant", "admin:db1").await;
    let (mut tenant, mut its_subscriber) = (log_in(&secret, 1).await, log_in(&secret, 1).await);
    let (mut root, mut roots_subscriber) =
        (log_in(ROOT_TOKEN, 0).await, log_in(ROOT_TOKEN, 2).await);
    for subscriber in [&mut its_subscriber, &mut roots_subscriber] {
        subscriber.expect(&[("SUBSCRIBE c", "[")]).await;
    }
    roots_subscriber.expect(&[("SUBSCRIBE secret", "[")]).await;
    root.expect(&[("PUBLISH c first", ":")]).await;
    let steps = [
        ("PUBSUB CHANNELS", r#"["c"]"#),
        ("PUBLISH c own", ":1"),
        ("CONFIG SET notify-keyspace-events Ex", "+OK"),
    ];
    tenant.expect(&steps).await;
    root.expect(&[("PUBLISH c second", ":")]).await;
    root.expect(&[("CONFIG GET notify-keyspace-events", r#"["notify-keyspace-events", ""]"#)])
        .await;
    assert!(its_subscriber.reply().await.contains("own"));
    its_subscriber.expect(&[("PING", r#"["pong""#)]).await;
    for text in ["first", "second"] {
        assert!(roots_subscriber.reply().await.contains(text));
    }
}
