//! The types section: Redis collections, scripts, pub/sub and BullMQ, in a strong namespace but for one part.
//!
//! Each part starts its own servers, so that one part's compactions do not slow the next.

mod bulk;
mod bullmq;
mod cache;
mod caller;
mod cold;
mod commands;
mod connections;
mod costs;
mod data;
mod merging;
mod removal;
mod rows;

use super::Suite;
use crate::flaredb::{FlareDb, Setup};
use crate::floor::{Bound, Floor, quotient};
use crate::host;
use crate::record::{Record, Servers};
use crate::resp::Driver;
use crate::valkey::{KVROCKS, Primary, SINGLE_KVROCKS, SMALL_KVROCKS, SYNCED_VALKEY};
use clap::{ValueEnum, value_parser};
use rdb_testkit::Error;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The flags of the section.
#[derive(clap::Args, Debug)]
pub(super) struct Flags {
    /// Parts of the types section [default: all]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_enum)]
    parts: Vec<Part>,
    /// Number of elements in the large collections of the types section
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1000..=1_000_000_000))]
    elements: u64,
    /// Number of blocked, and of subscribed, connections in the types section
    #[arg(long, value_name = "N", default_value_t = 5000, value_parser = value_parser!(u32).range(1..=100_000))]
    waiters: u32,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// Each type's main commands on one collection of 1,000 elements, against Valkey and Kvrocks
    Commands,
    /// BullMQ jobs, against Valkey and Kvrocks; needs BullMQ from scripts/test-setup.sh
    Bullmq,
    /// Messages delivered to 64 subscribers, against Valkey and Kvrocks
    Pubsub,
    /// One list and one script through all three stores, against strong SET
    Hot,
    /// Commands on --elements, against the same on 1,000
    Size,
    /// Pops from a list that has passed --elements, against a new one
    Queue,
    /// The longest wait of another writer while --elements are deleted and swept
    Delete,
    /// The memory of --waiters blocked connections, and of as many subscribed ones
    Memory,
    /// HSET and INCR in an eventual namespace through all three stores, against SET there, Valkey and Kvrocks
    Merging,
    /// Mixed and sharded pipelines, against MULTI, Valkey and Kvrocks
    Pipelines,
    /// Ranks, counts and reads after deletes on --elements, against a hundredth of that, Valkey and Kvrocks
    Ranks,
    /// Single large commands and the wait of another writer, against Valkey and Kvrocks
    Bulk,
    /// The CPU time of a script on similar strings, against one on distinct strings
    Strings,
    /// One caller that waits for each reply, on one store and on three, against Valkey; counts messages, polls and system calls
    Caller,
    /// The CPU time of small collections and of bulk rows on one store, against Valkey and Kvrocks
    Rows,
    /// Reads, writes and a pipeline with 20 ms between the stores
    Distance,
    /// GET and SET on one store with ten times more data than cache, against one Valkey and one Kvrocks
    Cold,
    /// The hit rate of a cache with Zipf keys at ten times its quota, against Valkey
    Cache,
}

/// The servers and the driver of one part.
struct Testbed<'a> {
    suite: &'a Suite,
    driver: Driver,
    stores: FlareDb,
    ours: System,
    /// The baselines come first.
    peers: Vec<System>,
    baselines: Vec<FlareDb>,
    _primaries: Vec<Primary>,
}

/// A system under test.
struct System {
    servers: Servers,
    /// The addresses that accept writes. The first is the leader's or the primary's.
    addrs: Vec<SocketAddr>,
}

/// Measures the chosen parts. A part that fails does not stop the others.
pub(super) async fn measure(suite: &Suite, peers: bool, record: &mut Record) -> Result<(), Error> {
    if suite.secure {
        return Err(Error::because("the types section does not use TLS", "leave out --secure"));
    }
    let Some(program) = host::find_or_report("valkey-benchmark") else {
        return Ok(());
    };
    let parts = match &suite.types.parts[..] {
        [] => Part::value_variants(),
        parts => parts,
    };
    let mut result = Ok(());
    for &part in parts {
        let began = Instant::now();
        let measured =
            measure_part(part, suite, suite.driver(program.clone()), peers, record).await;
        match &measured {
            Ok(()) => println!("part {part:?} took {} s", began.elapsed().as_secs()),
            Err(error) => println!("part {part:?} failed: {error}"),
        }
        result = result.and(measured);
    }
    result
}

