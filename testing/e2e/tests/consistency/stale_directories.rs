//! Starting a store from an outdated copy of its data directory.
//!
//! Such a store lacks writes that it acknowledged, so a majority may no longer have them. It could
//! also vote twice in one term.

use rdb_e2e::calls::{LONG_TIMEOUT, Plain, text};
use rdb_e2e::cluster::{Cluster, DATA, META, SLOW_ELECTIONS};
use rdb_e2e::wait::eventually;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Far longer than it takes to contact another store.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Copies a directory, as an operator would.
fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(copied.unwrap().success());
}

/// A copy of a store's data directory as it is now.
fn copy_of(cluster: &Cluster, store: usize) -> PathBuf {
    let to = cluster.dir().join(format!("copy of {}", store + 1));
    copy(cluster.node(store).data_dir(), &to);
    to
}

/// Writes five keys, retrying each until it is acknowledged.
async fn put_all(cluster: &Cluster, store: usize, what: &str) {
    let plain = Plain::on(cluster, store).await.timeout(LONG_TIMEOUT);
    for number in 1..=5 {
        let key = format!("{what}{number}");
        eventually(LONG_TIMEOUT, &format!("{key} is acknowledged"), async || {
            plain.put(&key, what).await.map_err(|e| e.to_string())
        })
        .await;
    }
}

async fn found(cluster: &Cluster, store: usize, key: &str) -> Option<String> {
    let plain = Plain::on(cluster, store).await.timeout(LONG_TIMEOUT);
    text(&plain.get(key).await.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_of_a_data_directory_is_refused_and_nothing_is_lost() {
    let mut cluster = Cluster::start(3, &[]).await;
    put_all(&cluster, 0, "before").await;
    cluster.stop(1).await;
    let copied = copy_of(&cluster, 1);
    cluster.restart(1).await;
    cluster.wait_all_ready().await;
    cluster.kill(2);
    put_all(&cluster, 0, "after").await;
    cluster.kill_all(&[0, 1]);

    let right = cluster.node(1).data_dir().to_owned();
    cluster.node_mut(1).set_data_dir(copied.clone());
    for again in 0..2 {
        cluster.launch(1);
        if again == 0 {
            cluster.launch(2);
        }
        let exit = cluster.node_mut(1).wait_exit(EXIT_TIMEOUT).await.unwrap();
        assert_eq!(exit.code(), Some(1), "start {again}");
        let log = cluster.node(1).log_since_start();
        let line = log.lines().last().unwrap_or_default();
        for part in ["is an older copy", "store 3 has seen start 2", "Never start"] {
            assert!(line.contains(part), "start {again}: {part:?} in {line}");
        }
    }
    assert!(cluster.is_running(2));
    cluster.says(2, "older copy").await;

    // The current directory is accepted, and holds the acknowledged writes.
    cluster.node_mut(1).set_data_dir(right);
    cluster.restart(1).await;
    cluster.wait_ready(2).await;
    for number in 1..=5 {
        let key = format!("after{number}");
        assert_eq!(found(&cluster, 2, &key).await.as_deref(), Some("after"));
    }
    cluster.restart(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_snapshot_of_the_last_run_stops_when_it_meets_the_leader() {
    let mut cluster = Cluster::start(3, &SLOW_ELECTIONS).await;
    cluster.move_leader(DATA, 0).await;
    cluster.pause(1);
    let copied = copy_of(&cluster, 1);
    cluster.resume(1);
    cluster.kill(2);
    put_all(&cluster, 0, "after").await;
    cluster.restart(2).await;
    cluster.kill(1);
    cluster.node_mut(1).set_data_dir(copied);
    for _ in 0..2 {
        cluster.launch(1);
        assert_eq!(cluster.node_mut(1).wait_exit(EXIT_TIMEOUT).await.unwrap().code(), Some(1));
        assert!(
            cluster
                .node(1)
                .log_since_start()
                .contains("lacks entries that this store has acknowledged")
        );
    }
}

/// Without its leader, a copy of the incarnation that the others saw last is undetectable, so it can lose acknowledged writes. A store that
/// still has them stops with an error and does not discard them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_leader_contradicts_what_it_applied_stops_and_says_so() {
    let mut cluster = Cluster::start(3, &[]).await;
    put_all(&cluster, 0, "before").await;
    cluster.pause(1);
    let copied = copy_of(&cluster, 1);
    cluster.resume(1);
    cluster.kill(2);
    put_all(&cluster, 0, "after").await;
    cluster.kill_all(&[0, 1]);

    cluster.node_mut(1).set_data_dir(copied);
    cluster.launch(1);
    cluster.launch(2);
    cluster.wait_ready(1).await;
    cluster.wait_ready(2).await;
    put_all(&cluster, 2, "other").await;
    assert_eq!(found(&cluster, 2, "after1").await, None, "not the story");

    cluster.launch(0);
    let exit = cluster.node_mut(0).wait_exit(EXIT_TIMEOUT).await.unwrap();
    assert_eq!(exit.code(), Some(1));
    let log = cluster.node(0).log_since_start();
    let line = log.lines().last().unwrap_or_default();
    assert!(line.contains("contradicts what is committed here"), "{line}");
    assert!(line.contains("Keep all data directories"), "{line}");
    assert!(!log.contains("panicked"), "{log}");
}

/// Two histories of one term have the same log ids. A replica of the shorter one once followed the longer, and kept its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_leader_has_other_entries_of_the_same_term_stops() {
    // An election that the test did not cause would give the histories different terms.
    let mut cluster = Cluster::start(3, &SLOW_ELECTIONS).await;
    for region in [META, DATA] {
        cluster.move_leader(region, 1).await;
        put_all(&cluster, 1, "before").await;
        cluster.wait_caught_up(region).await.unwrap();
    }
    cluster.kill(2);
    cluster.pause(1);
    let copied = copy_of(&cluster, 1);
    cluster.resume(1);
    cluster.move_leader(DATA, 0).await;
    put_all(&cluster, 0, "after").await;
    cluster.kill_all(&[0, 1]);

    cluster.node_mut(1).set_data_dir(copied);
    cluster.restart_all(&[1, 2]).await;
    for what in ["other", "more"] {
        put_all(&cluster, 2, what).await;
    }
    cluster.move_leader(DATA, cluster.other_than(&[0, cluster.leader_of(DATA).await])).await;

    cluster.launch(0);
    assert_eq!(cluster.node_mut(0).wait_exit(EXIT_TIMEOUT).await.unwrap().code(), Some(1));
    cluster.says(0, "contradicts what is committed here").await;
}
