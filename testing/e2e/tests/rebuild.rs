//! A corrupt store rebuilds itself from the other replicas, or stops and says why not.

pub(crate) mod obstacles;
mod seeded;

use rdb_client::{Client, ClientOptions};
use rdb_e2e::calls::{Plain, text};
use rdb_e2e::cluster::{Cluster, DATA, START};
use rdb_e2e::http;
use rdb_e2e::wait::eventually;
use rdb_proto::raft::MemberState;
use rdb_testkit::corrupt::flip_bit;
use rdb_testkit::rng::Rng;
use rdb_testkit::wait::ensure;
use std::fs;
use std::time::Duration;

const ARGS: [&str; 4] = ["--namespace-mode", "cart=eventual", "--memory", "32MiB"];
const REBUILD: Duration = Duration::from_secs(90);

fn client_of(cluster: &Cluster, store: usize) -> Client {
    Client::new(ClientOptions::new([cluster.addr(store).to_string()])).unwrap()
}

/// The ids of the members, once all are up.
async fn members(cluster: &Cluster) -> Result<Vec<u32>, String> {
    let mut members = client_of(cluster, 0).list_members().await.map_err(|it| it.to_string())?;
    members.retain(|it| it.state() != MemberState::Removed);
    let is_up = members
        .iter()
        .all(|it| it.reachable && it.state() == MemberState::Up && it.pending.is_empty());
    ensure(is_up, format!("{members:?}")).map(|()| members.iter().map(|it| it.store_id).collect())
}

/// Waits until the third store has this id.
async fn rebuilt_as(cluster: &mut Cluster, id: u32) {
    eventually(REBUILD, "the store has rebuilt itself", async || {
        cluster.node_mut(2).check_running().unwrap();
        members(cluster).await.and_then(|ids| ensure(ids == [1, 2, id], format!("{ids:?}")))
    })
    .await;
    cluster.wait_ready(2).await;
}

/// Leaves the third store stopped, with the only copy of the eventual writes `first`, `middle` and `last`.
async fn with_unreplicated_writes() -> Cluster {
    let mut cluster = Cluster::start(3, &ARGS).await;
    let plain = Plain::on(&cluster, 2).await;
    plain.put("strong", "a strong value").await.unwrap();
    plain.get("strong").await.unwrap();
    cluster.kill_all(&[0, 1]);
    let cart = plain.namespace("cart");
    for key in ["first", "middle", "last"] {
        cart.put(key, &format!("the {key} value")).await.unwrap();
    }
    cluster.stop(2).await;
    cluster
}

