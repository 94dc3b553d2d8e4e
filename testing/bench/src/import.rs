//! Measures `flaredb import` from Valkey and from its RDB file, against pipelined `SET`s of the same keys.
//!
//! Each measurement fills a strong namespace of a new cluster. `valkey-benchmark` writes to the leader, and the import gets
//! every store as an endpoint.

mod follow;

use crate::cost::Cost;
use crate::flaredb::{FlareDb, Server, Setup};
use crate::floor::{Bound, Floor};
use crate::host;
use crate::resp::{Database, Driver};
use crate::summary::Spread;
use crate::valkey::VOLATILE_VALKEY;
use clap::value_parser;
use rdb_client::{Client, NamespaceOptions, ScanOptions};
use rdb_testkit::Error;
use rdb_types::Mode;
use std::time::Instant;

/// With the driver's pipelines of 16, this keeps as many writes in flight as an import does.
const CONNECTIONS: usize = 96;
const NAMESPACE: &str = "copy";

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
    /// Size of each value
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = value_parser!(u32).range(1..=1_000_000))]
    value_bytes: u32,
    /// Number of times to repeat the measurements
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    #[command(flatten)]
    server: Server,
}

/// Runs the benchmark and passes each line of its report to `print`.
///
/// # Errors
/// Valkey is not installed, a server does not start, a command fails, or a namespace lacks keys.
pub async fn measure(args: &Args, print: impl Fn(String)) -> Result<(), Error> {
    let Args { keys, value_bytes, rounds, ref server } = *args;
    let missing = || Error::Harness("the import benchmark needs Valkey".to_owned());
    let program = host::find_or_report("valkey-benchmark").ok_or_else(missing)?;
    let driver = |keys| Driver {
        program: program.clone(),
        connections: CONNECTIONS,
        keys,
        value_bytes,
        seconds: 0,
    };
    let source = VOLATILE_VALKEY.start().await?.ok_or_else(missing)?;
    let (tenth, mut files) = (keys.div_ceil(10), Vec::new());
    for keys in [tenth, keys] {
        driver(keys).preload(Database { addr: source.addr(), number: 0, ca: None }).await?;
        files.push(source.save_as(&format!("{keys}.rdb")).await?.display().to_string());
    }
    let (cli, url) =
        (server.program()?.with_file_name("flaredb"), format!("redis://{}", source.addr()));
    let start = async || {
        let stores = FlareDb::start_with(
            server,
            Setup { resp: true, database_1: Some(NAMESPACE), ..Setup::default() },
        )
        .await?;
        stores.client.create_namespace(NAMESPACE, NamespaceOptions::new(Mode::Strong)).await?;
        Ok::<_, Error>(stores)
    };
    let fill = async |name: &str, from: Option<&str>, keys: u64| {
        let stores = start().await?;
        let (leader, began) =
            (Database { addr: stores.resp_addrs().await?[0], number: 1, ca: None }, Instant::now());
        let cost = match from {
            Some(from) => {
                Cost::of_command(&cli, &stores, &["import", from, "-n", NAMESPACE]).await?
            }
            None => driver(keys)
                .preload(leader)
                .await
                .map(|()| Cost { took: began.elapsed(), ..Cost::default() })?,
        };
        let (seconds, store, command) =
            (cost.took.as_secs_f64(), cost.store_bytes >> 20, cost.command_bytes >> 20);
        let memory = from.map_or_else(String::new, |_| {
            format!("; peak memory: store {store} MiB, command {command} MiB")
        });
        print(format!(
            "{name}: {keys} keys in {seconds:.1} s, {:.0} keys/s{memory}",
            keys as f64 / seconds
        ));
        require_keys(&stores.client, NAMESPACE, keys).await.map(|()| seconds)
    };

    let mut results = Vec::new();
    fill("RDB file", Some(&files[0]), tenth).await?;
    for _ in 0..rounds {
        let set = fill("pipelined SET", None, keys).await?;
        let (import, file) = (
            fill("import", Some(&url), keys).await?,
            fill("RDB file", Some(&files[1]), keys).await?,
        );
        let [copy, drain, comparison] =
            follow::measure(&cli, &start().await?, &source, args, &print).await?;
        results.push([set / import, set / file, drain, copy / comparison]);
    }
    print(format!("Values of {value_bytes} bytes. Machine: {}.", host::describe()));
    let floors = [
        (&*format!("import of {keys} keys, over pipelined SET"), "x", Bound::AtLeast(0.5)),
        ("RDB file, over pipelined SET", "x", Bound::AtLeast(0.7)),
        ("drain", " s", Bound::AtMost(2.0)),
        ("speed of the comparison, over that of the copy", "x", Bound::AtLeast(1.0)),
    ];
    for (index, (name, unit, bound)) in floors.into_iter().enumerate() {
        let median = Spread::of(Vec::from_iter(results.iter().map(|it| it[index])))
            .map_or(f64::NAN, |it| it.median);
        print(Floor::new(name.to_owned(), median, unit, bound).to_string());
    }
    Ok(())
}

pub(crate) async fn require_keys(
    client: &Client,
    namespace: &str,
    expected: u64,
) -> Result<(), Error> {
    let mut pages = client.scanner(namespace, ScanOptions::default().with_keys_only(true));
    let mut found = 0;
    while let Some(page) = pages.next().await {
        found += page?.entries.len() as u64;
    }
    match found == expected {
        true => Ok(()),
        false => Err(Error::because(
            "keys are missing",
            format!("{namespace} has {found} of {expected}"),
        )),
    }
}
