//! Archives the strong namespace, deletes all its keys by mistake, and restores the moment before.
//!
//! It runs this program's own commands, as an operator would.

use super::cluster::{Cluster, TIMEOUT};
use super::failed;
use super::load::NAMESPACE;
use super::screen::{Screen, grouped, spent};
use crate::exit::Error;
use bytes::Bytes;
use futures::TryStreamExt;
use rdb_client::{Client, PutOptions, ReadOptions, ScanOptions};
use rdb_workload::clean;
use rdb_workload::wait::eventually;
use serde_json::Value;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::Instant;

/// The observations of this step.
pub(super) struct Undone {
    /// The records just before the accident, and after the restore.
    pub(super) before: Vec<(Bytes, Bytes)>,
    pub(super) after: Vec<(Bytes, Bytes)>,
    /// The time that the restore took.
    pub(super) took: Duration,
}

struct Operator<'a> {
    endpoints: String,
    dir: &'a Path,
}

impl Operator<'_> {
    fn command(&self, args: &[&str]) -> Result<Command, String> {
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut command = Command::from(clean(&program));
        command.args(["--endpoints", &self.endpoints, "-n", NAMESPACE, "-o", "json"]).args(args);
        command.current_dir(self.dir).env("TMPDIR", ".").stdin(Stdio::null()).kill_on_drop(true);
        Ok(command)
    }

    async fn run(&self, args: &[&str]) -> Result<Value, String> {
        let output = self.command(args)?.output().await.map_err(|error| error.to_string())?;
        match output.status.success() {
            true => serde_json::from_slice(&output.stdout).map_err(|error| error.to_string()),
            false => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        }
    }

    /// Waits until the archive's last point has this many records.
    async fn await_records(&self, count: usize) -> Result<(), Error> {
        let has_all = async || {
            let contents = self.run(&["backup", "verify", "archive", "--at", "latest"]).await?;
            let records = contents["namespaces"][0]["records"].as_str().unwrap_or_default();
            (records == count.to_string()).then_some(()).ok_or(format!("it has {records} records"))
        };
        Ok(eventually(TIMEOUT, "the archive has every record", has_all).await?)
    }
}

pub(super) async fn undo_an_accident(
    screen: &Screen,
    cluster: &Cluster,
    dir: &Path,
) -> Result<Undone, Error> {
    let endpoints = Vec::from_iter(cluster.ids().into_iter().map(|store| cluster.addr(store)));
    let (operator, client) = (Operator { endpoints: endpoints.join(","), dir }, cluster.client()?);
    screen.doing(format!("archiving {NAMESPACE}"));
    let mut follow =
        operator.command(&["backup", "follow", "archive", "--every", "200ms"]).map_err(failed)?;
    let follower = follow.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let mut follower = follower.map_err(|error| Error::io("cannot start the follower", &error))?;
    operator.await_records(records(&client).await?.len()).await?;
    client.put(NAMESPACE, "last order", "paid", PutOptions::default()).await?;
    let before = records(&client).await?;
    operator.await_records(before.len()).await?;

    client.delete_namespace(NAMESPACE).await?;
    screen.say(format!(
        "ran `flaredb backup follow`, wrote a last order, and deleted {NAMESPACE} with its {} keys by mistake",
        grouped(before.len())
    ))?;
    screen.doing("looking for the moment before");
    let find_drop = async || {
        let lines = operator.run(&["backup", "list", "archive"]).await?;
        let drop = lines.as_array().and_then(|all| all.iter().find(|it| it["kind"] == "drop"));
        Ok(drop.and_then(|it| it["from"].as_str()).ok_or("no drop is listed")?.to_owned())
    };
    let time = eventually(TIMEOUT, "the archive lists the accident", find_drop).await?;
    drop(follower.kill().await);
    let began = Instant::now();
    operator.run(&["backup", "restore", "archive", "--at", &time]).await.map_err(failed)?;
    let took = began.elapsed();
    screen.say(format!(
        "`flaredb backup list` showed the drop; `flaredb backup restore --at {time}` undid it in {}",
        spent(took)
    ))?;
    Ok(Undone { before, after: records(&cluster.client()?).await?, took })
}

async fn records(client: &Client) -> Result<Vec<(Bytes, Bytes)>, Error> {
    let options = ScanOptions::default().with_read(ReadOptions::linearizable());
    Ok(client.scan(NAMESPACE, options).map_ok(|it| (it.key, it.value)).try_collect().await?)
}
