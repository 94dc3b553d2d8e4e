//! Tests the guards against an operator's mistakes in a rolling restart.

use super::shard_outages::flaredb;
use super::*;
use rdb_testkit::wait::ensure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_can_stop_only_while_the_others_are_up() {
    let (mut cluster, _) = start(3, &[], true).await;
    let waiting = |id| ["member", "can-stop", id, "--wait", "--timeout=60s"];
    flaredb(&cluster, &waiting("2")).await.unwrap();
    let both = flaredb(&cluster, &["member", "can-stop", "1", "2"]).await.unwrap_err();
    assert!(both.contains("do not stop stores 1, 2"), "{both}");
    let unknown = flaredb(&cluster, &waiting("9")).await.unwrap_err();
    assert!(unknown.contains("not a member"), "{unknown}");

    cluster.kill(2);
    flaredb(&cluster, &waiting("3")).await.unwrap();
    let second = flaredb(&cluster, &["member", "can-stop", "2"]).await.unwrap_err();
    assert!(second.contains("store 3 does not respond"), "{second}");

    cluster.restart(2).await;
    flaredb(&cluster, &waiting("2")).await.unwrap();
    cluster.kill(1);
    flaredb(&cluster, &["put", "key", "value", "--timeout=60s"]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forgotten_zone_is_kept_and_a_misspelled_one_is_reported() {
    let (mut cluster, client) = start(3, &[], true).await;
    for (store, zone) in [(1, ""), (2, "A")] {
        cluster.kill(store);
        cluster.node_mut(store).set_flag("--zone", zone);
        cluster.restart(store).await;
    }
    eventually(SETTLE, "status warns", async || {
        let status = flaredb(&cluster, &["status", "-o", "json"]).await?;
        ensure(status.contains("(store 1) count as different zones"), status)
    })
    .await;
    let zones = client.list_members().await.unwrap().into_iter().map(|it| it.zone);
    assert_eq!(Vec::from_iter(zones), ["a", "b", "A"]);
}

/// It waited for its vote only in the first regions, so stopping the next store could cost a later region its quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_is_ready_only_once_it_votes_in_every_region() {
    let mut cluster = Cluster::start(3, &["--region-size", "4KiB"]).await;
    let client = client_of(&cluster, &[0, 1]);
    for name in ["default", "a", "b", "c"] {
        client.put(name, "k", vec![7; 64 << 10], Default::default()).await.unwrap();
        region_where(&client, name, |it| it.id > 2 && is_settled(it)).await;
    }
    cluster.kill(2);
    let new = cluster.join(0, &["--replace", "3"]).unwrap();
    cluster.wait_ready(new).await;
    let regions = cluster.status(new).await.unwrap().regions;
    assert_eq!(regions.iter().filter(|it| it.voters.contains(&4)).count(), 6, "{regions:?}");
}
