//! Copies of running stores, as in a restore drill.

use super::recovery::{recover_each, recover_together};
use super::*;
use rdb_client::PutOptions;
use std::process::Command;

/// Prepares copies of all stores on new addresses, with `--join` naming only each other.
fn copies_of(production: &Cluster) -> Cluster {
    let mut copies = Cluster::prepare(production.len(), &CART);
    let all = copies.endpoints().join(",");
    for (store, copy) in copies.nodes.iter_mut().enumerate() {
        let paths = [production.node(store).data_dir(), copy.data_dir()];
        let running = Some(store).filter(|it| production.is_running(*it));
        running.inspect(|it| production.pause(*it));
        assert!(Command::new("cp").arg("-a").args(paths).status().unwrap().success());
        running.inspect(|it| production.resume(*it));
        copy.remove_flag("--peer");
        copy.set_flag("--join", &all);
    }
    copies
}

async fn stops_as_a_copy(copies: &mut Cluster, store: usize) {
    let line = rejection(copies, store).await;
    for part in [&*format!("is a copy of store {}", store + 1), "--separate-from"] {
        assert!(line.contains(part), "{part}: {line}");
    }
}

/// Checks that every store has its address, still runs, and is accepted after a restart.
async fn is_undisturbed(production: &mut Cluster) {
    let members = production.client().list_members().await.unwrap();
    assert_eq!(Vec::from_iter(members.into_iter().map(|it| it.address)), production.endpoints());
    for node in &mut production.nodes {
        node.check_running().unwrap();
        node.kill();
    }
    production.start_all().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_running_stores_stop_until_they_are_made_a_clone() {
    let mut production = Cluster::start(3, &CART).await;
    put(&Plain::on(&production, 0).await, "k", "v").await;
    let mut copies = copies_of(&production);
    (0..3).for_each(|store| copies.launch(store));
    for store in 0..3 {
        stops_as_a_copy(&mut copies, store).await;
    }
    // A copy that keeps restarting does not take over while its original is down.
    production.kill(0);
    copies.launch(0);
    stops_as_a_copy(&mut copies, 0).await;

    let id = production.cluster_status(1).await.unwrap().cluster_id;
    recover_together(&copies, &[0, 1, 2]).await;
    copies.nodes.iter_mut().for_each(|it| it.set_flag("--separate-from", &id));
    copies.start_all().await.unwrap();
    production.restart(0).await;
    holds(&Plain::on(&copies, 2).await, "k", Some("v")).await;
    put(&Plain::on(&copies, 2).await, "k", "clone").await;
    put(&cart(&copies, 1).await, "item", "clone").await;
    holds(&cart(&copies, 0).await, "item", Some("clone")).await;

    is_undisturbed(&mut production).await;
    holds(&Plain::on(&production, 2).await, "k", Some("v")).await;
    holds(&cart(&production, 0).await, "item", None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_stops_if_it_advertises_the_address_of_its_original_or_that_is_frozen() {
    let mut production = Cluster::start(3, &CART).await;
    let mut copies = copies_of(&production);
    production.wait_all_ready().await;
    // The first copy cannot tell that it has moved, so the members must find its original.
    let addresses = [production.addr(0).to_string(), format!("0.0.0.0:{}", copies.addr(1).port())];
    for (store, address) in addresses.iter().enumerate() {
        copies.node_mut(store).set_flag("--advertise-addr", address);
        copies.node_mut(store).remove_flag("--join");
        copies.launch(store);
        stops_as_a_copy(&mut copies, store).await;
    }
    production.pause(2);
    copies.launch(2);
    copies.says(2, "previous address does not answer").await;
    production.resume(2);
    stops_as_a_copy(&mut copies, 2).await;
    is_undisturbed(&mut production).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_that_ran_apart_do_not_disturb_the_originals_when_they_meet() {
    let mut production = Cluster::start(3, &CART).await;
    let mut copies = copies_of(&production);
    production.kill_all(&[0, 1, 2]);
    copies.restart_all(&[0, 1]).await;
    put(&Plain::on(&copies, 0).await, "k", "copy").await;
    put(&cart(&copies, 0).await, "item", "copy").await;
    member(&client_of(&copies, &[0]), 1, |it| it.address == copies.addr(1).to_string()).await;
    copies.stop(0).await;
    copies.kill(1);

    // The copy dials store 3, at first while its own original is down.
    production.restart_all(&[1, 2]).await;
    copies.node_mut(0).remove_flag("--join");
    copies.launch(0);
    copies.says(0, "seems to belong to a copy of the cluster").await;
    production.restart(0).await;
    assert!(rejection(&mut copies, 0).await.contains("copy"));
    is_undisturbed(&mut production).await;
    holds(&Plain::on(&production, 1).await, "k", None).await;
    holds(&cart(&production, 1).await, "item", None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_copy_of_a_running_store_never_replaces_its_cluster() {
    let mut production = Cluster::start(2, &CART).await;
    let mut copies = copies_of(&production);
    recover_each(&copies, &[0], &["--yes"]).await;
    copies.restart(0).await;

    // Even at the address of its original, where the other store dials it.
    copies.stop(0).await;
    production.kill_all(&[0, 1]);
    copies.node_mut(0).set_addrs(production.addr(0), production.http_addr(0));
    copies.restart(0).await;
    production.launch(1);
    production.says(1, "store 1 belongs to cluster").await;

    // Nor does it count as an earlier recovery.
    production.kill(1);
    recover_each(&production, &[1], &["--yes"]).await;
    production.restart(1).await;
    put(&Plain::on(&copies, 0).await, "k", "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_and_a_recovery_of_the_same_snapshots_stay_apart() {
    let mut production = Cluster::start(2, &CART).await;
    let id = production.cluster_status(0).await.unwrap().cluster_id;
    production.kill_all(&[0, 1]);
    let mut copies = copies_of(&production);
    copies.nodes.iter_mut().for_each(|it| it.set_flag("--separate-from", &id));
    copies.launch(0);
    assert!(rejection(&mut copies, 0).await.contains("run `rdb-server --recover` on it first"));

    let mut ids = Vec::new();
    for cluster in [&mut production, &mut copies] {
        recover_together(cluster, &[0, 1]).await;
        cluster.start_all().await.unwrap();
        ids.push(cluster.cluster_status(0).await.unwrap().cluster_id);
    }
    assert_ne!(ids[0], ids[1]);
    is_undisturbed(&mut production).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_tls_copies_and_a_second_recovery_stop() {
    let mut production = Cluster::prepare(2, &CART);
    let ca = Authority::create(production.dir().join("ca")).unwrap();
    for store in 0..2 {
        ca.secure(production.node_mut(store)).unwrap();
        production.launch(store);
    }
    let client = secure_client(&production, &ca);
    eventually(START, "the cluster serves", async || {
        let put = client.put("default", "k", "v", PutOptions::default());
        put.await.map_err(|error| error.to_string())
    })
    .await;
    let mut copies = copies_of(&production);
    ca.secure(copies.node_mut(0)).unwrap();
    copies.launch(0);
    stops_as_a_copy(&mut copies, 0).await;

    production.kill_all(&[0, 1]);
    recover_each(&production, &[0, 1], &["--yes"]).await;
    let before = production.log(0).len();
    production.launch(0);
    production.wait_for_log_after(0, before, "member of the cluster").await;
    production.launch(1);
    assert!(rejection(&mut production, 1).await.contains("was recovered twice"));
}
