//! The types section: Redis collections, scripts, pub/sub and BullMQ, in a strong namespace but for one part.
//!
//! Each part starts its own servers, so that one part's compactions do not slow the next.

mod bulk;
mod bullmq;
mod cache;
mod cold;
mod commands;
mod connections;
mod costs;
mod data;
mod merging;
mod removal;

use super::Suite;
use crate::flaredb::{FlareDb, Setup};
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
    /// The CPU time of commands on one store, against one Valkey and one Kvrocks
    Cpu,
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
    peers: Vec<System>,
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
    let testbed = Testbed::start(suite, driver.clone(), peers, part).await?;
    match part {
        Part::Commands => commands::against_peers(&testbed, record).await,
        Part::Bullmq => bullmq::measure(&testbed, record).await,
        Part::Pubsub => connections::fan_out(&testbed, record).await,
        Part::Hot => commands::hot(&testbed, record).await,
        Part::Size => commands::by_size(&testbed, record).await,
        Part::Queue => removal::aged_queue(&testbed, record).await,
        Part::Delete => removal::large_delete(&testbed, record).await,
        Part::Merging => merging::measure(&testbed, record).await,
        Part::Pipelines => costs::pipelines(&testbed, record).await,
        Part::Ranks => costs::ranks(&testbed, record).await,
        Part::Bulk => bulk::measure(&testbed, record).await,
        Part::Cpu => costs::one_store(&testbed, record).await,
        Part::Distance => costs::distance(&testbed, record).await,
        Part::Cold => cold::measure(&testbed, record).await,
        Part::Cache => cache::measure(&testbed, record).await,
        Part::Memory => {
            connections::blocked(&testbed, record).await?;
            // New processes, because an allocator would reuse the memory of the closed connections.
            drop(testbed);
            connections::subscribed(&Testbed::start(suite, driver, false, part).await?, record)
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
    ) -> Result<Testbed<'a>, Error> {
        let max_connections = Some(suite.types.waiters + 2 * driver.connections as u32 + 100);
        let (is_alone, database_0) = (
            matches!(part, Part::Cpu | Part::Cold),
            (part == Part::Merging).then_some(merging::NAMESPACE),
        );
        let apart = if part == Part::Distance { costs::APART } else { Duration::ZERO };
        let setup =
            Setup { resp: true, database_0, is_alone, apart, max_connections, ..Setup::default() };
        let server = suite.server.clone();
        let (server, kvrocks) = match part {
            Part::Cold => {
                (server.with_arg(format!("--memory={}MiB", cold::MEMORY_MIB)), SMALL_KVROCKS)
            }
            Part::Cpu => (server, SINGLE_KVROCKS),
            _ => (server, KVROCKS),
        };
        let stores = FlareDb::start_with(&server, setup).await?;
        let ours = System { servers: stores.servers("FlareDB"), addrs: stores.resp_addrs().await? };
        let mut primaries = Vec::new();
        for flavor in [SYNCED_VALKEY, kvrocks].iter().filter(|_| peers) {
            primaries.extend(flavor.start().await?);
        }
        let system = |it: &Primary| System { servers: it.servers.clone(), addrs: vec![it.addr()] };
        let peers = primaries.iter().map(system).collect();
        Ok(Testbed { suite, driver, stores, ours, peers, _primaries: primaries })
    }

    fn systems(&self) -> impl Iterator<Item = &System> {
        [&self.ours].into_iter().chain(&self.peers)
    }
}
