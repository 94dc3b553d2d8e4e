//! Tests `MULTI` and `WATCH` between stores.

use super::Redis;
use futures::future::join_all;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_notices_every_change_from_another_store() {
    let redis = Redis::start(3, &[]).await;
    let (mut watcher, mut other) = (redis.connect(0).await, redis.connect(1).await);
    for (changes, reply) in [
        (&["SET unrelated 1", "DEL unrelated", "DEL k"][..], "[:1]"),
        (&["SET k 1", "DEL k"], "*-1"),
        (&["SET k 1"], "*-1"),
        (&["SET k 1"], "*-1"),
        (&["EXPIRE k 100"], "*-1"),
        (&["GET k"], "[:2]"),
        (&["DEL k"], "*-1"),
    ] {
        watcher.expect(&[("WATCH k", "+OK"), ("MULTI", "+OK"), ("INCR commits", "+QUEUED")]).await;
        for change in changes {
            assert!(!other.run(change).await.starts_with('-'));
        }
        assert_eq!(watcher.run("EXEC").await, reply, "after {changes:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_scripts_on_all_stores_lose_no_update() {
    let redis = Redis::start(3, &[]).await;
    let script = "local n = redis.call('get', KEYS[1]) + 1 redis.call('mset', KEYS[1], n, 'copy', n) return n";
    redis.connect(0).await.expect(&[("MSET n 0 copy 0", "+OK")]).await;
    let work = async |number: usize| {
        let mut connection = redis.connect(number % 3).await;
        for _ in 0..5 {
            assert!(connection.call(&["EVAL", script, "1", "n"]).await.starts_with(':'));
            connection
                .expect(&[
                    ("MULTI", "+OK"),
                    ("INCR n", "+QUEUED"),
                    ("INCR copy", "+QUEUED"),
                    ("EXEC", "[:"),
                ])
                .await;
            let both = connection.run("MGET n copy").await;
            let (n, copy) = both.trim_matches(['[', ']']).split_once(", ").unwrap();
            assert_eq!(n, copy);
        }
    };
    join_all((0..9).map(work)).await;
    redis.connect(2).await.expect(&[("GET n", r#""90""#)]).await;
}
