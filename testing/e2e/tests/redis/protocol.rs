//! Tests connections, pipelines, bad input and what the protocols share.

use super::{Redis, resp};
use rdb_client::{PutOptions, ReadOptions};
use rdb_e2e::http;
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_commands_and_databases() {
    let redis = Redis::start(1, &["--resp-db", "2=later"]).await;
    let client = redis.cluster.client();
    client.put("cart", "item", "from gRPC", PutOptions::default()).await.unwrap();
    let mut connection = redis.connect(0).await;
    let steps = [
        ("SELECT 1", "+OK"),
        ("GET item", r#""from gRPC""#),
        ("SELECT 16", "-ERR DB index is out of range"),
        ("SELECT typo", "-NAMESPACENOTFOUND"),
        ("SELECT 2", "+OK"),
        ("MGET a", "[$-1]"),
        ("DBSIZE", ":0"),
        ("SET a 1 NX", "+OK"),
        ("SELECT cart", "+OK"),
        ("HELLO 4", "-NOPROTO"),
        ("HELLO 3 SETNAME app", r#"%["server", "redis""#),
        ("GET none", "_"),
        ("CLIENT GETNAME", r#""app""#),
        ("CLIENT SETINFO lib-name test", "+OK"),
        ("CONFIG GET appendo*", r#"%["appendonly", "yes"]"#),
        ("CONFIG SET notify-keyspace-events KEm", "-ERR CONFIG SET failed"),
        ("CONFIG SET save 1", "-ERR CONFIG SET failed"),
        ("COMMAND INFO mset", r#"[["mset", :-3, [+write], :1, :-1, :2"#),
        ("COMMAND GETKEYS EVAL s 2 a b c", r#"["a", "b"]"#),
        ("COMMAND GETKEYS MSETEX 2 a 1 b 2 NX", r#"["a", "b"]"#),
        ("HGETDEL h 2 1 f", "-ERR syntax error"),
        ("INFO persistence", r##""txt:# Persistence\r\nloading:0"##),
        ("TIME", "[\"1"),
        ("RESET", "+RESET"),
        ("GET item", "$-1"),
        ("SET item x", "+OK"),
        ("GET ", "$-1"),
        ("MGET  item", r#"[$-1, "x"]"#),
        ("SET  x", "-ERR the key is empty"),
        ("ACL WHOAMI", r#""default""#),
        ("ACL USERS", r#"["default"]"#),
        ("JSON.GET k", "-ERR unsupported command 'JSON.GET': FlareDB does not support JSON"),
        ("x\r\n+OK", "-ERR unknown command 'x  +OK'"),
        ("QUIT", "+OK"),
    ];
    connection.expect(&steps).await;
    assert_eq!(connection.reply().await, "closed");
    assert_eq!(client.get("later", "a", ReadOptions::default()).await.unwrap().value, "1");
    let metrics = http::get(redis.cluster.http_addr(0), "/metrics").await.unwrap().body;
    assert!(
        metrics.lines().any(|line| line.contains(r#"method="Txn""#) && line.contains("later")),
        "{metrics}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_gets_a_protocol_error_and_http_gets_nothing() {
    let redis = Redis::start(1, &["--max-connections", "20"]).await;
    let (nested, endless) = ("*1\r\n".repeat(100_000), "x".repeat(70_000));
    for input in [
        "*1\r\n$999999999\r\n",
        "*999999999\r\n",
        "*1\r\n$1\r\nabc\r\n",
        "GET \"a\r\n",
        &nested,
        &endless,
    ] {
        let mut connection = redis.connect(0).await;
        connection.write(format!("PING\r\n{input}").as_bytes()).await;
        assert_eq!(connection.reply().await, "+PONG");
        assert!(connection.reply().await.starts_with("-ERR Protocol error"));
        assert_eq!(connection.reply().await, "closed");
    }
    for method in ["POST", "GET", "PUT"] {
        let mut connection = redis.connect(0).await;
        connection
            .write(format!("{method} / HTTP/1.1\r\nHost: x\r\n\r\nSET hacked 1\r\n").as_bytes())
            .await;
        assert_eq!(connection.reply().await, "closed");
    }
    let mut connection = redis.connect(0).await;
    assert!(
        connection
            .call(&["SET", "big", &"x".repeat((12 << 20) + 1)])
            .await
            .starts_with("-ERR value has")
    );
    connection.expect(&[("SETRANGE big 999999999999 x", "-ERR value has"), ("DBSIZE", ":0")]).await;
    let mut open = Vec::new();
    for _ in 0..21 {
        open.push(redis.connect(0).await);
    }
    assert_eq!(open[20].reply().await, "-ERR max number of clients reached");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_keeps_its_order_is_batched_and_may_be_sent_before_reading() {
    let redis = Redis::start(1, &[]).await;
    let mut connection = redis.connect(0).await;
    connection.expect(&[("SET n 0", "+OK")]).await;
    let applied =
        async || redis.cluster.report(0, rdb_e2e::cluster::DATA).await.unwrap().applied_index;
    let before = applied().await;
    connection
        .write("SET n 5\r\nINCR n\r\nAPPEND n 0\r\nINCRBY n 2\r\n".repeat(250).as_bytes())
        .await;
    for expected in ["+OK", ":6", ":2", ":62"].into_iter().cycle().take(1000) {
        assert_eq!(connection.reply().await, expected);
    }
    connection.write("MSET a 1 b 2\r\nGETDEL a\r\nSET b 3 NX\r\n".repeat(100).as_bytes()).await;
    for expected in ["+OK", r#""1""#, "$-1"].into_iter().cycle().take(300) {
        assert_eq!(connection.reply().await, expected);
    }
    assert!(applied().await - before < 50);
    // A rejected command does not affect its neighbours.
    connection.write(b"SETNX c 1\r\nMSET d 1 \"\" 2\r\nEXISTS c d\r\n").await;
    for start in [":1", "-ERR the key is empty", ":1"] {
        assert!(connection.reply().await.starts_with(start));
    }
    // Requests and replies both exceed the socket buffers.
    let text = "x".repeat(100_000);
    connection.write(&resp::encode(&["ECHO", &text]).repeat(300)).await;
    for _ in 0..300 {
        assert_eq!(connection.reply().await.len(), text.len() + 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_returns_every_key_once_and_flushdb_removes_them() {
    let redis = Redis::start(1, &[]).await;
    for database in ["0", "1"] {
        let mut connection = redis.select(0, database).await;
        let keys = BTreeSet::from_iter((0..1200).map(|at| format!("user:{at}")));
        let pairs = keys.iter().flat_map(|key| [key.as_str(), "v"]);
        connection.call(&Vec::from_iter(["MSET", "other", "v"].into_iter().chain(pairs))).await;
        let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
        while found.is_empty() || cursor != "0" {
            let reply = connection.run(&format!("SCAN {cursor} MATCH user:* COUNT 100")).await;
            let mut words = reply.split('"').skip(1).step_by(2).map(str::to_owned);
            cursor = words.next().unwrap().parse::<u64>().unwrap().to_string();
            found.extend(words);
        }
        assert_eq!(found, Vec::from_iter(keys));
        connection
            .expect(&[
                ("SCAN 12345", "-ERR invalid cursor"),
                ("DBSIZE", ":1201"),
                ("FLUSHDB", "+OK"),
                ("KEYS *", "[]"),
                ("DBSIZE", ":0"),
            ])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_gone_as_soon_as_its_time_has_passed() {
    let redis = Redis::start(1, &[]).await;
    let mut connection = redis.connect(0).await;
    for (read, missing) in [("GET k", "$-1"), ("EXISTS k", ":0"), ("SET k w NX", "+OK")].repeat(3) {
        connection.expect(&[("SET k v PX 20", "+OK")]).await;
        // The test is about elapsed time, so it has to sleep.
        tokio::time::sleep(Duration::from_millis(25)).await;
        connection.expect(&[(read, missing)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_manual_lists_every_command() {
    let manual = concat!(
        include_str!("../../../../docs/reference/redis-commands.md"),
        include_str!("../../../../docs/reference/redis-types.md"),
        include_str!("../../../../docs/reference/redis-differences.md")
    );
    let redis = Redis::start(1, &[]).await;
    let names = redis.connect(0).await.run("COMMAND LIST").await.to_uppercase();
    let names = Vec::from_iter(names.split('"').skip(1).step_by(2));
    assert!(names.len() > 50, "{names:?}");
    for name in names {
        assert!(
            manual.contains(&format!("`{name}`")) || manual.contains(&format!("`{name} ")),
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_have_arrived_run_although_their_client_has_left() {
    let redis = Redis::start(1, &[]).await;
    let mut reader = redis.connect(0).await;
    reader.expect(&[("SET n 0", "+OK")]).await;
    redis.connect(0).await.write("MULTI\r\nINCR n\r\nEXEC\r\n".repeat(50).as_bytes()).await;
    reader.until_within("INCRBY n 0", 50..=50).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_bounds_its_replies_about_the_server() {
    let redis = Redis::start(1, &[]).await;
    let mut client = redis.connect(0).await;
    client.write(format!("MULTI\r\n{}EXEC\r\n", "CONFIG GET *\r\n".repeat(1000)).as_bytes()).await;
    for _ in 0..=1000 {
        client.reply().await;
    }
    let replies = client.reply().await;
    assert!(replies.contains("maxmemory") && replies.contains("-ERR not run"));
}
