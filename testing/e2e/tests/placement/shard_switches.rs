//! Tests a mode switch of more regions than a store seals at a time: progress, cancellation and lost leaders.

use super::shards::{create, regions, split, switch};
use super::*;
use rdb_e2e::cluster::META;
use rdb_e2e::load::{Workload, WorkloadOptions};
use rdb_proto::convert::mode_to_wire;
use rdb_proto::raft::UpdateNamespaceModeRequest;
use rdb_testkit::wait::ensure;
use rdb_types::Mode;

const NAME: &str = "cart";
/// Each client of the workload writes to a region of its own.
const REGIONS: usize = 12;

fn request(mode: Mode) -> UpdateNamespaceModeRequest {
    UpdateNamespaceModeRequest {
        namespace: NAME.to_owned(),
        mode: mode_to_wire(mode),
        ..Default::default()
    }
}

/// Starts a switch to strong, and waits until only the region with a replica on `missing` is left.
async fn switch_all_but_one(client: &Client, missing: u32) {
    let request = UpdateNamespaceModeRequest { wait: true, ..request(Mode::Strong) };
    let mut changes = client.update_mode(request).await.unwrap();
    loop {
        let change = changes.next().await.unwrap().expect("the switch waits");
        assert_eq!(change.regions_total as usize, REGIONS);
        if change.regions_done as usize == REGIONS - 1 && change.waiting_for == [missing] {
            return;
        }
    }
}

/// Waits until the first `count` regions serve in `mode`, and the others in the other mode.
async fn wait_for_modes(client: &Client, mode: Mode, count: usize) {
    for region in 0..REGIONS {
        eventually(SETTLE, &format!("{count} regions are {mode}"), async || {
            let write = client.delete(NAME, start_of(region), Default::default());
            let receipt = write.await.map_err(|it| it.to_string())?.receipt.unwrap();
            ensure((receipt.mode == mode_to_wire(mode)) == (region < count), format!("{receipt:?}"))
        })
        .await;
    }
}

fn start_of(region: usize) -> String {
    format!("unique/{region:03}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sharded_switch_can_be_cancelled_and_survives_its_leaders() {
    let (mut cluster, client) = start(4, &["--switch-timeout", "90s"], true).await;
    create(&client, NAME, Mode::Eventual, 3).await;
    for region in 1..REGIONS {
        split(&client, NAME, &start_of(region)).await;
    }
    // Stores 1 and 4 share a zone. One of them gets only the last region.
    let last = regions(&client, NAME, REGIONS).await.pop().unwrap();
    let missing = outsider(&cluster, &last);
    client.move_replica(last.id, 5 - missing, missing).await.unwrap();
    regions(&client, NAME, REGIONS).await;
    let (leader, down, client) = (1, missing as usize - 1, client_of(&cluster, &[2]));
    let (namespace, pace) = (NAME.to_owned(), Duration::from_millis(30));
    let options =
        WorkloadOptions { clients: REGIONS, keys: 0, namespace, pace, ..Default::default() };
    let workload = Workload::start(&cluster, options);
    workload.more(50).await;
    for region in [META, last.id] {
        cluster.move_leader(region, leader).await;
    }

    cluster.kill(down);
    switch_all_but_one(&client, missing).await;
    wait_for_modes(&client, Mode::Strong, REGIONS - 1).await;
    let cancel = UpdateNamespaceModeRequest { cancel: true, wait: true, ..request(Mode::Strong) };
    let mut changes = client.update_mode(cancel).await.unwrap();
    while changes.next().await.unwrap().is_some() {}
    wait_for_modes(&client, Mode::Eventual, REGIONS).await;

    switch_all_but_one(&client, missing).await;
    cluster.kill(leader);
    cluster.restart_all(&[leader, down]).await;
    wait_for_modes(&client, Mode::Strong, REGIONS).await;
    assert_eq!(switch(&client, NAME, Mode::Strong).await.step, "done");

    // A switch to eventual needs only a quorum, so it ends without its first leader.
    cluster.move_leader(META, leader).await;
    client.update_mode(request(Mode::Eventual)).await.unwrap();
    cluster.kill(leader);
    wait_for_modes(&client, Mode::Eventual, REGIONS).await;
    assert_eq!(switch(&client, NAME, Mode::Eventual).await.step, "done");

    cluster.restart(leader).await;
    assert_eq!(switch(&client, NAME, Mode::Strong).await.regions_done as usize, REGIONS);
    workload.stop().await.check(&cluster).await;
}
