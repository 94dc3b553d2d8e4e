//! A store that has lost the end of its journal does not start. Such a loss once passed for a torn write.

use rdb_e2e::calls::{LONG_TIMEOUT, Plain, text};
use rdb_e2e::cluster::{Cluster, DATA, START};
use rdb_e2e::wait::eventually;
use rdb_storage::{DataDir, Family};
use rdb_testkit::wait::ensure;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Zeros the last segment from the last occurrence of `from`.
fn erase(data_dir: &Path, from: &[u8]) {
    let path = rdb_testkit::node::journal_segments(data_dir).pop().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let at = bytes.windows(from.len()).rposition(|window| window == from).unwrap();
    bytes[at..].fill(0);
    fs::write(path, bytes).unwrap();
}

async fn assert_refuses_to_start(cluster: &mut Cluster, store: usize) {
    // The first attempt must not make the loss acceptable.
    for _ in 0..2 {
        cluster.launch(store);
        assert!(!cluster.node_mut(store).wait_exit(START).await.unwrap().success());
        let log = cluster.node(store).log_since_start();
        assert!(log.contains("was synced, but is invalid") && !log.contains("listening"), "{log}");
    }
}

async fn store_with_writes() -> Cluster {
    let cluster = Cluster::start(1, &[]).await;
    let plain = Plain::on(&cluster, 0).await.timeout(LONG_TIMEOUT);
    for number in 0..20 {
        plain.put(&format!("k{number}"), &format!("value {number}.")).await.unwrap();
    }
    cluster
}

#[tokio::test]
async fn writes_that_are_erased_after_a_shutdown_are_missed_until_the_loss_is_accepted() {
    let mut cluster = store_with_writes().await;
    cluster.stop(0).await;
    erase(cluster.node(0).data_dir(), b"value 18.");
    assert_refuses_to_start(&mut cluster, 0).await;

    fs::remove_file(cluster.node(0).data_dir().join("db/SYNCED")).unwrap();
    cluster.restart(0).await;
    let plain = Plain::on(&cluster, 0).await.timeout(LONG_TIMEOUT);
    assert_eq!(text(&plain.get("k17").await.unwrap()).unwrap(), "value 17.");
}

#[tokio::test]
async fn an_idle_store_records_its_synced_position() {
    let cluster = store_with_writes().await;
    eventually(START, "a copy of the directory shows the loss", async || {
        let copy = tempfile::tempdir().unwrap();
        let db = cluster.node(0).data_dir().join("db");
        let copied = Command::new("cp").arg("-a").arg(db).arg(copy.path()).status().unwrap();
        ensure(copied.success(), "the store renamed a file during the copy")?;
        erase(copy.path(), b"value 18.");
        let read = DataDir::read_rows(copy.path(), Family::Data, [b"any"]);
        ensure(format!("{read:?}").contains("was synced"), format!("{read:?}"))
    })
    .await;
}

#[tokio::test]
async fn a_killed_store_that_has_lost_its_vote_does_not_start() {
    let mut cluster = Cluster::start(3, &["--rebuild", "off"]).await;
    let next = cluster.other_than(&[cluster.leader_of(DATA).await]);
    cluster.move_leader(DATA, next).await;
    cluster.kill(next);
    erase(cluster.node(next).data_dir(), &[&DATA.to_be_bytes()[..], b"vote"].concat());
    assert_refuses_to_start(&mut cluster, next).await;
}
