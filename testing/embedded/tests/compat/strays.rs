//! The fixture `strays` has what the splits of release 0.4.0 could leave behind: keys in a shard that starts after them, in
//! both modes, and expiry index rows that keep a parent from removing expired collections.

use crate::compat::fixture::{self, Fixture, SHORT_DOWNTIME};
use crate::compat::{LONG_TIMEOUTS, TIMEOUT, client_of, released};
use futures::future::join_all;
use rdb_client::{Client, ConflictSelection, NamespaceOptions, PolicyChange};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{self, Resp};
use rdb_e2e::wait::eventually;
use rdb_server::server::Store;
use rdb_testkit::wait::ensure;
use rdb_types::{Atomics, Mode};
use std::net::SocketAddr;

async fn select(port: SocketAddr, name: &str) -> Resp {
    let mut redis = Resp::connect(port).await;
    assert_eq!(redis.call(&["SELECT", name]).await, "+OK");
    redis
}

/// The exit code and the messages of `verify --deep`.
async fn verify(store: &Store, name: &str) -> (Option<i32>, String) {
    let mut cli =
        tokio::process::Command::from(rdb_testkit::process::clean(rdb_e2e::process::cli()));
    cli.args([
        "--endpoints",
        &store.addr().to_string(),
        "--timeout",
        "45s",
        "verify",
        name,
        "--deep",
    ]);
    let output = cli.output().await.unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// The keys that the replicas store, including expired collections.
async fn stored_keys(client: &Client, name: &str) -> Result<u64, String> {
    let status = client.replication_status(name).await.map_err(|it| it.to_string())?;
    Ok(status.iter().flat_map(|it| &it.replicas).map(|it| it.keys).sum())
}

#[tokio::test(flavor = "multi_thread")]
async fn stray_keys_become_conflicts_and_expiry_resumes() {
    let fixture = Fixture::unpack("strays", SHORT_DOWNTIME);
    let stores = fixture
        .start(&[1, 2, 3], |it| it.resp.addr = Some(SocketAddr::from(([127, 0, 0, 1], 0))))
        .await
        .unwrap();
    let (client, port) = (client_of(stores[0].addr()), stores[0].resp_addr().unwrap());
    for (name, keys, conflicts) in [("strong", 6, 9), ("eventual", 4, 5)] {
        let found = eventually(TIMEOUT, "the stray keys are converted", async || {
            let (code, text) = verify(&stores[0], name).await;
            ensure(code == Some(1) && text.contains("conflicts now"), &text).map(|()| text)
        })
        .await;
        assert!(found.contains(&format!("stray keys ({keys})")), "{found}");
        assert_eq!(verify(&stores[0], name).await.0, Some(0));
        let mut redis = select(port, name).await;
        redis.expect(&[("DBSIZE", ":1"), ("HSET b newer 1", ":1")]).await;
        assert_eq!(
            client
                .restore_conflicts(name, ConflictSelection::prefix(""), true)
                .await
                .unwrap()
                .skipped,
            conflicts
        );
        assert_eq!(
            client
                .restore_conflicts(name, ConflictSelection::prefix(""), false)
                .await
                .unwrap()
                .count,
            conflicts
        );
        redis.until_within("DBSIZE", keys + 1..=keys + 1).await;
        redis
            .expect(&[
                ("GET a", r#""stray""#),
                ("HEXPIRETIME b FIELDS 3 f g newer", "[:-1, :4000000000, :-1]"),
                ("EXPIRETIME c", ":4000000000"),
                ("ZRANGE d 0 -1 WITHSCORES", r#"["m", "1.5"]"#),
            ])
            .await;
    }
    let items = Vec::from_iter((0..2500).map(|at| format!("\"{at}\""))).join(", ");
    let steps = [
        ("LRANGE e 0 -1", &*format!("[{items}]")),
        ("EXPIRETIME e", ":4000000000"),
        ("XRANGE f - +", r#"[["1-1", ["k", "v"]]]"#),
    ];
    select(port, "strong").await.expect(&steps).await;
    eventually(TIMEOUT, "the expired hash is removed", async || {
        stored_keys(&client, "cache").await.and_then(|keys| ensure(keys == 0, keys))
    })
    .await;
    join_all(stores.into_iter().map(Store::shutdown)).await;
}

async fn shard_and_split(client: &Client, name: &str) {
    client.shard_namespace(name, false).await.unwrap();
    eventually(TIMEOUT, "it splits", async || {
        let split = client.split_namespace(name, "m").await.map_err(|it| it.to_string())?;
        ensure(split.is_finished, format!("{split:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by scripts/upgrade-check.sh --write-fixtures 0.4.0"]
async fn write_fixtures_of_0_4_0_with_strays() {
    let args = ["--script-timeout", "8s", "--request-timeout", "30s", "--reserve", "0"];
    let mut cluster = Cluster::prepare(3, &[&args[..], &LONG_TIMEOUTS].concat());
    let ports = resp::add_ports(&mut cluster);
    cluster.nodes.iter_mut().for_each(|node| node.set_program(&released("rdb-server")));
    cluster.start_all().await.unwrap();
    let (client, port) = (client_of(cluster.addr(0)), ports[0].addr());
    eventually(TIMEOUT, "placement is enabled", async || {
        client.enable_placement(Default::default()).await.map_err(|it| it.to_string())
    })
    .await;
    let both = "SET a stray; HSET b f 1; HSETEX b EXAT 4000000000 FIELDS 1 g 2; SADD c m; EXPIREAT c 4000000000; ZADD d 1.5 m";
    let items = Vec::from_iter((0..2500).map(|at| at.to_string())).join(" ");
    let strong = format!("{both}; RPUSH e {items}; EXPIREAT e 4000000000; XADD f 1-1 k v");
    for (name, mode, commands) in
        [("strong", Mode::Strong, &*strong), ("eventual", Mode::Eventual, both)]
    {
        client.create_namespace(name, NamespaceOptions::new(mode).with_replicas(3)).await.unwrap();
        client
            .change_policies(name, PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .unwrap();
        let (mut slow, mut redis) = (select(port, name).await, select(port, name).await);
        slow.expect(&[("SET z 1", "+OK")]).await;
        slow.send("EVAL while(1)do\nend 1 z").await;
        resp::until_held(port, name, "SET z 1 XX").await;
        redis.send(&format!("MULTI; GET z; {commands}; EXEC")).await;
        shard_and_split(&client, name).await;
        while redis.reply().await.starts_with('+') {}
        redis.expect(&[("GET a", "$-1")]).await;
    }

    client
        .create_namespace("cache", NamespaceOptions::new(Mode::Eventual).with_replicas(1))
        .await
        .unwrap();
    let mut redis = select(port, "cache").await;
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis();
    redis.expect(&[("SET timer 1 PX 5000", "+OK")]).await;
    let commands = Vec::from_iter((0..1000).flat_map(|at| {
        [format!("HSET z{at} f v"), format!("PEXPIREAT z{at} {}", now_ms + 5200 + at / 3)]
    }));
    redis.pipeline(&Vec::from_iter(commands.iter().map(|it| (it.as_str(), ":1")))).await;
    // A seal that meets the hashes between their deadline and their removal leaves the index rows.
    redis.until_within("EXISTS timer", 0..=0).await;
    shard_and_split(&client, "cache").await;
    redis.expect(&[("HSET a f v", ":1"), ("PEXPIRE a 50", ":1")]).await;
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    assert_eq!(stored_keys(&client, "cache").await, Ok(1), "the release is stuck; run this again");
    for store in 0..3 {
        cluster.stop(store).await;
    }
    fixture::pack("strays", &cluster, 1..=3);
}
