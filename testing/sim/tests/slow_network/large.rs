//! Tests Redis commands that take several commits.

use super::*;
use rdb_redis::reply::Reply;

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
async fn a_rename_that_crashes_between_its_steps_keeps_its_source_and_can_run_again() {
    let mut cluster = Cluster::with_large_hash().await;
    cluster.stores[0].disk.configure(|settings| settings.sync_us = 20_000);
    let is_halfway = async {
        while !matches!(cluster.redis(1, "HLEN to").await, Ok(Reply::Integer(5..))) {
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        biased;
        reply = cluster.redis(0, "RENAME from to") => panic!("it was not divided: {reply:?}"),
        () = is_halfway => {}
    }
    cluster.stores[0].crash(&cluster.network, &Trace::new(false), None).await;
    cluster.launch(0);
    until("the store has restarted", || cluster.all_in_mode(Mode::Eventual)).await;
    cluster.until_lengths("from", FIELDS).await;
    assert_ne!(cluster.redis(0, "HLEN to").await, Ok(FIELDS.into()));

    assert_eq!(cluster.redis(2, "RENAME from to").await, Ok(Reply::ok()));
    cluster.until_lengths("to", FIELDS).await;
    cluster.until_lengths("from", 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_rename_of_a_half_written_target_lists_the_other_half_as_conflicts() {
    for last in ["next", "from"] {
        let cluster = Cluster::with_large_hash().await;
        cluster.stores[0].disk.configure(|settings| settings.sync_us = 20_000);
        let again = async {
            while !matches!(cluster.redis(1, "HLEN to").await, Ok(Reply::Integer(3..))) {
                sleep(Duration::from_millis(1)).await;
            }
            cluster.redis(1, &format!("RENAME to {last}")).await
        };
        let replies = tokio::join!(biased; cluster.redis(0, "RENAME from to"), again);
        assert_eq!(replies, (Ok(Reply::ok()), Ok(Reply::ok())));
        let Ok(Reply::Integer(moved)) = cluster.redis(1, &format!("HLEN {last}")).await else {
            panic!("{last} has no length")
        };
        assert!((3..FIELDS as i64 / 2).contains(&moved), "{moved}");
        cluster.until_lengths(last, moved as usize).await;
        cluster.until_lengths("to", 0).await;
        let left = FIELDS as u64 - moved as u64;
        until("the rest is listed", || (0..2).all(|it| cluster.state(it).conflicts == left)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_field_that_another_store_writes_before_its_step_makes_a_conflict() {
    let cluster = Cluster::with_large_hash().await;
    cluster.stores[0].disk.configure(|settings| settings.sync_us = 20_000);
    let write = async {
        while cluster.redis(1, "EXISTS to").await != Ok(Reply::Integer(1)) {
            sleep(Duration::from_millis(1)).await;
        }
        cluster.redis(1, "HSET to 9 other").await
    };
    let replies = tokio::join!(biased; cluster.redis(0, "RENAME from to"), write);
    assert_eq!(replies, (Ok(Reply::ok()), Ok(Reply::Integer(1))));
    cluster.until_lengths("to", FIELDS).await;
    until("the loser is listed", || (0..2).all(|it| cluster.state(it).conflicts == 1)).await;
    assert_eq!(cluster.redis(0, "HSTRLEN to 9").await, Ok(Reply::Integer(5)));
}

#[tokio::test(start_paused = true)]
async fn a_field_that_another_store_removes_before_its_step_stays_removed_after_garbage_collection()
{
    let cluster = Cluster::with_large_hash().await;
    cluster.stores[0].disk.configure(|settings| settings.sync_us = 400_000);
    let remove = async {
        while cluster.redis(1, "EXISTS to").await != Ok(Reply::Integer(1)) {
            sleep(Duration::from_millis(10)).await;
        }
        cluster.redis(1, "HDEL to 9").await.unwrap();
    };
    let (reply, ()) = tokio::join!(biased; cluster.redis(0, "RENAME from to"), remove);
    assert_eq!(reply, Ok(Reply::ok()));
    cluster.until_lengths("from", 0).await;
    cluster.until_lengths("to", FIELDS - 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_field_that_is_removed_and_then_incremented_before_its_step_has_only_the_increment() {
    let cluster = Cluster::with_large_hash().await;
    // Rows are written in the order of their hashes, so some of these are in the last step.
    let counters = Vec::from_iter((0..100).map(|it| format!("n{it}")));
    cluster.redis(0, &format!("HSET from {} 1000", counters.join(" 1000 "))).await.unwrap();
    cluster.stores[0].disk.configure(|settings| settings.sync_us = 400_000);
    let increment = async {
        while cluster.redis(1, "EXISTS to").await != Ok(Reply::Integer(1)) {
            sleep(Duration::from_millis(10)).await;
        }
        cluster.redis(1, &format!("HDEL to {}", counters.join(" "))).await.unwrap();
        for counter in &counters {
            // Some follow the garbage collection of the removal, and precede their step.
            sleep(Duration::from_millis(40)).await;
            let sum = cluster.redis(1, &format!("HINCRBY to {counter} 1")).await;
            assert_eq!(sum, Ok(Reply::Integer(1)));
        }
    };
    let read = format!("HMGET to {}", counters.join(" "));
    let watch = async {
        while cluster.redis(1, "EXISTS from").await != Ok(Reply::Integer(0)) {
            let values = cluster.redis(1, &read).await;
            assert!(!format!("{values:?}").contains("1001"), "{values:?}");
            sleep(Duration::from_millis(50)).await;
        }
    };
    let (reply, (), ()) =
        tokio::join!(biased; cluster.redis(0, "RENAME from to"), increment, watch);
    assert_eq!(reply, Ok(Reply::ok()));
    cluster.until_lengths("to", FIELDS + counters.len()).await;
    for store in 0..3 {
        let ones = Reply::Array(vec![Reply::text("1"); counters.len()]);
        assert_eq!(cluster.redis(store, &read).await, Ok(ones));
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
    cluster.stores.iter().for_each(|it| it.disk.configure(|disk| disk.sync_us = 110_000));
    for (mode, key) in [(Mode::Eventual, "a"), (Mode::Strong, "b")] {
        let process = cluster.stores[0].process().unwrap();
        let target =
            SetTarget { name: CART.0.to_owned(), mode: mode_to_wire(mode), ..SetTarget::default() };
        let set =
            process.core.namespaces().set_target(target, Instant::now() + Duration::from_secs(5));
        process.tasks.enter(set).await.unwrap();
        until("the mode is set", || cluster.all_in_mode(mode)).await;
        let start = Instant::now();
        assert_eq!(cluster.redis(0, &format!("COPY from {key}")).await, Ok(Reply::Integer(1)));
        assert!(start.elapsed() > Duration::from_secs(1), "{mode}: {:?}", start.elapsed());
        cluster.until_lengths(key, FIELDS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_steps_of_a_rename_finish_without_its_client() {
    let cluster = Cluster::with_large_hash().await;
    cluster.stores[0].disk.configure(|settings| settings.sync_us = 400_000);
    let rename = tokio::time::timeout(Duration::from_secs(2), cluster.redis(0, "RENAME from to"));
    assert!(rename.await.is_err());
    cluster.until_lengths("to", FIELDS).await;
    cluster.until_lengths("from", 0).await;
}

impl Cluster {
    /// Its commits take 40 ms.
    async fn strong_and_distant() -> Cluster {
        let cluster = Cluster::start(1, 3, 40).await;
        sleep(Duration::from_secs(2)).await;
        cluster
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
        assert!(began.elapsed().as_millis() < 250, "the hold was not released");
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
async fn a_rename_in_steps_evicts_nothing() {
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
async fn the_hold_of_a_store_that_crashes_ends_by_itself() {
    let mut cluster = Cluster::strong_and_distant().await;
    let leader = cluster.leader().await;
    let (other, mut slowest) = ((leader + 1) % 3, Duration::ZERO);
    // One of these instants is within the hold.
    for after_ms in (200..500).step_by(60) {
        let writer = async {
            loop {
                cluster.strong(leader, "RPUSH q x").await;
            }
        };
        let both = futures::future::join(writer, cluster.strong(other, "RPUSH q y; READONLY"));
        let _ = tokio::time::timeout(Duration::from_millis(after_ms), both).await;
        cluster.stores[other].crash(&cluster.network, &Trace::new(false), None).await;
        let began = Instant::now();
        cluster.strong(leader, "RPUSH q x").await;
        slowest = slowest.max(began.elapsed());
        cluster.launch(other);
        sleep(Duration::from_secs(3)).await;
    }
    assert!((250..2000).contains(&slowest.as_millis()), "{slowest:?}");
}
