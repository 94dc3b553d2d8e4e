//! Disk corruption is detected and reported, and does not affect other stores.

use rdb_e2e::calls::{LONG_TIMEOUT, Plain, refused, text};
use rdb_e2e::cluster::{Cluster, DATA, START};
use rdb_e2e::http;
use rdb_e2e::wait::eventually;
use rdb_storage::JournalEngine;
use rdb_testkit::corrupt::flip_bit;
use std::path::Path;
use tonic::Code;

/// The corrupted key. Its value is too long for RocksDB to compress away.
const KEY: &str = "k40";

/// Enough files for a compaction to merge, but too few to trigger one.
const OVERLAPPING_FILES: usize = 3;

/// A value that does not compress, different for each key.
fn value(key: &str) -> String {
    let mut state = key.bytes().fold(7u32, |state, byte| state * 31 + u32::from(byte));
    let letters = (0..600).map(|_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        char::from(b'0' + (state >> 24) as u8 % 75)
    });
    letters.collect()
}

/// Puts the key to be corrupted, and others around it. They must all reach one file.
/// Otherwise the key can be in a file's first block, which a starting store reads into its cache.
async fn put_all(cluster: &Cluster) {
    let store = Plain::on(cluster, 0).await;
    for key in 0..80 {
        let key = format!("k{key}");
        store.put(&key, &value(&key)).await.unwrap();
    }
}

/// Flushes a stopped store's journal to SST files.
fn flush(data_dir: &Path) {
    let engine = JournalEngine::open_default(&data_dir.join("db")).unwrap();
    engine.flush().unwrap();
}

/// Flips one bit of the value of [`KEY`] in a store's SST files. It does so in place, because the store may be running.
async fn flip(data_dir: &Path) {
    // Part of the value: compression may begin or end in the middle of it.
    let value = value(KEY);
    flip_bit(data_dir, &value.as_bytes()[300..316]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_read_is_reported_and_ends_leadership() {
    let mut cluster = Cluster::start(3, &["--rebuild", "off"]).await;
    put_all(&cluster).await;
    cluster.stop(0).await;
    flush(cluster.node(0).data_dir());
    cluster.restart(0).await;
    cluster.move_leader(DATA, 0).await;
    flip(cluster.node(0).data_dir()).await;

    let store = Plain::on(&cluster, 0).await;
    for _ in 0..5 {
        let rejection = refused(store.get(KEY).await);
        rejection.is(Code::DataLoss, "CORRUPTION");
        assert!(rejection.message.contains(".sst"), "{rejection:?}");
        assert_eq!(rejection.meta("where"), "region 2");
    }
    // The corruption is logged once and counted on each read, and the store becomes unready.
    let said = "stored data is corrupt: this replica gives up leadership";
    let log = cluster.says(0, said).await;
    assert_eq!(log.matches(said).count(), 1);
    let page = http::get(cluster.http_addr(0), "/metrics").await.unwrap().body;
    assert!(page.contains("flaredb_storage_damaged_reads_total{region=\"2\"} 5"), "{page}");
    let ready = http::get(cluster.http_addr(0), "/readyz").await.unwrap();
    assert_eq!(ready.status, 503);
    assert!(
        ready.body.contains("[-] data: region 2: its data on this disk is corrupt"),
        "{}",
        ready.body
    );

    // Another store leads, serves the same key and accepts writes.
    let leader = eventually(LONG_TIMEOUT, "another store leads", async || {
        match cluster.leader_of(DATA).await {
            0 => Err("the damaged one does".to_owned()),
            leader => Ok(leader),
        }
    })
    .await;
    let sound = Plain::on(&cluster, leader).await;
    assert_eq!(text(&sound.get(KEY).await.unwrap()), Some(value(KEY)));
    sound.put("after", "1").await.unwrap();

    // The corrupt replica still stores the log, so it counts toward a write's quorum. It may be the only one with the
    // write when the leader dies. It then leads until the other store has the write too.
    let other = cluster.other_than(&[0, leader]);
    cluster.kill(other);
    sound.put("with the damaged one", "2").await.unwrap();
    cluster.launch(other);
    cluster.kill(leader);
    cluster.wait_ready(other).await;
    eventually(LONG_TIMEOUT, "the sound one leads", async || {
        match cluster.leader_among(DATA, &[0, other]).await {
            0 => Err("the damaged one does".to_owned()),
            _ => Ok(()),
        }
    })
    .await;
    let sound = Plain::on(&cluster, other).await;
    let kept = sound.get("with the damaged one").await.unwrap();
    assert_eq!(text(&kept).as_deref(), Some("2"));
}

/// Regression, found by `rdb-chaos`: such a store aborted, and was restarted in a loop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_in_compaction_exits_with_1_and_names_the_file() {
    // Small write buffers that cannot grow, so that the writes below cause a compaction on any machine.
    let mut cluster = Cluster::start(1, &["--memory", "32MiB"]).await;
    for _ in 0..OVERLAPPING_FILES {
        put_all(&cluster).await;
        cluster.stop(0).await;
        flush(cluster.node(0).data_dir());
        cluster.restart(0).await;
    }
    flip(cluster.node(0).data_dir()).await;
    // Overflow the write buffers until the store exits, without reading the corrupt key.
    let store = Plain::on(&cluster, 0).await;
    let large = "large ".repeat(100_000);
    for number in 0..400 {
        if store.put(&format!("large/{number}"), &large).await.is_err() {
            break;
        }
    }
    let status = cluster.node_mut(0).wait_exit(START).await.unwrap();
    let log = cluster.node(0).log_since_start();
    let last = log.lines().last().unwrap_or_default();
    assert_eq!(status.code(), Some(1), "{log}");
    for part in ["can no longer be trusted: stored data is corrupt", ".sst"] {
        assert!(last.contains(part), "{log}");
    }
}
