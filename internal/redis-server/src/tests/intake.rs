//! The turns of long pipelines. Each commit takes a second.

use super::*;

/// Sends each command so many times on a connection of its own, and checks the replies. Returns the second in which each has ended.
async fn seconds_of(pipelines: impl IntoIterator<Item = (&str, usize, &str)>) -> Vec<u64> {
    let Server { store, redis, .. } = Server::start().await;
    *store.commit_delay.lock() = Duration::from_secs(1);
    let started = Instant::now();
    let send = async |(command, count, reply): (&str, usize, &str)| {
        let mut stream = redis.connect(Permits::new(1));
        stream.write_all(format!("{command}\r\n").repeat(count).as_bytes()).await.unwrap();
        let mut lines = BufReader::new(stream).lines();
        for _ in 0..count {
            assert_eq!(lines.next_line().await.unwrap().unwrap(), reply);
        }
        started.elapsed().as_secs()
    };
    futures::future::join_all(pipelines.into_iter().map(send)).await
}

#[tokio::test(start_paused = true)]
async fn long_pipelines_of_writes_take_turns_and_other_pipelines_pass_them() {
    let others = [("SET k v", 16, "+OK"), ("GET none", 500, "$-1"), ("PING", 500, "+PONG")];
    let mut seconds = seconds_of([("SET k v", 500, "+OK"); 18].into_iter().chain(others)).await;
    assert_eq!(seconds.split_off(18), [1, 0, 0]);
    seconds.sort_unstable();
    assert_eq!(seconds, [[1; 6], [2; 6], [3; 6]].concat(), "six fit in 3/4 of the queue");
}

#[tokio::test(start_paused = true)]
async fn pipelines_of_scripts_take_turns_among_themselves() {
    let scripts = [("EVAL \"return redis.call('SET', 's', 'v')\" 0", 300, "+OK"); 18];
    let mut seconds = seconds_of(scripts.into_iter().chain([("SET k v", 500, "+OK")])).await;
    assert_eq!(seconds.pop(), Some(1));
    seconds.sort_unstable();
    assert_eq!(seconds, [[1; 9], [2; 9]].concat());
}
