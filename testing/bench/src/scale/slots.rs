//! The cost of a `SET` from Redis Cluster clients in a namespace that is sharded by slot, by the numbers of stores and shards.
//!
//! A write counts as forwarded if the store that acknowledged it did not lead its shard both before and after the measurement.

use super::{Args, CALLERS, REPLICAS, Stores, VALUE_BYTES, poll};
use crate::host;
use crate::redis_failover::ask;
use bytes::Bytes;
use rdb_client::NamespaceOptions;
use rdb_load::{Caller, Generator, Load, Workload};
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use rdb_types::Sharding;
use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, RedisError};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::time::sleep;

const NAME: &str = "app";
/// The callers share this many clients, each with one connection to each store.
const CLIENTS: usize = 16;
/// Longer than the balancer's pause between two moves of leadership.
const QUIET: Duration = Duration::from_secs(6);

/// What the clients know and have done. Stores and shards are numbered from 0.
struct Routes {
    sharding: Sharding,
    ports: Vec<Port>,
    owners: Vec<AtomicUsize>,
    /// The acknowledged writes, by shard and store.
    writes: Vec<Vec<AtomicU64>>,
}

/// Learns the owners from `MOVED`.
#[derive(Clone)]
struct ClusterClient {
    routes: Arc<Routes>,
    connections: Vec<MultiplexedConnection>,
}

impl ClusterClient {
    async fn connect(routes: &Arc<Routes>) -> Result<ClusterClient, RedisError> {
        let mut connections = Vec::new();
        let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
        for port in &routes.ports {
            let client = redis::Client::open(format!("redis://{}", port.addr()))?;
            connections.push(client.get_multiplexed_async_connection_with_config(&config).await?);
        }
        Ok(ClusterClient { routes: routes.clone(), connections })
    }

    async fn run<T: FromRedisValue>(
        &self,
        key: &[u8],
        command: &redis::Cmd,
    ) -> Result<T, RedisError> {
        let Routes { sharding, ports, owners, writes } = &*self.routes;
        let shard = sharding.shard_number(key) as usize;
        loop {
            let store = owners[shard].load(Relaxed);
            let error = match command.query_async(&mut self.connections[store].clone()).await {
                Ok(reply) => {
                    writes[shard][store].fetch_add(1, Relaxed);
                    return Ok(reply);
                }
                Err(error) => error,
            };
            let owner = error
                .redirect_node()
                .and_then(|(addr, _)| ports.iter().position(|it| it.addr().to_string() == addr));
            owners[shard].store(owner.ok_or(error)?, Relaxed);
        }
    }
}

impl Caller for ClusterClient {
    type Error = String;

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), String> {
        self.run(&key, redis::cmd("SET").arg(&key[..]).arg(&value[..]))
            .await
            .map_err(|it| it.to_string())
    }

    async fn get(&self, key: Bytes) -> Result<bool, String> {
        self.run(&key, redis::cmd("EXISTS").arg(&key[..])).await.map_err(|it| it.to_string())
    }

    async fn scan(&self, _: Bytes, _: Bytes) -> Result<bool, String> {
        Err("a Cluster client has no ordered scan".to_owned())
    }
}

/// The store that leads each shard.
async fn leaders(stores: &Stores) -> Result<Vec<usize>, Error> {
    let regions = stores.wait_settled().await?.into_iter();
    let mut shards = Vec::from_iter(regions.filter_map(|it| Some((it.shard?.number, it.leader))));
    shards.sort_unstable();
    Ok(shards.into_iter().map(|(_, leader)| (leader as usize).wrapping_sub(1)).collect())
}

async fn start(args: &Args, count: u16, slot_shards: u32) -> Result<(Stores, Arc<Routes>), Error> {
    let mut cluster = Cluster::prepare(&args.server.program()?, count.into(), &args.server.args())?;
    let ports: Vec<Port> = (0..count).map(|_| Port::take()).collect::<Result<_, _>>()?;
    for (node, port) in cluster.nodes.iter_mut().zip(&ports) {
        node.set_flag("--resp-cluster-addr", &port.addr().to_string());
        node.set_flag("--resp-db", &format!("0={NAME}"));
    }
    let stores = Stores::launch(cluster).await?;
    let sharding = (slot_shards > 0).then(|| Sharding::of(slot_shards));
    let options = NamespaceOptions::default().with_replicas(REPLICAS).with_sharding(sharding);
    stores.client.create_namespace(NAME, options).await?;
    poll("the leaders and their owners stay", async || {
        let map = async || ask::<String>(ports[0].addr(), "CLUSTER NODES").await;
        let before = map().await?;
        sleep(QUIET).await;
        ensure(before == map().await?, "they have changed")
    })
    .await?;
    let owners = (0..slot_shards).map(|_| AtomicUsize::new(0)).collect();
    let writes =
        (0..slot_shards).map(|_| (0..count).map(|_| AtomicU64::new(0)).collect()).collect();
    Ok((stores, Arc::new(Routes { sharding: Sharding::of(slot_shards), ports, owners, writes })))
}

