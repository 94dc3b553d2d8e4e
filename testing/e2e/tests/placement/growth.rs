//! Grows a cluster from three stores to nine, loses a zone and shrinks it again, under load in both modes. It takes minutes,
//! so `make scale-test` runs it.

use super::*;
use rdb_client::NamespaceOptions;
use rdb_proto::admin::RemoveMemberRequest;
use rdb_proto::raft::MemberState;
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::{self, WorkloadOptions};
use rdb_types::Mode;
use std::process::Command;
use std::time::Instant;

/// How long a whole phase may take.
const PHASE: Duration = Duration::from_secs(600);
const NAMESPACES: [(&str, Mode); 4] = [
    ("default", Mode::Strong),
    ("orders", Mode::Strong),
    ("cart", Mode::Eventual),
    ("likes", Mode::Eventual),
];

/// Runs the released CLI against each of the first three stores that is running.
fn use_released_cli(cluster: &Cluster, is_healthy: bool) {
    let program = std::env::var("RELEASED_BIN_DIR").expect("run `make scale-test`") + "/flaredb";
    for store in (0..3).filter(|store| cluster.is_running(*store)) {
        let run = |args: &[&str]| {
            let mut command = Command::new(&program);
            let output =
                command.env("FLAREDB_ENDPOINTS", cluster.addr(store).to_string()).args(args);
            let output = output.output().unwrap();
            assert!(output.status.success(), "store {}, {args:?}: {output:?}", store + 1);
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        for (namespace, _) in NAMESPACES {
            let value = uuid::Uuid::now_v7().to_string();
            run(&["put", "-n", namespace, "cli", &value]);
            assert!(run(&["get", "-n", namespace, "cli"]).contains(&value));
            assert!(run(&["scan", "-n", namespace, "--prefix", "cli"]).contains(&value));
        }
        assert!(run(&["ns", "list"]).contains("likes"));
        if is_healthy {
            run(&["status"]);
        }
    }
}

/// Waits until no region moves, and each store has at least `share` replicas of the regions that not every store holds.
async fn balanced(client: &Client, stores: u32, share: usize) {
    eventually(PHASE, "the replicas are balanced", async || {
        let listed = client.list_regions(ListRegionsRequest::default()).await;
        let regions = listed.map_err(|error| error.to_string())?.regions;
        let placed = || regions.iter().filter(|region| region.replicas == 3);
        let count = |id| placed().filter(|region| region.voters.contains(&id)).count();
        let counts = Vec::from_iter((1..=stores).map(count));
        let zones = |it: &RegionInfo| it.voters.iter().fold(0, |zones, id| zones | 1 << (id % 3));
        let is_done = regions.iter().all(is_settled)
            && placed().all(|region| zones(region) == 0b111 && region.stores.len() == 3)
            && counts.iter().all(|count| *count >= share);
        ensure(is_done, format!("{counts:?}: {regions:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes: make scale-test"]
async fn a_cluster_grows_loses_a_zone_and_shrinks_under_load() {
    let (mut cluster, client) = start(3, &[], false).await;
    client.create_namespace("cart", NamespaceOptions::new(Mode::Eventual)).await.unwrap();
    client.create_namespace("orders", NamespaceOptions::new(Mode::Strong)).await.unwrap();
    client
        .create_namespace("likes", NamespaceOptions::new(Mode::Eventual).with_replicas(3))
        .await
        .unwrap();
    for number in 0..5 {
        client
            .create_namespace(&format!("idle-{number}"), NamespaceOptions::new(Mode::Strong))
            .await
            .unwrap();
    }
    let options = NAMESPACES.map(|(namespace, mode)| WorkloadOptions {
        clients: 3,
        keys: if mode == Mode::Strong { 5 } else { 0 },
        pace: Duration::from_millis(30),
        namespace: namespace.to_owned(),
        ..WorkloadOptions::default()
    });
    let endpoints = cluster.endpoints();
    let workloads = options.clone().map(|options| workload::start(&endpoints, options).unwrap());
    let started = Instant::now();
    let check_in = async |cluster: &Cluster, phase: &str, is_healthy| {
        for workload in &workloads {
            workload.more(100).await.unwrap();
            workload.rotate_keys();
        }
        tokio::task::block_in_place(|| use_released_cli(cluster, is_healthy));
        let errors = workloads.each_ref().map(|workload| workload.errors());
        println!("{phase} after {:.0?}; errors so far: {errors:?}", started.elapsed());
    };

    for namespace in ["default", "cart"] {
        client.set_replicas(namespace, 3, false).await.unwrap();
    }
    balanced(&client, 3, 9).await;
    check_in(&cluster, "converted", true).await;

    for store in 3..9 {
        cluster.join(0, &["--zone", ["a", "b", "c"][store % 3]]).unwrap();
        cluster.wait_ready(store).await;
        tokio::task::block_in_place(|| use_released_cli(&cluster, false));
    }
    balanced(&client, 9, 2).await;
    check_in(&cluster, "nine stores", true).await;

    cluster.kill_all(&[0, 3, 6]);
    check_in(&cluster, "zone lost", false).await;
    cluster.restart_all(&[0, 3, 6]).await;
    balanced(&client, 9, 2).await;
    check_in(&cluster, "zone back", true).await;

    for store_id in (4..=9).rev() {
        client.remove_member(RemoveMemberRequest { store_id, ..Default::default() }).await.unwrap();
        tokio::task::block_in_place(|| use_released_cli(&cluster, false));
        eventually(PHASE, &format!("store {store_id} is removed"), async || {
            let members = client.list_members().await.map_err(|error| error.to_string())?;
            let member = &members[store_id as usize - 1];
            ensure(member.state() == MemberState::Removed, format!("{member:?}"))
        })
        .await;
    }
    balanced(&client, 3, 9).await;
    check_in(&cluster, "three stores", true).await;

    for (workload, options) in workloads.into_iter().zip(options) {
        let (history, readers) =
            (workload.stop().await.unwrap(), workload::readers(&endpoints, &options).unwrap());
        history.converged(&readers).await.unwrap();
        println!("{}: {}", options.namespace, history.check(&readers).await.unwrap());
    }
}
