//! Data directories written by release 0.3.0 open with all of the [`dataset`].
//!
//! | Fixture | Format | State |
//! |---|---|---|
//! | `placed-stopped` | 4 | stopped cleanly |
//! | `placed-killed` | 4 | killed; the last writes are only in the journals, and each store has increments that no other has |
//! | `full-stopped`, `full-killed` | 3 | store 3, which had no disk space to start the journal |

use crate::compat::dataset::{self, cli, contents, redis};
use crate::compat::fixture::{self, Fixture, SHORT_DOWNTIME, all_read, converged_listing};
use crate::compat::migration::{data_dir, has_format};
use crate::compat::{LONG_TIMEOUTS, TIMEOUT, client_of, released, switch};
use futures::future::join_all;
use rdb_client::Client;
use rdb_client::proto::kv::Mode;
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::add_ports;
use rdb_e2e::small_disk::{Filler, on_a_small_disk};
use rdb_e2e::wait::eventually;
use rdb_server::config::Config;
use rdb_server::server::Store;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use std::fs;
use std::net::SocketAddr;

fn configure(config: &mut Config) {
    config.resp.addr = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
    config.store.zone = Some(format!("zone-{}", config.store.id));
}

fn expected(name: &str) -> String {
    fs::read_to_string(fixture::path(name, "txt")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_cluster_reopens_with_its_types_regions_and_shards() {
    check_placed("placed-stopped", 21).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_cluster_replays_its_journals_and_merges_its_counters() {
    check_placed("placed-killed", 621).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_adopts_the_databases_of_the_stores_and_names_one_that_differs() {
    let fixture = Fixture::unpack("placed-stopped", SHORT_DOWNTIME);
    let configure = |config: &mut Config| {
        configure(config);
        config.resp.databases =
            (config.store.id != 2).then(|| (0, "cart".to_owned())).into_iter().collect();
    };
    let stores = fixture.start(&[1, 2, 3], configure).await.unwrap();
    eventually(TIMEOUT, "every store serves the cart as database 0", async || {
        for store in &stores {
            let mut resp = rdb_e2e::resp::Resp::connect(store.resp_addr().unwrap()).await;
            let counter = resp.run("GET counter").await;
            ensure(counter == r#""21""#, counter)?;
        }
        let status =
            super::data_dirs_0_4::flaredb(stores[0].addr(), &["status", "-o", "json"]).await;
        ensure(status.contains("store 2 lacked --resp-db 0=cart"), status)
    })
    .await;
    futures::future::join_all(stores.into_iter().map(Store::shutdown)).await;
}

async fn check_placed(name: &str, counter: u32) {
    let fixture = Fixture::unpack(name, SHORT_DOWNTIME);
    assert!((1..=3).all(|id| has_format(&data_dir(&fixture, id), 4)));
    let stores = fixture.start(&[1, 2, 3], configure).await.unwrap();
    let clients = Vec::from_iter(stores.iter().map(|store| client_of(store.addr())));
    let ports = Vec::from_iter(stores.iter().filter_map(Store::resp_addr));
    eventually(TIMEOUT, "the stores serve what the release did", async || {
        let listed = listing(&clients, &ports).await?;
        ensure(listed == expected(name), listed)
    })
    .await;

    // Each store continues its own total.
    for port in &ports {
        redis(*port, "cart", &["INCR counter"]).await;
    }
    switch(&clients[0], "cart", Mode::Strong).await;
    all_read(&clients, "cart", "counter", Some(&(counter + 3).to_string())).await;

    let before = contents(ports[0], "big").await;
    eventually(TIMEOUT, "a stored shard splits", async || {
        let split = clients[0].split_namespace("big", "set").await.unwrap();
        ensure(split.is_finished, format!("{split:?}"))
    })
    .await;
    assert_eq!(contents(ports[1], "big").await, before);
    join_all(stores.into_iter().map(Store::shutdown)).await;
}

/// The store runs alone, so no other can supply what it fails to read.
#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_format_3_reopens_and_migrates() {
    let absent = [Port::take().unwrap(), Port::take().unwrap()];
    for name in ["full-stopped", "full-killed"] {
        let fixture = Fixture::unpack(name, SHORT_DOWNTIME);
        let path = data_dir(&fixture, 3);
        assert!(has_format(&path, 3));
        // It would otherwise wait for them.
        rdb_storage::DataDir::open(&path, 3).unwrap().migrate().unwrap();
        for _ in 0..2 {
            let started = fixture.start(&[3], |config| {
                configure(config);
                config
                    .cluster
                    .peers
                    .extend((1..).zip(absent.iter().map(|it| it.addr().to_string())));
            });
            let store = started.await.unwrap().remove(0);
            all_read(&[client_of(store.addr())], "cart", "string", Some("value")).await;
            assert_eq!(contents(store.resp_addr().unwrap(), "cart").await, expected(name));
            store.shutdown().await;
        }
    }
}

/// The state that the stores agree on. Names each field, because messages may gain fields.
async fn listing(clients: &[Client], ports: &[SocketAddr]) -> Result<String, String> {
    let mut text = converged_listing(clients).await;
    let listed = clients[0].list_regions(Default::default()).await.unwrap();
    let settings = listed.placement.unwrap();
    text += &format!("replicas={} paused={}\n", settings.default_replicas, settings.is_paused);
    for it in listed.regions {
        ensure(it.leader != 0, format!("{it:?}"))?;
        let range = it.shard.map(|shard| shard.start..shard.end);
        text += &format!(
            "region {} {:?} replicas={} voters={:?} {range:?}\n",
            it.id, it.namespaces, it.replicas, it.voters
        );
    }
    for namespace in ["default", "cart", "big", "wide"] {
        let mut all = join_all(ports.iter().map(|port| contents(*port, namespace))).await;
        all.dedup();
        ensure(all.len() == 1, all.concat())?;
        text += &all[0];
    }
    Ok(text)
}

fn prepare_release() -> (Cluster, Vec<Port>) {
    let args = [&["--reserve", "0", "--snapshot-after", "100"][..], &LONG_TIMEOUTS].concat();
    let mut cluster = Cluster::prepare(3, &args);
    for node in &mut cluster.nodes {
        node.set_program(&released("rdb-server"));
        node.set_flag("--zone", &format!("zone-{}", node.id()));
    }
    let ports = add_ports(&mut cluster);
    (cluster, ports)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "overwrites the fixtures; needs the released binaries"]
async fn write_fixtures_of_0_3_0() {
    let (mut cluster, ports) = prepare_release();
    let ports = Vec::from_iter(ports.iter().map(Port::addr));
    let clients = [0, 1, 2].map(|store| client_of(cluster.addr(store)));
    let archive = async |name, cluster: &mut Cluster| {
        fixture::pack(name, cluster, 1..=3);
        cluster.start_all().await.unwrap();
        let text = eventually(TIMEOUT, name, async || listing(&clients, &ports).await).await;
        fs::write(fixture::path(name, "txt"), text).unwrap();
    };
    cluster.start_all().await.unwrap();
    dataset::populate(&cluster, [ports[0], ports[1]]).await;
    dataset::place(&cluster, ports[0]).await;
    // Enough entries for a Raft snapshot.
    redis(ports[0], "default", &["SET string value"; 120]).await;
    converged_listing(&clients).await;
    for store in 0..3 {
        assert!(cluster.stop(store).await.success());
    }
    archive("placed-stopped", &mut cluster).await;

    // A restart could flush a journal, so the stores are cut off from each other instead.
    cluster.kill_all(&[0, 1, 2]);
    cluster.add_mesh(std::time::Duration::ZERO).await;
    cluster.start_all().await.unwrap();
    for namespace in ["default", "big"] {
        redis(ports[0], namespace, &["RPUSH list journaled", "ZADD zset 3 journaled"]).await;
    }
    (0..3).for_each(|store| cluster.mesh().isolate(store));
    for (id, port) in (1..).zip(&ports) {
        let commands = format!(
            "INCRBY counter {id}00,HINCRBY hash count {id}00,ZINCRBY zset {id} two,SADD set on-{id}"
        );
        for namespace in ["cart", "wide"] {
            redis(*port, namespace, &Vec::from_iter(commands.split(','))).await;
        }
        // With a third writer, the conflict's winner would depend on the order of the merges.
        if id < 3 {
            redis(*port, "cart", &[&format!("HSET hash name on-{id}")]).await;
        }
    }
    cluster.kill_all(&[0, 1, 2]);
    cluster.mesh().heal();
    archive("placed-killed", &mut cluster).await;

    let files = rdb_e2e::repository().join("rdb-cli/tests/fixtures");
    for (command, name) in [
        ("backup create", "format-2.backup"),
        ("export -n big", "export-0.3.0.jsonl"),
        ("export -n cart", "export-0.3.0-eventual.jsonl"),
        ("export -n solo", "export-0.3.0.csv"),
    ] {
        cli(&cluster, &[&format!("{command} {name}")]).await;
        fs::write(files.join(name), fs::read(cluster.dir().join(name)).unwrap()).unwrap();
    }
}

#[test]
#[ignore = "overwrites the fixtures; needs the released binaries"]
fn write_fixtures_of_0_3_0_in_format_3() {
    on_a_small_disk(640, async |disk| {
        let (mut cluster, ports) = prepare_release();
        let (path, third) = (disk.join("store-3"), [client_of(cluster.addr(2))]);
        std::os::unix::fs::symlink(&path, cluster.node(2).data_dir()).unwrap();
        cluster.node_mut(2).set_data_dir(path.clone());
        cluster.node_mut(2).set_flag("--reserve", "64MiB");
        // Less than the reserve is free, but more than half of it, so replication continues.
        let _filler = Filler::take(&disk, 578 << 20);
        cluster.launch(2);
        cluster.restart_all(&[0, 1]).await;
        dataset::populate(&cluster, [ports[0].addr(), ports[1].addr()]).await;
        for name in ["full-stopped", "full-killed"] {
            redis(
                ports[0].addr(),
                "cart",
                &[&format!("SADD set {name}"), &format!("SET last {name}")],
            )
            .await;
            all_read(&third, "cart", "last", Some(name)).await;
            eventually(TIMEOUT, "format 3", async || ensure(has_format(&path, 3), name)).await;
            fs::write(fixture::path(name, "txt"), contents(ports[2].addr(), "cart").await).unwrap();
            match name {
                "full-stopped" => assert!(cluster.stop(2).await.success()),
                _ => cluster.kill(2),
            }
            fixture::pack(name, &cluster, 3..=3);
            cluster.launch(2);
        }
    });
}
