//! Tests that an archive records everything or says what it lacks, when a store is full or down, or its clock is corrected.

use super::archive::Shell;
use super::real_stores::{TIMEOUT, client, prepare, put_all, records, start};
use rdb_e2e::small_disk::{Filler, on_a_small_disk};
use rdb_testkit::process::faketime_env;
use rdb_testkit::wait::{ensure, eventually};

#[test]
fn an_eventual_namespace_leaves_a_source_whose_disk_is_full() {
    on_a_small_disk(256, async |disk| {
        let mut cluster = prepare(3, &["--memory", "32MiB", "--namespace-mode", "cart=eventual"]);
        cluster.node_mut(0).set_data_dir(disk.join("store"));
        cluster.start_all().await.unwrap();
        cluster.move_leader(rdb_testkit::cluster::DATA, 0).await.unwrap();
        let (shell, healthy) = (Shell::of(&cluster), client(&cluster).on_endpoint(1));
        // The full store coordinates at first, and may not respond.
        let _follower = shell.follow("--timeout 5s");
        shell.settle().await;

        let is_full = async || {
            let free = rustix::fs::statvfs(&disk).unwrap();
            Filler::take(&disk, (free.f_bavail * free.f_bsize).saturating_sub(512 << 10).max(1));
            ensure(
                cluster.node(0).log().contains("replication from other stores is also paused"),
                "not yet",
            )
        };
        eventually(TIMEOUT, "the store has used its reserve", is_full).await.unwrap();
        put_all(&healthy, "cart", (0..50).map(|key| (vec![key], vec![key]))).await;
        let has_all = async || {
            let ran = shell.run("backup verify ARCHIVE --at latest -n cart -o json").await;
            ensure(ran.code == 0 && ran.out().contains(r#""records": "50""#), ran.json() + &ran.err)
        };
        eventually(TIMEOUT, "the archive has the writes", has_all).await.unwrap();
        let on_full = client(&cluster).on_endpoint(0);
        let last = on_full.get("cart", vec![49], rdb_client::ReadOptions::stale()).await.unwrap();
        assert!(!last.found, "the full store has received the writes, so this shows nothing");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_latest_point_is_the_last_although_the_clock_was_set_back() {
    let mut cluster = prepare(1, &[]);
    let Some(env) = faketime_env(&[("FAKETIME", "+180s")]) else {
        return rdb_skip::skip(rdb_skip::Missing::Tool("libfaketime"));
    };
    cluster.node_mut(0).set_env(env);
    cluster.start_all().await.unwrap();
    let (shell, client) = (Shell::of(&cluster), client(&cluster));
    shell.expect("put k early", 0, "").await;
    let _follower = shell.follow("");
    shell.settle().await;

    cluster.kill(0);
    cluster.node_mut(0).set_env(faketime_env(&[("FAKETIME", "+0")]).unwrap());
    cluster.restart(0).await.unwrap();
    shell.expect("put k late", 0, "").await;
    let is_latest = async || {
        shell
            .expect("backup restore ARCHIVE --at latest -n default --as copy --replace", 0, "")
            .await;
        ensure(records(&client, "copy").await == records(&client, "default").await, "it is older")
    };
    eventually(TIMEOUT, "the latest point has the write", is_latest).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_names_the_store_whose_eventual_writes_it_may_lack() {
    let mut cluster = start(3, &["--namespace-mode", "cart=eventual"]).await;
    let shell = Shell::of(&cluster);
    let _follower = shell.follow("");
    shell.settle().await;
    cluster.kill(2);
    // Nothing is written meanwhile.
    let is_named = async || {
        let ran = shell.run("backup verify ARCHIVE --at latest -n cart").await;
        ensure(ran.code == 1 && ran.err.contains("store 3"), ran.err)
    };
    eventually(TIMEOUT, "a point names the store", is_named).await.unwrap();
    shell.expect("backup verify ARCHIVE --at latest -n default", 0, "").await;
}