/// The CPU microseconds per write of the busiest store and of all, the percentages of the writes that the busiest entry
/// took and that were forwarded, p99 in milliseconds, and the writes per second without a fixed rate.
async fn run(args: &Args, count: u16, slot_shards: u32) -> Result<[f64; 6], Error> {
    let (stores, routes) = start(args, count, slot_shards).await?;
    let clients =
        futures::future::try_join_all((0..CLIENTS).map(|_| ClusterClient::connect(&routes)));
    let clients = clients.await.map_err(|error| Error::because("cannot connect", error))?;
    let callers = Vec::from_iter(clients.into_iter().cycle().take(CALLERS));
    let generator = Generator::new(args.keys, VALUE_BYTES);
    let load = |duration, rate| Load { workload: Workload::Put, duration, rate };
    let rate = Some(args.rate.into());
    generator.measure(callers.clone(), load(Duration::from_secs(1), rate)).await;

    let cpu_us = || {
        Vec::from_iter(
            stores
                .pids()
                .iter()
                .map(|pid| host::cpu_time(&[*pid]).map_or(f64::NAN, |it| it.as_micros() as f64)),
        )
    };
    routes.writes.iter().flatten().for_each(|it| it.store(0, Relaxed));
    let (led_before, cpu_before) = (leaders(&stores).await?, cpu_us());
    let measured = generator.measure(callers.clone(), load(args.duration(), rate)).await;
    let cpu = Vec::from_iter(cpu_us().iter().zip(cpu_before).map(|(after, before)| after - before));
    let led_after = leaders(&stores).await?;
    let (mut entered, mut forwarded) = (vec![0.0; count.into()], 0.0);
    for (shard, by_store) in routes.writes.iter().enumerate() {
        for (store, writes) in by_store.iter().map(|it| it.load(Relaxed) as f64).enumerate() {
            entered[store] += writes;
            forwarded +=
                if [led_before[shard], led_after[shard]] == [store; 2] { 0.0 } else { writes };
        }
    }
    let unpaced = generator.measure(callers, load(args.duration(), None)).await;
    measured.error.or(unpaced.error).map_or(Ok(()), |error| Err(Error::Broken(error)))?;
    let (writes, highest) =
        (entered.iter().sum::<f64>(), |all: &[f64]| all.iter().copied().fold(0.0, f64::max));
    println!("{count} stores, {slot_shards} shards: {:.0} SETs/s", measured.per_second);
    Ok([
        highest(&cpu) / writes,
        cpu.iter().sum::<f64>() / writes,
        100.0 * highest(&entered) / writes,
        100.0 * forwarded / writes,
        measured.p99_us as f64 / 1000.0,
        unpaced.per_second,
    ])
}

pub(super) async fn measure(args: &Args) -> Result<(), Error> {
    let mut rows = String::new();
    for &slot_shards in &args.slot_shards {
        let mut smallest = None;
        for &count in &args.stores {
            let mut runs = Vec::new();
            for _ in 0..args.rounds {
                runs.push(run(args, count, slot_shards).await?);
            }
            let [busiest, all, share, forwarded, p99, unpaced] = std::array::from_fn(|column| {
                runs.sort_by(|one, other| one[column].total_cmp(&other[column]));
                runs[(runs.len() - 1) / 2][column].midpoint(runs[runs.len() / 2][column])
            });
            let ratio = busiest / *smallest.get_or_insert(busiest);
            rows += &format!(
                "| {slot_shards} | {count} | {busiest:.0} ({ratio:.2}) | {all:.0} | {share:.0}% | {forwarded:.2}% | {p99:.1} ms | {unpaced:.0} |\n"
            );
        }
    }
    println!(
        "\nMedians at {} SETs/s, except for the last column:\n\n\
         | Shards | Stores | Busiest store, CPU µs/SET | All stores | Largest share of the writes | Forwarded | p99 | SETs/s at full load |\n\
         |--:|--:|--:|--:|--:|--:|--:|--:|\n{rows}",
        args.rate
    );
    Ok(())
}
