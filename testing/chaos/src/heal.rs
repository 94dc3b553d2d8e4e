//! Measures convergence after a long partition during which both sides accepted eventual writes.
//!
//! Store 1 is isolated, store 2 accepts the other side's writes, and store 3 accepts none. After
//! healing, all digests must match and a full scan of store 3 must return the acknowledged data.

use crate::testbed::{STORES, Testbed, TestbedOptions};
use bytes::Bytes;
use futures::StreamExt;
use rdb_testkit::Error;
use rdb_testkit::cluster::DATA;
use rdb_testkit::security;
use rdb_testkit::wait::eventually;

use rdb_client::{Client, ClientOptions, NamespaceOptions, PutOptions, ReadOptions, ScanOptions};
use rdb_proto::raft::ReplicaStatus;
use rdb_types::Mode;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const NAMESPACE: &str = "healed";
/// Concurrent callers on each side.
const CALLERS: usize = 256;
/// One key in this many is written on both sides. The others are written on one.
const SHARED: u64 = 10;
/// The timeout of a write or of a page of the final scan. It allows for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between progress reports while writing.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The polling interval for lag. A report is printed when the time since healing has grown by a factor of
/// `REPORT_BACKOFF`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REPORT_BACKOFF: f64 = 1.05;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct HealOptions {
    /// Records that each side writes.
    pub records: u64,
    /// The size of each value.
    pub value_bytes: usize,
    /// The time limit for convergence after healing.
    pub within: Duration,
    /// The resident memory limit of each store, if any.
    pub resident_mib: Option<u64>,
    /// The testbed to run on.
    pub cluster: TestbedOptions,
}

/// The results of a successful run.
#[derive(Clone, Debug)]
pub struct Healed {
    /// The time from healing until all replicas were equal.
    pub equal_after: Duration,
    /// Each store's peak resident memory from the first write on, in MiB.
    pub resident_mib: [u64; STORES],
    /// The number of keys in the namespace.
    pub keys: u64,
    /// Losing writes to shared keys: the number in the conflict log, and the number evicted by its size limit.
    pub conflicts: (u64, u64),
}

/// Writes on both sides of a partition, heals it, and checks convergence. `progress` receives each line of the report.
///
/// # Errors
/// A check failed or the harness could not run. The path is the directory with the kept logs and data.
pub async fn heal(
    options: &HealOptions,
    progress: &dyn Fn(String),
) -> Result<Healed, (Error, Option<PathBuf>)> {
    let started = Testbed::start(&options.cluster).await;
    let mut cluster = started.map_err(|error| (error, None))?;
    progress(format!("three stores; {}", cluster.description));
    let healed = on_cluster(options, &cluster, progress).await;
    healed.map_err(|error| {
        cluster.keep(&error.to_string());
        (error, Some(cluster.dir().to_owned()))
    })
}

