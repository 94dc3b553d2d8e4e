//! Writes, starts and inspects the data directories of a release.
//!
//! `fixtures/NAME.tar.gz` holds the directories of a cluster. `fixtures/NAME.txt` is what the release itself served
//! after reopening them. `scripts/upgrade-check.sh --write-fixtures VERSION` creates both.
//!
//! The stores run in this process on a clock that continues from the time of the fixture, so TTLs and request ids do not
//! age. They listen on new ports: configured peer addresses override the stored ones.

use crate::compat::{LONG_TIMEOUTS, TIMEOUT};
use clap::Parser;
use futures::future::join_all;
use rdb_client::{Client, ClientError, PutOptions, ReadOptions, ScanOptions};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::wait::eventually;
use rdb_server::clock::{PhysicalClock, SystemClock, Uptime};
use rdb_server::config::{self, ByteSize, Cli, Config};
use rdb_server::server::{StartError, Store, StoreOptions};
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::net::TcpListener;

pub(crate) const SHORT_DOWNTIME: Duration = Duration::from_secs(10);

/// An unpacked fixture.
pub(crate) struct Fixture {
    pub(crate) dir: TempDir,
    clock: Arc<FixtureClock>,
}

impl Fixture {
    /// Unpacks a fixture, with a clock that starts `downtime` after it was written.
    pub(crate) fn unpack(name: &str, downtime: Duration) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        tar(name, dir.path(), "--extract --touch --no-same-owner");
        let written = fs::read_to_string(dir.path().join("unix-ms")).unwrap();
        let clock = Arc::new(FixtureClock {
            start: Duration::from_millis(written.parse().unwrap()) + downtime,
            started: Instant::now(),
        });
        Fixture { dir, clock }
    }

    /// Starts the stores `ids`. `configure` may change the configuration of each.
    pub(crate) async fn start(
        &self,
        ids: &[u16],
        configure: impl Fn(&mut Config),
    ) -> Result<Vec<Store>, StartError> {
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listeners = join_all(ids.iter().map(|_| listen())).await;
        let cli = Cli::parse_from(["rdb-server"].into_iter().chain(LONG_TIMEOUTS));
        let mut config =
            config::load(&cli, std::iter::empty(), |path| fs::read(path)).unwrap().config;
        config.storage.reserve = ByteSize::from_bytes(0);
        let addrs = listeners.iter().map(|grpc| grpc.local_addr().unwrap().to_string());
        config.cluster.peers = ids.iter().copied().zip(addrs).collect();
        let mut stores = Vec::new();
        for (id, grpc) in ids.iter().zip(listeners) {
            config.store.id = *id;
            config.store.addr = grpc.local_addr().unwrap();
            config.store.data_dir = self.dir.path().join(format!("store-{id}"));
            configure(&mut config);
            let mut options = StoreOptions::new(config.clone());
            options.clock = self.clock.clone();
            options.listeners = Some((grpc, listen().await));
            stores.push(Store::start(options));
        }
        // Each waits for the others.
        futures::future::try_join_all(stores).await
    }
}

/// Archives the directories of the stores `ids`, which are down.
pub(crate) fn pack(name: &str, cluster: &Cluster, ids: RangeInclusive<u16>) {
    pack_paths(name, cluster, &Vec::from_iter(ids.map(|id| format!("store-{id}"))).join(" "));
}

/// Archives paths in the cluster's directory, which are separated by spaces.
pub(crate) fn pack_paths(name: &str, cluster: &Cluster, paths: &str) {
    let now = SystemClock::new().unix_ms();
    fs::write(cluster.dir().join("unix-ms"), now.to_string()).unwrap();
    // RocksDB's LOG files are diagnostics.
    let args = format!("--create --dereference --numeric-owner --exclude=LOG* unix-ms {paths}");
    tar(name, cluster.dir(), &args);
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
pub(crate) async fn converged_listing(clients: &[Client]) -> String {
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
    let namespaces = client.list_namespaces().await?.into_iter();
    for namespace in namespaces.filter(|namespace| !namespace.restoring) {
        let (id, name, mode) = (namespace.id, &namespace.name, namespace.mode());
        let epoch = client.get_mode(name).await?.epoch;
        let policies = namespace.policies.unwrap();
        text += &format!(
            "{name} id={id} {mode:?} epoch={epoch} {} max_lag={} ttl={} conflict_log={}\n",
            policies.durability, policies.max_lag_ms, policies.ttl_ms, policies.conflict_log_bytes
        );
        let local = ScanOptions::default().with_read(ReadOptions::stale());
        let (mut pages, mut records) = (client.scanner(name, local).with_collections(), Vec::new());
        while let Some(page) = pages.next().await {
            records.extend(page?.entries);
        }
        for kv in records {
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
pub(crate) async fn all_read(
    clients: &[Client],
    namespace: &str,
    key: &'static str,
    value: Option<&str>,
) {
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
pub(crate) async fn put(client: &Client, namespace: &str, key: &'static str, value: &'static str) {
    let options = with_id(&uuid::Uuid::new_v4().to_string()).with_request_id_is_new(true);
    client.put(namespace, key, value, options).await.unwrap();
}

pub(crate) fn with_id(id: &str) -> PutOptions {
    PutOptions::default().with_request_id(Some(id.to_owned().into()))
}

pub(crate) fn path(name: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/compat/fixtures/{name}.{extension}"))
}

fn tar(name: &str, dir: &Path, args: &str) {
    let mut tar = Command::new("tar");
    tar.current_dir(dir).arg("-zf").arg(path(name, "tar.gz"));
    assert!(tar.args(args.split(' ')).status().unwrap().success());
}
