//! A data directory, a backup and an archive written by release 0.5.0.
//!
//! The strong `app` and the eventual `cart` are sharded by slot. `bank` is protected and has lease reads and `max_staleness`, and
//! `pages` is a protected LFU cache. The user `default` has a password, and the user `shop` has rules.

use crate::compat::data_dirs_0_4::flaredb;
use crate::compat::dataset::{cli, redis};
use crate::compat::fixture::{self, Fixture, SHORT_DOWNTIME};
use crate::compat::{TIMEOUT, released};
use rdb_client::{Client, ClientOptions, Credentials};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{Resp, add_ports};
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

const NAME: &str = "slots";
const NAMESPACES: [&str; 4] = ["app", "cart", "bank", "pages"];
const PASSWORD: &str = "password-of-the-fixture";

fn client(addr: SocketAddr, credentials: &Credentials) -> Client {
    let options = ClientOptions::new([addr.to_string()]);
    let options = options.with_discover(false).with_request_timeout(TIMEOUT);
    Client::with_credentials(options, credentials).unwrap()
}

/// The settings and the data of every namespace.
async fn contents(client: &Client, resp: &mut Resp) -> String {
    let mut text = String::new();
    for name in NAMESPACES {
        let it = client.describe_namespace(name).await.unwrap();
        let (policies, quota) = (it.policies.clone().unwrap(), it.quota.unwrap_or_default());
        text += &format!(
            "{name} {:?} slot_shards={} protect={} reads={:?} max_staleness={} evict={} max_bytes={}\n",
            it.mode(),
            it.slot_shards,
            policies.protect(),
            policies.reads,
            policies.max_staleness_ms(),
            quota.policy(),
            quota.max_bytes
        );
        resp.expect(&[(&format!("SELECT {name}"), "+OK")]).await;
        let gets = (0..12).map(|number| format!("GET k{number}"));
        let others = ["HMGET {u}hash a b", "ZRANGE {u}ranks 0 -1 WITHSCORES", "GET late", "DBSIZE"];
        for command in gets.chain(others.map(str::to_owned)) {
            text += &format!("  {command} -> {}\n", resp.run(&command).await);
        }
    }
    text
}

fn expected() -> String {
    fs::read_to_string(fixture::path(NAME, "txt")).unwrap()
}

