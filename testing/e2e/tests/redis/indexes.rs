//! Tests the in-memory indexes of collections: ranks, and reads that pass deleted elements.

use super::Redis;
use rdb_e2e::cluster::START;
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use std::ops::Range;

const INDEX_BYTES: &str = "flaredb_storage_collection_index_bytes";
const SKIPPED: &str = "flaredb_storage_skipped_tombstones_total";

/// Appends each number to a command, `copies` times.
fn with(command: &str, numbers: Range<u32>, copies: usize) -> String {
    numbers.fold(command.to_owned(), |text, number| text + &format!(" {number}").repeat(copies))
}

impl Redis {
    /// Repeats a read until it has this reply, and the store's indexes have grown by `bytes`.
    async fn index(
        &self,
        store: usize,
        reader: &mut Resp,
        (read, reply): (&str, &str),
        bytes: f64,
    ) {
        let (before, reader) =
            (self.metric(store, INDEX_BYTES).await, tokio::sync::Mutex::new(reader));
        eventually(START, "the collection is indexed", async || {
            let found = reader.lock().await.run(read).await;
            let grown = self.metric(store, INDEX_BYTES).await - before;
            ensure(found == reply && grown > bytes, format!("{read}: {found}, {grown} bytes"))
        })
        .await;
    }

    async fn metric(&self, store: usize, name: &str) -> f64 {
        self.cluster.metric(store, name).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranks_follow_the_writes_of_another_store_in_both_modes() {
    let redis = Redis::start(3, &[]).await;
    for database in ["0", "1"] {
        let (mut writer, mut reader) =
            (redis.select(0, database).await, redis.select(1, database).await);
        assert_eq!(writer.run(&with("ZADD z", 0..2000, 2)).await, ":2000");
        redis.index(1, &mut reader, ("ZREVRANK z 1000", ":999"), 40_000.0).await;
        writer.expect(&[("ZADD z 5000 7 999.5 new", ":1"), ("ZREM z 1 2 1500", ":3")]).await;
        let reader = tokio::sync::Mutex::new(reader);
        eventually(START, "the writes arrive", async || {
            let count = reader.lock().await.run("ZCARD z").await;
            ensure(count == ":1998", count)
        })
        .await;
        let steps = [
            ("ZRANK z 1000", ":998"),
            ("ZREVRANK z 7", ":0"),
            ("ZCOUNT z 0 (1000", ":998"),
            ("ZRANGE z 996 998", r#"["999", "new", "1000"]"#),
            ("ZREVRANGEBYSCORE z 1600 0 LIMIT 99 2", r#"["1501", "1499"]"#),
            ("MULTI", "+OK"),
            ("ZREM z 3", "+QUEUED"),
            ("ZRANK z 1000", "+QUEUED"),
            ("EXEC", "[:1, :997]"),
            ("DEL z", ":1"),
            ("ZADD z 1 1000", ":1"),
            ("ZRANGE z 0 -1", r#"["1000"]"#),
        ];
        reader.into_inner().expect(&steps).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_stops_passing_the_fields_that_have_come_and_gone() {
    let redis = Redis::start(3, &[]).await;
    let mut resp = redis.connect(0).await;
    // The deletes are too few for a compaction to remove them.
    resp.expect(&[(&with("HSET h", 0..1000, 2), ":1000"), (&with("HDEL h", 2..1000, 1), ":998")])
        .await;
    redis.index(0, &mut resp, ("HGETALL h", r#"["0", "0", "1", "1"]"#), 540.0).await;
    let before = redis.metric(0, SKIPPED).await;
    resp.expect(&[("HSET h 1 x 9 y", ":1"), ("HDEL h 0", ":1")]).await;
    resp.expect(&[("HGETALL h", r#"["1", "x", "9", "y"]"#); 100]).await;
    let skipped = redis.metric(0, SKIPPED).await - before;
    assert!(skipped < 3000.0, "{skipped}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cached_small_collection_follows_every_write() {
    let redis = Redis::start(1, &[]).await;
    let mut resp = redis.connect(0).await;
    for (write, read, reply) in [
        (("HSET h a 1", ":1"), "HGETALL h", r#"["a", "1"]"#),
        (("HSET h a 2", ":0"), "HGETALL h", r#"["a", "2"]"#),
        (("HSET other a 3", ":1"), "HGETALL h", r#"["a", "2"]"#),
        (("RENAME other h", "+OK"), "HGETALL h", r#"["a", "3"]"#),
        (("RPUSH l a b c", ":3"), "LRANGE l 0 -1", r#"["a", "b", "c"]"#),
        (("LSET l 1 x", "+OK"), "LRANGE l 0 -1", r#"["a", "x", "c"]"#),
        (("LLEN l", ":3"), "LRANGE l 1 2", r#"["x", "c"]"#),
    ] {
        resp.expect(&[write]).await;
        resp.expect(&[(read, reply); 4]).await;
    }
    assert!(redis.metric(0, "flaredb_storage_collection_cache_bytes").await > 0.0);
}
