//! Measures `flaredb import --follow` while the source is written.

use super::{Args, NAMESPACE};
use crate::flaredb::FlareDb;
use crate::valkey::Primary;
use rdb_testkit::Error;
use rdb_testkit::process::{clean, resident_bytes};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

const WRITES_PER_SECOND: u32 = 2000;
const PIPELINE: u32 = 10;

/// Overwrites random keys until it is dropped.
async fn write(source: &Primary, args: &Args, count: &mut u32) -> Error {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) * PIPELINE / WRITES_PER_SECOND);
    loop {
        ticks.tick().await;
        let mut pipeline = redis::pipe();
        for _ in 0..PIPELINE {
            pipeline.set(
                format!("key:{:012}", rand::random_range(0..args.keys)),
                vec![rand::random::<u8>(); args.value_bytes as usize],
            );
        }
        if let Err(error) = source.run(&pipeline).await {
            return error;
        }
        *count += PIPELINE;
    }
}

/// Returns the seconds of the copy, the drain and the comparison. The writes continue after the copy for half its time.
pub(super) async fn measure(
    cli: &Path,
    stores: &FlareDb,
    source: &Primary,
    args: &Args,
    print: impl Fn(String),
) -> Result<[f64; 3], Error> {
    let failed = |error| Error::because("flaredb import --follow", error);
    let mut command = Command::from(clean(cli));
    command.args([
        "--endpoints",
        &stores.cluster.endpoints().join(","),
        "--timeout",
        "1m",
        "-n",
        NAMESPACE,
    ]);
    command.args(["import", &format!("redis://{}", source.addr()), "--follow"]);
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    let (pid, notes) = child
        .id()
        .zip(child.stderr.take())
        .ok_or_else(|| Error::Harness("the import did not start".to_owned()))?;
    let mut notes = BufReader::new(notes).lines();
    let mut time_until = async |part: &str, since: Instant| {
        let mut last = String::new();
        while !last.contains(part) {
            last = notes
                .next_line()
                .await
                .map_err(failed)?
                .ok_or_else(|| Error::because("the import has ended", last))?;
        }
        Ok::<_, Error>(since.elapsed())
    };
    let (began, mut writes) = (Instant::now(), 0);
    let following = async {
        let copy = time_until("following changes", began).await?;
        tokio::time::sleep(copy / 2).await;
        Ok::<_, Error>(copy)
    };
    let copy = tokio::select! {
        copy = following => copy?,
        error = write(source, args, &mut writes) => return Err(error),
    };
    let (rate, memory, stopped) = (
        f64::from(writes) / began.elapsed().as_secs_f64(),
        resident_bytes(pid).unwrap_or(0) >> 20,
        Instant::now(),
    );
    Command::new("kill").arg(pid.to_string()).status().await.map_err(failed)?;
    let times = [
        copy,
        time_until("drained in", stopped).await?,
        time_until("both sides are equal", Instant::now()).await?,
    ];
    let times @ [copy, drain, comparison] = times.map(|it| it.as_secs_f64());
    print(format!(
        "--follow at {rate:.0} writes/s: copy {copy:.1} s, drain {drain:.2} s, comparison {comparison:.1} s; command {memory} MiB before the drain"
    ));
    Ok(times)
}
