//! Tests namespaces that evict.

use super::Redis;
use super::modes::tick;
use rdb_e2e::cluster::{DATA, START};
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use std::ops::Range;

/// A quota of 200 of the keys that [`fill`] writes, so the cache keeps 190.
const SIZE: &str = "CONFIG SET maxmemory 20k maxmemory-policy";

/// Writes keys of 100 bytes with their values.
async fn fill(resp: &mut Resp, prefix: char, numbers: Range<usize>, options: &str) {
    let sets = Vec::from_iter(numbers.map(|at| format!("SET {prefix}{at:04} {at:095}{options}")));
    resp.pipeline(&Vec::from_iter(sets.iter().map(|it| (it.as_str(), "+OK")))).await;
}

async fn count(resp: &mut Resp, prefix: char) -> usize {
    resp.run(&format!("KEYS {prefix}*")).await.matches(prefix).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_refuses_no_write_and_keeps_the_keys_that_another_store_reads_in_both_modes() {
    let redis = Redis::start(3, &[]).await;
    for database in ["0", "1"] {
        redis.cluster.move_leader(DATA, 0).await;
        let (mut writer, mut reader) =
            (redis.select(1, database).await, redis.select(2, database).await);
        writer
            .expect(&[("CONFIG RESETSTAT", "+OK"), (&format!("{SIZE} allkeys-lru"), "+OK")])
            .await;
        fill(&mut reader, 'h', 0..2, "").await;
        for round in 0..120 {
            reader.expect(&[("GET h0000", "\"0"), ("STRLEN h0001", ":95")]).await;
            fill(&mut writer, 'c', 5 * round..5 * (round + 1), "").await;
            writer.until_within("DBSIZE", 0..=190).await;
            // Reads are reported every 10 ms, and the cache must not fill in less.
            tick(&mut writer).await;
            if round == 80 {
                redis.cluster.move_leader(DATA, 1).await;
            }
        }
        writer.expect(&[("EXISTS c0000 c0200", ":0"), ("EXISTS c0599", ":1")]).await;
        fill(&mut writer, 'b', 0..2000, "").await;
        eventually(START, "every key is kept or counted", async || {
            let (evicted, kept) = (
                writer.info("evicted_keys:").await,
                writer.info("used_memory_dataset:").await / 100,
            );
            ensure(evicted + kept == 2602 && kept <= 190, format!("{evicted} and {kept}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_keys_that_the_policy_names_are_evicted_in_both_modes() {
    let redis = Redis::start(1, &[]).await;
    for database in ["0", "1"] {
        let mut resp = redis.select(0, database).await;
        resp.expect(&[
            (&format!("{SIZE} allkeys-fifo"), "-ERR CONFIG SET failed"),
            ("CONFIG SET maxmemory -1", "-ERR CONFIG SET failed"),
            (
                "CONFIG GET maxmemory maxmemory-p*",
                r#"["maxmemory", "0", "maxmemory-policy", "noeviction"]"#,
            ),
            (&format!("{SIZE} noeviction"), "+OK"),
        ])
        .await;
        fill(&mut resp, 'p', 0..100, "").await;
        fill(&mut resp, 'l', 0..50, " EX 9000").await;
        fill(&mut resp, 's', 0..50, " EX 1000").await;
        resp.expect(&[("SET k v", "-QUOTAEXCEEDED"), (&format!("{SIZE} volatile-ttl"), "+OK")])
            .await;
        resp.until_within("DBSIZE", 190..=190).await;
        assert_eq!(count(&mut resp, 's').await, 40);

        resp.expect(&[(&format!("{SIZE} volatile-lru"), "+OK")]).await;
        assert!(resp.run("INFO memory").await.contains("maxmemory_policy:volatile-lru"));
        assert!(
            resp.call(&["SET", "huge", &"x".repeat(20_000)]).await.starts_with("-QUOTAEXCEEDED")
        );
        fill(&mut resp, 'p', 100..120, "").await;
        resp.until_within("DBSIZE", 190..=190).await;
        assert_eq!(count(&mut resp, 'l').await, 30);

        fill(&mut resp, 'p', 120..200, "").await;
        resp.until_within("DBSIZE", 200..=200).await;
        resp.expect(&[("SET over v", "+OK"), ("SET k v", "-QUOTAEXCEEDED"), ("SET over w", "+OK")])
            .await;
        assert_eq!(count(&mut resp, 'p').await, 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicting_a_large_collection_does_not_empty_the_cache() {
    let redis = Redis::start(1, &[]).await;
    for database in ["0", "1"] {
        let mut resp = redis.select(0, database).await;
        resp.run_with("HSET large", 0..8000, |at| format!("{at:04} v")).await;
        fill(&mut resp, 'k', 0..100, "").await;
        resp.expect(&[(&format!("{SIZE} allkeys-lru"), "+OK")]).await;
        fill(&mut resp, 'k', 100..101, "").await;
        eventually(START, "only the hash is gone", async || {
            let bytes = resp.info("used_memory_dataset:").await;
            ensure(bytes == 10_100, bytes.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eviction_spares_a_write_on_the_other_side_of_a_partition() {
    let redis = Redis::start(3, &[]).await;
    let (mut here, mut there) = (redis.select(2, "1").await, redis.select(0, "1").await);
    let steps = [
        (&*format!("{SIZE} volatile-lru"), "+OK"),
        ("SET kept old EX 1000", "+OK"),
        ("SET gone old EX 1000", "+OK"),
    ];
    here.expect(&steps).await;
    redis.converges("EXISTS kept gone", ":2").await;
    redis.cluster.mesh().isolate(2);
    there.expect(&[("SET kept new", "+OK")]).await;
    tick(&mut here).await;
    fill(&mut here, 'c', 0..300, " EX 1000").await;
    here.until_within("DBSIZE", 150..=190).await;
    here.expect(&[("EXISTS kept gone", ":0")]).await;
    redis.cluster.mesh().heal();
    redis.converges("MGET kept gone", r#"["new", $-1]"#).await;
    redis.converges("TTL kept", ":-1").await;
    for store in 0..3 {
        let report = redis.cluster.report(store, DATA).await.unwrap();
        assert!(report.namespaces.iter().all(|it| it.conflicts == 0), "{report:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_excess_evicts_few_collections_whose_first_rows_are_small() {
    let redis = Redis::start(1, &[]).await;
    for (database, fields) in [("0", 20), ("2", 200)] {
        let mut resp = redis.select(0, database).await;
        for key in 0..100 {
            let command = format!("HSETEX k{key} EX 1000 FIELDS {fields}");
            let field = |at| format!("{at} {}", "v".repeat(100_000 / fields));
            assert_eq!(resp.run_with(&command, 0..fields, field).await, ":1");
        }
        resp.expect(&[("CONFIG SET maxmemory 10000000 maxmemory-policy allkeys-lru", "+OK")]).await;
        eventually(START, "it has reached its target", async || {
            let bytes = resp.info("used_memory_dataset:").await;
            ensure(bytes <= 9_500_000, bytes.to_string())
        })
        .await;
        resp.until_within("DBSIZE", 70..=95).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_returns_evicts_nothing_while_it_catches_up() {
    let mut redis = Redis::start(3, &[]).await;
    let mut writer = redis.select(2, "1").await;
    writer
        .expect(&[(&format!("{SIZE} allkeys-lru"), "+OK"), ("SET k v", "+OK"), ("WAIT 2 0", ":2")])
        .await;
    // The first store has the first turn to evict. Meanwhile, the second evicts what the third writes.
    redis.cluster.kill(0);
    for first in (0..6000).step_by(100) {
        fill(&mut writer, 'c', first..first + 100, "").await;
    }
    writer.until_within("DBSIZE", 0..=190).await;
    let before = count(&mut writer, 'c').await;

    redis.cluster.restart(0).await;
    let id = redis.cluster.client().describe_namespace("cart").await.unwrap().id;
    rdb_e2e::eventual::agree(&redis.cluster, id).await;
    assert_eq!(count(&mut writer, 'c').await, before);
}
