//! `flaredb status`: prints cluster health as text or JSON.
//!
//! The verdict and advice come first, then the tables. The output is one store's view, so a store
//! that it cannot reach appears as unreachable. `fetch` chooses that store, and [`rdb_status`]
//! diagnoses problems.

pub(crate) mod fetch;
mod placement;
#[cfg(test)]
mod tests;

use crate::args::{Format, Shared};
use crate::exit::{self, Error};
use crate::output;
use crate::text::cell;
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use rdb_proto::convert::member_state_name;
use rdb_proto::raft::StoreStatus;
use rdb_status::json::document;
use rdb_status::text::{age, bytes, mode, replicas, uptime, utc};
use rdb_status::verdict::Verdict;
use rdb_status::view::{keys, missing_regions, name};
use rdb_status::{lag, regions};
use std::cmp::Reverse;
use std::process::ExitCode;

/// The maximum number of namespace rows, so that the output fits on a screen. The rest are only counted.
const MAX_NAMESPACES: usize = 10;
/// The same limit for eventual namespaces, which take one row per store.
const EVENTUAL: usize = 5;
/// The rows of an eventual namespace, in a cluster that is too large to list.
const MAX_REPLICAS: usize = 3;

pub(crate) async fn run(shared: &Shared) -> Result<ExitCode, Error> {
    let client = shared.client()?;
    let (answer, verdict) = fetch::fetch(shared, &client).await?;
    match shared.output {
        Some(Format::Json) => output::line(&format!("{:#}", document(&answer, &verdict)))?,
        Some(Format::Jsonl) => output::line(&document(&answer, &verdict).to_string())?,
        Some(Format::Raw) => output::line(verdict.word())?,
        // The table is the default even in a pipe, as in `flaredb status | less`.
        Some(Format::Table) | None => output::headed(colour(&verdict), &screen(&answer, &verdict))?,
    }
    Ok(exit_code(&verdict))
}

fn colour(verdict: &Verdict) -> output::Colour {
    match verdict.word() {
        "healthy" => output::Colour::Green,
        "degraded" => output::Colour::Yellow,
        _ => output::Colour::Red,
    }
}

fn exit_code(verdict: &Verdict) -> ExitCode {
    match verdict.is_serving() {
        true => ExitCode::SUCCESS,
        false => ExitCode::from(exit::UNAVAILABLE),
    }
}

/// Renders a status response that the caller has already fetched.
pub(crate) fn screen_of(answer: &ClusterStatusResponse) -> String {
    screen(answer, &Verdict::of(answer))
}

fn screen(answer: &ClusterStatusResponse, verdict: &Verdict) -> String {
    let all = regions::list(answer);
    let has_zones = answer.stores.iter().any(|store| !store.zone.is_empty());
    let (shown, further_stores) = placement::notable_stores(answer);
    let stores = shown.into_iter().map(|store| {
        let (id, address) = name(store);
        let (held, leads) = regions::share(&all, id);
        let status = store.status.as_ref();
        let mut row = vec![
            id.to_string(),
            address.to_owned(),
            // The reason appears as a finding, because it would make the table too wide.
            state(store),
            status.map_or_else(String::new, |_| leads.to_string()),
            status.map_or_else(String::new, |status| uptime(status.uptime_ms)),
            status.map_or_else(String::new, disk),
            status.map_or_else(String::new, memory),
            status.map_or_else(String::new, clock),
            status.map_or_else(String::new, round_trips),
            status.map_or_else(String::new, |status| status.version.clone()),
            held.to_string(),
        ];
        row.extend(has_zones.then(|| cell(store.zone.as_bytes())));
        row
    });
    // List switching namespaces first: they are the most likely to be of interest.
    let mut rows: Vec<_> = answer.namespaces.iter().filter(|row| !row.deleted).collect();
    rows.sort_by_key(|row| (row.attempt <= row.settled_attempt, row.id));
    let further = rows.len().saturating_sub(MAX_NAMESPACES);
    let namespaces = rows.into_iter().take(MAX_NAMESPACES).map(|row| {
        let target = if row.target == row.mode || row.target == 0 { "" } else { mode(row.target) };
        vec![
            row.name.clone(),
            mode(row.mode).to_owned(),
            target.to_owned(),
            keys(answer, row.id).to_string()
                + if missing_regions(answer, row) > 0 { "+" } else { "" },
            replicas(row.replicas),
        ]
    });
    let mut text = opening(verdict);
    let cluster = match answer.cluster_id.as_str() {
        "" => "no cluster yet".to_owned(),
        id => format!("cluster {id}"),
    };
    text += &format!("\n\n{cluster}, as store {} sees it", answer.answered_by);
    if answer.last_backup_ms > 0 {
        text += &format!("; last backup at {}", utc(answer.last_backup_ms));
    }
    for archive in &answer.archives {
        text += &format!("\n{}", rdb_status::archives::describe(archive));
    }
    if !answer.preferred_zones.is_empty() {
        text += &format!("\npreferred zones: {}", answer.preferred_zones.join(", "));
    }
    if let Some(primary) = &answer.redis_primary {
        text += &format!("\nRedis primary: store {}", primary.store_id);
        for (mode, address) in
            [("Sentinel", &primary.address), ("Cluster", &primary.cluster_address)]
        {
            if !address.is_empty() {
                text += &format!(", {address} for {mode} clients");
            }
        }
    }
    let mut store_columns = vec![
        "STORE",
        "ADDRESS",
        "STATE",
        "LEADS",
        "UP",
        "DISK FREE",
        "MEMORY",
        "CLOCK",
        "RTT",
        "VERSION",
        "REGIONS",
    ];
    store_columns.extend(has_zones.then_some("ZONE"));
    if has_zones {
        text += &placement::zones(answer, &all);
    }
    text += &section(&store_columns, stores.collect(), further_stores, "flaredb member list");
    text += &placement::regions(&all, answer.placement.unwrap_or_default());
    let columns = ["NAMESPACE", "MODE", "SWITCHING TO", "KEYS", "REPLICAS"];
    text += &section(&columns, namespaces.collect(), further, "flaredb ns modes");
    let mut eventual = lag::of(answer);
    // List first the namespaces with lag, conflicts, held writes or differing digests.
    eventual.sort_by_key(|(row, replicas)| {
        let is_in_sync = |replica: &lag::Replica| {
            replica.lag_writes == Some(0)
                && replica.conflicts == 0
                && replica.held.is_empty()
                && !replica.differs
        };
        (replicas.iter().all(is_in_sync), row.id)
    });
    if !eventual.is_empty() {
        text += "\n\n";
        let rows = eventual.iter().take(EVENTUAL).flat_map(|(row, replicas)| {
            let mut rows = Vec::from_iter(replicas);
            if further_stores > 0 {
                rows.sort_by_key(|it| (it.reachable, Reverse(it.lag_writes)));
                rows.truncate(MAX_REPLICAS);
            }
            rows.into_iter().map(|replica| lag_row(&row.name, replica))
        });
        text += &output::table(
            &["EVENTUAL", "STORE", "LAG", "OLDEST", "CONFLICTS", "HELD"],
            rows.collect(),
        );
    }
    if further_stores > 0 && !eventual.is_empty() {
        text += &format!("\nat most the {MAX_REPLICAS} slowest replicas of each are shown");
    }
    if eventual.len() > EVENTUAL {
        let further = eventual.len() - EVENTUAL;
        text += &format!("\nand {further} more eventual namespaces: `flaredb status -o json`");
    }
    text
}

