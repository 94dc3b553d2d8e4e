//! A data directory and backups written by release 0.4.0.
//!
//! The strong `default` and the eventual `cart` have expiring fields, sketches, functions and long members. `pages` is a cache,
//! and `jobs` has a merged shard. The store of the fixture `deferred` was killed while the set `many` had deferred rows.

use crate::compat::dataset::{cli, redis};
use crate::compat::fixture::{self, Fixture, SHORT_DOWNTIME};
use crate::compat::migration::{data_dir, has_format};
use crate::compat::{TIMEOUT, client_of, released};
use rdb_client::proto::placement::ListRegionsRequest;
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{Resp, add_ports};
use rdb_e2e::tool::Tool;
use rdb_e2e::wait::eventually;
use rdb_storage::{Family, JournalEngine, KeyRange, View};
use rdb_testkit::wait::ensure;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

const NAME: &str = "deferred";
/// The deadline of the field `soon`, after the fixture was written.
const HOUR: Duration = Duration::from_secs(3600);

/// A name that release 0.4.0 stored whole, and this build folds.
fn long(last: &str) -> String {
    "x".repeat(70_000) + last
}

async fn contents(addr: SocketAddr) -> String {
    let mut text = String::new();
    for namespace in ["default", "cart"] {
        let commands = [
            "HMGET hash kept late",
            &format!("HPEXPIRETIME hash FIELDS 3 kept late {}", long("")),
            "PFCOUNT sparse",
            "PFCOUNT dense",
            "FCALL get 1 string",
            "ZRANGE long 0 -1",
        ];
        text += &redis(addr, namespace, &commands).await;
    }
    text += &redis(addr, "default", &["SCARD many", "SINTERCARD 1 many"]).await;
    let settings = "CONFIG GET maxmemory maxmemory-policy notify-keyspace-events";
    text += &redis(addr, "pages", &[settings, "GET page"]).await;
    text += &redis(addr, "jobs", &["KEYS *", "GET k23"]).await;
    text.replace(&long(""), "LONG")
}

async fn assert_contents(addr: SocketAddr) {
    assert_eq!(contents(addr).await, fs::read_to_string(fixture::path(NAME, "txt")).unwrap());
}

/// Waits until `accept` holds for the shards of `jobs`, given whether a merge has created each.
async fn until_shards(addr: SocketAddr, accept: fn(&[bool]) -> bool) {
    eventually(TIMEOUT, "the shards", async || {
        let request = ListRegionsRequest { namespace: "jobs".to_owned(), region_id: 0 };
        let all = client_of(addr).list_regions(request).await.map_err(|it| it.to_string())?.regions;
        let merged = Vec::from_iter(all.iter().flat_map(|it| &it.shard).map(|it| it.is_merged));
        ensure(accept(&merged) && all.iter().all(|it| it.leader != 0), format!("{all:?}"))
    })
    .await;
}

