//! Measures BullMQ jobs per second. `bullmq.js` produces and processes the jobs.

use super::{System, Testbed};
use crate::host;
use crate::record::Record;
use rdb_load::Measurement;
use rdb_testkit::Error;
use std::net::SocketAddr;
use std::path::Path;
use tokio::process::Command;

/// How many jobs wait in the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Queue {
    /// No more than the worker runs at once, so it mostly fetches them one by one.
    Short,
    /// Sixteen times as many.
    Backlog,
}

/// Returns the name of the workload, unless BullMQ is missing.
pub(super) async fn measure(
    testbed: &Testbed<'_>,
    record: &mut Record,
    queue: Queue,
) -> Result<Option<String>, Error> {
    let Some(node) = host::find_or_report("node-ioredis") else {
        return Ok(None);
    };
    let (stores, at_once) = (testbed.stores.cluster.len(), testbed.driver.connections);
    let (queued, workload) = match queue {
        Queue::Short => (at_once, format!("BullMQ jobs, {at_once} at once")),
        Queue::Backlog => (16 * at_once, format!("BullMQ jobs with a backlog, {stores} store")),
    };
    for round in testbed.suite.rounds.each() {
        for (index, System { servers, addrs }) in testbed.systems().enumerate() {
            let measuring = run(testbed, &node, addrs[0], queued);
            match record.sample(round, &workload, &servers.name, servers, measuring).await {
                // A peer may lack a command that BullMQ uses.
                Err(error) if index > 0 => println!("skipped: {error}"),
                sampled => sampled?,
            }
        }
    }
    Ok(Some(workload))
}

async fn run(
    testbed: &Testbed<'_>,
    node: &Path,
    addr: SocketAddr,
    queued: usize,
) -> Result<Measurement, Error> {
    let (driver, seconds) = (&testbed.driver, testbed.suite.rounds.seconds);
    let mut command = Command::new(node);
    command.args([
        "-e",
        include_str!("../../../bullmq.js"),
        "bullmq.js",
        &format!("redis://{addr}"),
    ]);
    command.args([
        seconds.to_string(),
        driver.connections.to_string(),
        driver.value_bytes.to_string(),
        queued.to_string(),
    ]);
    let output = command.kill_on_drop(true).output().await;
    let output = output.map_err(|error| Error::because("cannot run Node.js", error))?;
    let Ok((operations, per_second, p50_us, p99_us, max_us)) =
        serde_json::from_slice(&output.stdout)
    else {
        return Err(Error::because(
            "BullMQ failed",
            String::from_utf8_lossy(&output.stderr).trim(),
        ));
    };
    Ok(Measurement { operations, per_second, p50_us, p99_us, max_us, ..Measurement::default() })
}
