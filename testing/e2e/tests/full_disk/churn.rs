//! Disk use and idle work follow the live data, however the rest was removed.

use super::{RECOVERY_TIMEOUT, VALUE_BYTES, value};
use futures::{StreamExt, stream};
use rdb_client::{Client, NamespaceOptions, PutOptions, ReadOptions, WriteOptions};
use rdb_e2e::cluster::{Cluster, DATA, SLOW_ELECTIONS};
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use rdb_types::Mode;
use std::time::Duration;

/// Large values that each kind of removal leaves behind: 4 MiB.
const VALUES: u64 = 32;
/// Upper bound on the disk use of a store with almost no live data.
const SMALL_BYTES: f64 = (3 << 20) as f64;

async fn put(client: &Client, namespace: &str, key: String, value: Vec<u8>, ttl: Option<Duration>) {
    let options = PutOptions::default().with_ttl(ttl).with_timeout(RECOVERY_TIMEOUT);
    client.put(namespace, key, value, options).await.unwrap();
}

async fn wait_for_disk(cluster: &Cluster, stores: &[usize], limit_bytes: f64) {
    for store in stores {
        eventually(RECOVERY_TIMEOUT, "the disk space is freed", async || {
            let bytes = cluster.metric(*store, "flaredb_storage_disk_bytes").await?;
            ensure(bytes < limit_bytes, format!("store {store}: {bytes} bytes"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_data_leaves_every_disk_in_both_modes() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client();
    let kept = [("strong", Mode::Strong), ("eventual", Mode::Eventual)];
    for (name, mode) in kept {
        let dropped = format!("{name}-dropped");
        for name in [name, &dropped] {
            client.create_namespace(name, NamespaceOptions::new(mode)).await.unwrap();
        }
        for number in 0..VALUES {
            let key = |kind: &str| format!("{kind}/{number}");
            put(&client, &dropped, key("any"), value(number), None).await;
            put(&client, name, key("deleted"), value(number), None).await;
            put(&client, name, key("overwritten"), value(number), None).await;
            let ttl = Some(Duration::from_secs(3));
            put(&client, name, key("expired"), value(number), ttl).await;
        }
    }
    // A restart moves the values from memory to files, where only a compaction removes them.
    cluster.kill_all(&[0, 1, 2]);
    cluster.start_all().await.unwrap();
    for (name, _) in kept {
        let dropped = format!("{name}-dropped");
        client.delete_namespace(&dropped).await.unwrap();
        for number in 0..VALUES {
            let key = format!("deleted/{number}");
            client.delete(name, key, WriteOptions::default()).await.unwrap();
            let key = format!("overwritten/{number}");
            put(&client, name, key, b"small".to_vec(), None).await;
        }
    }
    wait_for_disk(&cluster, &[0, 1, 2], SMALL_BYTES).await;
    for (name, _) in kept {
        let read = client.get(name, "overwritten/7", ReadOptions::default());
        assert_eq!(read.await.unwrap().value, "small");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_store_stops_visiting_expired_keys_in_both_modes() {
    const KEYS: u32 = 2_000;
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client();
    for (name, mode) in [("strong", Mode::Strong), ("eventual", Mode::Eventual)] {
        client.create_namespace(name, NamespaceOptions::new(mode)).await.unwrap();
        let ttl = Some(Duration::from_millis(200));
        let expiring = |number: u32| put(&client, name, number.to_string(), Vec::new(), ttl);
        stream::iter(0..KEYS).for_each_concurrent(128, expiring).await;
    }
    let skipped = async || cluster.metric(0, "flaredb_storage_skipped_tombstones_total").await;
    eventually(RECOVERY_TIMEOUT, "scans skip no more tombstones", async || {
        let before = skipped().await?;
        // The store looks for expired keys at least four times in this period.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let recent = skipped().await? - before;
        let is_clean = before >= f64::from(KEYS) && recent < f64::from(KEYS);
        ensure(is_clean, format!("{before}, then {recent} more"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_raft_log_is_bounded_in_bytes_while_a_store_is_down() {
    const LIMIT_MIB: u64 = 128;
    let mut cluster = Cluster::start(3, &SLOW_ELECTIONS).await;
    let leader = cluster.leader_of(DATA).await;
    let down = cluster.other_than(&[leader]);
    let up = cluster.other_than(&[leader, down]);
    cluster.kill(down);
    let client = cluster.client().on_endpoint(leader);
    let mebibyte = value(0).repeat((1 << 20) / VALUE_BYTES);
    for _ in 0..LIMIT_MIB + 2 {
        put(&client, "default", "key".into(), mebibyte.clone(), None).await;
    }
    put(&client, "default", "key".into(), b"last".to_vec(), None).await;
    wait_for_disk(&cluster, &[leader, up], ((LIMIT_MIB * 3 / 4) << 20) as f64).await;

    cluster.restart(down).await;
    cluster.says(down, "installed a snapshot").await;
    cluster.wait_caught_up(DATA).await.unwrap();
    let returned = cluster.client().on_endpoint(down);
    let read = returned.get("default", "key", ReadOptions::stale());
    assert_eq!(read.await.unwrap().value, "last");
}