fn flip_in_journal(cluster: &Cluster, needle: &[u8]) {
    for path in cluster.node(2).journal_segments() {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(needle.len()).position(|it| it == needle) {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
}

async fn read(cluster: &Cluster, namespace: &str, key: &str) -> Option<String> {
    text(&Plain::on(cluster, 2).await.namespace(namespace).get(key).await.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_a_corrupt_journal_hands_over_its_writes_and_rebuilds_itself() {
    let mut cluster = with_unreplicated_writes().await;
    flip_in_journal(&cluster, b"a strong value");
    cluster.launch(2);
    eventually(START, "it waits for the others", async || {
        let body = http::get(cluster.http_addr(2), "/readyz").await?.body;
        ensure(body.contains("waits to rebuild itself"), body)
    })
    .await;
    cluster.restart_all(&[0, 1]).await;
    // It is killed at about the time when it moves its files.
    cluster.says(2, "salvaged_writes=3").await;
    cluster.kill(2);
    cluster.launch(2);
    rebuilt_as(&mut cluster, 4).await;
    assert!(cluster.node(2).data_dir().join("corrupt-3/db/CURRENT").exists());
    let events = http::get(cluster.http_addr(0), "/v1/events").await.unwrap().body;
    assert!(events.contains("store.rebuilding") && events.contains("no write is lost"), "{events}");

    // Its flags still say store 3. Without CURRENT, RocksDB does not open at all.
    cluster.stop(2).await;
    fs::remove_file(cluster.node(2).data_dir().join("db/CURRENT")).unwrap();
    cluster.launch(2);
    rebuilt_as(&mut cluster, 5).await;
    assert_eq!(read(&cluster, "default", "strong").await.unwrap(), "a strong value");
    assert_eq!(read(&cluster, "cart", "first").await.unwrap(), "the first value");
    assert_eq!(read(&cluster, "cart", "last").await.unwrap(), "the last value");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_that_would_lose_a_write_needs_force() {
    let mut cluster = with_unreplicated_writes().await;
    flip_in_journal(&cluster, b"the middle value");
    cluster.restart_all(&[0, 1]).await;
    cluster.launch(2);
    assert_eq!(cluster.node_mut(2).wait_exit(START).await.unwrap().code(), Some(1));
    assert!(cluster.node(2).log_tail(1).contains("--rebuild force"));
    assert!(!cluster.node(2).data_dir().join("corrupt-3").exists());
    eventually(START, "the status gives the reason", async || {
        let error = cluster.cluster_status(1).await?.stores.remove(2).error;
        ensure(error.contains("--rebuild force") && error.contains("corrupt"), error)
    })
    .await;

    // A storage error can quote a key, so a debug bundle must not have it.
    let mut bundle = tokio::process::Command::new(rdb_e2e::process::cli());
    let bundle = bundle
        .args(["debug", "bundle", "-", "--endpoints", &cluster.endpoints()[1]])
        .output()
        .await
        .unwrap()
        .stdout;
    let bundle = std::io::read_to_string(flate2::read::GzDecoder::new(&bundle[..])).unwrap();
    assert!(bundle.contains("cannot rebuild itself") && !bundle.contains(".journal"));

    cluster.node_mut(2).set_flag("--rebuild", "force");
    cluster.launch(2);
    rebuilt_as(&mut cluster, 4).await;
    assert_eq!(read(&cluster, "cart", "first").await.unwrap(), "the first value");
    assert_eq!(read(&cluster, "cart", "middle").await, None);
    assert_eq!(read(&cluster, "cart", "last").await.unwrap(), "the last value");
    for log in (0..3).map(|store| cluster.log(store)) {
        assert_eq!(log.lines().find(|line| line.contains("addresses of --peer")), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_only_the_tables_hold_survive_a_corrupt_manifest() {
    let mut cluster = with_unreplicated_writes().await;

    cluster.launch(2);
    eventually(START, "it runs", async || cluster.report(2, DATA).await).await;
    let cart = Plain::on(&cluster, 2).await.namespace("cart");
    let db = cluster.node(2).data_dir().join("db");
    eventually(REBUILD, "the origin log has spilled into a table", async || {
        cart.put("large", &"x".repeat(256 << 10)).await.map_err(|it| it.to_string())?;
        let paths = fs::read_dir(&db).unwrap().map(|it| it.unwrap().path());
        let mut tables =
            paths.filter(|it| it.extension() == Some("sst".as_ref())).flat_map(fs::read);
        ensure(tables.any(|it| String::from_utf8_lossy(&it).contains("origin_log")), "it has not")
    })
    .await;
    cluster.stop(2).await;
    flip_in_journal(&cluster, b"the middle value");

    let manifest = fs::read_to_string(db.join("CURRENT")).unwrap();
    fs::write(db.join(manifest.trim()), [0xff; 100]).unwrap();
    cluster.restart_all(&[0, 1]).await;
    cluster.launch(2);
    rebuilt_as(&mut cluster, 4).await;
    assert_eq!(read(&cluster, "cart", "middle").await.unwrap(), "the middle value");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_corrupt_stores_and_the_status_name_the_way_out() {
    let mut cluster = Cluster::start(3, &ARGS).await;
    for store in [1, 2] {
        cluster.stop(store).await;
        fs::remove_file(cluster.node(store).data_dir().join("db/CURRENT")).unwrap();
    }
    cluster.launch(1);
    cluster.launch(2);
    cluster.says(2, "they wait for each other").await;
    eventually(START, "the status names both", async || {
        let mut status = tokio::process::Command::new(rdb_e2e::process::cli());
        status.args(["status", "--endpoints", &cluster.endpoints()[0]]);
        let text = String::from_utf8(status.output().await.unwrap().stdout).unwrap();
        ensure(text.matches("a rebuild needs a quorum").count() == 2, text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn known_corruption_survives_a_restart_and_is_repaired_once_the_quorum_allows_it() {
    let mut cluster = Cluster::start(3, &ARGS).await;
    let (client, mut rng) = (client_of(&cluster, 2), Rng::new(1));
    let values = Vec::from_iter((0..24).map(|_| rng.bytes(64 << 10)));
    for (key, value) in values.iter().enumerate() {
        client.put("default", format!("k{key}"), value.clone(), Default::default()).await.unwrap();
    }
    cluster.stop(1).await;
    flip_bit(cluster.node(2).data_dir(), &values[3][300..316]).await.unwrap();
    eventually(START, "a read has met the corruption", async || {
        drop(Plain::on(&cluster, 2).await.get("k3").await);
        ensure(cluster.log(2).contains("is corrupt"), "none has")
    })
    .await;
    cluster.says(2, "no quorum").await;

    cluster.stop(2).await;
    cluster.launch(2);
    eventually(START, "it still knows", async || {
        // A compaction may meet the corruption, which stops the store.
        let is_waiting = cluster.node(2).log_since_start().contains("waits to rebuild itself");
        ensure(is_waiting || cluster.report(2, DATA).await?.damage.contains(".sst"), "it does not")
    })
    .await;
    cluster.launch(1);
    rebuilt_as(&mut cluster, 4).await;
    assert!(Plain::on(&cluster, 2).await.get("k3").await.unwrap().value == values[3]);
}

/// Regression: the store replaced its process to rebuild itself, and the new one knew nothing of the signal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_meets_corruption_after_sigterm_exits_and_rebuilds_at_its_next_start() {
    let mut cluster = Cluster::start(3, &[&ARGS[..], &["--shutdown-delay", "60s"]].concat()).await;
    let (client, mut rng) = (client_of(&cluster, 0), Rng::new(1));
    let values = Vec::from_iter((0..24).map(|_| rng.bytes(64 << 10)));
    for (key, value) in values.iter().enumerate() {
        client.put("default", format!("k{key}"), value.clone(), Default::default()).await.unwrap();
    }
    cluster.node(2).signal("TERM").unwrap();
    cluster.says(2, "SIGTERM").await;
    flip_bit(cluster.node(2).data_dir(), &values[3][300..316]).await.unwrap();
    // The garbage starts a compaction, which meets the corruption and fails the next write.
    for key in 10..24 {
        client.put("default", format!("k{key}"), "new", Default::default()).await.unwrap();
    }
    let status = eventually(REBUILD, "it exits", async || {
        client
            .put("default", "k9", "new", Default::default())
            .await
            .map_err(|it| it.to_string())?;
        cluster.node_mut(2).ended().unwrap().ok_or("it runs".to_owned())
    })
    .await;
    assert_eq!(status.code(), Some(3), "{}", cluster.log(2));
    cluster.launch(2);
    rebuilt_as(&mut cluster, 4).await;
    assert_eq!(read(&cluster, "default", "k9").await.unwrap(), "new");
}