async fn on_cluster(
    options: &HealOptions,
    cluster: &Testbed,
    progress: &dyn Fn(String),
) -> Result<Healed, Error> {
    let clients = clients(cluster)?;
    serve(&clients).await?;
    let mut memory = Memory::default();

    cluster.isolate(0)?;
    progress(format!(
        "store 1 is isolated from the others; {} records of {} B are written at store 1, and as many at store 2",
        options.records, options.value_bytes
    ));
    let sides = write(options, cluster, &clients, &mut memory, progress).await?;

    // The target version vector: everything that any store accepted during the partition.
    let all = eventually(TIMEOUT, "every store reports its version vector", async || {
        let mut all = Vector::default();
        for replica in replicas(cluster).await.into_iter() {
            all.join(&replica?);
        }
        Ok(all)
    })
    .await?;
    cluster.heal()?;
    let healed = Instant::now();
    progress("healed; writes missing at each store, and its resident memory:".to_owned());
    let mut last_report = 0.0;
    let replica = loop {
        let replicas = replicas(cluster).await;
        memory.look(cluster);
        let (same, since) = (same(&replicas, &all), healed.elapsed().as_secs_f64());
        if same.is_ok() || since >= last_report * REPORT_BACKOFF {
            last_report = since;
            progress(format!("{since:>7.2} s  {}  {}", lags(&replicas, &all), memory.now()));
        }
        match same {
            Ok(replica) => break replica,
            Err(why) if healed.elapsed() > options.within => {
                return Err(Error::Broken(format!(
                    "the replicas are not equal {:?} after the heal: {why}",
                    options.within
                )));
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    };
    let equal_after = healed.elapsed();
    progress(format!(
        "equal after {:.2} s: vectors, digests and {} keys; scanning store 3",
        equal_after.as_secs_f64(),
        replica.keys
    ));
    let read = read(&clients[2], options, &sides).await?;
    memory.look(cluster);
    if read != replica.keys {
        return Err(Error::Broken(format!(
            "store 3 counts {} keys, and {read} can be read",
            replica.keys
        )));
    }
    let over = |limit| memory.peak.iter().find(|peak| **peak > limit);
    if let Some(peak) = options.resident_mib.and_then(over) {
        return Err(Error::Broken(format!("a store held {peak} MiB of memory")));
    }
    Ok(Healed {
        equal_after,
        resident_mib: memory.peak,
        keys: read,
        conflicts: (replica.conflicts, replica.conflicts_dropped),
    })
}

/// One client pinned to each store.
fn clients(cluster: &Testbed) -> Result<Vec<Client>, Error> {
    let endpoints = cluster.endpoints().into_iter();
    endpoints
        .map(|endpoint| {
            let options =
                ClientOptions::new([endpoint]).with_request_timeout(TIMEOUT).with_discover(false);
            security::client(options).map_err(|error| Error::because("no client", error))
        })
        .collect()
}

/// Creates the namespace and waits until every store serves it.
async fn serve(clients: &[Client]) -> Result<(), Error> {
    let harness = |error| Error::because("no eventual namespace", error);
    clients[0]
        .create_namespace(NAMESPACE, NamespaceOptions::new(Mode::Eventual))
        .await
        .map_err(harness)?;
    for client in clients {
        let put = client.put(NAMESPACE, "ready", "yes", PutOptions::default());
        put.await.map_err(harness)?;
    }
    Ok(())
}

/// The writes of one side of the partition.
#[derive(Default)]
struct Side {
    next: AtomicU64,
    acknowledged: AtomicU64,
    /// The version of each write to a shared key, by record number.
    versions: parking_lot::Mutex<BTreeMap<u64, u64>>,
}

/// The key and value of a side's record.
fn record(side: usize, number: u64, value_bytes: usize) -> (String, Bytes) {
    let key = if number.is_multiple_of(SHARED) {
        format!("both/{number:010}")
    } else {
        format!("side-{}/{number:010}", side + 1)
    };
    let mut value = format!("side {} {number:010} ", side + 1).into_bytes();
    value.resize(value_bytes.max(value.len()), b'.');
    (key, value.into())
}

/// Writes all records on both sides.
async fn write(
    options: &HealOptions,
    cluster: &Testbed,
    clients: &[Client],
    memory: &mut Memory,
    progress: &dyn Fn(String),
) -> Result<[Arc<Side>; 2], Error> {
    let sides: [Arc<Side>; 2] = Default::default();
    let (records, value_bytes) = (options.records, options.value_bytes);
    let mut callers = JoinSet::new();
    for caller in 0..2 * CALLERS {
        let (at, client) = (caller % 2, clients[caller % 2].clone());
        let side = sides[at].clone();
        callers.spawn(async move {
            loop {
                let number = side.next.fetch_add(1, Ordering::Relaxed);
                if number >= records {
                    return Ok(());
                }
                let (key, value) = record(at, number, value_bytes);
                let put = client.put(NAMESPACE, key, value, PutOptions::default());
                let answer = put.await?;
                if number.is_multiple_of(SHARED) {
                    side.versions.lock().insert(number, answer.version);
                }
                side.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let (began, mut last_report) = (Instant::now(), Instant::now());
    loop {
        match tokio::time::timeout(POLL_INTERVAL, callers.join_next()).await {
            Ok(None) => break,
            Ok(Some(ended)) => {
                let ended: Result<(), rdb_client::ClientError> =
                    ended.map_err(|error| Error::because("a caller panicked", error))?;
                ended.map_err(|error| {
                    Error::Broken(format!(
                        "a write at a side of the partition was rejected: {error}"
                    ))
                })?;
            }
            Err(_) => {}
        }
        memory.look(cluster);
        if last_report.elapsed() >= REPORT_INTERVAL {
            last_report = Instant::now();
            let [one, two] = [0, 1].map(|side| sides[side].acknowledged.load(Ordering::Relaxed));
            progress(format!(
                "{:>7.2} s  written {one:>9} | {two:>9}  {}",
                began.elapsed().as_secs_f64(),
                memory.now()
            ));
        }
    }
    let took = began.elapsed().as_secs_f64();
    progress(format!(
        "written in {took:.1} s, {:.0} records/s",
        2.0 * records as f64 / took.max(0.001)
    ));
    Ok(sides)
}

/// Fetches a store's status of its own replica.
async fn replica(cluster: &Testbed, store: usize) -> Result<ReplicaStatus, String> {
    let status = cluster.client_of(store).replication_status(NAMESPACE).await;
    let regions = status.map_err(|error| error.to_string())?;
    let regions = regions.into_iter().filter(|it| it.region_id == DATA);
    regions
        .flat_map(|region| region.replicas)
        .find(|it| it.store_id == store as u32 + 1 && it.reachable)
        .ok_or_else(|| format!("store {} does not report its replica", store + 1))
}

async fn replicas(cluster: &Testbed) -> Vec<Result<ReplicaStatus, String>> {
    futures::future::join_all((0..STORES).map(|store| replica(cluster, store))).await
}

/// A version vector: the last sequence number of each origin.
#[derive(Default)]
struct Vector(BTreeMap<u32, u64>);

impl Vector {
    fn join(&mut self, replica: &ReplicaStatus) {
        for (origin, last) in &replica.vector {
            let known = self.0.entry(*origin).or_default();
            *known = (*known).max(*last);
        }
    }

    /// The number of writes that a replica lacks.
    fn missing(&self, replica: &ReplicaStatus) -> u64 {
        let of = |(origin, last): (&u32, &u64)| {
            last.saturating_sub(replica.vector.get(origin).copied().unwrap_or(0))
        };
        self.0.iter().map(of).sum()
    }
}

fn lags(replicas: &[Result<ReplicaStatus, String>], all: &Vector) -> String {
    let lags = replicas.iter().map(|replica| match replica {
        Ok(replica) => format!("{:>9}", all.missing(replica)),
        Err(_) => format!("{:>9}", "?"),
    });
    lags.collect::<Vec<_>>().join(" ")
}

/// Returns the first replica if all have caught up to `all` and are equal.
fn same(replicas: &[Result<ReplicaStatus, String>], all: &Vector) -> Result<ReplicaStatus, String> {
    let replicas: Vec<&ReplicaStatus> = replicas
        .iter()
        .map(|replica| replica.as_ref().map_err(Clone::clone))
        .collect::<Result<_, _>>()?;
    let first = *replicas.first().ok_or("there are no replicas")?;
    for (store, replica) in replicas.iter().enumerate() {
        let id = store + 1;
        if replica.partial || all.missing(replica) > 0 {
            return Err(format!("store {id} misses {}", all.missing(replica)));
        }
        if replica.vector != first.vector || replica.expired_through_ms != first.expired_through_ms
        {
            return Err(format!(
                "store {id} differs from store 1 in its version vector or expiry watermark"
            ));
        }
        if (&replica.digest, replica.keys) != (&first.digest, first.keys) {
            return Err(format!("the digests of stores 1 and {id} differ"));
        }
    }
    Ok(first.clone())
}

/// Scans a store and checks that every key has its acknowledged value. Returns the number of keys.
async fn read(
    client: &Client,
    options: &HealOptions,
    sides: &[Arc<Side>; 2],
) -> Result<u64, Error> {
    let scan = ScanOptions::default().with_read(ReadOptions::default().with_timeout(TIMEOUT));
    let mut entries = client.scan(NAMESPACE, scan);
    let versions: Vec<_> = sides.iter().map(|side| side.versions.lock().clone()).collect();
    // Expected key order: shared keys, "ready", side 1's keys, side 2's keys.
    let shared = (0..options.records).step_by(SHARED as usize);
    let shared = shared.map(|number| {
        let winner = usize::from(versions[1].get(&number) > versions[0].get(&number));
        record(winner, number, options.value_bytes)
    });
    let local = (0..2).flat_map(|side| {
        let local = (0..options.records).filter(|number| !number.is_multiple_of(SHARED));
        local.map(move |number| record(side, number, options.value_bytes))
    });
    let ready = std::iter::once(("ready".to_owned(), Bytes::from_static(b"yes")));
    let mut count = 0;
    for (key, value) in shared.chain(ready).chain(local) {
        let entry = match entries.next().await {
            Some(Ok(entry)) => entry,
            Some(Err(error)) => return Err(Error::because("cannot read store 3", error)),
            None => return Err(Error::Broken(format!("{key} is gone"))),
        };
        if entry.key != key.as_bytes() || entry.value != value {
            return Err(Error::Broken(format!(
                "instead of {key} = {:?} store 3 holds {:?} = {:?}",
                String::from_utf8_lossy(&value),
                String::from_utf8_lossy(&entry.key),
                String::from_utf8_lossy(&entry.value)
            )));
        }
        count += 1;
    }
    match entries.next().await {
        None => Ok(count),
        Some(Ok(entry)) => {
            Err(Error::Broken(format!("nobody wrote {:?}", String::from_utf8_lossy(&entry.key))))
        }
        Some(Err(error)) => Err(Error::because("cannot read store 3", error)),
    }
}

/// Resident memory of the stores, in MiB.
#[derive(Default)]
struct Memory {
    last: [u64; STORES],
    peak: [u64; STORES],
}

impl Memory {
    fn look(&mut self, cluster: &Testbed) {
        for store in 0..STORES {
            let bytes = cluster.node(store).resident_bytes();
            self.last[store] = bytes.unwrap_or(0) >> 20;
            self.peak[store] = self.peak[store].max(self.last[store]);
        }
    }

    fn now(&self) -> String {
        let [one, two, three] = self.last;
        format!("resident {one} {two} {three} MiB")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(vector: &[(u32, u64)], digest: &'static [u8]) -> Result<ReplicaStatus, String> {
        Ok(ReplicaStatus {
            vector: vector.iter().copied().collect(),
            digest: Bytes::from_static(digest),
            keys: 7,
            ..Default::default()
        })
    }

    fn all() -> Vector {
        Vector([(1, 5), (2, 8)].into())
    }

    #[test]
    fn replicas_match_only_when_caught_up_and_equal() {
        let whole = || replica(&[(1, 5), (2, 8)], b"d");
        assert_eq!(same(&[whole(), whole(), whole()], &all()).unwrap().keys, 7);
        for other in [
            replica(&[(1, 5)], b"d"),
            replica(&[(1, 5), (2, 7)], b"d"),
            replica(&[(1, 5), (2, 8)], b"e"),
            replica(&[(1, 6), (2, 8)], b"d"),
            Err("it does not answer".to_owned()),
        ] {
            same(&[whole(), whole(), other], &all()).unwrap_err();
        }
        let behind = replica(&[(1, 4), (2, 8)], b"d");
        same(&[behind.clone(), behind.clone(), behind], &all()).unwrap_err();
    }

    #[test]
    fn the_lag_counts_the_writes_of_every_store() {
        assert_eq!(all().missing(&replica(&[(1, 2), (3, 9)], b"").unwrap()), 11);
        assert_eq!(all().missing(&replica(&[(1, 6), (2, 8)], b"").unwrap()), 0);
    }

    #[test]
    fn shared_keys_get_a_different_value_on_each_side() {
        let (one, two) = (record(0, 20, 30), record(1, 20, 30));
        assert_eq!((&one.0, one.1.len()), (&two.0, 30));
        assert_ne!(one.1, two.1);
        assert_ne!(record(0, 21, 30).0, record(1, 21, 30).0);
    }
}
