//! Tests Redis commands that are large or slow.

use super::*;
use rdb_redis::reply::Reply;
use rdb_sim::disk::Point;

const FIELDS: usize = 20;

impl Cluster {
    /// The hash is `from`, and the request timeout 1 s.
    async fn with_large_hash() -> Cluster {
        let cluster = Cluster::start_with(1, 3, 2, |config| {
            config.namespaces.get_mut(CART.0).unwrap().atomics = rdb_types::Atomics::Local;
            config.consistency.request_timeout = Duration::from_secs(1);
        })
        .await;
        for field in 0..FIELDS {
            cluster.redis(0, &format!("HSET from {field} {}", "x".repeat(900_000))).await.unwrap();
        }
        cluster.until_lengths("from", FIELDS).await;
        cluster
    }

    /// Returns the reply, or the reason of the error.
    async fn redis(&self, store: usize, command: &str) -> Result<Reply, rdb_types::Reason> {
        let process = self.stores[store].process().unwrap();
        let replies = rdb_sim::resp::run_job(&process.api, CART.0, command);
        process.tasks.enter(replies).await.map(|mut it| it.remove(0)).map_err(|it| it.reason)
    }

    async fn until_lengths(&self, key: &str, length: usize) {
        let start = Instant::now();
        for store in 0..self.stores.len() {
            while self.redis(store, &format!("HLEN {key}")).await != Ok(length.into()) {
                assert!(start.elapsed().as_secs() < 20, "{key} at store {store}");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_rename_is_whole_after_a_crash_at_any_point() {
    for stop_at in Point::ALL.map(|point| (point, 0)) {
        let mut cluster = Cluster::with_large_hash().await;
        cluster.redis(0, "HSET to old value").await.unwrap();
        cluster.stores[0].disk.configure(|settings| settings.stop_at = Some(stop_at));
        let rename = cluster.redis(0, "RENAME from to");
        let reply = tokio::time::timeout(Duration::from_secs(1), rename).await;
        cluster.stores[0].crash(&cluster.network, &Trace::new(false), None).await;
        cluster.launch(0);
        until("the store has restarted", || cluster.all_in_mode(Mode::Eventual)).await;
        let is_applied = reply == Ok(Ok(Reply::ok()))
            || cluster.redis(0, "EXISTS from").await == Ok(false.into());
        cluster.until_lengths("from", if is_applied { 0 } else { FIELDS }).await;
        cluster.until_lengths("to", if is_applied { FIELDS } else { 1 }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_put_lists_each_of_many_elements_that_it_has_not_seen() {
    let cluster = Cluster::start(1, 3, 2).await;
    sleep(Duration::from_secs(2)).await;
    cluster.disconnect(&[(0, 1), (0, 2), (1, 2)]).await;
    let members = String::from_iter((0..12_000).map(|it| format!(" {it}")));
    assert_eq!(cluster.redis(0, &format!("SADD set{members}")).await, Ok(Reply::Integer(12_000)));
    sleep(Duration::from_millis(10)).await;
    cluster.put(1, CART.0, "set").await.unwrap();
    cluster.disconnect(&[]).await;
    until("all are listed", || cluster.state(0).conflicts == 12_000).await;
}

#[tokio::test(start_paused = true)]
async fn a_large_write_may_outlast_the_request_timeout_in_both_modes() {
    let cluster = Cluster::with_large_hash().await;
    for (mode, key) in [(Mode::Eventual, "a"), (Mode::Strong, "b")] {
        let process = cluster.stores[0].process().unwrap();
        let target =
            SetTarget { name: CART.0.to_owned(), mode: mode_to_wire(mode), ..SetTarget::default() };
        let set =
            process.core.namespaces().set_target(target, Instant::now() + Duration::from_secs(5));
        process.tasks.enter(set).await.unwrap();
        until("the mode is set", || cluster.all_in_mode(mode)).await;
        // An eventual write needs one sync, and a strong one needs many.
        cluster.stores.iter().for_each(|it| {
            it.disk.configure(|disk| match mode {
                Mode::Eventual => disk.sync_stall = Duration::from_millis(1100),
                Mode::Strong => disk.sync_us = 110_000,
            })
        });
        let start = Instant::now();
        assert_eq!(cluster.redis(0, &format!("COPY from {key}")).await, Ok(Reply::Integer(1)));
        assert!(start.elapsed() > Duration::from_secs(1), "{mode}: {:?}", start.elapsed());
        cluster.stores.iter().for_each(|it| it.disk.configure(|it| it.sync_stall = Duration::ZERO));
        cluster.until_lengths(key, FIELDS).await;
    }
}

impl Cluster {
    /// Its commits take 40 ms.
    async fn strong_and_distant() -> Cluster {
        let cluster = Cluster::start(1, 3, 40).await;
        sleep(Duration::from_secs(2)).await;
        cluster
    }

    fn send(&self, store: usize, line: &'static str) -> tokio::task::JoinHandle<Vec<Reply>> {
        let api = self.stores[store].process().unwrap().api.clone();
        tokio::spawn(async move { rdb_sim::resp::run_job(&api, "default", line).await.unwrap() })
    }

    async fn strong(&self, store: usize, command: &str) -> Reply {
        let process = self.stores[store].process().unwrap();
        process
            .tasks
            .enter(rdb_sim::resp::run_job(&process.api, "default", command))
            .await
            .unwrap()
            .remove(0)
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_writer_does_not_starve_a_job_that_cannot_travel() {
    let cluster = Cluster::strong_and_distant().await;
    let leader = cluster.leader().await;
    let large = format!("RPUSH q{}", format!(" {}", "x".repeat(900_000)).repeat(16));
    for (small, job) in [("RPUSH q x", &large[..]), ("INCR n", "INCR n; READONLY")] {
        let writer = async {
            loop {
                cluster.strong(leader, small).await;
            }
        };
        tokio::select! {
        biased;
        _ = writer => {}
        reply = cluster.strong((leader + 1) % 3, job) => assert!(matches!(reply, Reply::Integer(2..)), "{reply:?}"),
        }
        let began = Instant::now();
        cluster.strong(leader, small).await;
        assert!(began.elapsed().as_millis() < 250, "the job has kept its ticket");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_saves_fields_that_expire_faster_than_it_commits() {
    let cluster = Cluster::strong_and_distant().await;
    let fields =
        Vec::from_iter((1..=300).map(|at| format!("HSETEX h PX {} FIELDS 1 {at} v", 10 * at)));
    cluster.strong(0, &fields.join(";")).await;
    let persist = format!(
        "HPERSIST h FIELDS 300 {}",
        Vec::from_iter((1..=300).map(|it| it.to_string())).join(" ")
    );
    let reader = async {
        let mut lengths = Vec::new();
        for _ in 0..80 {
            let Reply::Integer(length) = cluster.strong(1, "HLEN h").await else { panic!() };
            lengths.push(length);
        }
        lengths
    };
    let (Reply::Array(replies), lengths) = tokio::join!(cluster.strong(0, &persist), reader) else {
        panic!()
    };
    let saved = replies.iter().filter(|it| **it == Reply::Integer(1)).count() as i64;
    assert!(saved > 200 && lengths.last() == Some(&saved), "{saved}: {lengths:?}");
    assert!(lengths.is_sorted_by(|a, b| a >= b), "a field returned: {lengths:?}");
}

#[tokio::test(start_paused = true)]
async fn a_large_rename_evicts_nothing() {
    use rdb_proto::raft::{Eviction, SetQuota};
    let cluster = Cluster::with_large_hash().await;
    cluster.redis(1, "SET volatile v EX 99999").await.unwrap();
    let quota = SetQuota {
        namespace: CART.0.into(),
        max_bytes: Some(22 << 20),
        evict: Some(Eviction::VolatileLru.into()),
        ..SetQuota::default()
    };
    let (process, deadline) =
        (cluster.stores[0].process().unwrap(), Instant::now() + Duration::from_secs(5));
    process.tasks.enter(process.core.namespaces().set_quota(quota, deadline)).await.unwrap();
    cluster.stores[1].disk.configure(|settings| settings.sync_us = 40_000);
    cluster.redis(1, "RENAME from to").await.unwrap();
    cluster.until_lengths("to", FIELDS).await;
    assert_eq!(cluster.redis(0, "EXISTS volatile").await, Ok(Reply::Integer(1)));
}

#[tokio::test(start_paused = true)]
async fn a_job_that_has_moved_to_the_leader_is_applied_once_if_that_crashes() {
    let mut cluster = Cluster::strong_and_distant().await;
    // The job has a conflict on its follower, and then moves. The crashes fall before, within and after its commit there.
    for (round, after_ms) in (1..).zip((100..400).step_by(30)) {
        let leader = cluster.leader().await;
        let job = cluster.send((leader + 1) % 3, "INCR jobs; INCR busy; READONLY");
        let writer = async {
            loop {
                cluster.strong(leader, "INCR busy").await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_millis(after_ms), writer).await;
        cluster.stores[leader].crash(&cluster.network, &Trace::new(false), None).await;
        assert_eq!(job.await.unwrap()[0], Reply::Integer(round), "{after_ms} ms");
        cluster.launch(leader);
        sleep(Duration::from_secs(3)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_runs_alone_between_two_turns_does_not_stall_the_waiters() {
    let cluster = Cluster::strong_and_distant().await;
    let (leader, mut waiters) = (cluster.leader().await, Vec::new());
    // The second waiter's job arrives a round trip before that of the first.
    for store in [(leader + 1) % 3, leader] {
        waiters.push(cluster.send(store, "BLPOP q 0"));
        sleep(Duration::from_millis(500)).await;
    }
    cluster.strong(leader, "RPUSH q 1 2").await;
    sleep(Duration::from_millis(10)).await;
    let began = Instant::now();
    cluster.strong(leader, "RPUSH q 3; READONLY").await;
    for (waiter, element) in waiters.into_iter().zip(["1", "2"]) {
        assert_eq!(waiter.await.unwrap(), [Reply::bulks(["q".into(), element.into()])]);
    }
    assert!(began.elapsed().as_millis() < 500, "{:?}", began.elapsed());
}
