//! Tampers with stored data to trigger alert metrics that never change on a healthy cluster.

use crate::operations::scrape::samples;
use prost::Message;
use rdb_e2e::calls::{LONG_TIMEOUT, Plain, text};
use rdb_e2e::cluster::{Cluster, DATA};
use rdb_e2e::http;
use rdb_e2e::wait::eventually;
use rdb_proto::raft::OriginEntry;
use rdb_region::eventual::EventualState;
use rdb_region::layout::eventual as layout;
use rdb_storage::{Engine, Family, JournalEngine, View, WriteBatch};
use rdb_testkit::wait::ensure;
use rdb_types::{Dot, GlobalKey, NamespaceId, Record, RegionId, StoreId, Timestamp};

/// Index of the store whose data is tampered with. Its id is one higher.
const TAMPERED: usize = 2;

/// Waits until one of these stores reports a value above 0 for the metric with these labels.
async fn wait_for_nonzero(
    cluster: &Cluster,
    stores: &[usize],
    name: &str,
    labels: &[(&str, &str)],
) {
    eventually(LONG_TIMEOUT, name, async || {
        let mut seen = Vec::new();
        for store in stores {
            let page = http::get(cluster.http_addr(*store), "/metrics").await?;
            seen.extend(samples(&page.body).into_iter().filter(|it| it.name == name));
        }
        let is_wanted = |label: &(&str, &str), it: &crate::operations::scrape::Sample| {
            it.label(label.0) == Some(label.1)
        };
        let mut wanted = seen.iter().filter(|it| labels.iter().all(|label| is_wanted(label, it)));
        ensure(wanted.any(|it| it.number > 0.0), format!("{seen:?}"))
    })
    .await;
}

/// Removes a record from a replica and updates the digest, as if the replica had never had it.
fn lose(engine: &JournalEngine, namespace: NamespaceId, key: &str) {
    let region = RegionId(DATA);
    let global = GlobalKey::new(namespace, key.as_bytes());
    let stored = engine.get(Family::Data, global.as_bytes()).unwrap();
    let record = Record::decode(stored.unwrap()).unwrap();
    let mut state = EventualState::load(region, namespace, engine).unwrap();
    state.digest.remove(key.as_bytes(), &record);
    state.keys -= 1;
    state.bytes -= record.size_bytes(key.as_bytes());
    let mut batch = WriteBatch::new();
    batch.delete(Family::Data, global.as_bytes().clone());
    state.write_row(region, namespace, &mut batch);
    engine.write(&batch).unwrap();
}

/// Moves the timestamp of the store's last own write an hour ahead.
fn postdate(engine: &JournalEngine, namespace: NamespaceId) {
    let (region, origin) = (RegionId(DATA), StoreId::new(TAMPERED as u64 + 1).unwrap());
    let state = EventualState::load(region, namespace, engine).unwrap();
    let sequence = state.vector.get(origin);
    let at = layout::entry(region, namespace, Dot { origin, sequence });
    let stored = engine.get(Family::OriginLog, &at).unwrap().unwrap();
    let mut entry = OriginEntry::decode(stored).unwrap();
    let ahead_ms = Timestamp(entry.timestamp).unix_ms() + 3_600_000;
    entry.timestamp = Timestamp::pack(ahead_ms, 0, origin).0;
    let mut batch = WriteBatch::new();
    batch.put(Family::OriginLog, at, entry.encode_to_vec());
    engine.write(&batch).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tampered_data_is_counted_and_repaired_or_held() {
    let modes = ["cart=eventual", "logs=eventual"];
    let args = modes.map(|mode| ["--namespace-mode", mode]).concat();
    let mut cluster = Cluster::start_meshed(3, &args).await;
    let (cart, there) =
        (Plain::on(&cluster, 0).await.namespace("cart"), Plain::on(&cluster, TAMPERED).await);
    cart.put("kept", "v").await.unwrap();
    has_kept(&there.namespace("cart")).await;
    cluster.mesh().isolate(TAMPERED);
    there.namespace("logs").put("late", "v").await.unwrap();
    cluster.kill(TAMPERED);

    let client = cluster.client();
    let id = async |name| NamespaceId(client.describe_namespace(name).await.unwrap().id);
    let (cart_id, logs_id) = (id("cart").await, id("logs").await);
    let db = cluster.node(TAMPERED).data_dir().join("db");
    let engine = JournalEngine::open_default(&db).unwrap();
    lose(&engine, cart_id, "kept");
    postdate(&engine, logs_id);
    drop(engine);
    // The blocked links may hold the write with its original timestamp. They would deliver it to running stores.
    cluster.kill_all(&[0, 1]);
    cluster.mesh().heal();
    cluster.restart_all(&[0, 1, TAMPERED]).await;

    let held = [("namespace", "logs"), ("store", "3")];
    wait_for_nonzero(&cluster, &[0, 1], "flaredb_held_streams", &held).await;
    let name = "flaredb_replica_repairs_total";
    wait_for_nonzero(&cluster, &[0, 1, 2], name, &[("namespace", "cart")]).await;
    has_kept(&there.namespace("cart")).await;
}

/// Regression: replicas were compared only when their vectors happened to be equal, which under load is never.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_replica_is_repaired_under_write_load() {
    let mut cluster = Cluster::start(3, &["--namespace-mode", "cart=eventual"]).await;
    let mut carts = Vec::new();
    for store in 0..3 {
        carts.push(Plain::on(&cluster, store).await.namespace("cart"));
    }
    carts[0].put("kept", "v").await.unwrap();
    has_kept(&carts[TAMPERED]).await;
    let id = cluster.client().describe_namespace("cart").await.unwrap().id;
    cluster.kill(TAMPERED);
    let db = cluster.node(TAMPERED).data_dir().join("db");
    lose(&JournalEngine::open_default(&db).unwrap(), NamespaceId(id), "kept");
    let mut writers = tokio::task::JoinSet::new();
    for cart in carts.clone() {
        writers.spawn(async move {
            for number in (0..50).cycle() {
                if cart.put(&format!("k{number}"), "v").await.is_err() {
                    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                }
            }
        });
    }
    cluster.restart(TAMPERED).await;
    has_kept(&carts[TAMPERED]).await;
}

async fn has_kept(cart: &Plain) {
    eventually(LONG_TIMEOUT, "the record is there", async || {
        let found = cart.get("kept").await.map_err(|status| status.to_string())?;
        text(&found).map(drop).ok_or_else(|| "not yet".to_owned())
    })
    .await;
}

/// Regression: the store kept acknowledging writes into files that no process could reopen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_data_directory_is_removed_exits_and_logs_why() {
    let mut cluster = Cluster::start(1, &[]).await;
    let node = cluster.node_mut(0);
    // The store recognizes its directory by this file. If the rest were removed too, the database might stop the store
    // first.
    std::fs::remove_file(node.data_dir().join("STORE")).unwrap();
    let ended = node.wait_exit(LONG_TIMEOUT).await.unwrap();
    assert!(!ended.success(), "{ended}");
    let log = node.log();
    assert!(log.contains("was removed under the running store"), "{log}");
}
