//! Measures what `flaredb backup follow` costs the stores, its lag and size, and a restore beside that of a full backup.

use crate::cost::Cost;
use crate::flaredb::{FlareDb, Server};
use crate::host::cpu_time;
use crate::target::LOADERS;
use rdb_client::PutOptions;
use rdb_client::proto::collections::element::{Field, Kind};
use rdb_client::proto::collections::{Element, LoadRequest};
use rdb_load::{Generator, Load, Workload};
use rdb_testkit::Error;
use rdb_testkit::node::Node;
use rdb_testkit::process::clean;
use rdb_testkit::wait::{ensure, eventually};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::sleep;

const CALLERS: usize = 64;
const ROUNDS: usize = 3;
const HASH_FIELDS: u32 = 100_000;
const TIMEOUT: Duration = Duration::from_secs(600);

/// The parameters of a run.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// The number of keys
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Writes per second
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Seconds of each sample of CPU time
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// The number of points to restore through. They are taken as fast as possible
    #[arg(long, value_name = "N", default_value_t = 86_400)]
    points: usize,
    #[command(flatten)]
    server: Server,
}

/// The files of an archive in the order of their times, with their sizes.
fn files(archive: &Path) -> Vec<(PathBuf, u64)> {
    let entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    let all = entries(archive).flat_map(|day| Vec::from_iter(entries(&day.path())));
    let points = all.filter(|it| it.path().extension().is_some_and(|it| it == "point"));
    let mut files =
        Vec::from_iter(points.filter_map(|it| Some((it.path(), it.metadata().ok()?.len()))));
    files.sort();
    files
}

/// Starts a follower, and waits for its first point.
async fn follow(cli: &Path, source: &FlareDb, archive: &Path, every: &str) -> Result<Child, Error> {
    let (before, mut command) = (files(archive).len(), Command::from(clean(cli)));
    command.args(["--endpoints", &source.cluster.endpoints().join(",")]);
    command.args(["backup", "follow", "--every", every]).arg(archive).stderr(Stdio::null());
    let child = command.kill_on_drop(true).spawn().map_err(|it| Error::because("flaredb", it))?;
    await_point(source, archive, before).await?;
    Ok(child)
}

/// Writes until the archive has more than `count` points.
async fn await_point(source: &FlareDb, archive: &Path, count: usize) -> Result<(), Error> {
    let has_more = async || {
        source
            .client
            .put("default", "tick", "", PutOptions::default())
            .await
            .map_err(|it| it.message)?;
        ensure(files(archive).len() > count, "no new point")
    };
    eventually(TIMEOUT, "a point is stored", has_more).await
}

