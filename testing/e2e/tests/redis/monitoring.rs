//! Tests the statistics of `INFO`, and `MONITOR`.

use super::Redis;
use rdb_e2e::cluster::START;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_counts_expiries_lookups_and_calls_in_both_modes() {
    let redis = Redis::start(1, &[]).await;
    redis.allow_atomics().await;
    for (database, own, other) in [("0", "0", "1"), ("1", "1", "0")] {
        let mut resp = redis.select(0, database).await;
        resp.expect(&[
            ("CONFIG RESETSTAT", "+OK"),
            ("SET a 1 EX 9", "+OK"),
            ("SET a 1 EX 1000", "+OK"),
            ("SET b 1", "+OK"),
            ("HSET h f v", ":1"),
            ("EXPIRE h 3000", ":1"),
            ("GET a", "\"1\""),
            ("GET none", "$-1"),
            ("GET", "-ERR wrong"),
            ("HINCRBY h f 1", "-ERR"),
            ("MGET a b none", "["),
            (&format!("EVAL redis.call('select',{own})return(redis.call('get','a')) 0"), "\"1\""),
            (&format!("EVAL redis.call('select',{other}) 0"), "-ERR a script uses one database"),
        ])
        .await;
        for end in [("DISCARD", "+OK"), ("EXEC", "[")] {
            resp.pipeline(&[
                ("MULTI", "+OK"),
                ("GET b", "+QUEUED"),
                ("TYPO", "-ERR"),
                ("DISCARD", "+OK"),
            ])
            .await;
            resp.pipeline(&[("MULTI", "+OK"), ("GET b", "+QUEUED"), end]).await;
        }
        resp.pipeline(&[("GET none", "$-1"), ("SET b 2", "+OK"), ("HLEN h", ":1")]).await;
        let counts = [
            ("keyspace_hits:", 6),
            ("keyspace_misses:", 3),
            ("cmdstat_get:calls=", 4),
            ("cmdstat_set:calls=", 4),
        ];
        for (label, count) in counts {
            assert_eq!(resp.info(label).await, count, "{label}");
        }
        let average = resp.info(&format!("db{database}:keys=3,expires=2,avg_ttl=")).await;
        assert!((1_500_000..2_100_000).contains(&average), "{average}");
        assert!(resp.info("latency_percentiles_usec_set:p50=").await > 0);
        let calls = resp.run("INFO commandstats").await;
        assert!(calls.contains(r"rejected_calls=1,failed_calls=0\r\ncmdstat_hincrby"), "{calls}");
        assert!(calls.contains(r"rejected_calls=0,failed_calls=1\r\ncmdstat_hlen"), "{calls}");
        assert!(!resp.run("INFO").await.contains("cmdstat"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_counts_expired_keys() {
    let redis = Redis::start(3, &[]).await;
    for database in ["0", "1"] {
        let mut resp = redis.select(0, database).await;
        resp.expect(&[(&format!("EVAL_RO return(redis.call('select',{database})) 0"), "+OK")])
            .await;
        resp.expect(&[("SET a 1", "+OK"), ("HSET h f v", ":1")]).await;
        if database == "1" {
            redis.converges("EXISTS a h", ":2").await;
        }
        resp.expect(&[("PEXPIRE a 50", ":1"), ("PEXPIRE h 50", ":1")]).await;
    }
    for store in 0..3 {
        eventually(START, "four keys have expired", async || {
            let count = redis.connect(store).await.info("expired_keys:").await;
            ensure(count == 4, count.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitor_shows_commands_in_order_without_secrets_and_drops_a_slow_reader() {
    let redis = Redis::start(1, &[]).await;
    let (mut monitor, mut app) = (redis.connect(0).await, redis.connect(0).await);
    monitor.expect(&[("MONITOR", "+OK")]).await;
    let commands = "AUTH secret; AUHT secret; CONFIG SET masterauth secret; MULTI; SET k a\r\nb; EXEC; EVAL redis.call('del','k') 0; SELECT 1; GET k";
    for command in commands.split("; ") {
        app.run(command).await;
    }
    let shown = [
        ("[0 127.", r#""AUTH" "(redacted)""#),
        ("[0 127.", r#""MULTI""#),
        ("[0 127.", r#""SET" "k" "a\r\nb""#),
        ("[0 127.", r#""EXEC""#),
        ("[0 127.", r#""EVAL" "redis.call('del','k')" "0""#),
        ("[0 lua]", r#""del" "k""#),
        ("[1 127.", r#""SELECT" "1""#),
        ("[1 127.", r#""GET" "k""#),
    ];
    for (source, command) in shown {
        let line = monitor.reply().await;
        assert!(line.contains(source) && line.ends_with(command), "{line}, not {command}");
    }
    assert!(app.run("CLIENT LIST").await.contains("flags=O"));
    let echo = format!("ECHO {}", "\0".repeat(1024));
    for _ in 0..150 {
        app.pipeline(&[(echo.as_str(), "\""); 100]).await;
    }
    eventually(START, "the monitor is disconnected", async || {
        let clients = redis.connect(0).await.run("CLIENT LIST").await;
        ensure(!clients.contains("flags=O"), clients)
    })
    .await;
}
