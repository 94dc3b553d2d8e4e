//! Tests pipelines that mix plain commands with others.

use super::Redis;
use rdb_client::PolicyChange;
use rdb_e2e::cluster::START;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use rdb_types::Atomics;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_merged_command_has_its_own_result_in_both_modes() {
    let redis = Redis::start(1, &[]).await;
    for (database, increment, value) in [("0", ":2", r#""2""#), ("1", "-WRONGMODE", r#""1""#)] {
        let mut resp = redis.select(0, database).await;
        resp.expect(&[("HSET h f v", ":1")]).await;
        let plain = [("SET a 1", "+OK"), ("GET h", "-WRONGTYPE"), ("GET a", r#""1""#)];
        resp.pipeline(
            &[&plain[..], &[("DEL a", ":1"), ("GET a", "$-1"), ("DEL a", ":0")]].concat(),
        )
        .await;
        let too_long = format!("SET {} 1", "k".repeat(5000));
        let failing =
            [("INCR a", increment), (&too_long, "-ERR"), ("EXPIRE a 100", ":1"), ("GET a", value)];
        resp.pipeline(&[&plain[..], &failing].concat()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merged_increments_of_an_eventual_namespace_add_up() {
    let redis = Redis::start(3, &[]).await;
    redis
        .cluster
        .client()
        .change_policies("cart", PolicyChange::default().with_atomics(Atomics::Local))
        .await
        .unwrap();
    let count = async |store| {
        let resp = tokio::sync::Mutex::new(redis.select(store, "1").await);
        eventually(START, "the policy arrives", async || {
            let reply = resp.lock().await.run("INCR probe").await;
            ensure(reply.starts_with(':'), reply)
        })
        .await;
        let mut resp = resp.into_inner();
        for _ in 0..5 {
            resp.pipeline(&[("INCR n", ":"), ("EXPIRE n 1000", ":1")].repeat(20)).await;
        }
    };
    tokio::join!(count(0), count(1), count(2));
    eventually(START, "the counts merge", async || {
        let sum = redis.select(0, "1").await.run("GET n").await;
        ensure(sum == r#""300""#, sum)
    })
    .await;
}
