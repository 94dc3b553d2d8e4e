//! The tables of `flaredb status` that summarize zones, stores and regions, so that a large cluster fits on a screen.

use super::section;
use crate::cmd::region::{namespaces, stores};
use crate::text::cell;
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use rdb_proto::placement::RegionInfo;
use rdb_proto::raft::{MemberState, PlacementSettings};
use rdb_status::regions::{share, state_name, summary};
use rdb_status::sites::{self, Link, Zone};
use rdb_status::text::{age, bytes, replicas};
use rdb_status::view::name;
use std::cmp::Reverse;

const MAX_STORES: usize = 12;
const MAX_ZONES: usize = 10;
/// The zones that have a column for the round trip and the lag to them. The JSON has all.
const MAX_LINKS: usize = 4;
const MAX_REGIONS: usize = 10;

/// The stores to list, and the number of the others. If there are too many, those with problems or the fullest disks are chosen.
pub(super) fn notable_stores(answer: &ClusterStatusResponse) -> (Vec<&StoreSummary>, usize) {
    let mut stores = Vec::from_iter(&answer.stores);
    let further = stores.len().saturating_sub(MAX_STORES);
    if further > 0 {
        stores.sort_by_key(|store| {
            let disk = store.status.as_ref().and_then(|status| status.disk);
            let free = disk.map(|disk| disk.free_bytes / (disk.total_bytes / 100).max(1));
            (store.reachable, store.state() == MemberState::Up, free)
        });
        stores.truncate(MAX_STORES);
    }
    (stores, further)
}

pub(super) fn zones(answer: &ClusterStatusResponse, all: &[RegionInfo]) -> String {
    let zones = sites::zones(answer);
    let label = |zone: &Zone| {
        if zone.name.is_empty() { "(none)".to_owned() } else { cell(zone.name.as_bytes()) }
    };
    let linked = || zones.iter().take(if zones.len() > 1 { MAX_LINKS } else { 0 });
    let rows = zones.iter().take(MAX_ZONES).map(|zone| {
        let stores = &zone.stores;
        let shares = Vec::from_iter(stores.iter().map(|store| share(all, name(store).0)));
        let disks = stores.iter().filter_map(|store| store.status.as_ref()?.disk);
        let mut row = vec![
            label(zone),
            format!(
                "{} of {}",
                stores.iter().filter(|store| store.reachable).count(),
                stores.len()
            ),
            shares.iter().map(|(held, _)| held).sum::<usize>().to_string(),
            shares.iter().map(|(_, led)| led).sum::<usize>().to_string(),
            bytes(disks.map(|disk| disk.free_bytes).sum()),
        ];
        let links = linked().map(|to| zone.link(to).filter(|_| to.name != zone.name));
        row.extend(links.map(|it| it.map_or_else(String::new, link)));
        row
    });
    let targets = Vec::from_iter(linked().map(|to| format!("TO {}", label(to))));
    let mut columns = vec!["ZONE", "REACHABLE", "REPLICAS", "LEADS", "DISK FREE"];
    columns.extend(targets.iter().map(String::as_str));
    section(&columns, rows.collect(), zones.len().saturating_sub(MAX_ZONES), "flaredb member list")
}

fn link(Link { round_trip_us, lag_ms }: Link) -> String {
    let trip =
        round_trip_us.map_or_else(|| "no answer".to_owned(), |us| format!("{} ms", super::ms(&us)));
    if lag_ms == 0 { trip } else { format!("{trip}, lag {}", age(lag_ms)) }
}

/// Counts the regions, and lists the worst and then the largest.
pub(super) fn regions(all: &[RegionInfo], settings: PlacementSettings) -> String {
    let mut regions = Vec::from_iter(all);
    let further = regions.len().saturating_sub(MAX_REGIONS);
    if further > 0 {
        regions.sort_by_key(|region| Reverse((region.state(), region.bytes)));
    }
    let rows = regions.into_iter().take(MAX_REGIONS).map(|region| {
        vec![
            region.id.to_string(),
            if region.leader == 0 { "none".to_owned() } else { format!("store {}", region.leader) },
            stores(region),
            state_name(region.state()).to_owned(),
            region.keys.to_string(),
            bytes(region.bytes),
            namespaces(region),
        ]
    });
    let columns = ["REGION", "LEADER", "STORES", "STATE", "KEYS", "SIZE", "NAMESPACES"];
    format!(
        "{}\n{}; new strong namespaces get --replicas {}",
        section(&columns, rows.collect(), further, "flaredb region list"),
        summary(all),
        replicas(settings.default_replicas)
    )
}
