//! Disks that hang, lag or fail reads for a while.
#![cfg(target_os = "linux")]

mod delays;
mod read_errors;

use rdb_e2e::calls::Plain;
use rdb_e2e::cluster::{Cluster, DATA, META, SLOW_ELECTIONS, START};
use rdb_e2e::faulty_disk::{Disks, Io};
use rdb_e2e::http;
use rdb_e2e::wait::eventually;
use rdb_testkit::rng::Rng;
use rdb_testkit::wait::ensure;
use std::time::{Duration, Instant};

fn prepare(count: usize, args: &[&str]) -> (Cluster, Disks) {
    let common = ["--namespace-mode", "cart=eventual", "--memory", "32MiB"];
    let mut cluster = Cluster::prepare(count, &[&common, args].concat());
    let disks = Disks::of(&mut cluster);
    (cluster, disks)
}

async fn start(count: usize, args: &[&str]) -> (Cluster, Disks) {
    let (mut cluster, disks) = prepare(count, args);
    cluster.start_all().await.unwrap();
    (cluster, disks)
}

/// Writes `k0` to `k15` in both namespaces, and waits until the first read of each needs a file.
async fn fill(cluster: &Cluster) {
    let (client, mut rng) = (cluster.client(), Rng::new(1));
    for key in 0..16 {
        for namespace in ["default", "cart"] {
            client
                .put(namespace, format!("k{key}"), rng.bytes(64 << 10), Default::default())
                .await
                .unwrap();
        }
    }
    for node in &cluster.nodes {
        eventually(START, "the values are in a table", async || {
            // The journal shrinks to one small segment once all of it is flushed.
            let segments = node.journal_segments().into_iter().flat_map(std::fs::metadata);
            let bytes: u64 = segments.map(|it| it.len()).sum();
            ensure(bytes <= 1 << 20, format!("the journal has {bytes} bytes"))
        })
        .await;
    }
}

/// Waits until a page of a store has these words, and returns its status.
async fn shows(cluster: &Cluster, store: usize, path: &str, words: &str) -> u16 {
    eventually(START, words, async || {
        let page = http::get(cluster.http_addr(store), path).await?;
        ensure(page.body.contains(words), page.body).map(|()| page.status)
    })
    .await
}
