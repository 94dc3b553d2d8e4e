//! A store with a slow or hung disk leaves its work to the others.

use super::*;
use crate::rebuild::obstacles::{corrupt, find_corruption};
use rdb_client::{Client, ClientOptions, NamespaceOptions};
use rdb_e2e::resp::{DISCOVERY_FLAGS, Resp, add_ports_as};
use rdb_types::Mode;
use tokio::io::AsyncReadExt;

const SLOW: &str = "slow or hung";

/// Writes one key after another, until a store other than `bad` serves the client.
async fn writes_resume(client: &Client, namespace: &str, bad: usize) {
    let began = Instant::now();
    eventually(START, &format!("writes to {namespace} resume"), async || {
        let written = client.put(namespace, "key", "after", Default::default()).await;
        let store = written.map_err(|it| it.to_string())?.receipt.unwrap().store_id;
        ensure(store as usize != bad + 1, "that store still serves")
    })
    .await;
    println!("{namespace}: writes resumed after {:?}", began.elapsed());
}

/// Makes a store the leader and the choice of a client, injects a fault, and waits for writes in both modes.
async fn fails_over(cluster: &Cluster, bad: usize, inject: impl AsyncFnOnce()) {
    for region in [META, DATA] {
        cluster.move_leader(region, bad).await;
    }
    let clients =
        [(); 2].map(|()| Client::new(ClientOptions::new(cluster.endpoints_from(bad))).unwrap());
    for (client, namespace) in clients.iter().zip(["default", "cart"]) {
        client.put(namespace, "key", "before", Default::default()).await.unwrap();
    }
    inject().await;
    tokio::join!(
        writes_resume(&clients[0], "default", bad),
        writes_resume(&clients[1], "cart", bad)
    );
    for region in [META, DATA] {
        eventually(START, "another store leads", async || {
            let leader = cluster.report(cluster.other_than(&[bad]), region).await?.leader;
            ensure(![0, bad + 1].contains(&(leader as usize)), format!("store {leader} does"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_leader_is_replaced_and_named_and_returns_with_its_disk() {
    let (mut cluster, disks) = prepare(3, &[]);
    let [data, sentinels, _cluster_ports] =
        DISCOVERY_FLAGS.map(|it| add_ports_as(&mut cluster, it));
    cluster.start_all().await.unwrap();
    let primary = async |asked: usize| {
        let mut sentinel = Resp::connect(sentinels[asked].addr()).await;
        let reply = sentinel.run("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await;
        data.iter().position(|it| reply.contains(&it.addr().port().to_string())).ok_or(reply)
    };
    let bad = eventually(START, "there is a primary", async || primary(0).await).await;
    let (good, began) = (cluster.other_than(&[bad]), Instant::now());
    let mut connection = tokio::net::TcpStream::connect(data[bad].addr()).await.unwrap();
    assert_eq!(Resp::over(&mut connection).run("SET key value").await, "+OK");
    let replaced = async {
        eventually(START, "the primary moves", async || {
            ensure(primary(good).await? != bad, "it stays")
        })
        .await;
        println!("the primary moved after {:?}", began.elapsed());
    };
    tokio::join!(fails_over(&cluster, bad, async || disks.hang(bad, Io::Sync)), replaced);

    // That store cannot apply the announcement, but its clients must look for the primary again.
    let closed = tokio::time::timeout(START, connection.read_u8()).await;
    assert!(closed.unwrap().is_err());
    assert_eq!(shows(&cluster, bad, "/readyz", SLOW).await, 503);
    shows(&cluster, bad, "/metrics", "flaredb_storage_disk_slow 1").await;
    shows(&cluster, good, "/v1/events", "store.disk_slow").await;
    let finding = format!("the disk of store {} at {} is {SLOW}", bad + 1, cluster.addr(bad));
    for asked in [good, bad] {
        cluster.cli_says(asked, &["status"], &finding).await;
    }

    disks.heal(bad);
    cluster.wait_ready(bad).await;
    shows(&cluster, good, "/v1/events", "store.disk_recovered").await;
    assert_eq!(Plain::on(&cluster, bad).await.get("key").await.unwrap().value, "after");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_slow_syncs_is_replaced() {
    let (cluster, disks) = start(3, &[]).await;
    fails_over(&cluster, 0, async || disks.delay(0, Io::Sync, 2000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_hung_writes_is_replaced() {
    let (cluster, disks) = start(3, &[]).await;
    fails_over(&cluster, 0, async || disks.hang(0, Io::Write)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_hung_reads_is_replaced() {
    let (cluster, disks) = start(3, &[]).await;
    fill(&cluster).await;
    let plain = Plain::on(&cluster, 0).await;
    let inject = async || {
        disks.hang(0, Io::Read);
        // A write reads the record that it replaces.
        for plain in [plain.namespace("default"), plain.namespace("cart")] {
            tokio::spawn(async move { plain.put("k5", "new").await });
        }
    };
    fails_over(&cluster, 0, inject).await;
    assert_eq!(shows(&cluster, 0, "/readyz", SLOW).await, 503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_without_a_replica_forwards_around_a_hung_one() {
    for mode in [Mode::Strong, Mode::Eventual] {
        let (cluster, disks) = start(4, &[]).await;
        let admin = cluster.client();
        let enable =
            async || admin.enable_placement(Default::default()).await.map_err(|it| it.to_string());
        eventually(START, "placement is enabled", enable).await;
        admin.set_placement_paused(true).await.unwrap();
        admin
            .create_namespace("placed", NamespaceOptions::new(mode).with_replicas(3))
            .await
            .unwrap();
        let region = crate::placement::settled(&admin, "placed").await;
        let outsider = crate::placement::outsider(&cluster, &region) as usize - 1;
        let client = Client::new(ClientOptions::new([cluster.addr(outsider).to_string()])).unwrap();
        let written = client.put("placed", "key", "before", Default::default()).await.unwrap();
        let bad =
            if mode == Mode::Strong { region.leader } else { written.receipt.unwrap().store_id }
                as usize
                - 1;
        disks.hang(bad, Io::Sync);
        writes_resume(&client, "placed", bad).await;
        let mut names = (0..).map(|number| format!("new-{number}"));
        eventually(START, "new namespaces avoid that store", async || {
            for name in Vec::from_iter(names.by_ref().take(4)) {
                let created = client
                    .create_namespace(&name, NamespaceOptions::new(mode).with_replicas(1))
                    .await;
                created.map_err(|it| it.to_string())?;
                let request =
                    rdb_proto::placement::ListRegionsRequest { namespace: name, region_id: 0 };
                let regions =
                    client.list_regions(request).await.map_err(|it| it.to_string())?.regions;
                ensure(regions[0].stores != [bad as u32 + 1], format!("{regions:?}"))?;
            }
            Ok(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equally_slow_disks_are_reported_and_change_nothing() {
    let (cluster, disks) = start(3, &["--election-min=400ms", "--election-max=800ms"]).await;
    let leader = cluster.leader_of(DATA).await;
    let (plain, before) = (Plain::on(&cluster, leader).await, cluster.report(leader, DATA).await);
    (0..3).for_each(|store| disks.delay(store, Io::Sync, 2000));
    // The other stores have nothing to sync before the first write has been synced.
    for namespace in ["cart", "default"] {
        plain.namespace(namespace).put("key", "value").await.unwrap();
    }
    for store in 0..3 {
        shows(&cluster, store, "/readyz", "[!] disk: the disk is slow").await;
        assert!(!cluster.log(store).contains("gives up leadership"));
    }
    assert_eq!(cluster.report(leader, DATA).await.unwrap().term, before.unwrap().term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn can_stop_counts_no_idle_store_with_a_hung_disk() {
    let (cluster, disks) = start(3, &[]).await;
    disks.hang(2, Io::Sync);
    cluster.cli_says(0, &["member", "can-stop", "1"], "store 3 has a slow or hung disk").await;
    cluster.cli_says(0, &["member", "can-stop", "3"], "store 3 can stop").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn can_stop_counts_no_store_that_is_shutting_down() {
    let cluster = Cluster::start(3, &["--shutdown-delay", "60s"]).await;
    cluster.node(2).signal("TERM").unwrap();
    cluster.cli_says(0, &["member", "can-stop", "1"], "store 3 is shutting down").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_hung_flush_is_replaced() {
    let (cluster, disks) = start(3, &[]).await;
    let (plain, value) = (Plain::on(&cluster, 0).await, "x".repeat(1 << 20));
    let inject = async || {
        disks.hang(0, Io::BackgroundWrite);
        for key in 0..100 {
            if plain.put(&key.to_string(), &value).await.is_err() {
                break;
            }
        }
    };
    fails_over(&cluster, 0, inject).await;
    assert_eq!(shows(&cluster, 0, "/readyz", SLOW).await, 503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_and_admin_calls_leave_a_hung_store() {
    let (cluster, disks) = start(3, &[]).await;
    let (mut plain, mut watches) = (Plain::on(&cluster, 0).await, Vec::new());
    for namespace in ["default", "cart"].map(str::to_owned) {
        let request = rdb_proto::kv::WatchRequest { namespace, ..Default::default() };
        watches.push(plain.kv.watch(request).await.unwrap().into_inner());
    }
    disks.hang(0, Io::Sync);
    for mut watch in watches {
        eventually(START, "the watch ends", async || {
            ensure(watch.message().await.is_err_and(|it| it.message().contains(SLOW)), "it has not")
        })
        .await;
    }
    let admin = Client::new(ClientOptions::new(cluster.endpoints_from(0))).unwrap();
    admin.create_namespace("new", NamespaceOptions::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_waits_for_a_hung_store_that_its_fences_need() {
    let (cluster, disks) = start(5, &[]).await;
    corrupt(&cluster, &[4]).await;
    disks.hang(3, Io::Sync);
    eventually(START, "the disk counts as hung", async || {
        let stores = cluster.cluster_status(0).await?.stores;
        ensure(stores.iter().flat_map(|it| &it.status).any(|it| it.slow_disk_ms > 4000), "not yet")
    })
    .await;
    find_corruption(&cluster, 4).await;
    cluster.says(4, "the disk of store 4 hangs").await;
    disks.heal(3);
    cluster.says(4, "restarting to rebuild").await;
}
