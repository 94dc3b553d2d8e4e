//! Measures the web console in Chromium, on a nearly empty cluster and on a large one. `console.js` drives the browser.

use crate::NODES;
use crate::flaredb::{NAMESPACE, Server};
use crate::target::LOADERS;
use futures::{StreamExt, TryStreamExt};
use rdb_client::{ClientOptions, NamespaceOptions, PutOptions};
use rdb_load::{Generator, Namespace};
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::mesh::Mesh;
use rdb_testkit::process::find_on_path;
use rdb_testkit::security;
use rdb_types::Mode;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Number of namespaces in the large cluster; half are eventual, and each has a key
    #[arg(long, value_name = "N", default_value_t = 1000)]
    namespaces: u64,
    /// Number of keys in its largest namespace
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Samples of each measurement
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    #[command(flatten)]
    server: Server,
}

/// Runs the benchmark and passes each line of its report to `print`.
///
/// # Errors
/// Playwright is missing, the cluster does not start, or a page does not load.
pub async fn measure(args: &Args, print: impl Fn(String)) -> Result<(), Error> {
    let node = find_on_path("node-playwright").ok_or_else(|| {
        Error::because("Playwright is not installed", "run scripts/test-setup.sh")
    })?;
    let broken = |error| Error::because("cannot drive the browser", error);
    for (namespaces, keys) in [(1, 100), (args.namespaces, args.keys)] {
        let mut cluster =
            Cluster::prepare(&args.server.program()?, NODES.len(), &args.server.args())?;
        let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await?;
        cluster.start_all().await?;
        fill(&cluster, namespaces, keys).await?;
        print(format!("namespaces: {namespaces}, keys: {keys}"));

        let origin = format!("http://{}", cluster.http_addr(0));
        let mut command = Command::new(&node);
        command.args(["-e", include_str!("../console.js"), "console.js"]);
        command.args([&origin, NAMESPACE, &args.rounds.to_string()]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().map_err(broken)?;
        if let (Some(mut replies), Some(lines)) = (child.stdin.take(), child.stdout.take()) {
            let mut lines = BufReader::new(lines).lines();
            while let Some(line) = lines.next_line().await.map_err(broken)? {
                match line.as_str() {
                    "partition" => mesh.isolate(2),
                    "heal" => mesh.heal(),
                    _ => {
                        print(format!("  {line}"));
                        continue;
                    }
                }
                replies.write_all(b"\n").await.map_err(broken)?;
            }
        }
        let status = child.wait().await.map_err(broken)?;
        if !status.success() {
            return Err(Error::because("the browser script failed", status));
        }
    }
    Ok(())
}

async fn fill(cluster: &Cluster, namespaces: u64, keys: u64) -> Result<(), Error> {
    let client = security::client(ClientOptions::new(cluster.endpoints()))?;
    let largest = Namespace { client: client.clone(), name: NAMESPACE.into(), is_eventual: false };
    Generator::new(keys, 256).preload(vec![largest; LOADERS]).await?;
    let create = async |number: u64| {
        let name = format!("tenant-{number}");
        let mode = [Mode::Strong, Mode::Eventual][(number % 2) as usize];
        client.create_namespace(&name, NamespaceOptions::new(mode)).await?;
        client.put(&name, "key", "value", PutOptions::default()).await.map(drop)
    };
    let created = futures::stream::iter(1..namespaces).map(create).buffer_unordered(8);
    Ok(created.try_collect().await?)
}