/// Runs this build's CLI.
pub(crate) async fn flaredb(addr: SocketAddr, args: &[&str]) -> String {
    let mut command = tokio::process::Command::new(rdb_e2e::process::cli());
    command.args(["--timeout", "45s", "--endpoints", &addr.to_string()]).args(args);
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_store_reopens_and_its_long_members_mix_with_new_ones() {
    let untouched = Fixture::unpack(NAME, SHORT_DOWNTIME);
    let engine = JournalEngine::open_default(&data_dir(&untouched, 1).join("db")).unwrap();
    let mut index = engine.scan(Family::Expiry, &KeyRange::all(), false);
    assert!(index.any(|row| row.unwrap().0[12] == 3), "the fixture has no deferred rows");

    let fixture = Fixture::unpack(NAME, HOUR);
    let any_port = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
    let store = fixture.start(&[1], |it| it.resp.addr = any_port).await.unwrap().remove(0);
    let (port, path) = (store.resp_addr().unwrap(), data_dir(&fixture, 1));
    assert!(has_format(&path, 6));
    until_shards(store.addr(), |merged| merged == [false, true]).await;
    assert_contents(port).await;
    let [a, b, c, d, f] = ["a", "b", "c", "d", "f"].map(long);
    for namespace in ["default", "cart"] {
        let steps = [
            (&*format!("SELECT {namespace}"), "+OK"),
            ("HEXISTS hash soon", ":0"),
            ("PFADD sparse a", ":0"),
            (&format!("HDEL hash {}", long("")), ":1"),
            ("HLEN hash", ":2"),
            (&format!("ZADD long 0 {c} 0 {a} -1 {f}"), ":2"),
            (&format!("ZREM long {d}"), ":1"),
            ("ZRANGE long 0 -1", &format!("{:?}", [&f, &a, &b, &c])),
        ];
        Resp::connect(port).await.expect(&steps).await;
        flaredb(store.addr(), &["verify", namespace, "--deep"]).await;
    }
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn its_plain_and_encrypted_backups_restore() {
    let [plain, encrypted, identity] = ["backup", "backup.age", "identity"]
        .map(|extension| fixture::path(NAME, extension).display().to_string());
    for file in [&[&*plain][..], &[&encrypted, "--identity", &identity]] {
        let mut cluster = Cluster::prepare(1, &[]);
        let ports = add_ports(&mut cluster);
        cluster.start_all().await.unwrap();
        flaredb(cluster.addr(0), &["cluster", "enable-placement", "--yes"]).await;
        flaredb(cluster.addr(0), &[&["backup", "restore"], file].concat()).await;
        assert_contents(ports[0].addr()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "overwrites the fixtures; needs the released binaries"]
async fn write_fixtures_of_0_4_0() {
    let args = ["--reserve=0", "--region-size=4KiB", "--request-id-retention=4s"];
    let mut cluster = Cluster::prepare(1, &args);
    cluster.node_mut(0).set_program(&released("rdb-server"));
    let ports = add_ports(&mut cluster);
    let port = ports[0].addr();
    cluster.start_all().await.unwrap();
    let lines = [
        "ns create cart --mode eventual --atomics local",
        "ns create pages --max-bytes 1MiB --evict allkeys-lru",
        "cluster enable-placement --yes",
        "ns create jobs --sharded",
    ];
    cli(&cluster, &lines).await;
    for number in 10..24 {
        redis(port, "jobs", &[&format!("SET k{number} {number:01000}")]).await;
    }
    until_shards(cluster.addr(0), |merged| merged.len() >= 4).await;
    redis(port, "jobs", &["FLUSHDB"]).await;
    until_shards(cluster.addr(0), |merged| merged == [false, true]).await;
    cli(&cluster, &["cluster pause-moves"]).await;
    redis(port, "jobs", &["SET k23 merged"]).await;
    redis(port, "pages", &["CONFIG SET notify-keyspace-events Ee", "SET page cached"]).await;

    let mut resp = Resp::connect(port).await;
    for namespace in ["cart", "default"] {
        resp.expect(&[(&format!("SELECT {namespace}"), "+OK")]).await;
        assert_eq!(resp.load_library().await, r#""lib""#);
        assert_eq!(resp.run_with("PFADD dense", 0..5000, |at| at.to_string()).await, ":1");
        let commands = [
            "FCALL put 1 string value",
            "PFADD sparse a b c",
            &format!("HSET hash kept 1 late 2 soon 3 {} 4", long("")),
            &format!("HPEXPIREAT hash 4000000000000 FIELDS 2 late {}", long("")),
            &format!("HEXPIRE hash {} FIELDS 1 soon", HOUR.as_secs()),
            &format!("ZADD long 0 {} 0 {} 0 {}", long("d"), long("b"), long("f")),
        ];
        redis(port, namespace, &commands).await;
    }
    assert_eq!(resp.run_with("SADD many", 0..17_000, |at| at.to_string()).await, ":17000");
    cluster.kill(0);
    fixture::pack(NAME, &cluster, 1..=1);

    cluster.start_all().await.unwrap();
    fs::write(fixture::path(NAME, "txt"), contents(port).await).unwrap();
    let keygen = Tool::find("age-keygen").unwrap();
    let identity = cluster.dir().join("all.identity").display().to_string();
    keygen.run(&["-o", &identity], b"").await;
    let recipient = keygen.run(&["-y", &identity], b"").await;
    let encrypted = format!("backup create all.backup.age --encrypt-to {}", recipient.trim());
    cli(&cluster, &["backup create all.backup", &encrypted]).await;
    for extension in ["backup", "backup.age", "identity"] {
        let file = fs::read(cluster.dir().join(format!("all.{extension}"))).unwrap();
        fs::write(fixture::path(NAME, extension), file).unwrap();
    }
}
