//! Measures a cluster with placement: the work of each store as stores are added, idle replicas, splits and moves.
//!
//! A machine with few cores cannot show throughput growing, so [`work`] runs at a fixed rate and reports its cost.

mod idle;
mod moves;
mod shards;
mod slots;
mod work;

use crate::flaredb::Server;
use crate::host;
use bytes::Bytes;
use rdb_client::{Client, ClientError, ClientOptions, NamespaceOptions};
use rdb_load::{Caller, Generator, Namespace};
use rdb_proto::placement::{EnablePlacementRequest, ListRegionsRequest, RegionInfo, RegionState};
use rdb_proto::raft::RegionReport;
use rdb_testkit::cluster::{Cluster, META};
use rdb_testkit::wait::ensure;
use rdb_testkit::{Error, security};
use rdb_types::Mode;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const REPLICAS: u32 = 3;
const ZONES: usize = 3;
const VALUE_BYTES: usize = 256;
const CALLERS: usize = 128;
/// The limit of every wait for the cluster.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The interval between status requests, which cost the stores CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Sections to run
    #[arg(
        long,
        value_enum,
        value_name = "SECTION,...",
        value_delimiter = ',',
        default_value = "work,idle,pauses,join,key-splits,switch,load,slots"
    )]
    only: Vec<Section>,
    /// Cluster sizes of the work and slots sections
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "3,6,9", value_parser = clap::value_parser!(u16).range(3..=50))]
    stores: Vec<u16>,
    /// Regions of the work and join sections. The work section also runs with one
    #[arg(long, value_name = "N", default_value_t = 18, value_parser = clap::value_parser!(u16).range(1..=18))]
    regions: u16,
    /// Numbers of shards in the slots section
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "4,16,64", value_parser = clap::value_parser!(u32).range(2..=256))]
    slot_shards: Vec<u32>,
    /// Puts per second in the work and slots sections
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Keys of 256 bytes, in all regions together
    #[arg(long, value_name = "N", default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Seconds of each measurement
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Repetitions of each work run, failover, split and move
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Idle replicas on each store
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u16).range(1..=1000))]
    idle_replicas: u16,
    /// Seconds without a move after which a join is complete
    #[arg(long, value_name = "N", default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..=3600))]
    quiet_seconds: u32,
    #[command(flatten)]
    server: Server,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Section {
    /// CPU, disk and network per put, and stored bytes
    Work,
    /// The cost of idle replicas, and their failover
    Idle,
    /// The write pause of a split and of a move
    Pauses,
    /// The data moved when a store joins
    Join,
    /// The write pause of a split by key
    KeySplits,
    /// A mode switch of a namespace with --idle-replicas regions
    Switch,
    /// Loads --keys small keys into one sharded namespace on six stores, and reads them back
    Load,
    /// CPU per SET of Redis Cluster clients, and the share that is forwarded, in a namespace that is sharded by slot
    Slots,
}

impl Args {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// A cluster does not start or settle, or a write fails.
pub async fn measure(args: &Args) -> Result<(), Error> {
    for section in &args.only {
        match section {
            Section::Work => work::measure(args).await?,
            Section::Idle => idle::measure(args).await?,
            Section::Pauses => moves::measure_pauses(args).await?,
            Section::Join => moves::measure_join(args).await?,
            Section::KeySplits => shards::measure_splits(args).await?,
            Section::Switch => shards::measure_switch(args).await?,
            Section::Load => shards::measure_load(args).await?,
            Section::Slots => slots::measure(args).await?,
        }
    }
    println!("Machine: {}.", host::describe());
    Ok(())
}

/// A cluster in three zones, with placement enabled.
struct Stores {
    cluster: Cluster,
    client: Client,
}

/// The zone of a store, by its index.
fn zone(store: usize) -> String {
    format!("zone-{}", store % ZONES)
}

impl Stores {
    /// Starts the cluster. New namespaces go into the first data region, unless they state a number of replicas.
    async fn start(server: &Server, count: usize) -> Result<Stores, Error> {
        Stores::launch(Cluster::prepare(&server.program()?, count, &server.args())?).await
    }

