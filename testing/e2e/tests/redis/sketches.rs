//! Tests HyperLogLog in eventual namespaces.

use super::Redis;
use super::modes::tick;
use rdb_e2e::cluster::DATA;
use rdb_testkit::workload::switching::switch;
use rdb_types::Mode;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_of_a_partition_count_the_union_also_after_switches() {
    let (redis, number) = (Redis::start(3, &[]).await, |at: usize| at.to_string());
    let (mut here, mut there) = (redis.select(0, "cart").await, redis.select(1, "cart").await);
    let mut strong = redis.connect(1).await;
    for (round, size) in [(0, 10), (1, 3000)] {
        here.expect(&[("PFADD deleted a b c", ":1")]).await;
        redis.converges("EXISTS deleted", ":1").await;
        // The sketches become plain values, which later additions must keep.
        for mode in [Mode::Strong, Mode::Eventual] {
            switch(&redis.cluster.client(), "cart", mode).await.unwrap();
        }
        there.expect(&[(&format!("SET round {round}"), "+OK")]).await;
        redis.converges("GET round", &format!("\"{round}\"")).await;
        strong.run_with("PFADD all", size..4 * size, number).await;
        let (count, bytes) = (strong.run("PFCOUNT all").await, strong.run("GET all").await);

        redis.cluster.mesh().isolate(0);
        assert_eq!(here.run_with("PFADD all", size..3 * size, number).await, ":1");
        assert_eq!(there.run_with("PFADD part", 2 * size..4 * size, number).await, ":1");
        here.expect(&[("DEL deleted", ":1")]).await;
        tick(&mut there).await;
        there
            .expect(&[("PFMERGE all part", "+OK"), (&format!("PFADD deleted {round}"), ":1")])
            .await;
        redis.cluster.mesh().heal();
        redis.converges("PFCOUNT all", &count).await;
        redis.converges("GET all", &bytes).await;
        redis.converges("PFCOUNT deleted", ":1").await;
    }
    let report = redis.cluster.report(2, DATA).await.unwrap();
    assert!(report.namespaces.iter().all(|it| it.conflicts == 0), "{report:?}");
}
