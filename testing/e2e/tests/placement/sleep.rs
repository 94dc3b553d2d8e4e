//! Tests that idle regions sleep, and still fail over and report a lost quorum.

use super::*;
use rdb_client::{NamespaceOptions, PutOptions, ReadOptions};
use rdb_proto::raft::RegionReport;
use rdb_testkit::cluster::META;
use rdb_testkit::wait::ensure;
use rdb_types::{Mode, Reason};
use tokio::time::Instant;

const NAMESPACES: [(&str, Mode); 3] =
    [("one", Mode::Strong), ("two", Mode::Strong), ("cart", Mode::Eventual)];

async fn create_namespaces(client: &Client) {
    for (name, mode) in NAMESPACES {
        client.create_namespace(name, NamespaceOptions::new(mode).with_replicas(3)).await.unwrap();
        settled(client, name).await;
        client.put(name, "key", "old", PutOptions::default()).await.unwrap();
    }
}

/// Waits until all data replicas of these stores satisfy `wanted`. Status requests wake no region.
async fn all_replicas(
    cluster: &Cluster,
    stores: &[usize],
    what: &str,
    wanted: impl Fn(&RegionReport) -> bool,
) {
    eventually(SETTLE, what, async || {
        let mut statuses = cluster.cluster_status(stores[0]).await?.stores;
        statuses.retain(|it| stores.contains(&(it.member.as_ref().unwrap().store_id as usize - 1)));
        for status in statuses {
            for report in status.status.ok_or("a store is silent")?.regions {
                let is_fine =
                    if report.region_id == META { !report.is_asleep } else { wanted(&report) };
                ensure(is_fine, format!("{report:?}"))?;
            }
        }
        Ok(())
    })
    .await;
}

/// Waits until the data replicas of these stores sleep, with a quorum and under a leader among them.
async fn asleep(cluster: &Cluster, stores: &[usize]) {
    let is_led = |it: &RegionReport| stores.iter().any(|store| *store as u32 + 1 == it.leader);
    let is_healthy = |it: &RegionReport| it.quorum && it.behind.is_empty() && is_led(it);
    all_replicas(cluster, stores, "the regions sleep", |it| it.is_asleep && is_healthy(it)).await;
}

fn others(cluster: &Cluster, store: usize) -> Vec<usize> {
    (0..cluster.len()).filter(|other| *other != store).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sleeping_regions_wake_for_writes_and_faults() {
    let (mut cluster, client) = start(3, &[], true).await;
    create_namespaces(&client).await;
    asleep(&cluster, &[0, 1, 2]).await;
    cluster.wait_all_ready().await;

    // A frozen leader keeps its connections open. No request reaches its region until it is replaced.
    let frozen = settled(&client, "one").await.leader as usize - 1;
    cluster.pause(frozen);
    let running = others(&cluster, frozen);
    asleep(&cluster, &running).await;
    for (name, _) in NAMESPACES {
        client_of(&cluster, &running).put(name, "key", "new", PutOptions::default()).await.unwrap();
    }
    asleep(&cluster, &running).await;
    cluster.resume(frozen);
    let resumed = client_of(&cluster, &[frozen]);
    for (name, _) in NAMESPACES {
        eventually(SETTLE, "the resumed store catches up", async || {
            let read = resumed.get(name, "key", ReadOptions::stale()).await;
            ensure(read.as_ref().is_ok_and(|it| it.value == "new"), format!("{read:?}"))
        })
        .await;
    }
    asleep(&cluster, &[0, 1, 2]).await;

    let dead = settled(&client, "one").await.leader as usize - 1;
    cluster.kill(dead);
    let running = others(&cluster, dead);
    asleep(&cluster, &running).await;

    cluster.kill(running[1]);
    let (lost_at, last) = (Instant::now(), client_of(&cluster, &running[..1]));
    all_replicas(&cluster, &running[..1], "the quorum is lost", |it| !it.quorum).await;
    let lost_for_ms = lost_at.elapsed().as_millis() as u64;
    let read = last.get("one", "key", ReadOptions::stale()).await.unwrap();
    assert!(read.receipt.unwrap().staleness_bound_ms >= lost_for_ms);
    let error = last.put("one", "key", "lost", PutOptions::default()).await.unwrap_err();
    assert_eq!(error.reason, Some(Reason::NoQuorum), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_learner_keeps_no_region_awake() {
    let (mut cluster, client) = start(4, &["--dead-after", "3s"], true).await;
    create_namespaces(&client).await;
    // Stores 1 and 4 share a zone, so the other one takes over.
    let dead = 5 - outsider(&cluster, &settled(&client, "cart").await);
    cluster.kill(dead as usize - 1);
    let running = others(&cluster, dead as usize - 1);
    let client = client_of(&cluster, &running);
    client.set_placement_paused(false).await.unwrap();
    let is_replaced = |it: &RegionReport| it.replicas.len() == 4 && !it.voters.contains(&dead);
    let cart = region_where(&client, "cart", |it| !it.voters.contains(&dead)).await.id;
    let wanted = |it: &RegionReport| it.is_asleep && (it.region_id != cart || is_replaced(it));
    all_replicas(&cluster, &running, "the regions sleep with a dead learner", wanted).await;
}
