//! `verify --deep` and the background scrub, on real stores.

use super::real_stores::{TIMEOUT, client, endpoints, json, put_all, records, start};
use super::{Ran, run};
use rdb_client::{PutOptions, ReadOptions};
use rdb_testkit::cluster::Cluster;
use rdb_testkit::corrupt::flip_bit;
use rdb_testkit::wait::{ensure, eventually};
use rdb_testkit::workload::switching::Switching;
use serde_json::Value;
use std::time::Duration;

const DATA: u64 = 2;
const COMPLETED: &str = "flaredb_last_scrub_timestamp_seconds";

/// Writes enough for a flush, and returns the value of the key `100`.
async fn fill(cluster: &Cluster) -> Vec<u8> {
    let value = |_| Vec::from_iter((0..8000).map(|_| rand::random::<u8>()));
    let values = Vec::from_iter((0..200).map(value));
    let keys = (0..).map(|number: u32| number.to_string().into_bytes());
    put_all(&client(cluster), "default", keys.zip(values.clone())).await;
    values[100].clone()
}

fn deep(cluster: &Cluster, timeout: &str) -> (Ran, Vec<String>) {
    let args = ["verify", "default", "--deep", "-o", "json"];
    let args = [&args[..], &["--timeout", timeout]].concat();
    let ran = run(&endpoints(cluster), &args);
    assert!(!ran.out.is_empty(), "{}", ran.err);
    let rows: Vec<Value> = serde_json::from_str(ran.out()).unwrap();
    let state = |row: &Value| row["scrub"].as_str().unwrap().to_owned();
    (ran, rows.iter().map(state).collect())
}

/// Waits until RocksDB has no reason to compact the file of the key `100`, which would stop a corrupt store.
///
/// When a snapshot is released, RocksDB rewrites new bottommost files once, to zero their sequence numbers.
async fn wait_for_compaction(cluster: &Cluster, store: usize) {
    let is_rewritten = |file: std::fs::DirEntry| {
        let bytes = std::fs::read(file.path()).unwrap_or_default();
        let holds = |text: &[u8]| bytes.windows(text.len()).any(|it| it == text);
        // The key with sequence number 0, in a file that is complete.
        holds(b"100\x01\0\0\0\0\0\0\0") && holds(b"column.family")
    };
    let settled = async || {
        let (ran, _) = deep(cluster, "30s");
        assert_eq!(ran.code, 0, "{}", ran.err);
        let files = std::fs::read_dir(cluster.node(store).data_dir().join("db")).unwrap();
        ensure(files.flatten().any(is_rewritten), "it is not")
    };
    let waited = eventually(TIMEOUT, "the file is rewritten", settled).await;
    waited.unwrap();
}

