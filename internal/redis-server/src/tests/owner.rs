//! The order in which a shard's owner starts plain writes and jobs. Time is simulated.

use super::ahead::distant;
use super::*;
use futures::future::try_join_all;

#[tokio::test(start_paused = true)]
async fn concurrent_plain_writes_share_a_call_and_each_gets_its_own_results() {
    let Server { store, redis, .. } = Server::start().await;
    let write = async |at: usize| {
        let mut stream = redis.connect(Permits::new(1));
        stream.write_all(format!("SET {at} {at}\r\nINCR {at}\r\n").as_bytes()).await?;
        let mut lines = BufReader::new(stream).lines();
        let replies = [lines.next_line().await?, lines.next_line().await?];
        assert_eq!(replies, [Some("+OK".to_owned()), Some(format!(":{}", at + 1))]);
        std::io::Result::Ok(())
    };
    try_join_all((0..20).map(write)).await.unwrap();
    assert_eq!(*store.groups.lock(), [20]);
}

#[tokio::test(start_paused = true)]
async fn a_job_and_the_plain_writes_of_its_key_take_turns_and_other_keys_pass_them() {
    let server = distant().await;
    let commands = ["INCR n", "INCRBYFLOAT n 10", "INCR n", "INCR other", "INCRBYFLOAT m 1"];
    let (replies, waits) = server.staggered(&commands).await;
    assert_eq!(replies, [":1", "11", ":12", ":1", "1"]);
    assert_eq!(waits, [1, 2, 3, 1, 1]);
    assert_eq!(server.redis.jobs.repeated.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_reads_nothing_neither_waits_nor_is_waited_for() {
    let (_, waits) = distant().await.staggered(&["SET k 1", "MSET k 2", "SET k 3"]).await;
    assert_eq!(waits, [1; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_does_not_read_a_layer_that_a_plain_write_has_overwritten() {
    let server = distant().await;
    let (replies, _) = server.staggered(&["GETSET n 1", "SET n 5", "INCRBYFLOAT n 1"]).await;
    assert_eq!(replies, ["$-1", "+OK", "6"]);
    assert_eq!(server.redis.jobs.repeated.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_script_that_finds_a_busy_key_as_it_runs_conflicts_once() {
    let server = distant().await;
    let script = r#"EVAL "return redis.call('incrby', 'n', 100)" 1 other"#;
    let commands = [&["INCR n", script][..], &["INCR n"; 60]].concat();
    let (replies, _) = server.staggered(&commands).await;
    assert!(replies.iter().any(|it| it == ":161"), "{replies:?}");
    assert_eq!(server.redis.jobs.repeated.load(Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn an_idle_owner_ends_and_the_next_write_starts_another() {
    let server = distant().await;
    server.staggered(&["PING"]).await;
    // An owner holds the server.
    let holders_after = async |seconds| {
        tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
        Arc::strong_count(&server.redis)
    };
    let idle = holders_after(0.1).await;
    for expected in [":1", ":2"] {
        assert_eq!(server.staggered(&["INCR n"]).await.0, [expected]);
        assert_eq!([holders_after(0.1).await, holders_after(2.0).await], [idle + 1, idle]);
    }
}

#[tokio::test]
async fn a_large_job_travels_once_and_only_a_large_result_leaves_a_shared_message() {
    let server = Server::start().await;
    server.store.is_follower.store(true, Relaxed);
    let (mut client, value) = (server.connect().await, "v".repeat(400_000));
    let pairs: String =
        (1..=3).map(|key| format!("$1\r\n{key}\r\n$400000\r\n{value}\r\n")).collect();
    client.0.write_all(format!("*7\r\n$4\r\nMSET\r\n{pairs}").as_bytes()).await.unwrap();
    client.check("", "+OK").await;
    assert_eq!(std::mem::take(&mut *server.store.sent.lock()), [(false, true)]);
    client.check("GETSET 1 small", &value).await;
    client.check("GETSET 1 again", "small").await;
    assert_eq!(*server.store.sent.lock(), [(true, false), (false, false), (true, false)]);
}
