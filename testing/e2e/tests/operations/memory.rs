//! A store whose data is larger than `storage.memory`.

use futures::{StreamExt, stream};
use rdb_client::{Client, ClientOptions, NamespaceOptions, PutOptions, ReadOptions};
use rdb_e2e::cluster::Cluster;
use rdb_types::Mode;

const MIB: f64 = (1 << 20) as f64;
const KEYS: usize = 3000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_caches_stay_within_the_budget_and_misses_read_the_latest_values() {
    let cluster = Cluster::start(1, &["--memory", "32MiB"]).await;
    let client = &Client::new(ClientOptions::new(cluster.endpoints())).unwrap();
    client.create_namespace("cart", NamespaceOptions::new(Mode::Eventual)).await.unwrap();
    // 24 MB in each mode.
    let value = |round: usize, key: usize| format!("{round}{key:07}").repeat(1000);
    let keys = || stream::iter((0..KEYS).flat_map(|key| [("default", key), ("cart", key)]));
    for round in 0..2 {
        let put = |(namespace, key): (&'static str, usize)| async move {
            client
                .put(namespace, key.to_string(), value(round, key), PutOptions::default())
                .await
                .unwrap();
        };
        keys().for_each_concurrent(64, put).await;
        let check = |(namespace, key): (&'static str, usize)| async move {
            let found =
                client.get(namespace, key.to_string(), ReadOptions::default()).await.unwrap();
            assert!(found.value == value(round, key), "{namespace} {key}");
        };
        keys().for_each_concurrent(64, check).await;
    }
    let metric =
        async |name: &str| cluster.metric(0, &format!("flaredb_storage_{name}")).await.unwrap();
    let (records, blocks) = (metric("record_cache_bytes").await, metric("cache_bytes").await);
    assert!(records > 5.0 * MIB && blocks > 5.0 * MIB, "{records} {blocks}");
    let used = records + blocks + metric("memtable_bytes").await;
    assert!(used <= 32.0 * MIB, "{used}");
    assert!(metric("blocking_reads_total").await > 0.0);
}

#[cfg(target_os = "linux")]
#[test]
fn a_budget_above_the_memory_of_the_host_is_warned_about() {
    let warnings = |memory| {
        let mut server = std::process::Command::new(rdb_e2e::process::server());
        let output = server.args(["--print-config", "--memory", memory]).output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(warnings("1024GiB").contains("storage.memory is 1024GiB, but"));
    assert!(!warnings("32MiB").contains("storage.memory"));
}
