//! The document of `flaredb status -o json` and `GET /v1/status`. Its fields are a released interface.

use crate::text::mode;
use crate::verdict::Verdict;
use crate::view::{Region, keys, missing_regions, name, reports, switches, total};
use crate::{lag, regions, sites};
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::convert::member_state_name;
use rdb_proto::placement::RegionState;
use rdb_proto::raft::{LatencyBucket, ServedRequests, StoreStatus};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The status and its verdict as JSON.
pub fn document(answer: &ClusterStatusResponse, verdict: &Verdict) -> Value {
    let all = regions::list(answer);
    let stores: Vec<Value> = answer
        .stores
        .iter()
        .map(|store| {
            let (id, address) = name(store);
            let status = store.status.as_ref();
            let (held, led) = regions::share(&all, id);
            json!({
                "store_id": id,
                "zone": store.zone,
                "regions": held,
                "leaders": led,
                "address": address,
                "reachable": store.reachable,
                "state": member_state_name(store.state()),
                "non_voting": store.non_voting,
                "error": store.error,
                "version": status.map(|status| &status.version),
                "uptime_ms": status.map(|status| status.uptime_ms.to_string()),
                "http_address": status.map(|status| &status.http_address),
                "clock_off": status.and_then(|status| status.clock).map(|clock| clock.off),
                "clock_unconfirmed": status.and_then(|status| status.clock).map(|clock| clock.unconfirmed),
                "disk_free_bytes": status.and_then(|status| status.disk).map(|disk| disk.free_bytes.to_string()),
                "disk_total_bytes": status.and_then(|status| status.disk).map(|disk| disk.total_bytes.to_string()),
                "disk_reserve_bytes": status.and_then(|status| status.disk).map(|disk| disk.reserve_bytes.to_string()),
                "disk_full": status.and_then(|status| status.disk).map(|disk| disk.room > 0),
                "disk_slow": status.map(|status| status.slow_disk_ms > 0),
                "stopping": status.map(|status| status.is_stopping),
                "database_bytes": status.and_then(|status| status.disk).map(|disk| disk.used_bytes.to_string()),
                "resident_bytes": status.map(|status| status.resident_bytes.to_string()),
                "memory_limit_bytes": status.and_then(|status| status.memory_limit_bytes).map(|bytes| bytes.to_string()),
                "cpu_time_ms": status.and_then(|status| status.cpu_time_ms).map(|ms| ms.to_string()),
                "clock_skew_ms": status.and_then(|status| status.clock).and_then(|clock| clock.skew_ms),
                "round_trip_us": status.map(|status| &status.round_trip_us),
                "requests": status.map(requests),
            })
        })
        .collect();
    let regions: Vec<Value> = all
        .iter()
        .filter(|info| info.state() != RegionState::Splitting)
        .map(|info| {
            let region = Region::of(answer, info.id);
            let replicas: Vec<Value> = reports(answer, info.id)
                .map(|(store, report)| {
                    json!({
                        "store_id": name(store).0,
                        "term": report.term.to_string(),
                        "applied_index": report.applied_index.to_string(),
                        "commit_index": report.commit_index.to_string(),
                        "quorum": report.quorum,
                        "quorum_age_ms": report.quorum_age_ms.to_string(),
                        "damage": report.damage,
                        "waiting_writes": report.waiting_writes.to_string(),
                    })
                })
                .collect();
            json!({
                "region_id": info.id.to_string(),
                "leader": region.leader,
                "term": region.term.to_string(),
                "quorum": region.quorum,
                "applied_index": region.applied.to_string(),
                "replicas": replicas,
                "state": regions::state_name(info.state()),
                "stores": info.stores,
            })
        })
        .collect();
    let eventual = lag::of(answer).into_iter();
    let eventual = BTreeMap::from_iter(eventual.map(|(row, replicas)| (row.id, replicas)));
    let mut mismatches = mismatches(answer);
    let namespaces: Vec<Value> = answer
        .namespaces
        .iter()
        .filter(|row| !row.deleted)
        .map(|row| {
            let replicas = eventual.get(&row.id);
            let replicas = replicas.map(|replicas| Vec::from_iter(replicas.iter().map(replica)));
            json!({
                "id": row.id,
                "name": row.name,
                "mode": mode(row.mode),
                "target": mode(row.target),
                "bytes": total(answer, row.id, |report| report.bytes).to_string(),
                "conflicts": total(answer, row.id, |report| report.conflicts).to_string(),
                "max_lag_ms": lag::objective_ms(row).to_string(),
                "mismatched_stores": mismatches.remove(&row.id).unwrap_or_default(),
                "replication_factor": replicas_json(row.replicas),
                "keys": keys(answer, row.id).to_string(),
                "missing_regions": missing_regions(answer, row),
                "replicas": replicas,
            })
        })
        .collect();
    let in_flight = switches(answer);
    let switches = in_flight.iter().map(|switch| {
        json!({
            "namespace": switch.row.name,
            "from": mode(switch.row.mode),
            "to": mode(switch.row.target),
            "for_ms": switch.for_ms.to_string(),
            "undone": switch.undone,
            "step": switch.step,
            "waiting_for": switch.waiting_for,
            "why": switch.why,
        })
    });
    json!({
        "cluster_id": answer.cluster_id,
        "answered_by": answer.answered_by,
        "last_backup_ms": answer.last_backup_ms.to_string(),
        "archives": Vec::from_iter(answer.archives.iter().map(|it| json!({
            "archive": it.archive,
            "namespace": it.namespace,
            "through_ms": it.through_ms.to_string(),
            "every_ms": it.every_ms.to_string(),
            "lag_ms": it.lag_ms.to_string(),
            "behind": crate::archives::is_behind(it),
        }))),
        "redis_primary": answer.redis_primary.as_ref().map(|it| json!({
            "store_id": it.store_id,
            "epoch": it.epoch.to_string(),
            "address": it.address,
            "cluster_address": it.cluster_address,
        })),
        "migrations": Vec::from_iter(answer.migrations.iter().map(|it| json!({
            "direction": if it.is_export { "export" } else { "import" },
            "server": it.server,
            "namespace": it.namespace,
            "follows": it.follows,
            "started_at_ms": it.started_at_ms.to_string(),
        }))),
        "verdict": verdict.word(),
        "findings": verdict.findings().collect::<Vec<_>>(),
        "notes": verdict.notes,
        "foreign_endpoints": verdict.foreign_endpoints,
        "placement": answer.placement.map(|settings| json!({
            "paused": settings.is_paused,
            "default_replicas": replicas_json(settings.default_replicas),
        })),
        "preferred_zones": answer.preferred_zones,
        "zones": zones(answer),
        "stores": stores,
        "regions": regions,
        "namespaces": namespaces,
        "switches": switches.collect::<Vec<Value>>(),
    })
}

