//! `flaredb events`: lists the cluster's event log.

use super::advance_clock::now_unix_ms;
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use clap::{Args, value_parser};
use rdb_proto::events::{Event, ListEventsRequest, Severity};
use rdb_server::json::{self, ClusterEvent};
use rdb_status::text::utc;
use serde_json::json;
use std::process::ExitCode;

const COLUMNS: &[&str] = &["TIME", "SEVERITY", "KIND", "MESSAGE"];

#[derive(Args, Debug)]
pub(crate) struct Events {
    /// The earliest time: an age (2h), a date, or an RFC 3339 time, which is in UTC unless it has an offset
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<u64>,
    /// The latest time, in the same forms
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<u64>,
    /// Only these kinds (switch.aborted) or groups: cluster, election, quorum, store, member, namespace, switch,
    /// placement, region, backup, restore, auth
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    kind: Vec<String>,
    /// The lowest severity: info, warning or error
    #[arg(long, value_name = "LEVEL", default_value = "info", value_parser = json::parse_severity)]
    severity: Severity,
    /// Only the events about this store, or seen by it
    #[arg(long, value_name = "ID", value_parser = value_parser!(u32).range(1..=1023))]
    store: Option<u32>,
    /// Show the newest N events that match
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=10_000))]
    limit: u32,
}

impl Events {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let request = ListEventsRequest {
            since_ms: self.since.unwrap_or(0),
            until_ms: self.until,
            kinds: self.kind,
            min_severity: self.severity.into(),
            namespace: shared.given_namespace().unwrap_or_default().to_owned(),
            store_id: self.store.unwrap_or(0),
            limit: self.limit,
        };
        let found = shared.client()?.list_events(request).await?;
        let mut out = Output::list(shared.output, COLUMNS);
        for event in found.events {
            out.add(item(event))?;
        }
        out.end()?;
        if found.omitted > 0 {
            let omitted = found.omitted;
            exit::note(&format!("flaredb: older events that match: {omitted}; raise --limit"));
        }
        for store in found.missing {
            let (id, why) = (store.store_id, text::cell(store.error.as_bytes()));
            exit::note(&format!("flaredb: events of store {id} may be missing: {why}"));
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn time(text: &str) -> Result<u64, String> {
    json::parse_time(text, now_unix_ms())
}

fn item(event: Event) -> Item {
    let row = vec![
        utc(event.time_ms),
        json::severity_name(event.severity()).to_owned(),
        text::cell(event.kind.as_bytes()),
        text::cell(event.message.as_bytes()),
    ];
    Item { raw: row.join("\t").into_bytes(), row, json: json!(ClusterEvent::from(event)) }
}