async fn set_fields(source: &FlareDb, fields: std::ops::Range<u32>) -> Result<(), Error> {
    let field = |number: u32| {
        let value = rand::random::<[u8; 32]>().to_vec().into();
        Element {
            kind: Some(Kind::Field(Field {
                name: number.to_string().into(),
                value,
                expires_at_ms: 0,
            })),
        }
    };
    let (key, elements) = ("large".into(), fields.map(field).collect());
    let request =
        LoadRequest { key, r#type: "hash".to_owned(), elements, ..LoadRequest::default() };
    Ok(source.client.load_collection("default", request, Default::default()).await.map(drop)?)
}

/// Runs the benchmark and passes each line of its report to `print`.
///
/// # Errors
/// A cluster does not start, a command fails, or a restore lacks keys.
pub async fn measure(args: &Args, print: impl Fn(String)) -> Result<(), Error> {
    let cli = args.server.program()?.with_file_name("flaredb");
    let dir = tempfile::tempdir().map_err(|it| Error::because("no temporary directory", it))?;
    let (archive, backup) = (dir.path().join("archive"), dir.path().join("full.backup"));
    let source = FlareDb::start(&args.server).await?;
    let (generator, namespace) = (Generator::new(args.keys, 256), source.strong(false)?);
    generator.preload(vec![namespace.clone(); LOADERS]).await?;
    for start in (0..HASH_FIELDS).step_by(1000) {
        set_fields(&source, start..start + 1000).await?;
    }
    let pids = Vec::from_iter(source.cluster.nodes.iter().filter_map(Node::pid));
    let write = |seconds: u32, rate: f64| {
        let duration = Duration::from_secs(seconds.into());
        generator.measure(
            vec![namespace.clone(); CALLERS],
            Load { workload: Workload::Put, duration, rate: Some(rate) },
        )
    };
    let sample = async || {
        let before = cpu_time(&pids).unwrap_or_default();
        let writes = write(args.seconds, args.rate.into()).await.operations;
        let cpu = cpu_time(&pids).unwrap_or_default().saturating_sub(before);
        (cpu.as_secs_f64() * 1e6 / writes.max(1) as f64, writes)
    };
    let median = |mut samples: Vec<f64>| {
        samples.sort_by(f64::total_cmp);
        samples[samples.len() / 2]
    };

    // The stores keep listing for a while after a follower, so the samples without one come first.
    sample().await;
    let (mut without, mut with) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        without.push(sample().await.0);
    }
    let follower = follow(&cli, &source, &archive, "1s").await?;
    await_point(&source, &archive, files(&archive).len()).await?;
    let (first, mut writes, mut longest_lag) = (files(&archive).len(), 0, Duration::ZERO);
    let sample_all = async {
        for _ in 0..ROUNDS {
            let (cpu_us, count) = sample().await;
            with.push(cpu_us);
            writes += count;
        }
    };
    let watch_lag = async {
        loop {
            sleep(Duration::from_millis(50)).await;
            longest_lag = longest_lag.max(lag(&archive).unwrap_or_default());
        }
    };
    tokio::select! {
        () = sample_all => {}
        () = watch_lag => {}
    }
    let (without, with, all) = (median(without), median(with), files(&archive));
    print(format!(
        "CPU of the stores per write: {without:.0} µs without a follower, {with:.0} µs with one, {:+.1}% (target: under 10%)",
        100.0 * (with / without - 1.0)
    ));
    print(format!("longest lag: {:.2} s (target: under 3 s)", longest_lag.as_secs_f64()));
    let grown: u64 = all[first..].iter().map(|(_, bytes)| bytes).sum();
    print(format!(
        "size: {} MiB for the full point, {} bytes for each write of 256",
        all[0].1 >> 20,
        grown / writes.max(1)
    ));
    await_point(&source, &archive, files(&archive).len() + 1).await?;
    let count = files(&archive).len();
    set_fields(&source, 7..8).await?;
    await_point(&source, &archive, count + 1).await?;
    let largest = files(&archive)[count..].iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
    print(format!("one field of a hash of {HASH_FIELDS}: a point of {largest} bytes"));
    drop(follower);

    let follower = follow(&cli, &source, &archive, "1ms").await?;
    while files(&archive).len() < args.points {
        write(5, args.rate.into()).await;
    }
    drop(follower);
    // A chain can have changes of twice the size of its full point.
    let follower = follow(&cli, &source, &archive, "1s").await?;
    let (full_bytes, size) = (all[0].1, || files(&archive).iter().map(|it| it.1).sum::<u64>());
    while size() < full_bytes * 27 / 10 {
        write(1, 10.0 * f64::from(args.rate)).await;
    }
    await_point(&source, &archive, files(&archive).len() + 1).await?;
    drop(follower);
    let (archive_text, backup_text) = (archive.to_string_lossy(), backup.to_string_lossy());
    Cost::of_command(&cli, &source, &["backup", "create", &backup_text]).await?;
    let expected = source.client.describe_namespace("default").await?.keys;
    drop(source);
    let full = restore(&cli, &args.server, &[&backup_text], expected).await?;
    let replayed =
        restore(&cli, &args.server, &[&archive_text, "--at", "latest"], expected).await?;
    let all = files(&archive);
    let chain = all
        .rsplit(|(path, _)| path.to_string_lossy().contains("_full_"))
        .next()
        .unwrap_or_default();
    print(format!(
        "restore through {} points with {} MiB of changes: {:.1} s in {} MiB; of a full backup: {:.1} s in {} MiB; {:.2}x (target: at most 3x)",
        chain.len(),
        chain.iter().map(|(_, bytes)| bytes).sum::<u64>() >> 20,
        replayed.took.as_secs_f64(),
        replayed.command_bytes >> 20,
        full.took.as_secs_f64(),
        full.command_bytes >> 20,
        replayed.took.div_duration_f64(full.took)
    ));
    Ok(())
}

/// The age of the last stored point, by the time in its name.
fn lag(archive: &Path) -> Option<Duration> {
    let (path, _) = files(archive).pop()?;
    let (day, name) = (path.parent()?.file_name()?.to_str()?, path.file_name()?.to_str()?);
    let time = format!("{day}T{}", name.split('_').next()?.replace('-', ":"));
    humantime::parse_rfc3339(&time).ok()?.elapsed().ok()
}

async fn restore(cli: &Path, server: &Server, args: &[&str], expected: u64) -> Result<Cost, Error> {
    let target = FlareDb::start(server).await?;
    target.client.delete("default", "ready", Default::default()).await?;
    let cost = Cost::of_command(cli, &target, &[&["backup", "restore"], args].concat()).await?;
    match target.client.describe_namespace("default").await?.keys {
        keys if keys == expected => Ok(cost),
        keys => {
            Err(Error::because("keys are missing", format!("{keys} of {expected} were restored")))
        }
    }
}
