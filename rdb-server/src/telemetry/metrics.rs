//! The metrics registry behind `/metrics`.
//!
//! Events are counted here as they happen. Region and engine metrics are collected at scrape time ([`regions`],
//! [`machine`], [`limits`]). [`catalog`] lists all metrics. Labels never contain keys, and name only namespaces that exist.

pub mod catalog;
mod latency;
mod limits;
mod machine;
mod placement;
mod regions;
mod series;
mod served;

use crate::peer::eventual::Counters;
use crate::peer_manager::PeerManager;
use latency::Latency;
use limits::Limits;
use machine::Machine;
use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use rdb_proto::raft::{LatencyBucket, ServedRequests};
use rdb_region::meta::MetaState;
use rdb_runtime::error::{Error, Kind};
use rdb_runtime::permits::Permits;
use rdb_types::{Mode, NamespaceId, NamespaceName, Reason, StoreId};
use regions::Regions;
use series::Series;
use served::Served;
use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// The label for any name that is not an existing namespace.
const UNKNOWN: &str = "unknown";

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestLabels {
    method: &'static str,
    namespace: String,
    code: Cow<'static, str>,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct LatencyLabels {
    method: &'static str,
    mode: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct NamespaceLabel {
    namespace: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StoreLabels {
    namespace: String,
    store: u32,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct QuotaLabels {
    namespace: String,
    quota: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct SwitchLabels {
    namespace: String,
    from: &'static str,
    to: &'static str,
    outcome: &'static str,
}

/// All metrics of a store.
pub struct Metrics {
    registry: OnceLock<Registry>,
    requests: Series<RequestLabels, Counter>,
    served: Served,
    seconds: Series<LatencyLabels, Latency>,
    quorum_rejections: Series<NamespaceLabel, Counter>,
    no_space_rejections: Series<NamespaceLabel, Counter>,
    unreplicated_rejections: Series<NamespaceLabel, Counter>,
    quota_rejections: Series<QuotaLabels, Counter>,
    convergence: Series<NamespaceLabel, Histogram>,
    conflicts: Series<NamespaceLabel, Counter>,
    clock_skew_errors: Series<NamespaceLabel, Counter>,
    repairs: Series<NamespaceLabel, Counter>,
    lag_breaches: Series<StoreLabels, Counter>,
    switches: Series<SwitchLabels, Counter>,
    write_pauses: Series<SwitchLabels, Histogram>,
    /// Weak, because the regions hold this registry and a stopped store must release its disk.
    manager: OnceLock<Weak<PeerManager>>,
}

impl Counters for Metrics {
    fn served(&self) -> Vec<ServedRequests> {
        self.prune_deleted_namespaces();
        self.served.all()
    }

    fn latency(&self) -> Vec<LatencyBucket> {
        Latency::total(self.seconds.all().values())
    }

    fn converged(&self, namespace: NamespaceId, after: &[Duration]) {
        let histogram = self.convergence.get_or_create(self.label_of_id(namespace));
        after.iter().for_each(|after| histogram.observe(after.as_secs_f64()));
    }

    fn conflicts(&self, namespace: NamespaceId, found: u64) {
        let counter = self.conflicts.get_or_create(self.label_of_id(namespace));
        counter.inc_by(found);
    }

    fn record_skewed_timestamp(&self, namespace: NamespaceId) {
        let counter = self.clock_skew_errors.get_or_create(self.label_of_id(namespace));
        counter.inc();
    }

    fn repaired(&self, namespace: NamespaceId) {
        let counter = self.repairs.get_or_create(self.label_of_id(namespace));
        counter.inc();
    }

    fn lag_breached(&self, namespace: NamespaceId, store: StoreId) {
        let NamespaceLabel { namespace } = self.label_of_id(namespace);
        let labels = StoreLabels { namespace, store: u32::from(store.get()) };
        self.lag_breaches.get_or_create(labels).inc();
    }
}

fn latency_histogram() -> Histogram {
    // 50 us to 13 s, doubling.
    Histogram::new(std::iter::successors(Some(0.000_05), |bound| Some(bound * 2.0)).take(19))
}

fn convergence_histogram() -> Histogram {
    // Timestamps have millisecond resolution, and objectives are usually round numbers of milliseconds.
    Histogram::new([
        0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0,
    ])
}

impl Metrics {
    /// Creates empty metrics. [`Metrics::attach`] adds those collected from the regions.
    pub fn new() -> Arc<Metrics> {
        Arc::new(Metrics {
            registry: OnceLock::new(),
            requests: Series::new(Counter::default),
            served: Served::default(),
            seconds: Series::new(Latency::default),
            quorum_rejections: Series::new(Counter::default),
            no_space_rejections: Series::new(Counter::default),
            unreplicated_rejections: Series::new(Counter::default),
            quota_rejections: Series::new(Counter::default),
            convergence: Series::new(convergence_histogram),
            conflicts: Series::new(Counter::default),
            clock_skew_errors: Series::new(Counter::default),
            repairs: Series::new(Counter::default),
            lag_breaches: Series::new(Counter::default),
            switches: Series::new(Counter::default),
            write_pauses: Series::new(latency_histogram),
            manager: OnceLock::new(),
        })
    }

    /// Builds the registry, with the region and engine collectors. Only the first call has an effect.
    pub(crate) fn attach(&self, manager: &Arc<PeerManager>, permits: Arc<Permits>) {
        let manager = Arc::downgrade(manager);
        let mut registry = Registry::with_prefix("flaredb");
        registry.register("requests", "Requests answered", self.requests.clone());
        registry.register_with_unit(
            "request",
            "Time to answer a request",
            Unit::Seconds,
            self.seconds.clone(),
        );
        registry.register(
            "quorum_rejections",
            "Requests rejected because there was no quorum",
            self.quorum_rejections.clone(),
        );
        registry.register(
            "no_space_rejections",
            "Requests rejected because this store's disk is full or no quorum has disk space",
            self.no_space_rejections.clone(),
        );
        registry.register(
            "unreplicated_rejections",
            "Writes rejected because a replica was beyond the namespace's max_unreplicated",
            self.unreplicated_rejections.clone(),
        );
        registry.register(
            "quota_rejections",
            "Requests rejected by a limit of the namespace's quota",
            self.quota_rejections.clone(),
        );
        registry.register_with_unit(
            "convergence",
            "Time from accepting an eventual write elsewhere to applying it here",
            Unit::Seconds,
            self.convergence.clone(),
        );
        registry.register(
            "conflicts",
            "Eventual writes that lost to a concurrent write",
            self.conflicts.clone(),
        );
        registry.register(
            "clock_skew_rejections",
            "Requests rejected and replication streams paused because of local or remote clock skew",
            self.clock_skew_errors.clone(),
        );
        registry.register(
            "replica_repairs",
            "Times that two replicas had seen the same writes and held different data",
            self.repairs.clone(),
        );
        registry.register(
            "replication_lag_breaches",
            "Times that a replica fell further behind than the namespace's max_lag",
            self.lag_breaches.clone(),
        );
        registry.register(
            "mode_switches",
            "Mode switches that ended while this store led the meta region",
            self.switches.clone(),
        );
        registry.register_with_unit(
            "mode_switch_write_pause",
            "Duration of the write pause in a mode switch",
            Unit::Seconds,
            self.write_pauses.clone(),
        );
        registry.register_collector(Box::new(Regions::new(manager.clone())));
        registry.register_collector(Box::new(Limits::new(manager.clone())));
        registry.register_collector(Box::new(Machine::new(manager.clone(), permits)));
        let _ = self.manager.set(manager);
        let _ = self.registry.set(registry);
    }

    /// Records the end of a mode switch, with its write pause if it completed.
    pub fn switched(
        &self,
        namespace: &str,
        from: &'static str,
        to: &'static str,
        outcome: &'static str,
        write_pause: Option<Duration>,
    ) {
        let labels =
            SwitchLabels { namespace: self.labels(namespace).0.to_owned(), from, to, outcome };
        self.switches.get_or_create(labels.clone()).inc();
        if let Some(pause) = write_pause {
            let histogram = self.write_pauses.get_or_create(labels);
            histogram.observe(pause.as_secs_f64());
        }
    }

    /// The number of times since startup that this store found two replicas with the same writes but different data.
    pub fn repairs(&self) -> u64 {
        self.repairs.all().values().map(Counter::get).sum()
    }

    /// The response body of `/metrics`.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        self.prune_deleted_namespaces();
        let mut out = String::new();
        // Create the series at zero: `rate()` would miss the first rejection of a series that starts at 1.
        let tables = self.tables();
        let rows = tables.iter().flat_map(|tables| tables.namespaces.values());
        let rows = rows.filter(|row| !row.deleted);
        for row in rows.clone() {
            for (quota, _) in limits::quotas_of(row) {
                drop(self.quota_rejections.get_or_create(QuotaLabels {
                    namespace: row.name.clone(),
                    quota: quota.to_owned(),
                }));
            }
        }
        let known = rows.map(|row| row.name.as_str());
        for namespace in known.chain([NamespaceName::DEFAULT]) {
            let label = NamespaceLabel { namespace: namespace.to_owned() };
            for counter in [
                &self.quorum_rejections,
                &self.no_space_rejections,
                &self.unreplicated_rejections,
                &self.conflicts,
                &self.clock_skew_errors,
                &self.repairs,
            ] {
                drop(counter.get_or_create(label.clone()));
            }
        }
        if let Some(registry) = self.registry.get() {
            text::encode(&mut out, registry)?;
        }
        Ok(out)
    }

    /// Drops the series of deleted namespaces, so a recreated name starts from zero.
    fn prune_deleted_namespaces(&self) {
        let Some(tables) = self.tables() else { return };
        let should_keep = |name: &str| {
            [NamespaceName::DEFAULT, UNKNOWN].contains(&name) || tables.namespace(name).is_some()
        };
        for counter in [
            &self.quorum_rejections,
            &self.no_space_rejections,
            &self.unreplicated_rejections,
            &self.conflicts,
            &self.clock_skew_errors,
            &self.repairs,
        ] {
            counter.retain(|labels| should_keep(&labels.namespace));
        }
        self.requests.retain(|labels| should_keep(&labels.namespace));
        self.quota_rejections.retain(|labels| should_keep(&labels.namespace));
        self.convergence.retain(|labels| should_keep(&labels.namespace));
        self.lag_breaches.retain(|labels| should_keep(&labels.namespace));
        self.switches.retain(|labels| should_keep(&labels.namespace));
        self.write_pauses.retain(|labels| should_keep(&labels.namespace));
        self.served.retain(should_keep);
    }

    fn tables(&self) -> Option<Arc<MetaState>> {
        Some(self.manager.get()?.upgrade()?.tables())
    }

    fn label_of_id(&self, namespace: NamespaceId) -> NamespaceLabel {
        let tables = self.tables();
        let row =
            tables.as_ref().and_then(|tables| tables.row(namespace)).filter(|row| !row.deleted);
        NamespaceLabel { namespace: row.map_or_else(|| UNKNOWN.to_owned(), |row| row.name.clone()) }
    }

    /// A namespace's label: its name if it exists, and otherwise `UNKNOWN`. This bounds the cardinality. Also returns its mode.
    fn labels<'a>(&self, namespace: &'a str) -> (&'a str, &'static str) {
        let name = if namespace.is_empty() { NamespaceName::DEFAULT } else { namespace };
        let mode = self.tables().and_then(|tables| Some(tables.namespace(name)?.mode));
        mode.map_or((UNKNOWN, mode_label(0)), |mode| (name, mode_label(mode)))
    }

    /// Records the latency of each request, and the results of all their operations.
    pub(crate) fn record_requests<'e>(
        &self,
        method: &'static str,
        namespace: &str,
        latencies: impl IntoIterator<Item = Duration>,
        errors: impl Iterator<Item = Option<&'e Error>>,
    ) {
        // Looked up now: the request itself may have created the namespace.
        let (namespace, mode) = self.labels(namespace);
        let (mut ok, mut refused) = (0, 0);
        for error in errors {
            match error {
                None => ok += 1,
                Some(error) => {
                    refused += 1;
                    let counter = match error.reason {
                        _ if error.kind == Some(Kind::Unreplicated) => {
                            Some(&self.unreplicated_rejections)
                        }
                        Reason::NoQuorum => Some(&self.quorum_rejections),
                        Reason::NoSpace => Some(&self.no_space_rejections),
                        Reason::ClockSkew => Some(&self.clock_skew_errors),
                        _ => None,
                    };
                    if let Some(counter) = counter {
                        let label = NamespaceLabel { namespace: namespace.to_owned() };
                        counter.get_or_create(label).inc();
                    }
                    if let Some(quota) = error.metadata.get("quota") {
                        self.rejected_by_quota(namespace, quota);
                    }
                    self.count(method, namespace, code_label(error.code()).into(), 1);
                }
            }
        }
        if ok > 0 {
            self.count(method, namespace, "OK".into(), ok);
        }
        if ok + refused > 0 {
            self.served.count(namespace, method, ok + refused, refused);
            let seconds = self.seconds.get_or_create(LatencyLabels { method, mode });
            latencies.into_iter().for_each(|took| seconds.observe(took));
        }
    }

    fn rejected_by_quota(&self, namespace: &str, quota: &str) {
        let labels = QuotaLabels { namespace: namespace.to_owned(), quota: quota.to_owned() };
        self.quota_rejections.get_or_create(labels).inc();
        if quota == "max_rate" {
            self.served.throttled(namespace);
        }
    }

    fn count(&self, method: &'static str, namespace: &str, code: Cow<'static, str>, by: u64) {
        let labels = RequestLabels { method, namespace: namespace.to_owned(), code };
        self.requests.get_or_create(labels).inc_by(by);
    }
}

fn mode_label(wire: i32) -> &'static str {
    rdb_proto::convert::mode(wire).map_or("unknown", Mode::as_str)
}

