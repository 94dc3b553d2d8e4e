//! Tests stores whose machine has a lasting fault.

use super::*;
use rdb_types::Reason;

/// Simulated time, beyond the stores' timers of one minute.
const LONG: Duration = Duration::from_secs(70);

#[tokio::test(start_paused = true)]
async fn a_store_outlasts_an_exceeded_quota_and_keeps_its_released_reserve_for_deletes() {
    let cluster = Cluster::start(1, 1, 1).await;
    let disk = &cluster.stores[0].disk;
    cluster.put(0, CART.0, "before").await.unwrap();
    disk.configure(|it| it.is_over_quota = true);
    disk.engine.set_full(true);
    cluster.put(0, "default", "stalled").await.unwrap_err();
    for is_full in [true, false] {
        disk.engine.set_full(is_full);
        sleep(LONG).await;
        let rejected = cluster.put(0, CART.0, "rejected").await.unwrap_err().error;
        assert_eq!(rejected.reason, Reason::NoSpace);
        assert_eq!(rejected.message.contains("deletes are still accepted"), !is_full);
        assert!(cluster.finds(0, CART.0, "before").await);
    }
    disk.configure(|it| it.is_over_quota = false);
    sleep(LONG).await;
    cluster.put(0, "default", "after").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_store_with_a_skewed_clock_gives_up_leadership_again() {
    let (mut cluster, skewed) = (Cluster::start(1, 3, 1).await, 2);
    cluster.stores[skewed].crash(&cluster.network, &Trace::new(false), None).await;
    cluster.stores[skewed].clock.jump(3_600_000);
    cluster.stores[skewed].clock.restart();
    cluster.launch(skewed);
    for _ in 0..2 {
        sleep(Duration::from_secs(5)).await;
        assert_ne!(cluster.leader().await, skewed);
        cluster.move_leader(DATA, skewed).await;
    }
    sleep(LONG).await;
    assert_ne!(cluster.leader().await, skewed);
}
