//! `ns update --sharded` and `ns split`.

use super::replicas::warn;
use super::set_mode::{impact_row, usage_summary};
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{self, Item, Output};
use crate::text;
use clap::Args;
use rdb_client::Client;
use rdb_server::json;
use serde_json::{Map, json};
use std::process::ExitCode;
use tokio::time::Instant;

#[derive(Args, Debug)]
pub(crate) struct Split {
    /// The namespace
    name: String,
    /// The first key of the new region; with a }, its prefix through the first one
    #[arg(required_unless_present = "cancel")]
    key: Option<String>,
    /// Decode KEY from base64
    #[arg(long)]
    base64_key: bool,
    /// Return as soon as the split is recorded
    #[arg(long)]
    no_wait: bool,
    /// Cancel the splits that have not committed, and delete their copies. A region that is too
    /// large splits again, unless moves are paused
    #[arg(long, conflicts_with_all = ["key", "base64_key", "no_wait"])]
    cancel: bool,
}

/// Makes a namespace sharded. First warns of the recent operations that would fail, and asks unless `yes`.
pub(super) async fn convert(client: &Client, name: &str, yes: bool) -> Result<(), Error> {
    let change = client.shard_namespace(name, true).await?;
    let impacts = change.usage.iter().flat_map(|usage| &usage.impacts);
    let failing = impacts
        .map(|it| format!("{} recent {} would be {}", it.count, it.operations, it.consequence));
    warn(&Vec::from_iter(failing.chain(change.warnings)));
    if !change.was_sharded {
        exit::confirm(&format!("shard namespace {name} permanently"), yes)?;
    }
    client.shard_namespace(name, false).await?;
    Ok(())
}

/// Shows the recent operations that would fail after [`convert`]. Exits with 1 if there are any.
pub(super) async fn plan(shared: &Shared, client: &Client, name: &str) -> Result<ExitCode, Error> {
    let plan = client.shard_namespace(name, true).await?;
    warn(&plan.warnings);
    let impacts = plan.usage.as_ref().map_or(&[][..], |usage| &usage.impacts);
    let count = impacts.iter().map(|it| it.count).fold(0, u64::saturating_add);
    exit::note(&match plan.was_sharded {
        true => format!("flaredb: dry run: {name} is already sharded"),
        false => "flaredb: dry run: nothing was changed".to_owned(),
    });
    let mut out = Output::one(shared.output, &["NAME", "RECENT OPERATIONS THAT WOULD FAIL"]);
    let is_table = out.is_table();
    out.add(Item {
        row: vec![name.to_owned(), usage_summary(plan.usage.as_ref())],
        json: json!({
            "name": name,
            "was_sharded": plan.was_sharded,
            "usage": plan.usage.clone().map(json::Usage::from),
            "warnings": plan.warnings,
        }),
        raw: count.to_string().into_bytes(),
    })?;
    out.end()?;
    if is_table && count > 0 {
        let header = ["RECENT OPERATIONS", "COUNT", "WHEN SHARDED", "TOKENS"];
        output::line(&format!(
            "\n{}",
            output::table(&header, impacts.iter().map(impact_row).collect())
        ))?;
    }
    Ok(if count == 0 { ExitCode::SUCCESS } else { ExitCode::from(exit::ERROR) })
}

async fn cancel(shared: &Shared, client: &Client, name: &str) -> Result<ExitCode, Error> {
    let began = Instant::now();
    let mut summary = format!("nothing to cancel: {name} has no split in progress");
    loop {
        let left = client.cancel_splits(name).await?;
        if left.is_finished {
            exit::note(&format!("flaredb: {summary}"));
            return Ok(ExitCode::SUCCESS);
        }
        summary = format!("the splits of {name} are cancelled, except any that had committed");
        if began.elapsed() >= shared.timeout {
            exit::note(&format!(
                "flaredb: not all splits are cancelled: {}",
                left.obstacles.join("; ")
            ));
            return Ok(ExitCode::from(exit::UNAVAILABLE));
        }
        tokio::time::sleep(crate::cmd::progress::POLL_INTERVAL).await;
    }
}

impl Split {
    pub(super) async fn run(self, shared: &Shared, client: &Client) -> Result<ExitCode, Error> {
        let Some(key) = &self.key else { return cancel(shared, client, &self.name).await };
        let (name, key) = (&self.name, text::argument("KEY", key, self.base64_key)?);
        let (mut unblocked_at, mut printed) = (Instant::now(), String::new());
        let split = loop {
            let split = client.split_namespace(name, key.clone()).await?;
            let is_recorded = split.region_id != 0;
            if split.is_finished || (self.no_wait && is_recorded) {
                break split;
            }
            let progress = match split.obstacles.join("; ") {
                obstacles if !obstacles.is_empty() => obstacles,
                _ if is_recorded => "the replicas are copying the keys".to_owned(),
                _ => "an earlier split of these keys has to finish first".to_owned(),
            };
            if split.obstacles.is_empty() {
                unblocked_at = Instant::now();
            } else if unblocked_at.elapsed() >= shared.timeout {
                let next = if is_recorded { "It continues" } else { "Run the command again" };
                exit::note(&format!(
                    "flaredb: the split is blocked: {progress}. {next} once that is resolved"
                ));
                return Ok(ExitCode::from(exit::UNAVAILABLE));
            }
            if progress != printed {
                exit::note(&format!("flaredb: {progress}"));
                printed = progress;
            }
        };
        let (id, state) =
            (split.region_id.to_string(), if split.is_finished { "done" } else { "splitting" });
        let mut json = Map::from_iter(
            [("name", name.as_str()), ("region", &id), ("state", state)]
                .map(|(key, value)| (key.to_owned(), value.into())),
        );
        text::insert(&mut json, "start", &split.start);
        let mut out = Output::one(shared.output, &["NAME", "REGION", "FIRST KEY", "STATE"]);
        let row = vec![name.clone(), id.clone(), text::cell(&split.start), state.to_owned()];
        out.add(Item { row, json: json.into(), raw: id.into_bytes() })?;
        out.end().map(|()| ExitCode::SUCCESS)
    }
}