async fn corruption(cluster: &Cluster, store: usize) -> Result<String, String> {
    Ok(cluster.report(store, DATA).await?.damage)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deep_verify_finds_a_flipped_bit_that_the_digests_and_the_block_cache_hide() {
    let cluster = start(3, &["--rebuild", "off"]).await;
    let value = fill(&cluster).await;
    wait_for_compaction(&cluster, 1).await;
    let store = client(&cluster).on_endpoint(1);
    let read = async || store.get("default", "100", ReadOptions::default()).await;
    read().await.unwrap();
    let flipped = flip_bit(cluster.node(1).data_dir(), &value[4000..4016]).await;
    flipped.unwrap();
    read().await.unwrap();
    let plain = json(&endpoints(&cluster), &["verify", "default"]);
    assert_eq!(plain[1].get("scrub"), None);

    let (ran, states) = deep(&cluster, "30s");
    assert_eq!((ran.code, states.join(" ")), (1, "ok corrupt ok".into()));
    for part in ["region 2 on store 2 is CORRUPT", ".sst", "`flaredb status`"] {
        assert!(ran.err.contains(part), "{}", ran.err);
    }
    assert!(corruption(&cluster, 1).await.unwrap().contains(".sst"));

    let mut flipped = value[4000..4016].to_vec();
    flipped[0] ^= 1;
    flip_bit(cluster.node(1).data_dir(), &flipped).await.unwrap();
    assert_eq!(deep(&cluster, "30s").1.join(" "), "ok ok ok", "a clean scrub clears the mark");
    assert_eq!(corruption(&cluster, 1).await.unwrap(), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advice_of_status_repairs_a_corrupt_store() {
    let mut cluster = start(3, &["--namespace-mode", "cart=eventual", "--rebuild", "off"]).await;
    let value = fill(&cluster).await;
    put_all(&client(&cluster).on_endpoint(1), "cart", [(b"item".to_vec(), b"1".to_vec())]).await;
    let before = records(&client(&cluster), "default").await;
    wait_for_compaction(&cluster, 1).await;
    flip_bit(cluster.node(1).data_dir(), &value[4000..4016]).await.unwrap();
    assert_eq!(deep(&cluster, "30s").0.code, 1);

    let status = run(&endpoints(&cluster), &["status"]);
    let advice = status.out().split_whitespace().collect::<Vec<_>>().join(" ");
    // Other findings may come first, for example if the test machine's disk is filling.
    let (_, advice) = advice.split_once(" is corrupt ").expect(&advice);
    let command = |program: &str| {
        let found = advice.split('`').find_map(|part| part.strip_prefix(program));
        found.expect(advice).split(' ').collect::<Vec<_>>()
    };
    let removed = run(&endpoints(&cluster), &command("flaredb "));
    assert_eq!(removed.code, 0, "{}", removed.err);
    assert!(cluster.node_mut(1).wait_exit(TIMEOUT).await.unwrap().success());
    let seed = cluster.addr(0).to_string();
    assert_eq!(command("rdb-server "), ["--store-id", "4", "--join", &seed]);
    let new = cluster.join(0, &[]).unwrap();
    cluster.wait_ready(new).await.unwrap();

    let (ran, states) = deep(&cluster, "30s");
    assert_eq!((ran.code, states.join(" ")), (0, "ok ok ok".into()));
    let replacement = client(&cluster).on_endpoint(new);
    assert_eq!(records(&replacement, "default").await, before);
    assert_eq!(records(&replacement, "cart").await.len(), 1);
    let healthy = async || {
        let status = run(&seed, &["status"]);
        // The test machine's own disk may be filling.
        let accepted = ["healthy", " is filling ", " is nearly full "];
        ensure(accepted.iter().any(|it| status.out().contains(it)), status.out())
    };
    eventually(TIMEOUT, "the cluster is healthy", healthy).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deep_verify_names_an_unreachable_store_and_an_unknown_namespace() {
    let mut cluster = start(3, &[]).await;
    let unknown = run(&endpoints(&cluster), &["verify", "missing", "--deep"]);
    assert_eq!(unknown.code, 3, "{}", unknown.err);
    cluster.stop(2).await.unwrap();
    let (ran, states) = deep(&cluster, "3s");
    assert_eq!((ran.code, states.join(" ")), (4, "ok ok unreachable".into()));
    assert!(ran.err.contains("store 3 was not scrubbed"), "{}", ran.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_background_scrub_finds_a_flipped_bit_without_any_read() {
    let cluster = start(1, &["--scrub-interval", "200ms"]).await;
    let value = fill(&cluster).await;
    wait_for_compaction(&cluster, 0).await;
    let completed = async || ensure(cluster.metric(0, COMPLETED).await? > 0.0, "none has");
    let waited = eventually(TIMEOUT, "a scrub completes", completed).await;
    waited.unwrap();
    assert_eq!(corruption(&cluster, 0).await.unwrap(), "");

    let flipped = flip_bit(cluster.node(0).data_dir(), &value[4000..4016]).await;
    flipped.unwrap();
    let found = async || ensure(corruption(&cluster, 0).await?.contains(".sst"), "it is not");
    let waited = eventually(TIMEOUT, "the corruption is reported", found).await;
    waited.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrubs_raise_no_false_alarm_during_writes_switches_and_snapshot_installs() {
    let mut cluster = start(
        3,
        &[
            ["--scrub-interval", "10ms"],
            ["--snapshot-after", "20"],
            ["--namespace-mode", "cart=eventual"],
        ]
        .concat(),
    )
    .await;
    let writer = client(&cluster);
    // Overwrites, deletes and expiries. Some fail while a store is down.
    let load = tokio::spawn(async move {
        for number in 0..=u64::MAX {
            let options = PutOptions::default()
                .with_ttl((number % 3 == 0).then_some(Duration::from_millis(50)));
            let key = |factor: u64| (number * factor % 101).to_string();
            let _ = tokio::join!(
                writer.put("cart", key(1), vec![1; 1000], options.clone()),
                writer.put("default", key(1), vec![1; 1000], options),
                writer.delete("cart", key(7), Default::default()),
            );
        }
    });
    let switching = Switching::start(cluster.endpoints(), "cart").unwrap();
    switching.more(2).await.unwrap();

    // A stopped store would lose its findings.
    assert_eq!(corruption(&cluster, 2).await.unwrap(), "");
    cluster.stop(2).await.unwrap();
    let behind = cluster.report(0, DATA).await.unwrap().applied_index + 200;
    let advanced = async || {
        let applied = cluster.report(0, DATA).await?.applied_index;
        ensure(applied > behind, applied)
    };
    let waited = eventually(TIMEOUT, "the log moves on", advanced).await;
    waited.unwrap();
    cluster.restart(2).await.unwrap();
    switching.more(3).await.unwrap();
    switching.stop().await.unwrap();
    assert!(cluster.node(2).log().contains("installed a snapshot"));

    let rows = json(&endpoints(&cluster), &["verify", "cart", "--deep"]);
    load.abort();
    for store in 0..3 {
        assert_eq!(rows[store]["scrub"], "ok");
        assert!(cluster.metric(store, COMPLETED).await.unwrap() > 0.0);
        for region in cluster.status(store).await.unwrap().regions {
            assert_eq!(region.damage, "");
        }
    }
}