async fn measure_part(
    part: Part,
    suite: &Suite,
    driver: Driver,
    peers: bool,
    record: &mut Record,
) -> Result<(), Error> {
    let peers = peers
        && !matches!(
            part,
            Part::Hot | Part::Size | Part::Queue | Part::Delete | Part::Memory | Part::Distance
        );
    let is_alone = matches!(part, Part::Strings | Part::Cold | Part::Caller | Part::Rows);
    let testbed = Testbed::start(suite, driver.clone(), peers, part, is_alone).await?;
    match part {
        Part::Commands => commands::against_peers(&testbed, record).await,
        Part::Bullmq => bullmq::measure(&testbed, record, bullmq::Queue::Short).await.map(drop),
        Part::Pubsub => connections::fan_out(&testbed, record).await,
        Part::Hot => commands::hot(&testbed, record).await,
        Part::Size => commands::by_size(&testbed, record).await,
        Part::Queue => removal::aged_queue(&testbed, record).await,
        Part::Delete => removal::large_delete(&testbed, record).await,
        Part::Merging => merging::measure(&testbed, record).await,
        Part::Pipelines => costs::pipelines(&testbed, record).await,
        Part::Ranks => costs::ranks(&testbed, record).await,
        Part::Bulk => bulk::measure(&testbed, record).await,
        Part::Strings => costs::strings(&testbed, record).await,
        Part::Caller => {
            caller::measure(&testbed, record).await?;
            drop(testbed);
            caller::measure(&Testbed::start(suite, driver, peers, part, false).await?, record).await
        }
        Part::Rows => rows::measure(&testbed, record).await,
        Part::Distance => costs::distance(&testbed, record).await,
        Part::Cold => cold::measure(&testbed, record).await,
        Part::Cache => cache::measure(&testbed, record).await,
        Part::Memory => {
            connections::blocked(&testbed, record).await?;
            // New processes, because an allocator would reuse the memory of the closed connections.
            drop(testbed);
            connections::subscribed(
                &Testbed::start(suite, driver, false, part, false).await?,
                record,
            )
            .await
        }
    }
}

impl<'a> Testbed<'a> {
    async fn start(
        suite: &'a Suite,
        driver: Driver,
        peers: bool,
        part: Part,
        is_alone: bool,
    ) -> Result<Testbed<'a>, Error> {
        let max_connections = Some(suite.types.waiters + 2 * driver.connections as u32 + 100);
        let database_0 = (part == Part::Merging).then_some(merging::NAMESPACE);
        let apart = if part == Part::Distance { costs::APART } else { Duration::ZERO };
        let setup = || Setup {
            resp: true,
            database_0,
            is_alone,
            apart,
            max_connections,
            ..Setup::default()
        };
        let server = suite.server.clone();
        let (server, kvrocks) = match part {
            Part::Cold => {
                (server.with_arg(format!("--memory={}MiB", cold::MEMORY_MIB)), SMALL_KVROCKS)
            }
            Part::Strings | Part::Rows => (server, SINGLE_KVROCKS),
            _ => (server, KVROCKS),
        };
        let stores = FlareDb::start_with(&server, setup()).await?;
        let ours = System { servers: stores.servers("FlareDB"), addrs: stores.resp_addrs().await? };
        let (mut baselines, mut others) = (Vec::new(), Vec::new());
        for (number, program) in (1..).zip(&suite.baseline) {
            let it =
                FlareDb::start_with(&server.clone().with_program(program.clone()), setup()).await?;
            let servers = it.servers(&format!("baseline {number}"));
            others.push(System { servers, addrs: it.resp_addrs().await? });
            baselines.push(it);
        }
        let mut primaries = Vec::new();
        let flavors =
            [SYNCED_VALKEY, kvrocks].into_iter().take(if part == Part::Caller { 1 } else { 2 });
        for flavor in flavors.filter(|_| peers) {
            primaries.extend(flavor.start().await?);
        }
        let system = |it: &Primary| System { servers: it.servers.clone(), addrs: vec![it.addr()] };
        others.extend(primaries.iter().map(system));
        Ok(Testbed { suite, driver, stores, ours, peers: others, baselines, _primaries: primaries })
    }

    /// Compares the CPU time of FlareDB's workload with a peer's.
    fn limit_cpu(&self, record: &mut Record, workload: &str, peer: &str, most: f64) {
        let lines = [(workload, &*self.ours.servers.name), (workload, peer)];
        let ratio = quotient(&record.samples, lines, |it| it.cpu_us_per_op);
        let name = format!("CPU of {workload}, over {peer}");
        record.floors.extend(ratio.map(|it| Floor::new(name, it, "x", Bound::AtMost(most))));
    }

    fn systems(&self) -> impl Iterator<Item = &System> {
        [&self.ours].into_iter().chain(&self.peers)
    }
}