/// Times a request.
pub struct Timed<'a> {
    metrics: &'a Metrics,
    method: &'static str,
    namespace: String,
    started: Instant,
}

impl<'a> Timed<'a> {
    /// Starts timing a request now.
    pub fn start(metrics: &'a Metrics, method: &'static str, namespace: &str) -> Timed<'a> {
        Timed::since(metrics, method, namespace, Instant::now())
    }

    /// Times a request that arrived at `started`.
    pub fn since(
        metrics: &'a Metrics,
        method: &'static str,
        namespace: &str,
        started: Instant,
    ) -> Timed<'a> {
        Timed { metrics, method, namespace: namespace.to_owned(), started }
    }

    /// Records the request's result.
    pub fn done(self, error: Option<&Error>) {
        self.done_all(std::iter::once(error));
    }

    /// Records the results of all of the request's operations.
    pub(crate) fn done_all<'e>(self, errors: impl Iterator<Item = Option<&'e Error>>) {
        let took = self.started.elapsed();
        self.metrics.record_requests(self.method, &self.namespace, [took], errors);
    }
}

/// Times a streaming request. It is counted once, by its final result. Its latency is the time until the stream began.
pub struct Streamed {
    metrics: Arc<Metrics>,
    method: &'static str,
    namespace: String,
    took: Duration,
    counted: bool,
}

impl Streamed {
    /// Starts the stream of a request that arrived at `arrived`.
    pub fn begin(
        metrics: Arc<Metrics>,
        method: &'static str,
        namespace: String,
        arrived: Instant,
    ) -> Streamed {
        Streamed { metrics, method, namespace, took: arrived.elapsed(), counted: false }
    }

    /// Records the stream's result. Only the first call counts.
    pub fn done(&mut self, error: Option<&Error>) {
        if !std::mem::replace(&mut self.counted, true) {
            let errors = std::iter::once(error);
            self.metrics.record_requests(self.method, &self.namespace, [self.took], errors);
        }
    }
}

impl Drop for Streamed {
    /// A stream that its reader drops counts as successful.
    fn drop(&mut self) {
        self.done(None);
    }
}

/// The gRPC name of a status code, such as `OK` or `RESOURCE_EXHAUSTED`.
fn code_label(code: Code) -> String {
    let mut label = String::new();
    for (at, letter) in format!("{code:?}").char_indices() {
        if at > 0 && letter.is_ascii_uppercase() {
            label.push('_');
        }
        label.push(letter.to_ascii_uppercase());
    }
    label
}