/// Each zone's stores, and its links to the other zones. A zone in which no store responds has none.
fn zones(answer: &ClusterStatusResponse) -> Vec<Value> {
    let all = sites::zones(answer);
    let zone = |from: &sites::Zone| {
        let links = all.iter().filter(|to| to.name != from.name).filter_map(|to| {
            let sites::Link { round_trip_us, lag_ms } = from.link(to)?;
            Some(json!({ "zone": to.name, "round_trip_us": round_trip_us, "lag_ms": lag_ms.to_string() }))
        });
        json!({
            "name": from.name,
            "stores": Vec::from_iter(from.stores.iter().map(|it| name(it).0)),
            "links": Vec::from_iter(links),
        })
    };
    all.iter().map(zone).collect()
}

/// A number of replicas: the number, or `"all"` for 0.
pub fn replicas_json(count: u32) -> Value {
    if count == 0 { "all".into() } else { count.into() }
}

/// A replica of an eventual namespace.
fn replica(replica: &lag::Replica) -> Value {
    let held = replica.held.iter().map(|held| {
        json!({
            "origin": held.origin,
            "held_ms": held.held_ms.to_string(),
            "ahead_ms": held.ahead_ms.to_string(),
        })
    });
    json!({
        "store_id": replica.store,
        "reachable": replica.reachable,
        "lag_writes": replica.lag_writes.map(|writes| writes.to_string()),
        "lag_ms": replica.lag_ms.to_string(),
        "conflicts": replica.conflicts.to_string(),
        "conflicts_dropped": replica.conflicts_dropped.to_string(),
        "held": held.collect::<Vec<Value>>(),
    })
}

/// A store's key-value operations since it started. Rates need two samples.
fn requests(status: &StoreStatus) -> Value {
    let sum = |count: fn(&ServedRequests) -> u64| status.served.iter().map(count).sum::<u64>();
    let bucket = |bucket: &LatencyBucket| {
        json!({
            "up_to_us": bucket.up_to_us.to_string(),
            "count": bucket.count.to_string(),
        })
    };
    json!({
        "reads": sum(|served| served.reads).to_string(),
        "writes": sum(|served| served.writes).to_string(),
        "errors": sum(|served| served.refused).to_string(),
        "latency": Vec::from_iter(status.latency.iter().map(bucket)),
    })
}

/// By namespace id: the stores that have declared or applied another mode.
fn mismatches(answer: &ClusterStatusResponse) -> BTreeMap<u32, BTreeSet<u32>> {
    let mut stores = BTreeMap::<u32, BTreeSet<u32>>::new();
    let statuses = answer.stores.iter().flat_map(|store| &store.status);
    for mismatch in statuses.flat_map(|status| &status.mismatches) {
        stores.entry(mismatch.namespace_id).or_default().insert(mismatch.store_id);
    }
    stores
}