/// The number of points in an archive.
fn points(archive: &Path) -> usize {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().map(|it| it.unwrap().path());
    let files = entries(archive).flat_map(|day| Vec::from_iter(entries(&day)));
    files.filter(|it| it.extension().is_some_and(|it| it == "point")).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_store_reopens_with_its_slots_policies_and_users() {
    let fixture = Fixture::unpack(NAME, SHORT_DOWNTIME);
    let any_port = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
    let store = fixture.start(&[1], |it| it.resp.addr = any_port).await.unwrap().remove(0);
    eventually(TIMEOUT, "ready", async || ensure(store.ready(), NAME)).await;
    let mut resp = Resp::connect(store.resp_addr().unwrap()).await;
    let login = [
        ("GET k0", "-NOAUTH"),
        ("AUTH wrong", "-WRONGPASS"),
        ("AUTH shop secret-of-shop", "+OK"),
        ("SELECT bank", "+OK"),
        ("GET k1", r#""bank-1""#),
        ("GET late", "-NOPERM"),
        ("SET k1 other", "-NOPERM"),
        (&format!("AUTH {PASSWORD}"), "+OK"),
    ];
    resp.expect(&login).await;
    assert!(resp.run("FLUSHDB").await.contains("bank is protected"));
    let client = client(store.addr(), &Credentials::default().with_password("default", PASSWORD));
    assert_eq!(contents(&client, &mut resp).await, expected());
    assert_eq!(client.cluster_status().await.unwrap().preferred_zones, ["east"]);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_adopts_the_databases_that_its_store_had_at_the_upgrade() {
    let fixture = Fixture::unpack(NAME, SHORT_DOWNTIME);
    for declared in ["bank", "pages"] {
        let configure = |it: &mut rdb_server::config::Config| {
            it.resp.addr = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
            it.resp.databases.insert(0, declared.to_owned());
        };
        let store = fixture.start(&[1], configure).await.unwrap().remove(0);
        eventually(TIMEOUT, "ready", async || ensure(store.ready(), NAME)).await;
        let steps = [(&*format!("AUTH {PASSWORD}"), "+OK"), ("GET k1", r#""bank-1""#)];
        Resp::connect(store.resp_addr().unwrap()).await.expect(&steps).await;
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn its_backup_of_format_4_and_its_archive_restore() {
    let fixture = Fixture::unpack(NAME, SHORT_DOWNTIME);
    let [backup, archive] = ["all.backup", "archive"].map(|it| fixture.dir.path().join(it));
    assert!(fs::read(&backup).unwrap().starts_with(b"FLAREBAK\0\0\0\x04"));
    assert!(points(&archive) > 1, "the archive has no point of changes");
    let [backup, archive] = [&backup, &archive].map(|it| it.to_str().unwrap());
    for source in [&[backup][..], &[archive, "--at", "latest"]] {
        let mut cluster = Cluster::prepare(1, &[]);
        let ports = add_ports(&mut cluster);
        cluster.start_all().await.unwrap();
        flaredb(cluster.addr(0), &["cluster", "enable-placement", "--yes"]).await;
        flaredb(cluster.addr(0), &[&["backup", "restore"], source].concat()).await;
        let client = client(cluster.addr(0), &Credentials::default());
        assert_eq!(contents(&client, &mut Resp::connect(ports[0].addr()).await).await, expected());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "overwrites the fixtures; needs the released binaries"]
async fn write_fixtures_of_0_5_0() {
    let mut cluster = Cluster::prepare(1, &["--reserve=0", "--zone=east"]);
    cluster.node_mut(0).set_program(&released("rdb-server"));
    let ports = add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let lines = [
        "cluster enable-placement --yes",
        "cluster prefer-zones east",
        "ns create app --slot-shards 4",
        "ns create cart --slot-shards 2 --mode eventual --atomics local",
        "ns create bank --protect --reads lease --max-staleness 2s",
        "ns create pages --protect --max-bytes 1MiB --evict allkeys-lfu",
    ];
    cli(&cluster, &lines).await;
    let mut resp = Resp::connect(ports[0].addr()).await;
    resp.expect(&[("ACL SETUSER shop on >secret-of-shop ~k* +@read +select", "+OK")]).await;
    for name in NAMESPACES {
        resp.expect(&[(&format!("SELECT {name}"), "+OK")]).await;
        for number in 0..12 {
            resp.expect(&[(&format!("SET k{number} {name}-{number}"), "+OK")]).await;
        }
        resp.expect(&[("HSET {u}hash a 1 b 2", ":2"), ("ZADD {u}ranks 2 x 1 y", ":2")]).await;
    }

    let archive = cluster.dir().join("archive");
    let mut follow = tokio::process::Command::new(released("flaredb"));
    follow.args(["--endpoints", &cluster.addr(0).to_string(), "backup", "follow"]).arg(&archive);
    let mut follower = follow.kill_on_drop(true).spawn().unwrap();
    let until_points = async |count| {
        eventually(TIMEOUT, "points", async || {
            // An idle cluster gets few points.
            redis(ports[0].addr(), "default", &["INCR ticks"]).await;
            ensure(points(&archive) >= count, format!("{} of {count}", points(&archive)))
        })
        .await;
    };
    until_points(1).await;
    for name in NAMESPACES {
        let select = format!("SELECT {name}");
        let changes =
            [(&*select, "+OK"), ("SET late v", "+OK"), ("DEL k0", ":1"), ("HDEL {u}hash a", ":1")];
        resp.expect(&changes).await;
    }
    until_points(points(&archive) + 2).await;
    follower.kill().await.unwrap();
    cli(&cluster, &["backup create all.backup"]).await;
    resp.expect(&[(&format!("CONFIG SET requirepass {PASSWORD}"), "+OK")]).await;
    cluster.kill(0);
    fixture::pack_paths(NAME, &cluster, "store-1 all.backup archive");

    cluster.restart(0).await;
    let mut resp = Resp::connect(ports[0].addr()).await;
    resp.expect(&[(&format!("AUTH {PASSWORD}"), "+OK")]).await;
    let client =
        client(cluster.addr(0), &Credentials::default().with_password("default", PASSWORD));
    fs::write(fixture::path(NAME, "txt"), contents(&client, &mut resp).await).unwrap();
}
