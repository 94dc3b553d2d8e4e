//! Tests numbered databases, and the commands about the server.

use super::Redis;
use rdb_client::{PutOptions, ReadOptions};
use rdb_e2e::cluster::START;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn numbered_databases_are_namespaces_and_flushall_empties_only_those() {
    let redis = Redis::start(1, &[]).await;
    let client = redis.cluster.client();
    client.put("unmapped", "k", "kept", PutOptions::default()).await.unwrap();
    let mut connection = redis.connect(0).await;
    connection
        .expect(&[
            ("CONFIG GET databases", r#"["databases", "16"]"#),
            ("SET k 0", "+OK"),
            ("SELECT 1", "+OK"),
            ("SET k 1", "+OK"),
            ("SELECT 16", "-ERR DB index is out of range"),
            ("SELECT -1", "-ERR DB index is out of range"),
            ("SELECT 15", "+OK"),
            ("GET k", "$-1"),
            ("SET k 15", "+OK"),
            ("HSET h a 1 b 2", ":2"),
            ("SADD s a", ":1"),
            ("KEYS *", r#"["h", "k", "s"]"#),
            ("DBSIZE", ":3"),
            ("SCAN 0 TYPE hash", r#"["0", ["h"]]"#),
            ("SCAN 0 TYPE string", r#"["0", ["k"]]"#),
            ("INFO keyspace", r##""# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\ndb1:keys=1,expires=0,avg_ttl=0\r\ndb15:keys=3,expires=0,avg_ttl=0\r\n""##),
        ])
        .await;
    assert!(connection.run("CLIENT INFO").await.contains(" db=15 namespace=db15 "));
    assert_eq!(client.get("db15", "k", ReadOptions::default()).await.unwrap().value, "15");
    connection
        .expect(&[
            ("FLUSHALL now", "-ERR syntax error"),
            ("FLUSHALL ASYNC", "+OK"),
            ("INFO keyspace", r##""# Keyspace\r\n""##),
            ("HSET h c 3", ":1"),
            ("HKEYS h", r#"["c"]"#),
            ("SELECT unmapped", "+OK"),
            ("GET k", r#""kept""#),
        ])
        .await;

    let redis = Redis::start(1, &["--numbered-databases", "false"]).await;
    redis.cluster.client().put("db15", "k", "kept", PutOptions::default()).await.unwrap();
    redis
        .connect(0)
        .await
        .expect(&[
            ("SELECT 15", "-ERR DB index is out of range: map it with `flaredb cluster databases`"),
            ("CONFIG GET databases", r#"["databases", "2"]"#),
            ("FLUSHALL", "+OK"),
            ("SELECT db15", "+OK"),
            ("DBSIZE", ":1"),
        ])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_list_copy_and_wait_work_across_stores() {
    let redis = Redis::start(3, &[]).await;
    let mut worker = redis.connect(1).await;
    worker
        .expect(&[
            ("MULTI", "+OK"),
            ("CLIENT SETNAME worker", "+QUEUED"),
            ("INCR n", "+QUEUED"),
            ("SELECT 0", "+QUEUED"),
            ("CLIENT SETINFO LIB-NAME test", "+QUEUED"),
            ("INCR n", "+QUEUED"),
            ("CLIENT GETNAME", "+QUEUED"),
            ("EXEC", r#"[+OK, :1, +OK, +OK, :2, "worker"]"#),
            ("MULTI", "+OK"),
            ("CLIENT SETNAME discarded", "+QUEUED"),
            ("SELECT 2", "-ERR Command not allowed inside a transaction"),
            ("EXEC", "-EXECABORT"),
        ])
        .await;
    let id = worker.run("CLIENT ID").await;
    let mut admin = redis.connect(0).await;
    assert_eq!(admin.run("CLIENT LIST").await.matches("id=").count(), 2);
    let line = admin.run(&format!("CLIENT LIST ID {}", &id[1..])).await;
    assert!(line.contains(" name=worker ") && line.contains(" lib-name=test "), "{line}");
    assert_eq!(line.matches("id=").count(), 1);
    admin.expect(&[("CLIENT LIST TYPE pubsub", r#""""#)]).await;
    assert!(admin.run("INFO memory").await.contains("used_memory_peak_human:"));

    // At least one of these stores does not lead.
    for store in 0..2 {
        let steps = [
            ("FLUSHALL", "+OK"),
            ("ZADD z 1 a 2 b", ":2"),
            ("EXPIREAT z 4000000000", ":1"),
            ("SET s v", "+OK"),
            ("COPY z z DB 4", ":1"),
            ("COPY s z DB 4", ":0"),
            ("COPY missing m DB 4", ":0"),
            ("COPY z s DB 4", ":1"),
            ("COPY s s DB 4 REPLACE", ":1"),
            ("COPY s z REPLACE DB 0", ":1"),
            ("COPY s s DB 0", "-ERR source and destination"),
            ("COPY s s DB 16", "-ERR DB index is out of range"),
            ("COPY s s DB 1", "-WRONGMODE"),
            ("copy|write k 1 1 0 forged", "-ERR unknown command"),
            ("SELECT 4", "+OK"),
            ("ZRANGE z 0 -1 WITHSCORES", r#"["a", "1", "b", "2"]"#),
            ("EXPIRETIME z", ":4000000000"),
            ("GET s", r#""v""#),
            ("TTL s", ":-1"),
        ];
        redis.connect(store).await.expect(&steps).await;
    }

    for database in ["0", "1"] {
        let mut connection = redis.select(0, database).await;
        let steps = [("SET k 1", "+OK"), ("WAIT 2 0", ":2"), ("WAITAOF 1 2 0", "[:1, :2]")];
        connection.expect(&steps).await;
    }
    redis.cluster.move_leader(rdb_e2e::cluster::DATA, 0).await;
    redis.cluster.mesh().isolate(2);
    for database in ["0", "1"] {
        let mut connection = redis.select(0, database).await;
        let steps = [
            ("SET k 2", "+OK"),
            ("WAIT 1 0", ":1"),
            ("SELECT 3", "+OK"),
            ("WAIT 1 -1", "-ERR timeout is negative"),
        ];
        connection.expect(&steps).await;
        eventually(START, "the reachable store reports within the timeout", async || {
            let reply = connection.run("WAIT 2 1000").await;
            assert!(reply == ":0" || reply == ":1", "{reply}");
            ensure(reply == ":1", reply)
        })
        .await;
    }
    let mut waiting = redis.connect(0).await;
    let steps = [("SET k 3", "+OK"), ("MULTI", "+OK"), ("WAIT 9 0", "+QUEUED"), ("EXEC", "[:")];
    waiting.expect(&steps).await;
    waiting.write(b"WAIT 2 0\r\nPING\r\n").await;
    redis.cluster.mesh().heal();
    assert_eq!([waiting.reply().await, waiting.reply().await], [":2", "+PONG"]);
}
