//! Tests what connected clients see when a restore replaces their namespace.

use super::Redis;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_follow_the_name() {
    let redis = Redis::start(3, &[]).await;
    let file = redis.cluster.dir().join("all.backup").display().to_string();
    let mut writer = redis.connect(0).await;
    let steps = [
        ("SET k saved", "+OK"),
        ("RPUSH jobs one", ":1"),
        ("SELECT 1", "+OK"),
        ("SET k saved", "+OK"),
    ];
    writer.expect(&steps).await;
    redis.cluster.cli_says(0, &["backup", "create", &file], "cart").await;
    let steps =
        [("SET k cart", "+OK"), ("SELECT 0", "+OK"), ("FLUSHDB", "+OK"), ("SET k live", "+OK")];
    writer.expect(&steps).await;

    let (mut blocked, mut tracking) = (redis.connect(1).await, redis.connect(2).await);
    let (mut watching, mut subscriber) = (redis.connect(1).await, redis.connect(2).await);
    blocked.send("BLPOP jobs 0").await;
    redis.cluster.cli_says(1, &["get", "k"], "live").await;
    tracking.run("HELLO 3").await;
    tracking.expect(&[("CLIENT TRACKING on", "+OK"), ("GET k", r#""live""#)]).await;
    watching.expect(&[("WATCH k", "+OK")]).await;
    subscriber.run("SUBSCRIBE news").await;

    let said =
        redis.cluster.cli_says(0, &["backup", "restore", &file, "--replace"], "is kept as").await;
    assert_eq!(blocked.reply().await, r#"["jobs", "one"]"#);
    assert!(tracking.reply().await.starts_with(r#">["invalidate""#));
    watching.expect(&[("MULTI", "+OK"), ("SET k stale", "+QUEUED"), ("EXEC", "*-1")]).await;
    writer.run("PUBLISH news after").await;
    assert_eq!(subscriber.reply().await, r#"["message", "news", "after"]"#);
    for store in 0..3 {
        let steps = [
            ("GET k", r#""saved""#),
            ("SELECT 1", "+OK"),
            ("GET k", r#""saved""#),
            ("SET new 1", "+OK"),
        ];
        redis.connect(store).await.expect(&steps).await;
    }
    redis.cluster.cli_says(0, &["ns", "describe", "cart", "-o", "json"], r#""eventual""#).await;
    for (prefix, value) in [("default.before-", r#""live""#), ("cart.before-", r#""cart""#)] {
        let kept = said.split([' ', ';']).find(|it| it.starts_with(prefix)).expect(&said);
        redis.select(2, kept).await.expect(&[("GET k", value)]).await;
    }
}

/// Each write that is acknowledged is in the namespace that is kept, or in the new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_or_repeated_between_the_old_namespace_and_the_new() {
    let redis = Redis::start(3, &[]).await;
    let file = redis.cluster.dir().join("all.backup").display().to_string();
    redis
        .connect(0)
        .await
        .expect(&[("SET k v", "+OK"), ("SELECT 1", "+OK"), ("SET k v", "+OK")])
        .await;
    redis.cluster.cli_says(0, &["backup", "create", &file], "cart").await;
    let is_done = std::sync::atomic::AtomicBool::new(false);
    let write = async |(store, database): (usize, &str)| {
        let (mut client, mut count) = (redis.select(store, database).await, 0);
        while count == 0 || !is_done.load(std::sync::atomic::Ordering::SeqCst) {
            assert_eq!(client.run(&format!("HSET written {store}-{count} v")).await, ":1");
            count += 1;
        }
        count
    };
    let writers = [(0, "0"), (1, "0"), (2, "0"), (0, "1"), (1, "1"), (2, "1")];
    let (counts, said) = tokio::join!(futures::future::join_all(writers.map(write)), async {
        let said = redis
            .cluster
            .cli_says(0, &["backup", "restore", &file, "--replace"], "is kept as")
            .await;
        is_done.store(true, std::sync::atomic::Ordering::SeqCst);
        said
    });
    for (name, counts) in ["default", "cart"].into_iter().zip(counts.chunks(3)) {
        let kept = said
            .split([' ', ';'])
            .find(|it| it.starts_with(&format!("{name}.before-")))
            .expect(&said);
        let all_arrive = async || {
            let mut total = 0;
            for namespace in [name, kept] {
                total += redis.select(0, namespace).await.run("HLEN written").await[1..]
                    .parse::<u64>()
                    .unwrap();
            }
            rdb_testkit::wait::ensure(
                total == counts.iter().sum::<u64>(),
                format!("{total} of {counts:?}"),
            )
        };
        rdb_e2e::wait::eventually(std::time::Duration::from_secs(30), name, all_arrive).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_read_fails_while_its_namespace_is_replaced() {
    let redis = Redis::start(3, &[]).await;
    let file = redis.cluster.dir().join("all.backup").display().to_string();
    redis.cluster.cli_says(0, &["ns", "create", "db2", "--sharded"], "db2").await;
    for database in ["0", "1", "2"] {
        redis.select(0, database).await.expect(&[("HSET h f v", ":1")]).await;
    }
    redis.cluster.cli_says(0, &["backup", "create", &file], "cart").await;
    let is_done = std::sync::atomic::AtomicBool::new(false);
    let read = async |(database, command): (&str, &str)| {
        let mut client = redis.select(0, database).await;
        let expected = client.run(command).await;
        while !is_done.load(std::sync::atomic::Ordering::SeqCst) {
            assert_eq!(client.run(command).await, expected, "{command} in {database}");
        }
    };
    let commands = ["KEYS *", "SCAN 0", "DBSIZE", "HGETALL h", "MGET a b"];
    let readers =
        ["0", "1", "2"].into_iter().flat_map(|database| commands.map(|it| (database, it)));
    tokio::join!(futures::future::join_all(readers.map(read)), async {
        for _ in 0..3 {
            redis
                .cluster
                .cli_says(0, &["backup", "restore", &file, "--replace"], "db2.before-")
                .await;
        }
        is_done.store(true, std::sync::atomic::Ordering::SeqCst);
    });
}
