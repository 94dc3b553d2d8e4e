//! `flaredb region`: lists regions, and moves their replicas.
//!
//! The cluster carries out a move by itself. The command requests it and then polls, so interrupting it is harmless.

use super::progress::{POLL_INTERVAL, Progress};
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use clap::{Args, Subcommand, value_parser};
use rdb_client::Client;
use rdb_proto::placement::{ListRegionsRequest, RegionInfo};
use rdb_server::json;
use rdb_status::regions::{state_name, summary};
use rdb_status::text;
use rdb_types::RegionId;
use serde_json::json;
use std::process::ExitCode;

const COLUMNS: &[&str] =
    &["ID", "NAMESPACES", "KEYS", "BYTES", "REPLICAS", "LEADER", "STORES", "STATE", "NOTES"];
/// The number of namespaces, and of waits, that a row names. The rest are counted.
const MAX_NAMED: usize = 3;
/// The same for stores.
const MAX_STORES: usize = 9;

#[derive(Subcommand, Debug)]
pub(crate) enum Region {
    /// List the regions, their stores and the progress of moves
    ///
    /// With -n, lists only that namespace's regions, in key order. Needs no quorum.
    List,
    /// Move a region's replica to another store
    ///
    /// In a region that every store holds, only the vote moves. Balancing leaves the new replica
    /// alone. Exits with code 4 if the move makes no progress for --timeout; it then continues in the
    /// cluster, and running the command again resumes waiting.
    Move(Move),
}

#[derive(Args, Debug)]
pub(crate) struct Move {
    /// The region id
    id: u64,
    /// The store that gives the replica up
    #[arg(long, value_name = "ID", value_parser = value_parser!(u32).range(1..=1023))]
    from: u32,
    /// The store that receives it
    #[arg(long, value_name = "ID", value_parser = value_parser!(u32).range(1..=1023))]
    to: u32,
    /// Return as soon as the move is recorded
    #[arg(long)]
    no_wait: bool,
}

impl Region {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        match self {
            Region::List => list(shared).await,
            Region::Move(request) => request.run(shared).await,
        }
    }
}

async fn list(shared: &Shared) -> Result<ExitCode, Error> {
    let namespace = shared.given_namespace().unwrap_or_default().to_owned();
    let mut listed =
        shared.client()?.list_regions(ListRegionsRequest { namespace, region_id: 0 }).await?;
    if shared.given_namespace().is_some() {
        listed.regions.sort_by_key(|region| {
            region.shard.as_ref().map(|it| (region.shard_position, it.start.clone()))
        });
    }
    let mut out = Output::list(shared.output, COLUMNS);
    let is_table = out.is_table();
    for region in &listed.regions {
        out.add(item(region))?;
    }
    out.end()?;
    if is_table && listed.regions.len() > 1 {
        let is_paused = listed.placement.unwrap_or_default().is_paused;
        let placement = if is_paused { "; automatic moves are paused" } else { "" };
        exit::note(&format!("flaredb: {}{placement}", summary(&listed.regions)));
    }
    Ok(ExitCode::SUCCESS)
}

