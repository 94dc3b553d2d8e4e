//! Tests disks that hang, lag or fail reads. Simulated time is exact, so these bounds do not depend on the machine.

use super::*;
use rdb_types::Reason;

impl Cluster {
    async fn with_watched_disks(seed: u64, size: u16) -> Cluster {
        let mut cluster = Cluster::start(seed, size, 1).await;
        for store in 0..cluster.stores.len() {
            cluster.stores[store].crash(&cluster.network, &Trace::new(false), None).await;
            cluster.stores[store].watches_disk = true;
            cluster.launch(store);
        }
        sleep(Duration::from_secs(5)).await;
        cluster
    }

    fn is_withdrawn(&self, store: usize) -> bool {
        self.stores[store].process().unwrap().core.manager().status().is_withdrawn
    }
}

#[tokio::test(start_paused = true)]
async fn writes_leave_a_hung_or_slow_leader_within_five_seconds_until_it_recovers() {
    for (seed, size, stall) in [(1, 3, Duration::MAX), (2, 5, Duration::from_secs(2))] {
        let cluster = Cluster::with_watched_disks(seed, size).await;
        let (bad, began) = (cluster.leader().await, Instant::now());
        let good = (bad + 1) % 3;
        cluster.stores[bad].disk.configure(|it| it.sync_stall = stall);
        let in_flight = [(bad, "default"), (bad, CART.0), (good, "default")];
        join_all(in_flight.map(|(store, namespace)| cluster.put(store, namespace, "doubt"))).await;
        for namespace in ["default", CART.0] {
            let rejected = cluster.put(bad, namespace, "rejected").await.unwrap_err();
            assert_eq!(rejected.error.reason, Reason::NotReady);
            cluster.put(good, namespace, "after").await.unwrap();
        }
        assert!(began.elapsed().as_secs() < 5, "{:?}", began.elapsed());
        for _ in 0..100 {
            sleep(Duration::from_millis(150)).await;
            assert!(cluster.is_withdrawn(bad), "the disk is idle, but no faster");
        }
        cluster.stores[bad].disk.configure(|it| it.sync_stall = Duration::ZERO);
        until("the store returns", || !cluster.is_withdrawn(bad)).await;
        for namespace in ["default", CART.0] {
            assert!(cluster.finds(bad, namespace, "after").await);
            assert!(!cluster.finds(bad, namespace, "rejected").await);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn equally_slow_disks_move_no_leader_and_no_client() {
    let mut cluster = Cluster::with_watched_disks(3, 3).await;
    let terms = cluster.terms();
    for store in &cluster.stores {
        store.disk.configure(|it| it.sync_stall = Duration::from_secs(2));
    }
    for round in 0..12 {
        // A write that waits for several syncs may miss its deadline.
        let written = cluster.put(round % 3, [CART.0, "default"][round % 2], "key").await;
        assert!(written.err().is_none_or(|it| it.error.reason == Reason::DeadlineExceeded));
        assert!(!(0..3).any(|store| cluster.is_withdrawn(store)));
    }
    assert_eq!(cluster.terms(), terms);

    let old = cluster.leader().await;
    cluster.stores[old].crash(&cluster.network, &Trace::new(false), None).await;
    sleep(Duration::from_secs(40)).await;
    assert!(cluster.peers(DATA).flatten().all(|it| it.quorum().confirmed()), "no election ends");
}

#[tokio::test(start_paused = true)]
async fn read_errors_on_all_stores_keep_the_leader_and_leave_no_mark() {
    let cluster = Cluster::start(4, 3, 1).await;
    cluster.work(1).await;
    sleep(Duration::from_secs(1)).await;
    let marked = || cluster.peers(DATA).flatten().filter_map(|it| it.corruption().first()).count();
    for (at, store) in cluster.stores.iter().enumerate() {
        store.disk.fail_reads(true);
        cluster.put(at, CART.0, "key").await.unwrap_err();
    }
    sleep(Duration::from_secs(3)).await;
    let terms = cluster.terms();
    sleep(Duration::from_secs(5)).await;
    assert_eq!((marked(), cluster.terms()), (3, terms));
    cluster.stores.iter().for_each(|store| store.disk.fail_reads(false));
    until("the marks are cleared", || marked() == 0).await;
    cluster.work(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_read_error_does_not_lengthen_the_timeout_of_a_job() {
    let cluster =
        Cluster::start_with(5, 3, 1, |it| it.consistency.request_timeout = Duration::from_secs(1))
            .await;
    sleep(Duration::from_secs(2)).await;
    cluster.stores.iter().for_each(|store| store.disk.fail_reads(true));
    let (process, began) = (cluster.stores[0].process().unwrap(), Instant::now());
    process
        .tasks
        .enter(rdb_sim::resp::run_job(&process.api, CART.0, "SADD s m"))
        .await
        .unwrap_err();
    assert!(began.elapsed().as_secs() < 2, "{:?}", began.elapsed());
}
