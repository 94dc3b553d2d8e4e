//! A rebuild beside another one, on a full disk, and after an upgrade of the program.

use super::*;
use crate::placement::settled;
use rdb_client::NamespaceOptions;
use rdb_e2e::small_disk::{Filler, on_a_small_disk};
use rdb_types::Mode;

async fn has_members(cluster: &Cluster, is_expected: impl Fn(&[u32]) -> bool) {
    eventually(REBUILD, "the stores are replaced", async || {
        members(cluster).await.and_then(|ids| ensure(is_expected(&ids), format!("{ids:?}")))
    })
    .await;
}

/// Flips a bit in a table of each of these running stores. Reading `k3` finds it.
pub(crate) async fn corrupt(cluster: &Cluster, stores: &[usize]) {
    let (client, mut rng) = (client_of(cluster, 0), Rng::new(1));
    // RocksDB soon compacts a table that overlaps no older one. Its corruption would then stop the store.
    for key in ["k", "l"] {
        client.put("cart", key, Rng::new(2).bytes(900 << 10), Default::default()).await.unwrap();
    }
    for &store in stores {
        eventually(START, "it has flushed", async || {
            let files = fs::read_dir(cluster.node(store).data_dir().join("db")).unwrap().flatten();
            let mut tables = files
                .filter(|it| it.path().extension().is_some_and(|it| it == "sst" || it == "blob"));
            ensure(tables.any(|it| it.metadata().is_ok_and(|it| it.len() > 800 << 10)), "not yet")
        })
        .await;
    }

    let values = Vec::from_iter((0..24).map(|_| rng.bytes(64 << 10)));
    for (key, value) in values.iter().enumerate() {
        client.put("cart", format!("k{key}"), value.clone(), Default::default()).await.unwrap();
    }
    for store in stores {
        flip_bit(cluster.node(*store).data_dir(), &values[3][300..316]).await.unwrap();
    }
}

pub(crate) async fn find_corruption(cluster: &Cluster, store: usize) {
    let cart = Plain::on(cluster, store).await.namespace("cart");
    eventually(START, "a read fails", async || ensure(cart.get("k3").await.is_err(), "none")).await;
}

