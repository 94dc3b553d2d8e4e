//! Data directories written by release 0.1.0 open with all their contents.
//!
//! `fixtures/NAME.tar.gz` holds the directories of a three-store cluster. `fixtures/NAME.txt` is what the release itself
//! served after reopening them. `scripts/upgrade-check.sh --write-fixtures` creates both with [`write_fixtures`].
//!
//! The stores run in this process on a clock that continues from the time of the fixture, so TTLs and request ids do not
//! age. They listen on new ports: configured peer addresses override the stored ones.

use crate::support::cluster::Cluster;
use crate::support::wait::eventually;
use crate::{LONG_TIMEOUTS, TIMEOUT, client_of, mixed_cluster, switch};
use clap::Parser;
use futures::TryStreamExt;
use futures::future::join_all;
use rdb_client::proto::kv;
use rdb_client::{Client, ClientError, PutOptions, ReadOptions, ScanOptions, WriteOptions};
use rdb_server::clock::{PhysicalClock, SystemClock, Uptime};
use rdb_server::config::{self, ByteSize, Cli};
use rdb_server::server::{Store, StoreOptions};
use rdb_types::{Durability, Mode, Policies};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

/// The namespaces that hold data, with their initial modes.
const NAMESPACES: [(&str, Mode); 4] = [
    ("strong", Mode::Strong),
    ("eventual", Mode::Eventual),
    ("to-strong", Mode::Eventual),
    ("to-eventual", Mode::Strong),
];
const TTL: Duration = Duration::from_secs(3600);
const SHORT_DOWNTIME: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_cluster_reopens_with_all_its_data() {
    with_fixture("stopped", SHORT_DOWNTIME, async |clients| {
        check_contents("stopped", clients).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_cluster_recovers_and_replicates_pending_writes() {
    with_fixture("killed", SHORT_DOWNTIME, async |clients| {
        all_read(clients, "strong", "missed-by-3", Some("x")).await;
        all_read(clients, "eventual", "missed-by-3", Some("x")).await;
        all_read(clients, "eventual", "only-on-3", Some("x")).await;
        // The tombstone on store 3 is newer than the value on the other stores.
        all_read(clients, "eventual", "deleted-on-3", None).await;
        check_contents("killed", clients).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_ttls_expire() {
    with_fixture("stopped", 2 * TTL, async |clients| {
        for (namespace, _) in NAMESPACES {
            all_read(clients, namespace, "expiring", None).await;
            all_read(clients, namespace, "plain", Some("x")).await;
        }
    })
    .await;
}

/// Compares each store with the release's listing, then uses the stored request ids, conflict and mode state.
async fn check_contents(name: &str, clients: &[Client]) {
    let expected = fs::read_to_string(fixture(name, "txt")).unwrap();
    assert_eq!(converged_listing(clients).await, expected);

    let client = &clients[0];
    for (namespace, _) in NAMESPACES {
        let retry = client.put(namespace, "retried", "first", with_id(namespace));
        let version = retry.await.unwrap().version;
        let current = client
            .get(namespace, "retried", ReadOptions::default())
            .await
            .unwrap();
        assert_eq!(current.value, "second", "{namespace} applied a retry");
        assert!(version < current.version);
    }

    let restored = client
        .restore_conflicts("eventual", "contested", true)
        .await
        .unwrap();
    assert_eq!(restored.restored, 1);
    all_read(clients, "eventual", "contested", Some("loser")).await;

    switch(client, "to-strong", kv::Mode::Eventual).await;
    switch(client, "to-eventual", kv::Mode::Strong).await;
    for (namespace, _) in NAMESPACES {
        put(&clients[2], namespace, "plain", "new").await;
        all_read(clients, namespace, "plain", Some("new")).await;
        all_read(clients, namespace, "deleted", None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "overwrites the fixtures; needs the released binaries"]
async fn write_fixtures() {
    let args = ["--reserve", "0", "--snapshot-after", "100"];
    let mut cluster = mixed_cluster(&[0, 1, 2], &args).await;
    let clients = [0, 1, 2].map(|store| client_of(cluster.addr(store)));
    let [first, _, third] = &clients;
    populate(first).await;
    converged_listing(&clients).await;

    cluster.kill(2);
    put(first, "eventual", "contested", "loser").await;
    cluster.kill_all(&[0, 1]);
    cluster.launch(2);
    put(third, "eventual", "contested", "winner").await;
    cluster.launch(0);
    cluster.launch(1);
    cluster.wait_all_ready().await;
    all_read(&clients, "eventual", "contested", Some("winner")).await;
    for store in 0..3 {
        assert!(cluster.stop(store).await.success());
    }
    archive("stopped", &mut cluster, &clients).await;

    cluster.kill(2);
    put(first, "eventual", "deleted-on-3", "x").await;
    put(first, "eventual", "missed-by-3", "x").await;
    put(first, "strong", "missed-by-3", "x").await;
    cluster.kill_all(&[0, 1]);
    cluster.launch(2);
    put(third, "eventual", "only-on-3", "x").await;
    third
        .delete("eventual", "deleted-on-3", WriteOptions::default())
        .await
        .unwrap();
    cluster.kill(2);
    archive("killed", &mut cluster, &clients).await;
}

async fn populate(client: &Client) {
    let policies = Policies {
        durability: Durability::Relaxed,
        max_lag_ms: 7000,
        ttl_ms: 86_400_000,
        conflict_log_bytes: 1 << 20,
    };
    client
        .create_namespace("policies", Some(Mode::Eventual), Some(policies))
        .await
        .unwrap();
    put(client, "dropped", "plain", "x").await;
    client.delete_namespace("dropped").await.unwrap();
    // Enough entries for a Raft snapshot.
    for _ in 0..250 {
        put(client, "default", "overwritten", "x").await;
    }
    for (namespace, mode) in NAMESPACES {
        client
            .create_namespace(namespace, Some(mode), None)
            .await
            .unwrap();
        for (key, value) in [
            ("plain", "x"),
            ("empty", ""),
            ("\0é", "\0é"),
            ("deleted", "x"),
        ] {
            put(client, namespace, key, value).await;
        }
        client
            .delete(namespace, "deleted", WriteOptions::default())
            .await
            .unwrap();
        let expiring = PutOptions {
            ttl: Some(TTL),
            ..PutOptions::default()
        };
        client
            .put(namespace, "expiring", "x", expiring)
            .await
            .unwrap();
    }
    switch(client, "to-strong", kv::Mode::Strong).await;
    switch(client, "to-eventual", kv::Mode::Eventual).await;
    for (namespace, _) in NAMESPACES {
        client
            .put(namespace, "retried", "first", with_id(namespace))
            .await
            .unwrap();
        put(client, namespace, "retried", "second").await;
    }
}

/// Archives the directories of a cluster that is down, then restarts it and records what it serves.
async fn archive(name: &str, cluster: &mut Cluster, clients: &[Client]) {
    let now = SystemClock::new().unix_ms();
    fs::write(cluster.dir().join("unix-ms"), now.to_string()).unwrap();
    // RocksDB's LOG files are diagnostics.
    let args = "--create --numeric-owner --exclude=LOG* unix-ms store-1 store-2 store-3";
    tar(name, cluster.dir(), args);
    (0..3).for_each(|store| cluster.launch(store));
    cluster.wait_all_ready().await;
    fs::write(fixture(name, "txt"), converged_listing(clients).await).unwrap();
}

/// Starts the stores of a fixture `downtime` after it was written and calls `test` with a client for each.
async fn with_fixture(name: &str, downtime: Duration, test: impl AsyncFnOnce(&[Client])) {
    let dir = tempfile::tempdir().unwrap();
    tar(name, dir.path(), "--extract --touch --no-same-owner");
    let written = fs::read_to_string(dir.path().join("unix-ms")).unwrap();
    let clock = Arc::new(FixtureClock {
        start: Duration::from_millis(written.parse().unwrap()) + downtime,
        started: Instant::now(),
    });
    let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listeners = join_all([listen(), listen(), listen()]).await;
    let cli = Cli::parse_from(["rdb-server"].into_iter().chain(LONG_TIMEOUTS));
    let mut config = config::load(&cli, std::iter::empty(), |path| fs::read(path))
        .unwrap()
        .config;
    config.storage.reserve = ByteSize::from_bytes(0);
    let addrs = listeners
        .iter()
        .map(|grpc| grpc.local_addr().unwrap().to_string());
    config.cluster.peers = (1..).zip(addrs).collect();
    let mut stores = Vec::new();
    for (id, grpc) in (1..).zip(listeners) {
        config.store.id = id;
        config.store.addr = grpc.local_addr().unwrap();
        config.store.data_dir = dir.path().join(format!("store-{id}"));
        let mut options = StoreOptions::new(config.clone());
        options.clock = clock.clone();
        options.listeners = Some((grpc, listen().await));
        stores.push(Store::start(options).await.unwrap());
    }
    let clients: Vec<_> = stores.iter().map(|store| client_of(store.addr())).collect();
    test(&clients).await;
    join_all(stores.into_iter().map(Store::shutdown)).await;
}

struct FixtureClock {
    start: Duration,
    started: Instant,
}

impl PhysicalClock for FixtureClock {
    fn uptime(&self) -> Option<Uptime> {
        None
    }

    fn unix_ms(&self) -> u64 {
        (self.start + self.started.elapsed()).as_millis() as u64
    }

    fn wall_unix_ms(&self) -> u64 {
        self.unix_ms()
    }
}

/// Waits until all stores return the same [`listing`].
async fn converged_listing(clients: &[Client]) -> String {
    eventually(TIMEOUT, "the stores converge", async || {
        let all = futures::future::try_join_all(clients.iter().map(listing));
        let mut all = all.await.map_err(|error| error.to_string())?;
        all.dedup();
        match &all[..] {
            [same] => Ok(same.clone()),
            _ => Err(all.join("\n")),
        }
    })
    .await
}

/// Every namespace, local record and conflict that a store serves. Names each field, because messages may gain fields.
async fn listing(client: &Client) -> Result<String, ClientError> {
    let mut text = String::new();
    for namespace in client.list_namespaces().await? {
        let (id, name, mode) = (namespace.id, &namespace.name, namespace.mode());
        let epoch = client.get_mode(name).await?.epoch;
        let policies = namespace.policies.unwrap();
        text += &format!(
            "{name} id={id} {mode:?} epoch={epoch} {} max_lag={} ttl={} conflict_log={}\n",
            policies.durability, policies.max_lag_ms, policies.ttl_ms, policies.conflict_log_bytes
        );
        let local = ScanOptions {
            read: ReadOptions::stale(),
            ..ScanOptions::default()
        };
        let mut records = client.scan(name, local);
        while let Some(kv) = records.try_next().await? {
            text += &format!(
                "  {:?} {:?} version={} revision={} created={} expires={}\n",
                kv.key, kv.value, kv.version, kv.revision, kv.create_revision, kv.expires_at_ms
            );
        }
        let mut conflicts = client.list_conflicts(name, "", 0).await?;
        while let Some(lost) = conflicts.next().await? {
            text += &format!(
                "  conflict {} {:?} {:?} version={} winner={}\n",
                lost.id, lost.key, lost.value, lost.version, lost.winner_version
            );
        }
    }
    Ok(text)
}

/// Waits until every store has `value` in its own replica.
async fn all_read(clients: &[Client], namespace: &str, key: &'static str, value: Option<&str>) {
    for client in clients {
        let what = format!("{namespace}/{key} is {value:?}");
        eventually(TIMEOUT, &what, async || {
            match client.get(namespace, key, ReadOptions::stale()).await {
                Ok(got) if got.found.then_some(&got.value[..]) == value.map(str::as_bytes) => {
                    Ok(())
                }
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}

/// Writes with a request id that has no timestamp: the client's clock differs from the fixture's.
async fn put(client: &Client, namespace: &str, key: &'static str, value: &'static str) {
    let options = PutOptions {
        request_id_is_new: true,
        ..with_id(&uuid::Uuid::new_v4().to_string())
    };
    client.put(namespace, key, value, options).await.unwrap();
}

fn with_id(id: &str) -> PutOptions {
    PutOptions {
        request_id: Some(id.to_owned().into()),
        ..PutOptions::default()
    }
}

fn fixture(name: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("tests/test_compat/fixtures/{name}.{extension}"))
}

fn tar(name: &str, dir: &Path, args: &str) {
    let mut tar = Command::new("tar");
    tar.current_dir(dir).arg("-zf").arg(fixture(name, "tar.gz"));
    assert!(tar.args(args.split(' ')).status().unwrap().success());
}