/// A table after an empty line, and the command that lists the `further` rows. Tables are empty until the cluster has formed.
fn section(header: &[&str], rows: Vec<Vec<String>>, further: usize, command: &str) -> String {
    match further {
        _ if rows.is_empty() => String::new(),
        0 => format!("\n\n{}", output::table(header, rows)),
        _ => format!("\n\n{}\nand {further} more: `{command}`", output::table(header, rows)),
    }
}

fn state(store: &StoreSummary) -> String {
    let state = if store.reachable { member_state_name(store.state()) } else { "unreachable" };
    let role = if store.non_voting { ", non-voting" } else { "" };
    format!("{state}{role}")
}

/// Formats the verdict, the findings with their advice, and the notes.
fn opening(verdict: &Verdict) -> String {
    let mut text = verdict.word().to_owned();
    for finding in verdict.findings() {
        text += &format!("\n- {finding}");
    }
    for note in &verdict.notes {
        text += &format!("\nnote: {note}");
    }
    text
}

pub(crate) fn disk(status: &StoreStatus) -> String {
    let disk = status.disk.filter(|disk| disk.total_bytes > 0);
    disk.map_or_else(
        || "none".to_owned(),
        |disk| {
            let part = 100.0 * disk.free_bytes as f64 / disk.total_bytes as f64;
            let full = if disk.room > 0 { "FULL, " } else { "" };
            format!("{full}{} ({part:.0}%)", bytes(disk.free_bytes))
        },
    )
}

pub(crate) fn memory(status: &StoreStatus) -> String {
    match status.resident_bytes {
        0 => String::new(),
        resident => bytes(resident),
    }
}

pub(crate) fn clock(status: &StoreStatus) -> String {
    match status.clock {
        Some(clock) if clock.off => "OFF".to_owned(),
        Some(clock) if clock.unconfirmed => "not compared".to_owned(),
        Some(clock) => clock.skew_ms.map_or_else(String::new, |skew| format!("{skew:+} ms")),
        None => String::new(),
    }
}

fn ms(us: &u64) -> String {
    match us {
        0..9_950 => format!("{:.1}", *us as f64 / 1e3),
        _ => format!("{:.0}", *us as f64 / 1e3),
    }
}

/// The range of round-trip times to the other stores.
fn round_trips(status: &StoreStatus) -> String {
    let times = status.round_trip_us.values();
    match (times.clone().min().map(ms), times.max().map(ms)) {
        (Some(nearest), Some(farthest)) if nearest != farthest => {
            format!("{nearest}-{farthest} ms")
        }
        (Some(all), _) => format!("{all} ms"),
        (None, _) => String::new(),
    }
}

fn lag_row(namespace: &str, replica: &lag::Replica) -> Vec<String> {
    let held: Vec<String> =
        replica.held.iter().map(|held| format!("store {}", held.origin)).collect();
    let conflicts = match (replica.reachable, replica.conflicts_dropped) {
        (false, _) => String::new(),
        (true, 0) => replica.conflicts.to_string(),
        (true, dropped) => format!("{} (+{dropped} dropped)", replica.conflicts),
    };
    vec![
        namespace.to_owned(),
        replica.store.to_string(),
        replica
            .lag_writes
            .map_or_else(|| "unknown".to_owned(), |writes| format!("{writes} writes")),
        match replica.lag_writes {
            Some(1..) => age(replica.lag_ms),
            _ => String::new(),
        },
        conflicts,
        if replica.reachable && held.is_empty() { "none".to_owned() } else { held.join(", ") },
    ]
}
