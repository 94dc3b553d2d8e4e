//! Measures how long strong writes pause when three stores of the previous release are restarted together with this one.
//!
//! Each store gets SIGTERM at the same moment, and starts again as soon as it has exited, as under a service manager.

use crate::flaredb::{FlareDb, NAMESPACE, Server};
use crate::{NODES, host};
use futures::future::try_join_all;
use rdb_client::ClientOptions;
use rdb_testkit::workload::{Workload, WorkloadOptions, registers};
use rdb_testkit::{Error, security};
use std::path::PathBuf;
use std::time::Duration;

/// The number of callers that write throughout.
const WRITERS: usize = 4;
/// The pause between a caller's writes. It keeps the load from saturating the machine.
const PAUSE: Duration = Duration::from_millis(5);
/// The writes before the upgrade, and those after it.
const WRITES: usize = 2000;
/// Time limit for a write, and for a store to exit.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// The rdb-server of the previous release
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Number of clusters to upgrade
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    times: u32,
    #[command(flatten)]
    server: Server,
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// A cluster does not start or recover, or an acknowledged write was lost.
pub async fn measure(args: &Args) -> Result<(), Error> {
    let mut pauses = Vec::new();
    for round in 1..=args.times {
        let pause = upgrade(args).await?.as_millis();
        println!("{round:>3}  writes paused for {pause} ms");
        pauses.push(pause);
    }
    pauses.sort_unstable();
    let (count, machine) = (pauses.len(), host::describe());
    let (median, worst) = (pauses[count / 2], pauses[count - 1]);
    println!(
        "\nPause over {count} upgrades: median {median} ms, worst {worst} ms; no write lost\nMachine: {machine}."
    );
    Ok(())
}

async fn upgrade(args: &Args) -> Result<Duration, Error> {
    let mut stores = FlareDb::start(&args.server.clone().with_program(args.from.clone())).await?;
    let (cluster, program) = (&mut stores.cluster, args.server.program()?);
    let client =
        security::client(ClientOptions::new(cluster.endpoints()).with_request_timeout(TIMEOUT))?;
    let writer = registers::FlareDb::new(client, NAMESPACE);
    let options = WorkloadOptions { keys: 0, pace: PAUSE, ..WorkloadOptions::default() };
    let load = Workload::start(vec![writer.clone(); WRITERS], options);
    load.more(WRITES).await?;
    NODES.iter().try_for_each(|store| cluster.node(*store).signal("TERM"))?;
    try_join_all(cluster.nodes.iter_mut().map(async |node| {
        node.wait_exit(TIMEOUT).await?;
        node.set_program(&program);
        node.launch()
    }))
    .await?;
    cluster.wait_all_ready().await?;
    load.more(WRITES).await?;
    let history = load.stop().await?;
    history.check_unique(&[writer]).await?;
    Ok(history.observed().acks.longest_pause())
}
