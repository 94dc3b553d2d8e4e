//! Measures one store's peak memory under a budget, and its restart after `kill -9`, as the data grows.

use crate::flaredb::{NAMESPACE, Server};
use crate::host::peak_resident_bytes;
use crate::target::LOADERS;
use rdb_client::ClientOptions;
use rdb_load::{Generator, Load, Namespace, Workload};
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::security;
use rdb_testkit::wait::ensure;
use std::time::Duration;
use tokio::time::Instant;

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Numbers of keys to measure
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "100000,1000000,10000000", value_parser = clap::value_parser!(u64).range(1..))]
    keys: Vec<u64>,
    /// The store's storage.memory
    #[arg(long, value_name = "SIZE", default_value = "256MiB")]
    memory: String,
    /// Seconds of gets, and then of puts, after loading
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    #[command(flatten)]
    server: Server,
}

/// Runs the benchmark and passes each line of its report to `print`.
///
/// # Errors
/// The store does not start, a call fails, or keys are missing after the restart.
pub async fn measure(args: &Args, print: impl Fn(String)) -> Result<(), Error> {
    let flags = [args.server.args(), vec!["--memory", &args.memory]].concat();
    for keys in args.keys.iter().copied() {
        let mut cluster = Cluster::prepare(&args.server.program()?, 1, &flags)?;
        cluster.start_all().await?;
        let connect = |cluster: &Cluster| security::client(ClientOptions::new(cluster.endpoints()));
        let peak_mib = |cluster: &Cluster| {
            let bytes = cluster.node(0).pid().and_then(peak_resident_bytes);
            bytes.map_or("unknown".to_owned(), |bytes| format!("{} MiB", bytes >> 20))
        };
        let empty = peak_mib(&cluster);
        let namespace =
            Namespace { client: connect(&cluster)?, name: NAMESPACE.into(), is_eventual: false };
        let (generator, callers) = (Generator::new(keys, 256), vec![namespace; LOADERS]);
        generator.preload(callers.clone()).await?;
        let mut rates = Vec::new();
        for workload in [Workload::Get, Workload::Put] {
            let duration = Duration::from_secs(args.seconds.into());
            let measured =
                generator.measure(callers.clone(), Load { workload, duration, rate: None }).await;
            measured.error.map_or(Ok(()), |error| Err(Error::Broken(error)))?;
            rates.push(measured.per_second);
        }
        let peak = peak_mib(&cluster);

        // Kill the store before it goes idle and flushes its write buffers.
        cluster.kill(0);
        let began = Instant::now();
        cluster.restart(0).await?;
        let restart = began.elapsed().as_secs_f64();
        let found = connect(&cluster)?.describe_namespace(NAMESPACE).await?.keys;
        ensure(found == keys, format!("{found} of {keys} keys are left")).map_err(Error::Broken)?;
        print(format!(
            "{keys} keys in {}: {:.0} gets/s, {:.0} puts/s; peak memory {peak} (empty: {empty}); ready {restart:.1} s after kill -9",
            args.memory, rates[0], rates[1]
        ));
    }
    Ok(())
}