    async fn launch(mut cluster: Cluster) -> Result<Stores, Error> {
        cluster.timeout = TIMEOUT;
        for (store, node) in cluster.nodes.iter_mut().enumerate() {
            node.set_flag("--zone", &zone(store));
        }
        cluster.start_all().await?;
        let client = security::client(ClientOptions::new(cluster.endpoints()))?;
        let stores = Stores { cluster, client };
        let request = EnablePlacementRequest { dry_run: false, default_replicas: Some(0) };
        poll("placement is enabled", async || {
            stores.client.enable_placement(request).await.map_err(|error| error.to_string())
        })
        .await?;
        Ok(stores)
    }

    /// Creates namespaces that each have a region, and writes the generator's keys across them.
    async fn fill(&self, regions: u16, generator: &Arc<Generator>) -> Result<Spread, Error> {
        let mut namespaces = Vec::new();
        for number in 0..regions {
            let name = format!("region-{number}");
            self.client
                .create_namespace(
                    &name,
                    NamespaceOptions::new(Mode::Strong).with_replicas(REPLICAS),
                )
                .await?;
            namespaces.push(self.namespace(&name));
        }
        self.wait_settled().await?;
        let spread = Spread(namespaces.into());
        generator.preload(vec![spread.clone(); CALLERS]).await?;
        Ok(spread)
    }

    fn namespace(&self, name: &str) -> Namespace {
        Namespace { client: self.client.clone(), name: name.into(), is_eventual: false }
    }

    fn pids(&self) -> Vec<u32> {
        self.cluster.nodes.iter().filter_map(|node| node.pid()).collect()
    }

    async fn regions(&self) -> Result<Vec<RegionInfo>, String> {
        let listed = self.client.list_regions(ListRegionsRequest::default()).await;
        Ok(listed.map_err(|error| error.to_string())?.regions)
    }

    /// Waits until no region is moving, splitting or short of replicas, and returns them.
    async fn wait_settled(&self) -> Result<Vec<RegionInfo>, Error> {
        poll("the regions settle", async || {
            let regions = self.regions().await?;
            match regions.iter().find(|region| !is_settled(region)) {
                Some(region) => Err(format!("{region:?}")),
                None => Ok(regions),
            }
        })
        .await
    }

    /// Waits until all data replicas sleep, and returns each store's reports on them.
    async fn wait_asleep(&self) -> Result<Vec<Vec<RegionReport>>, Error> {
        poll("the data regions fall asleep", async || {
            let status = self.client.cluster_status().await.map_err(|error| error.to_string())?;
            let mut reports = Vec::new();
            for store in status.stores {
                let mut regions = store.status.ok_or("a store is silent")?.regions;
                regions.retain(|report| report.region_id != META);
                let awake = regions.iter().filter(|report| !report.is_asleep).count();
                ensure(awake == 0, format!("a store has {awake} replicas that are awake"))?;
                reports.push(regions);
            }
            Ok(reports)
        })
        .await
    }
}

fn is_settled(region: &RegionInfo) -> bool {
    region.state() == RegionState::Ok && region.pending.is_empty()
}

async fn poll<T>(what: &str, probe: impl AsyncFn() -> Result<T, String>) -> Result<T, Error> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match probe().await {
            Ok(found) => return Ok(found),
            Err(why) if Instant::now() >= deadline => {
                return Err(Error::because(format!("timed out waiting until {what}"), why));
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Keeps each key in one of several namespaces.
#[derive(Clone)]
struct Spread(Arc<[Namespace]>);

impl Spread {
    fn of(&self, key: &[u8]) -> &Namespace {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
        &self.0[hash as usize % self.0.len()]
    }
}

impl Caller for Spread {
    type Error = ClientError;

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), ClientError> {
        self.of(&key).put(key, value).await
    }

    async fn get(&self, key: Bytes) -> Result<bool, ClientError> {
        self.of(&key).get(key).await
    }

    async fn scan(&self, start: Bytes, end: Bytes) -> Result<bool, ClientError> {
        self.of(&start).scan(start, end).await
    }
}

fn mib(bytes: f64) -> f64 {
    bytes / f64::from(1 << 20)
}
