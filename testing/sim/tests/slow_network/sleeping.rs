//! Tests idle regions. Simulated time is exact, so these bounds do not depend on the machine.

use super::*;
use std::collections::BTreeSet;

impl Cluster {
    /// Starts a cluster, and waits until its data region sleeps.
    async fn asleep(seed: u64, size: u16, round_trip_ms: u64) -> Cluster {
        let cluster = Cluster::start(seed, size, round_trip_ms).await;
        cluster.until_asleep().await;
        cluster
    }

    fn data(&self) -> Vec<Arc<Peer>> {
        self.peers(DATA).flatten().collect()
    }

    async fn until_asleep(&self) {
        until("the region sleeps", || self.data().iter().all(|peer| peer.is_asleep())).await;
    }
}

#[tokio::test(start_paused = true)]
async fn sleep_and_waking_cause_no_election_and_no_quorum_loss() {
    for round_trip_ms in [1, 200] {
        let cluster = Cluster::asleep(1, 3, round_trip_ms).await;
        let terms = cluster.terms();
        for _ in 0..30 {
            sleep(Duration::from_millis(100)).await;
            for peer in cluster.data() {
                let (report, staleness) = (peer.report(), peer.staleness().unwrap());
                assert!(
                    report.is_asleep && report.quorum && report.behind.is_empty(),
                    "{report:?}"
                );
                assert!(
                    staleness.as_millis() < 450 + 3 * u128::from(round_trip_ms),
                    "{staleness:?}"
                );
            }
        }
        let leader = cluster.leader().await;
        for store in [leader, (leader + 1) % 3] {
            let (key, start) = (store.to_string(), Instant::now());
            cluster.put(store, "default", &key).await.unwrap();
            assert!(start.elapsed().as_millis() < 20 + 3 * u128::from(round_trip_ms));
            assert!(!cluster.data()[store].is_asleep() && !cluster.data()[leader].is_asleep());
            cluster.until_asleep().await;
        }
        assert!(cluster.finds((leader + 2) % 3, "default", &leader.to_string()).await);
        cluster.until_asleep().await;
        assert_eq!(cluster.terms(), terms, "{round_trip_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_leader_that_dies_is_replaced_within_a_second() {
    for seed in 1..=3 {
        let mut cluster = Cluster::asleep(seed, 3, 1).await;
        let (old, start) = (cluster.leader().await, Instant::now());
        cluster.stores[old].crash(&cluster.network, &Trace::new(false), None).await;
        cluster.leader().await;
        assert!(start.elapsed().as_millis() < 1000, "seed {seed}: {:?}", start.elapsed());
        cluster.until_asleep().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_loses_only_its_leader_does_not_depose_it() {
    let cluster = Cluster::asleep(1, 3, 1).await;
    let (leader, term) = (cluster.leader().await, cluster.data()[0].position().term);
    let (from, to) = (cluster.stores[leader].id, cluster.stores[(leader + 1) % 3].id);
    cluster.network.set_cuts(BTreeSet::from([(from, to), (to, from)]));
    sleep(Duration::from_secs(3)).await;
    assert!(cluster.data().iter().all(|peer| peer.position().term == term));
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_minority_reports_the_lost_quorum_and_true_staleness() {
    let cluster = Cluster::asleep(1, 5, 1).await;
    let leader = cluster.leader().await;
    let (minority, majority) =
        ([0, 1].map(|it| (leader + it) % 5), [2, 3, 4].map(|it| (leader + it) % 5));
    let id = |store: &usize| cluster.stores[*store].id;
    let cuts = minority
        .iter()
        .map(id)
        .flat_map(|a| majority.iter().map(id).flat_map(move |b| [(a, b), (b, a)]));
    cluster.network.set_cuts(cuts.collect());
    let cut_at = Instant::now();
    for _ in 0..25 {
        sleep(Duration::from_millis(100)).await;
        for store in minority {
            assert!(cluster.data()[store].staleness().unwrap() >= cut_at.elapsed());
        }
    }
    let has_quorum = |store: usize| cluster.data()[store].quorum().available();
    assert_eq!((minority.map(has_quorum), majority.map(has_quorum)), ([false; 2], [true; 3]));
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_region_expires_records_on_time_and_collects_its_logs() {
    let cluster = Cluster::asleep(1, 3, 1).await;
    let (process, start) = (cluster.stores[0].process().unwrap(), Instant::now());
    for namespace in ["default", CART.0] {
        let (namespace, key) = (namespace.to_owned(), Bytes::from_static(b"key"));
        let request = PutRequest { namespace, key, ttl_ms: 5500, ..PutRequest::default() };
        let context = RequestContext::new(Caller::Local, None);
        process.tasks.enter(process.api.keys.put(&context, request)).await.unwrap();
    }
    let keys = || -> u64 {
        let reports = cluster.data().into_iter().flat_map(|peer| peer.report().namespaces);
        reports.map(|namespace| namespace.keys).sum()
    };
    tokio::time::sleep_until(start + Duration::from_millis(5400)).await;
    assert_eq!(keys(), 6);
    for peer in cluster.data() {
        let state = peer.eventual().state(CART.1);
        assert!(peer.is_asleep() && state.causally_stable == state.vector, "{state:?}");
    }
    sleep(Duration::from_millis(400)).await;
    assert_eq!(keys(), 0);
}