async fn two_corrupt_stores_keep_their_writes(is_placed: bool) {
    let mut cluster = Cluster::start(5, &ARGS).await;
    if is_placed {
        cluster.client().enable_placement(Default::default()).await.unwrap();
    }
    cluster.kill_all(&[0, 1, 2]);
    for store in [3, 4] {
        let cart = Plain::on(&cluster, store).await.namespace("cart");
        cart.put(&format!("of {store}"), "kept").await.unwrap();
        cluster.stop(store).await;
        fs::remove_file(cluster.node(store).data_dir().join("db/CURRENT")).unwrap();
    }
    cluster.restart_all(&[0, 1, 2]).await;
    // The first replacement must neither seal out the other's write, nor hold up new ones.
    cluster.launch(3);
    cluster.cli_says(0, &["status"], "is joining").await;
    client_of(&cluster, 0).put("cart", "meanwhile", "kept", Default::default()).await.unwrap();
    cluster.launch(4);
    has_members(&cluster, |ids| ids == [1, 2, 3, 6, 7]).await;
    for key in ["of 3", "of 4", "meanwhile"] {
        assert_eq!(read(&cluster, "cart", key).await.as_deref(), Some("kept"), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_five_stores_rebuild_themselves() {
    two_corrupt_stores_keep_their_writes(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_five_stores_rebuild_themselves_with_placement() {
    two_corrupt_stores_keep_their_writes(true).await;
}

/// The second store cannot merge a write of its corrupt record, so it holds up the fence of the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_five_running_stores_rebuild_themselves() {
    let cluster = Cluster::start(5, &ARGS).await;
    corrupt(&cluster, &[3, 4]).await;
    tokio::join!(find_corruption(&cluster, 3), find_corruption(&cluster, 4));
    client_of(&cluster, 0).put("cart", "k3", "new", Default::default()).await.unwrap();
    has_members(&cluster, |ids| ids == [1, 2, 3, 6, 7]).await;
    let cart = Plain::on(&cluster, 4).await.namespace("cart");
    assert_eq!(cart.get("k3").await.unwrap().value, "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_keeps_its_quorum_if_its_second_corrupt_voter_stops_during_a_rebuild() {
    let mut cluster = Cluster::start(5, &ARGS[2..]).await;
    let client = cluster.client();
    client.enable_placement(Default::default()).await.unwrap();
    client
        .create_namespace("cart", NamespaceOptions::new(Mode::Strong).with_replicas(3))
        .await
        .unwrap();
    let voters = settled(&client, "cart").await.voters;
    let [first, second] = [1, 2].map(|at| voters[at] as usize - 1);
    cluster.stop(second).await;
    cluster.node_mut(second).set_flag("--rebuild", "off");
    cluster.restart(second).await;
    corrupt(&cluster, &[first, second]).await;
    for store in [second, first] {
        // Another replica may answer in its place.
        drop(Plain::on(&cluster, store).await.namespace("cart").get("k3").await);
        cluster.says(store, "checksum mismatch").await;
    }
    eventually(REBUILD, "it restarts", async || {
        ensure(cluster.log(first).contains("restarting to rebuild"), "not yet")
    })
    .await;
    cluster.kill_all(&[first, second]);
    client.put("cart", "after", "both", Default::default()).await.unwrap();
    assert!(client.get("cart", "k3", Default::default()).await.unwrap().found);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_five_stores_return_on_empty_volumes() {
    let mut cluster =
        Cluster::prepare(5, &[&ARGS[..], &["--replace-lost", "--bootstrap-expect", "5"]].concat());
    let list = cluster.endpoints().join(",");
    for node in &mut cluster.nodes {
        node.remove_flag("--peer");
        node.set_flag("--store-id", "auto");
        node.set_flag("--join", &list);
    }
    cluster.restart_all(&[0, 1, 2, 3, 4]).await;
    client_of(&cluster, 0).put("cart", "key", "kept", Default::default()).await.unwrap();
    cluster.kill_all(&[2, 3]);
    for store in [2, 3] {
        fs::remove_dir_all(cluster.node(store).data_dir()).unwrap();
        cluster.launch(store);
    }
    has_members(&cluster, |ids| ids[3..] == [6, 7]).await;
    cluster.wait_ready(2).await;
    assert_eq!(read(&cluster, "cart", "key").await.unwrap(), "kept");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_does_not_wait_for_one_that_cannot_rebuild_itself() {
    let mut cluster = Cluster::prepare(3, &ARGS);
    cluster.node_mut(1).set_flag("--rebuild", "off");
    cluster.start_all().await.unwrap();
    corrupt(&cluster, &[1, 2]).await;
    for store in [1, 2] {
        find_corruption(&cluster, store).await;
    }
    rebuilt_as(&mut cluster, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg(target_os = "linux")]
async fn a_store_rebuilds_itself_after_its_program_was_replaced() {
    let (mut cluster, server) = (Cluster::prepare(3, &ARGS), rdb_e2e::process::server());
    let installed = tempfile::tempdir_in(server.parent().unwrap()).unwrap();
    let program = installed.path().join("rdb-server");
    fs::hard_link(server, &program).unwrap();
    cluster.node_mut(2).set_program(&program);
    cluster.start_all().await.unwrap();
    fs::remove_file(&program).unwrap();
    fs::write(&program, "another release").unwrap();
    corrupt(&cluster, &[2]).await;
    find_corruption(&cluster, 2).await;
    rebuilt_as(&mut cluster, 4).await;
    let name = fs::read_to_string(format!("/proc/{}/comm", cluster.node(2).pid().unwrap()));
    assert_eq!(name.unwrap(), "rdb-server\n");
}

#[test]
fn a_rebuild_and_a_join_wait_for_disk_space_and_the_status_says_so() {
    on_a_small_disk(400, async |disk| {
        let mut cluster = Cluster::prepare(3, &ARGS);
        cluster.node_mut(2).set_data_dir(disk.join("corrupt"));
        cluster.node_mut(2).set_env(Vec::new());
        cluster.start_all().await.unwrap();
        corrupt(&cluster, &[2]).await;
        // That is enough for two copies of the data, but less than the reserve of 40 MiB.
        let space = rustix::fs::statvfs(&disk).unwrap();
        let filler = Filler::take(&disk, space.f_bavail * space.f_frsize - (26 << 20));
        find_corruption(&cluster, 2).await;
        // A compaction that frees space may meet the corruption first, and stop the store.
        cluster.cli_says(0, &["status"], "cannot rebuild itself: it needs").await;

        cluster.kill(2);
        cluster.node_mut(2).set_flag("--rebuild", "force");
        cluster.launch(2);
        cluster.cli_says(0, &["status"], "is joining, but its disk is full").await;
        cluster.cli_says(0, &["member", "list"], "it waits for disk space").await;
        filler.give_back();
        rebuilt_as(&mut cluster, 4).await;
    });
}