impl Move {
    async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let (client, Move { id, from, to, no_wait }) = (shared.client()?, self);
        let bytes = text::bytes(client.move_replica(id, from, to).await?.bytes_to_move);
        exit::note(&format!(
            "flaredb: region {id} is moving from store {from} to store {to}, which copies about {bytes}"
        ));
        let (mut progress, mut has_begun) = (Progress::new(), false);
        let region = loop {
            let region = fetch(&client, id).await?;
            // Only the dead store itself could finish the removal of its replica.
            let is_dead = !region.stores.contains(&from);
            let is_released = !region.removing.contains(&from) || is_dead;
            let is_done =
                region.voters.contains(&to) && !region.voters.contains(&from) && is_released;
            if no_wait || is_done {
                break region;
            }
            let is_planned = region.adding.contains(&to) || region.voters.contains(&to);
            if has_begun && !is_planned && !region.pinned.contains(&to) {
                return Err(Error::Io(format!(
                    "the move was given up, because store {to} stopped responding, ran out of space or is leaving: see `flaredb region list`"
                )));
            }
            has_begun |= is_planned;
            if !progress.advances(&client, &region.pending, shared.timeout).await {
                exit::note(&format!(
                    "flaredb: the move is blocked: {}. It continues once that is resolved; follow it with `flaredb region list`",
                    progress.pending
                ));
                return Ok(ExitCode::from(exit::UNAVAILABLE));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let mut out = Output::one(shared.output, COLUMNS);
        out.add(item(&region))?;
        out.end().map(|()| ExitCode::SUCCESS)
    }
}

async fn fetch(client: &Client, id: u64) -> Result<RegionInfo, Error> {
    let request = ListRegionsRequest { region_id: id, ..ListRegionsRequest::default() };
    let mut listed = client.list_regions(request).await.inspect_err(|_| {
        exit::note(
            "flaredb: the move continues in the cluster; follow it with `flaredb region list`",
        );
    })?;
    listed
        .regions
        .pop()
        .ok_or_else(|| Error::Io(format!("region {id} was deleted with its namespace")))
}

/// Lists the first `most` items, and counts the rest.
fn abbreviated(items: &[impl ToString], most: usize, separator: &str) -> String {
    let listed = Vec::from_iter(items.iter().take(most).map(ToString::to_string)).join(separator);
    match items.len().saturating_sub(most) {
        0 => listed,
        further => format!("{listed} and {further} more"),
    }
}

/// The cell with a region's namespaces, and a shard's key range or slots.
pub(super) fn namespaces(region: &RegionInfo) -> String {
    let names = abbreviated(&region.namespaces, MAX_NAMED, ", ");
    match (RegionId(region.id), &region.shard) {
        (RegionId::META, _) => "(metadata)".to_owned(),
        (_, Some(it)) => {
            if let Some(slots) = it.slots() {
                return format!("{names} slots {}-{}", slots.start(), slots.end());
            }
            let [start, end] = [(&it.start, it.is_start_hidden), (&it.end, it.is_end_hidden)].map(
                |(key, is_hidden)| crate::text::cell(if is_hidden { b"<hidden>" } else { key }),
            );
            format!("{names} [{start}..{end})")
        }
        (_, None) => names,
    }
}

/// The cell with a region's stores. Those that do not vote are in parentheses.
pub(super) fn stores(region: &RegionInfo) -> String {
    let learners = Vec::from_iter(region.stores.iter().filter(|it| !region.voters.contains(it)));
    let voters = abbreviated(&region.voters, MAX_STORES, ",");
    match learners.len() {
        0 => voters,
        count if count > MAX_NAMED => format!("{voters} ({count} more)"),
        _ => format!("{voters} ({})", abbreviated(&learners, MAX_NAMED, ",")),
    }
}

fn item(region: &RegionInfo) -> Item {
    let mut notes = region.pending.clone();
    if !region.unavailable.is_empty() {
        notes.insert(
            0,
            format!("unavailable: {}", abbreviated(&region.unavailable, MAX_STORES, ",")),
        );
    }
    let is_known = region.unavailable.len() < region.stores.len();
    let size = |size: u64| if is_known { size.to_string() } else { "unknown".to_owned() };
    Item {
        row: vec![
            region.id.to_string(),
            namespaces(region),
            size(region.keys),
            size(region.bytes),
            text::replicas(region.replicas),
            if region.leader == 0 { "none".to_owned() } else { region.leader.to_string() },
            stores(region),
            state_name(region.state()).to_owned(),
            crate::text::cell(abbreviated(&notes, MAX_NAMED, "; ").as_bytes()),
        ],
        json: json!(json::RegionPlacement::from(region.clone())),
        raw: region.id.to_string().into_bytes(),
    }
}
