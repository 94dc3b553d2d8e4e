//! Region and cluster metadata metrics, collected at scrape time.

use super::mode_label;
use crate::namespace::Namespaces;
use crate::peer_manager::PeerManager;
use crate::peer_manager::watches::Watches;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use rdb_proto::archives::Archive;
use rdb_proto::raft::{NamespaceReport, NamespaceRow};
use rdb_redis_server::pubsub;
use rdb_region::meta::MetaState;
use rdb_region::meta::modes::is_rolling_back;
use rdb_types::{Epoch, Mode, NamespaceId};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::Instant;

/// Collects region metrics at scrape time.
pub(super) struct Regions {
    manager: Weak<PeerManager>,
}

impl fmt::Debug for Regions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Regions")
    }
}

impl Regions {
    pub(super) fn new(manager: Weak<PeerManager>) -> Regions {
        Regions { manager }
    }
}

/// The label names and values of one series.
pub(super) type Labels = Vec<(&'static str, String)>;

/// Encodes a family of integer gauges.
pub(super) fn gauges(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    rows: impl Iterator<Item = (Labels, i64)>,
) -> fmt::Result {
    let gauge = ConstGauge::new(0i64);
    let mut descriptor = encoder.encode_descriptor(name, help, None, gauge.metric_type())?;
    for (labels, value) in rows {
        ConstGauge::new(value).encode(descriptor.encode_family(&labels)?)?;
    }
    Ok(())
}

/// Encodes a family of duration gauges, in seconds.
pub(super) fn seconds(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    rows: impl Iterator<Item = (Labels, Duration)>,
) -> fmt::Result {
    let gauge = ConstGauge::new(0f64);
    let mut descriptor =
        encoder.encode_descriptor(name, help, Some(&Unit::Seconds), gauge.metric_type())?;
    for (labels, value) in rows {
        ConstGauge::new(value.as_secs_f64()).encode(descriptor.encode_family(&labels)?)?;
    }
    Ok(())
}

/// Converts to the encoder's integer type, saturating.
pub(super) fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// A namespace's totals over this store's regions.
#[derive(Default)]
struct Totals {
    keys: u64,
    bytes: u64,
    epoch: u64,
    mode: i32,
    conflicts: u64,
    conflicts_dropped: u64,
    /// For each other replica, the number of missing writes and the age of the oldest in milliseconds.
    lags: BTreeMap<u32, (u64, u64)>,
    /// For each origin, the number of regions in which its stream is paused.
    held: BTreeMap<u32, u64>,
}

impl Totals {
    fn add(&mut self, report: &NamespaceReport) {
        self.keys += report.keys;
        self.bytes += report.bytes;
        self.epoch = self.epoch.max(report.epoch);
        self.mode = report.mode;
        self.conflicts += report.conflicts;
        self.conflicts_dropped += report.conflicts_dropped;
        for lag in &report.lags {
            let (writes, oldest_ms) = self.lags.entry(lag.store_id).or_default();
            *writes += lag.writes;
            *oldest_ms = lag.oldest_ms.max(*oldest_ms);
        }
        for held in &report.held {
            *self.held.entry(held.origin).or_default() += 1;
        }
    }

    fn is_eventual(&self) -> bool {
        rdb_proto::convert::mode(self.mode) == Some(Mode::Eventual)
    }

    /// Whether the namespace may have a conflict log: it is or was eventual, and a switch may have quarantined writes.
    fn may_list_conflicts(&self) -> bool {
        self.is_eventual() || self.epoch > Epoch::FIRST.0 || self.conflicts > 0
    }
}

/// A location with several records shows the one that lags most.
fn encode_archives(
    encoder: &mut DescriptorEncoder<'_>,
    tables: &MetaState,
    now_ms: u64,
) -> fmt::Result {
    let mut archives = Vec::from_iter(tables.archives_at(now_ms));
    archives.sort_by(|a, b| (&a.archive, b.lag_ms).cmp(&(&b.archive, a.lag_ms)));
    archives.dedup_by(|a, b| a.archive == b.archive);
    let rows = |ms: fn(&Archive) -> u64| {
        archives
            .iter()
            .map(move |it| (vec![("archive", it.archive.clone())], Duration::from_millis(ms(it))))
    };
    let help =
        "Age of a continuous backup's last complete point, or of its first report if it has none";
    seconds(encoder, "archive_lag", help, rows(|it| it.lag_ms))?;
    let help = "Interval between the points of a continuous backup";
    seconds(encoder, "archive_interval", help, rows(|it| it.every_ms))
}

fn encode_watches(encoder: &mut DescriptorEncoder<'_>, watches: &Watches) -> fmt::Result {
    let open = ConstGauge::new(number(watches.open()));
    let (name, help) = ("watch_streams", "Watches that are open");
    let descriptor = encoder.encode_descriptor(name, help, None, open.metric_type())?;
    open.encode(descriptor)?;
    for (name, help, count) in [
        ("watch_events", "Changes delivered to watches", watches.events()),
        (
            "watch_cuts",
            "Watches that were ended because they were read too slowly",
            watches.overruns(),
        ),
    ] {
        let counter = ConstCounter::new(count);
        let descriptor = encoder.encode_descriptor(name, help, None, counter.metric_type())?;
        counter.encode(descriptor)?;
    }
    Ok(())
}

fn encode_pubsub(encoder: &mut DescriptorEncoder<'_>, stats: pubsub::Stats) -> fmt::Result {
    let open = ConstGauge::new(number(stats.subscribers));
    let (name, help) = ("pubsub_subscribers", "Redis connections that have subscriptions");
    open.encode(encoder.encode_descriptor(name, help, None, open.metric_type())?)?;
    for (name, help, count) in [
        ("pubsub_published", "Messages that this store has published", stats.published),
        ("pubsub_delivered", "Messages queued for this store's subscribers", stats.delivered),
        (
            "pubsub_dropped",
            "Messages that another store with subscribers did not acknowledge",
            stats.dropped,
        ),
        (
            "pubsub_slow_subscribers",
            "Subscribers that were disconnected for their backlog",
            stats.overruns,
        ),
    ] {
        let counter = ConstCounter::new(count);
        counter.encode(encoder.encode_descriptor(name, help, None, counter.metric_type())?)?;
    }
    Ok(())
}

fn encode_namespaces(
    encoder: &mut DescriptorEncoder<'_>,
    totals: &BTreeMap<&str, Totals>,
) -> fmt::Result {
    let labelled = |name: &str| vec![("namespace", name.to_owned())];
    type Field = fn(&Totals) -> u64;
    let fields: [(&str, &str, Field); 3] = [
        ("namespace_keys", "Records on this store", |total| total.keys),
        ("namespace_bytes", "Bytes of keys and values on this store", |total| total.bytes),
        (
            "namespace_epoch",
            "Mode epoch, which increases with every step of a mode switch",
            |total| total.epoch,
        ),
    ];
    for (name, help, field) in fields {
        let rows = totals.iter().map(|(name, total)| (labelled(name), number(field(total))));
        gauges(encoder, name, help, rows)?;
    }
    let modes = totals.iter().map(|(name, total)| {
        let mut labels = labelled(name);
        labels.push(("mode", mode_label(total.mode).to_owned()));
        (labels, 1)
    });
    gauges(encoder, "namespace_mode", "1 for the active mode", modes)?;

    let eventual = || totals.iter().filter(|(_, total)| total.is_eventual());
    let store_labels = |name: &str, store: &u32| {
        let mut labels = labelled(name);
        labels.push(("store", store.to_string()));
        labels
    };
    let listing = || totals.iter().filter(|(_, total)| total.may_list_conflicts());
    let listed = listing().map(|(name, total)| (labelled(name), number(total.conflicts)));
    let help = "Writes in the conflict log of this store";
    gauges(encoder, "conflicts_listed", help, listed)?;
    let writes = totals.iter().flat_map(|(name, total)| {
        let lags = total.lags.iter();
        lags.map(|(store, (writes, _))| (store_labels(name, store), number(*writes)))
    });
    let help = "Writes that another replica has not acknowledged to this store; for strong namespaces, Raft log entries as seen by the leader";
    gauges(encoder, "replication_lag_writes", help, writes)?;
    let held = eventual().flat_map(|(name, total)| {
        let held = total.held.iter();
        held.map(|(origin, streams)| (store_labels(name, origin), number(*streams)))
    });
    let help = "Regions in which replication from that store is paused by a timestamp beyond the clock skew limit";
    gauges(encoder, "held_streams", help, held)?;

    let oldest = totals.iter().flat_map(|(name, total)| {
        let lags = total.lags.iter();
        lags.map(|(store, (_, oldest_ms))| {
            (store_labels(name, store), Duration::from_millis(*oldest_ms))
        })
    });
    let help = "Age of the oldest write that another replica has not acknowledged to this store";
    seconds(encoder, "replication_lag", help, oldest)?;
    let (name, help) =
        ("conflicts_dropped", "Writes evicted from this store's conflict log by its size limit");
    let counter = ConstCounter::new(0u64);
    let mut descriptor = encoder.encode_descriptor(name, help, None, counter.metric_type())?;
    for (name, total) in listing() {
        let dropped = ConstCounter::new(total.conflicts_dropped);
        dropped.encode(descriptor.encode_family(&labelled(name))?)?;
    }
    Ok(())
}

impl Collector for Regions {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(manager) = self.manager.upgrade() else {
            return Ok(());
        };
        let reports: Vec<_> =
            manager.peers().iter().map(|peer| (peer.report(), peer.quorum().is_leader())).collect();
        let region = |id: u64| vec![("region", id.to_string())];
        type Field = fn(&(rdb_proto::raft::RegionReport, bool)) -> u64;
        let fields: [(&str, &str, Field); 6] = [
            ("waiting_writes", "Client writes in flight on this store", |(report, _)| {
                report.waiting_writes
            }),
            ("quorum_available", "1 while a leader with a quorum is known", |(report, _)| {
                u64::from(report.quorum)
            }),
            ("raft_is_leader", "1 on the store that leads the region", |(_, leads)| {
                u64::from(*leads)
            }),
            ("raft_term", "Term of the region's leader", |(report, _)| report.term),
            ("raft_commit_index", "Last log index known to be committed", |(report, _)| {
                report.commit_index
            }),
            ("raft_applied_index", "Last log index applied here", |(report, _)| {
                report.applied_index
            }),
        ];
        for (name, help, field) in fields {
            gauges(
                &mut encoder,
                name,
                help,
                reports.iter().map(|report| (region(report.0.region_id), number(field(report)))),
            )?;
        }
        let followers = manager.peers().into_iter().flat_map(|peer| {
            let (id, last) = (peer.id().0, peer.position().last_index);
            let followers = peer.followers().into_iter();
            followers.map(move |(store, matching)| {
                let mut labels = region(id);
                labels.push(("store", store.get().to_string()));
                (labels, number(last.saturating_sub(matching)))
            })
        });
        gauges(
            &mut encoder,
            "raft_follower_lag_entries",
            "Raft log entries that another store has not acknowledged; reported by the leader after its first contact with that store",
            followers,
        )?;
        gauges(
            &mut encoder,
            "storage_corrupt",
            "1 while the replica is marked as corrupt",
            manager
                .peers()
                .iter()
                .map(|it| (region(it.id().0), i64::from(it.corruption().first().is_some()))),
        )?;
        let name = "storage_damaged_reads";
        let help = "Reads that found corrupt data";
        let counter = ConstCounter::new(0u64);
        let mut descriptor = encoder.encode_descriptor(name, help, None, counter.metric_type())?;
        for peer in manager.peers() {
            let labels = region(peer.id().0);
            let found = ConstCounter::new(peer.corruption().found());
            found.encode(descriptor.encode_family(&labels)?)?;
        }
        let last_scrub = ConstGauge::new(number(manager.scrubs().completed_ms() / 1000));
        last_scrub.encode(encoder.encode_descriptor(
            "last_scrub_timestamp",
            "Unix time of this store's last completed background scrub; 0 if there was none since it started",
            Some(&Unit::Seconds),
            last_scrub.metric_type(),
        )?)?;
        let help = "Unix time at which this store's certificate or its CA expires";
        let mut expiries = encoder.encode_descriptor(
            "tls_expiry_timestamp",
            help,
            Some(&Unit::Seconds),
            last_scrub.metric_type(),
        )?;
        if let Some(expiry) = manager.security().tls.get().map(|tls| tls.expiry()) {
            for (certificate, at) in [("store", expiry.certificate), ("ca", expiry.ca)] {
                ConstGauge::new(number(at))
                    .encode(expiries.encode_family(&[("certificate", certificate)])?)?;
            }
        }
        encode_watches(&mut encoder, manager.watches())?;
        encode_pubsub(&mut encoder, manager.hub().stats())?;
        let tables = Namespaces::new(manager.clone()).tables();
        let led = reports.iter().filter(|(_, leads)| *leads).map(|(report, _)| report);
        super::placement::encode(&mut encoder, &manager, &tables, led)?;
        let last_backup_ms = tables.cluster.as_ref().map_or(0, |it| it.last_backup_ms);
        let last_backup = ConstGauge::new(number(last_backup_ms / 1000));
        let help = "Unix time of the cluster's last backup of all namespaces; 0 if there was none";
        let (name, unit) = ("last_backup_timestamp", Some(&Unit::Seconds));
        last_backup.encode(encoder.encode_descriptor(
            name,
            help,
            unit,
            last_backup.metric_type(),
        )?)?;
        encode_archives(&mut encoder, &tables, manager.context().clock.unix_ms())?;
        let mut totals: BTreeMap<&str, Totals> = BTreeMap::new();
        for namespace in reports.iter().flat_map(|(report, _)| &report.namespaces) {
            let row = tables.namespaces.get(&NamespaceId(namespace.namespace_id));
            if let Some(row) = row.filter(|row| !row.deleted) {
                totals.entry(&row.name).or_default().add(namespace);
            }
        }
        encode_namespaces(&mut encoder, &totals)?;
        let mismatched = manager.mismatches().namespaces();
        let rows = tables.namespaces.iter().filter(|(_, row)| !row.deleted);
        gauges(
            &mut encoder,
            "namespace_mode_mismatch",
            "1 while a store declares or applies a mode other than the cluster's; each store reports itself, and the meta region's leader reports all",
            rows.map(|(id, row)| {
                let labels = vec![("namespace", row.name.clone())];
                (labels, i64::from(mismatched.contains(id)))
            }),
        )?;
        let policies = live_namespaces(&tables).filter_map(|row| {
            let max_lag_ms = row.policies.as_ref()?.max_lag_ms;
            totals.get(&*row.name).filter(|total| total.is_eventual())?;
            let objective = u64::try_from(max_lag_ms).ok().filter(|ms| *ms > 0)?;
            Some((namespace_labels(&row.name), Duration::from_millis(objective)))
        });
        seconds(
            &mut encoder,
            "replication_lag_objective",
            "The namespace's max_lag; absent if unset",
            policies,
        )?;
        let in_flight = manager.switches().in_flight(Instant::now());
        let switches = live_namespaces(&tables).filter_map(|row| {
            let since = in_flight.get(&NamespaceId(row.id))?;
            let mut labels = namespace_labels(&row.name);
            // During a rollback the target is the original mode, so report the target of the aborted switch.
            let end = row.last_switch.as_ref().filter(|_| is_rolling_back(row));
            let to = end.map_or(row.target, |end| end.to);
            labels.push(("from", mode_label(row.mode).to_owned()));
            labels.push(("to", mode_label(to).to_owned()));
            Some((labels, *since))
        });
        seconds(
            &mut encoder,
            "mode_switch_under_way",
            "Age of the mode switch in progress, including rollback, as seen by this store; absent if there is none",
            switches,
        )
    }
}

fn namespace_labels(name: &str) -> Labels {
    vec![("namespace", name.to_owned())]
}

fn live_namespaces(tables: &MetaState) -> impl Iterator<Item = &NamespaceRow> {
    tables.namespaces.values().filter(|row| !row.deleted)
}
