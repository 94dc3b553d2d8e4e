//! Compares puts in relaxed, eventual and strong namespaces, also with delay between the stores.

use crate::convergence::Buckets;
use crate::flaredb::{FlareDb, RELAXED, Server, Setup};
use crate::record::{Record, Rounds, Servers};
use crate::report;
use crate::target::{Access, Target, label};
use crate::valkey::VALKEY;
use rdb_load::{Generator, Load, Workload};
use rdb_testkit::Error;
use rdb_types::Durability;
use std::time::Duration;

const EVENTUAL: &str = "eventual";
const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 256;

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Round-trip times between stores to measure, such as 40 between data centres. Client
    /// traffic is not delayed. Valkey is measured only at 0
    #[arg(long, value_name = "MS,...", value_delimiter = ',', default_value = "0,40", value_parser = clap::value_parser!(u64).range(0..=1000))]
    apart: Vec<u64>,
    /// Numbers of concurrent callers to measure
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,64,256", value_parser = clap::value_parser!(u32).range(1..=4096))]
    callers: Vec<u32>,
    #[command(flatten)]
    rounds: Rounds,
    #[command(flatten)]
    server: Server,
}

/// Runs the benchmark and prints a report for each round-trip time.
///
/// # Errors
/// A server does not start.
pub async fn measure(args: &Args) -> Result<(), Error> {
    for &ms in &args.apart {
        println!("stores {ms} ms apart:");
        measure_apart(args, ms).await?;
        println!();
    }
    Ok(())
}

async fn measure_apart(args: &Args, ms: u64) -> Result<(), Error> {
    let setup = Setup { apart: Duration::from_millis(ms), ..Setup::default() };
    let stores = FlareDb::start_with(&args.server, setup).await?;
    let target = |system: &str, servers: Servers, access| Target {
        system: system.to_owned(),
        servers,
        access,
        generator: Generator::new(KEYS, VALUE_BYTES),
    };
    let namespaces = [
        ("FlareDB relaxed", stores.eventual(RELAXED, Durability::Relaxed).await?),
        ("FlareDB eventual", stores.eventual(EVENTUAL, Durability::Sync).await?),
        ("FlareDB strong", stores.strong(false)?),
    ];
    let ours = |(system, it)| target(system, stores.servers("FlareDB"), Access::FlareDb(it));
    let mut targets = Vec::from(namespaces.map(ours));
    // Valkey never waits for its replicas, so their distance would change nothing.
    let valkey = if ms == 0 { VALKEY.start().await? } else { None };
    if let Some(it) = &valkey {
        let access = Access::Valkey(it.connection.clone());
        targets.push(target("Valkey", it.servers.clone(), access));
    }
    let load = Load { workload: Workload::Put, duration: args.rounds.duration(), rate: None };
    let counted = async || Ok::<_, Error>(Buckets::of(&stores.metrics().await?, EVENTUAL));
    let mut delays =
        Vec::from_iter(args.callers.iter().map(|it| (*it as usize, Buckets::default())));
    let mut record = Record::default();
    for round in args.rounds.each() {
        for (callers, delay) in &mut delays {
            let (before, name) = (counted().await?, label(load.workload, *callers));
            for target in &targets {
                target.sample(&mut record, round, &name, load, *callers).await?;
            }
            // The slowest writes arrive after their own sample has ended.
            delay.add(&counted().await?.since(&before));
        }
    }
    let data = format!("{KEYS} keys of {VALUE_BYTES} bytes, stores {ms} ms apart");
    report::publish(EVENTUAL, &record, &args.rounds, &data)?;
    println!("\neventual writes applied elsewhere (upper bounds of buckets):");
    for (callers, delay) in delays {
        println!("  {}: {delay}", label(load.workload, callers));
    }
    Ok(())
}
