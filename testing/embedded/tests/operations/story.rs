//! Drives a cluster through every operational event. Each metric must change and each decision must
//! be logged, without exposing keys or values.

mod expected;

use crate::operations::scrape::{Sample, Seen, samples};
use expected::{EVENTS, MAY_STAY_CONSTANT, OPTIONAL_EVENT, REQUIRED_SERIES};
use rdb_e2e::calls::{LONG_TIMEOUT, Plain, channel, refused, stale};
use rdb_e2e::cluster::{Cluster, DATA, META};
use rdb_e2e::http;
use rdb_e2e::wait::eventually;
use rdb_proto::kv::ScanRequest;
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use rdb_proto::raft::{
    CreateNamespaceRequest, Policies, UpdateNamespaceModeRequest, UpdateNamespaceRequest,
};
use rdb_server::metrics::catalog::CATALOG;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use tonic::Status;

const STRONG: i32 = 1;
const EVENTUAL: i32 = 2;

/// Markers in every key and value that the test writes. They occur nowhere else.
const KEY: &str = "kQ7zpassport";
const VALUE: &str = "vX9wsalary";

/// The released metrics: a name here is never renamed.
pub(crate) const CONTRACT: &[(&str, &[&str])] = &[
    ("flaredb_namespace_mode", &["namespace", "mode"]),
    ("flaredb_namespace_epoch", &["namespace"]),
    ("flaredb_namespace_mode_mismatch", &["namespace"]),
    ("flaredb_replication_lag_seconds", &["namespace", "store"]),
    ("flaredb_replication_lag_writes", &["namespace", "store"]),
    ("flaredb_convergence_seconds", &["namespace"]),
    ("flaredb_quorum_available", &["region"]),
    ("flaredb_raft_is_leader", &["region"]),
    ("flaredb_raft_term", &["region"]),
    ("flaredb_raft_commit_index", &["region"]),
    ("flaredb_raft_applied_index", &["region"]),
    ("flaredb_requests_total", &["method", "namespace", "code"]),
    ("flaredb_request_seconds", &["method", "mode"]),
    ("flaredb_quorum_rejections_total", &["namespace"]),
    ("flaredb_conflicts_total", &["namespace"]),
    ("flaredb_clock_skew_rejections_total", &["namespace"]),
    ("flaredb_mode_switches_total", &["namespace", "from", "to", "outcome"]),
    ("flaredb_mode_switch_write_pause_seconds", &["namespace", "from", "to", "outcome"]),
    ("flaredb_storage_disk_bytes", &[]),
    ("flaredb_storage_free_bytes", &[]),
    ("flaredb_storage_total_bytes", &[]),
    ("flaredb_namespace_keys", &["namespace"]),
    ("flaredb_namespace_bytes", &["namespace"]),
];

/// A cluster and the metrics scraped from it.
struct Story {
    cluster: Cluster,
    config: PathBuf,
    seen: Seen,
    /// Holds the configuration file.
    _dir: TempDir,
}

fn key(name: &str) -> String {
    format!("{KEY}-{name}")
}

fn value(name: &str) -> String {
    format!("{VALUE}-{name}")
}

impl Story {
    async fn begin() -> Story {
        let dir = tempfile::Builder::new().prefix("flaredb-story-").tempdir().unwrap();
        let config = dir.path().join("flaredb.toml");
        declare(&config, "strong");
        let path = config.display().to_string();
        let args = [
            "--namespace-mode",
            "cart=eventual",
            "--config",
            &path,
            "--log-format",
            "json",
            "--log-level",
            "debug",
            "--quorum-timeout",
            "1s",
            "--switch-timeout",
            "3s",
            "--snapshot-after",
            "40",
        ];
        let cluster = Cluster::start_meshed(3, &args).await;
        let mut story = Story { cluster, config, seen: Seen::default(), _dir: dir };
        story.scrape().await;
        story
    }

    /// Scrapes every running store.
    async fn scrape(&mut self) {
        for store in 0..self.cluster.len() {
            if self.cluster.is_running(store) {
                let page = page(&self.cluster, store).await.unwrap();
                self.seen.add(store, &page);
            }
        }
    }

    /// Scrapes a store until a sample matches the predicate.
    async fn until(&mut self, store: usize, what: &str, is: impl Fn(&Sample) -> bool) {
        let (cluster, seen) = (&self.cluster, &mut self.seen);
        eventually(LONG_TIMEOUT, what, async || {
            let page = page(cluster, store).await?;
            seen.add(store, &page);
            if samples(&page).iter().any(&is) {
                Ok(())
            } else {
                let name = what.split(' ').next().unwrap();
                let lines = page.lines().filter(|line| line.contains(name));
                Err(lines.collect::<Vec<_>>().join("\n"))
            }
        })
        .await;
    }

    async fn on(&self, store: usize, namespace: &str) -> Plain {
        Plain::on(&self.cluster, store).await.namespace(namespace)
    }

    async fn modes(&self, store: usize) -> RaftServiceClient<tonic::transport::Channel> {
        RaftServiceClient::new(channel(self.cluster.addr(store)).await)
    }

    async fn switch(&self, namespace: &str, mode: i32) -> Result<(), Status> {
        let request = UpdateNamespaceModeRequest {
            namespace: namespace.to_owned(),
            mode,
            wait: true,
            ..Default::default()
        };
        let mut stream = self.modes(0).await.update_namespace_mode(request).await?.into_inner();
        while stream.message().await?.is_some() {}
        Ok(())
    }

    /// Runs writes, reads and compare-and-swaps without faults.
    async fn requests(&mut self) {
        let bank = self.on(0, "bank").await;
        for name in ["a", "b", "c"] {
            bank.put(&key(name), &value(name)).await.unwrap();
        }
        let version = bank.get(&key("a")).await.unwrap().version;
        let swapped = bank.cas(&key("a"), version, &value("a2"), "").await.unwrap();
        assert!(swapped.success);
        assert!(!bank.cas(&key("a"), version, &value("a3"), "").await.unwrap().success);
        bank.delete(&key("b"), "").await.unwrap();
        let scan = ScanRequest { prefix: KEY.into(), ..Default::default() };
        assert_eq!(bank.scan(scan).await.unwrap().0.len(), 2);
        for store in 0..3 {
            let cart = self.on(store, "cart").await;
            for turn in 0..20 {
                let name = format!("{store}-{turn}");
                cart.put(&key(&name), &value(&name)).await.unwrap();
            }
            cart.get_as(&key("0-0"), stale()).await.unwrap();
        }
        // Unknown namespace names do not become label values.
        let nobody = self.on(1, "nobody").await;
        refused(nobody.get(&key("a")).await);
        self.until(1, "flaredb_convergence_seconds of writes of other stores", |it| {
            it.name == "flaredb_convergence_seconds_count" && it.number > 0.0
        })
        .await;
        let create =
            CreateNamespaceRequest { name: "orders".into(), mode: STRONG, ..Default::default() };
        self.modes(1).await.create_namespace(create).await.unwrap();
        let update = UpdateNamespaceRequest {
            name: "cart".into(),
            policies: Some(Policies { max_lag_ms: 300, ..Default::default() }),
            ..Default::default()
        };
        self.modes(2).await.update_namespace(update).await.unwrap();
        self.scrape().await;
    }

    /// Isolates a store, writes on both sides, and heals the partition.
    async fn partition_and_heal(&mut self) {
        self.cluster.move_leader(DATA, 0).await;
        let (here, there) = (self.on(0, "cart").await, self.on(2, "cart").await);
        // The lag of a store is unknown until it has reported its version vector.
        let of_third = |it: &Sample| it.label("store") == Some("3");
        self.until(0, "flaredb_replication_lag_writes before the cut", |it| {
            it.name == "flaredb_replication_lag_writes" && of_third(it)
        })
        .await;
        self.cluster.mesh().isolate(2);
        for turn in 0..5 {
            let name = format!("both-{turn}");
            here.put(&key(&name), &value("here")).await.unwrap();
            there.put(&key(&name), &value("there")).await.unwrap();
        }
        self.until(0, "flaredb_replication_lag_writes of the store that is cut off", |it| {
            it.name == "flaredb_replication_lag_writes" && of_third(it) && it.number >= 5.0
        })
        .await;
        self.until(0, "flaredb_replication_lag_breaches_total of it", |it| {
            it.name == "flaredb_replication_lag_breaches_total" && of_third(it)
        })
        .await;
        self.until(0, "flaredb_replication_lag_seconds of it", |it| {
            it.name == "flaredb_replication_lag_seconds" && of_third(it) && it.number > 0.3
        })
        .await;
        self.until(0, "flaredb_store_contact_age_seconds of it", |it| {
            it.name == "flaredb_store_contact_age_seconds" && of_third(it) && it.number > 3.0
        })
        .await;
        // A strong write at the store without a quorum.
        let alone = self.on(2, "bank").await;
        refused(alone.put(&key("lost"), &value("lost")).await);
        for name in ["flaredb_quorum_available", "flaredb_quorum_rejections_total"] {
            let wanted = f64::from(u8::from(name.ends_with("_total")));
            self.until(2, name, |it| {
                let of_bank = it.label("namespace").is_none_or(|name| name == "bank");
                it.name == name && of_bank && (it.number - wanted).abs() < 0.5
            })
            .await;
        }
        // Write more than the Raft log retains and the connection buffers, to force a snapshot.
        let bank = self.on(0, "bank").await;
        for turn in 0..900 {
            let name = format!("many-{turn}");
            let large = value(&name).repeat(300);
            bank.put(&key(&name), &large).await.unwrap();
        }
        self.until(0, "flaredb_raft_follower_lag_entries of it", |it| {
            it.name == "flaredb_raft_follower_lag_entries" && of_third(it) && it.number > 0.0
        })
        .await;
        self.cluster.mesh().heal();
        self.until(0, "flaredb_conflicts_total after the cut", |it| {
            it.name == "flaredb_conflicts_total" && it.number > 0.0
        })
        .await;
        self.until(0, "flaredb_replication_lag_writes after the cut", |it| {
            it.name == "flaredb_replication_lag_writes" && of_third(it) && it.number < 0.5
        })
        .await;
        self.until(2, "flaredb_quorum_available after the cut", |it| {
            it.name == "flaredb_quorum_available" && it.number > 0.5
        })
        .await;
        let third = self.on(2, "bank").await;
        eventually(LONG_TIMEOUT, "the third store serves what it missed", async || {
            let read = third.get(&key("many-149")).await;
            read.map(drop).map_err(|status| status.to_string())
        })
        .await;
        self.scrape().await;
    }

    /// Switches to strong and back, then starts a switch that must abort.
    async fn switches(&mut self) {
        self.switch("cart", STRONG).await.unwrap();
        self.scrape().await;
        let cart = self.on(0, "cart").await;
        cart.put(&key("strong"), &value("strong")).await.unwrap();
        self.switch("cart", EVENTUAL).await.unwrap();
        self.scrape().await;
        self.cluster.move_leader(META, 0).await;
        self.cluster.mesh().isolate(2);
        let asked = UpdateNamespaceModeRequest {
            namespace: "cart".into(),
            mode: STRONG,
            ..Default::default()
        };
        let begun = self.modes(0).await.update_namespace_mode(asked).await;
        let mut begun = begun.unwrap().into_inner();
        while begun.message().await.unwrap().is_some() {}
        self.until(1, "flaredb_mode_switch_under_way_seconds of cart", |it| {
            let way = [it.label("from"), it.label("to")];
            it.name == "flaredb_mode_switch_under_way_seconds"
                && way == [Some("eventual"), Some("strong")]
                && it.number > 1.0
        })
        .await;
        self.until(0, "flaredb_mode_switches_total of one that was given up", |it| {
            it.name == "flaredb_mode_switches_total" && it.label("outcome") == Some("aborted")
        })
        .await;
        self.cluster.mesh().heal();
        let (cluster, seen) = (&self.cluster, &mut self.seen);
        eventually(LONG_TIMEOUT, "no switch is in progress", async || {
            let page = page(cluster, 1).await?;
            seen.add(1, &page);
            let found = samples(&page);
            let name = "flaredb_mode_switch_under_way_seconds";
            match found.iter().find(|it| it.name == name) {
                None => Ok(()),
                Some(sample) => Err(format!("{sample:?}")),
            }
        })
        .await;
    }

    /// Makes one store's declared mode differ from the cluster's for a while.
    async fn mode_mismatch(&mut self) {
        for (mode, wanted) in [("eventual", 1.0), ("strong", 0.0)] {
            declare(&self.config, mode);
            self.cluster.node(1).signal("HUP").unwrap();
            self.until(1, "flaredb_namespace_mode_mismatch of logs", |it| {
                it.name == "flaredb_namespace_mode_mismatch"
                    && it.label("namespace") == Some("logs")
                    && (it.number - wanted).abs() < 0.5
            })
            .await;
        }
    }

    /// Kills the leader, then a second store to lose the quorum, and restarts both.
    async fn crashes(&mut self) {
        let leader = self.cluster.leader_of(DATA).await;
        self.cluster.kill(leader);
        let others: Vec<usize> = (0..3).filter(|store| *store != leader).collect();
        let next = self.cluster.leader_among(DATA, &others).await;
        self.until(next, "flaredb_raft_is_leader of the next one", |it| {
            it.name == "flaredb_raft_is_leader"
                && it.label("region") == Some("2")
                && it.number > 0.5
        })
        .await;
        self.scrape().await;
        self.cluster.kill(next);
        let last = self.cluster.other_than(&[leader, next]);
        self.until(last, "flaredb_quorum_available of the last one", |it| {
            it.name == "flaredb_quorum_available" && it.number < 0.5
        })
        .await;
        for store in [leader, next] {
            self.cluster.restart(store).await;
        }
        self.scrape().await;
    }

    /// Sets one store's clock an hour ahead. Returns false if libfaketime is missing.
    async fn skewed_clock(&mut self) -> bool {
        if !self.cluster.restart_with_clock(2, "+3600s").await {
            return false;
        }
        self.until(2, "flaredb_clock_off of it", |it| {
            it.name == "flaredb_clock_off" && it.number > 0.5
        })
        .await;
        refused(self.on(2, "cart").await.put(&key("late"), &value("late")).await);
        self.until(2, "flaredb_clock_skew_rejections_total of it", |it| {
            it.name == "flaredb_clock_skew_rejections_total" && it.number > 0.5
        })
        .await;
        self.until(2, "flaredb_clock_skew_ms of it", |it| {
            it.name == "flaredb_clock_skew_ms" && it.number > 3_000_000.0
        })
        .await;
        self.cluster.stop(2).await;
        self.cluster.node_mut(2).set_env(Vec::new());
        self.cluster.restart(2).await;
        self.until(2, "flaredb_clock_off of a clock set right", |it| {
            it.name == "flaredb_clock_off" && it.number < 0.5
        })
        .await;
        true
    }
}

async fn page(cluster: &Cluster, store: usize) -> Result<String, String> {
    let answer = http::get(cluster.http_addr(store), "/metrics").await?;
    assert_eq!(answer.status, 200, "{}", answer.body);
    for secret in [KEY, VALUE] {
        assert!(!answer.body.contains(secret), "{secret} in\n{}", answer.body);
    }
    Ok(answer.body)
}

fn declare(config: &Path, mode: &str) {
    fs::write(config, format!("[namespaces.logs]\nmode = \"{mode}\"\n")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_metric_moves_every_decision_is_logged_and_no_key_or_value_is_shown() {
    let mut story = Story::begin().await;
    story.requests().await;
    story.partition_and_heal().await;
    story.switches().await;
    story.mode_mismatch().await;
    story.crashes().await;
    let clocks = story.skewed_clock().await;
    if !clocks {
        // `.config/nextest.toml` shows this output even though the test passes.
        println!(
            "\nSKIPPED: no store had a wrong clock, because libfaketime is not installed (scripts/test-setup.sh): \
             what is counted and logged of clocks was not seen to move\n"
        );
    }
    let needs_clocks = |name: &str| !clocks && name.contains("_clock_");
    let mut wrong = Vec::new();
    for it in CATALOG {
        let labels = story.seen.labels(it.name);
        let expected: Vec<String> = it.labels.iter().map(|label| (*label).to_owned()).collect();
        // A stream is held only after a clock jump at run time, or one recorded on disk: see tampered.rs. security.rs
        // covers certificates, quotas and tokens, redis.rs covers pub/sub, and the CLI's tests cover placement, caches and archives.
        if [
            "_held_streams",
            "_tls_",
            "_quota_",
            "_token_",
            "_pubsub_",
            "_placement_",
            "_evicts",
            "_archive_",
        ]
        .iter()
        .any(|part| it.name.contains(part))
        {
            continue;
        }
        if labels.len() != 1 || !labels.contains(&expected) {
            wrong.push(format!("{}: labels {labels:?}, not {expected:?}", it.name));
        }
        let still = MAY_STAY_CONSTANT.iter().find(|(name, _)| *name == it.name);
        let required = REQUIRED_SERIES.iter().find(|(name, _)| *name == it.name);
        for labels in required.iter().flat_map(|(_, labels)| *labels) {
            if !story.seen.came(it.name, labels) {
                wrong.push(format!("{} did not come with {labels:?}", it.name));
            }
        }
        match still {
            _ if required.is_some() => {}
            _ if needs_clocks(it.name) => {}
            None if !story.seen.moved(it.name) => wrong.push(format!("{} did not move", it.name)),
            Some((_, may)) if !may.is_empty() => {
                let odd: Vec<_> = story.seen.values(it.name).into_iter().collect();
                // These metrics may change. Report only one that stayed at a value that is not allowed.
                if !story.seen.moved(it.name) && odd.iter().any(|value| !may.contains(value)) {
                    wrong.push(format!("{}: {odd:?}, not {may:?}", it.name));
                }
            }
            _ => {}
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    for (name, labels) in CONTRACT {
        let listed = CATALOG.iter().find(|it| it.name == *name);
        assert_eq!(listed.map(|it| it.labels), Some(*labels), "{name}");
    }
    for store in 0..3 {
        story.cluster.stop(store).await;
    }
    check_logs(&story.cluster);
}

/// Checks that every line is JSON, that none contains a key or value, and that each event is logged with its fields.
fn check_logs(cluster: &Cluster) {
    let mut events: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for store in 0..cluster.len() {
        let log = cluster.log(store);
        assert!(log.contains("\"level\":\"DEBUG\""), "nothing of the level debug");
        for line in log.lines() {
            for secret in [KEY, VALUE] {
                assert!(!line.contains(secret), "{secret} in {line}");
            }
            let event: Value = serde_json::from_str(line).unwrap_or_else(|error| {
                panic!("not JSON ({error}): {line}");
            });
            let message = event["message"].as_str().unwrap_or_default().to_owned();
            events.entry(message).or_default().push(event);
        }
    }
    let mut missing = Vec::new();
    for (message, fields) in EVENTS.iter().chain([&OPTIONAL_EVENT]) {
        let found = events
            .iter()
            .filter(|(logged, _)| logged.starts_with(message))
            .flat_map(|(_, events)| events);
        let found: Vec<&Value> = found.collect();
        let whole = |event: &&Value| fields.iter().all(|field| event.get(field).is_some());
        match found.iter().find(|event| whole(event)) {
            Some(_) => {}
            None if found.is_empty() && *message == OPTIONAL_EVENT.0 => {}
            None if found.is_empty() => missing.push(format!("{message:?} was not said")),
            None => missing.push(format!("{fields:?} not in {}", found[0])),
        }
    }
    let said: Vec<&String> = events.keys().collect();
    assert!(missing.is_empty(), "{missing:#?}; said: {said:#?}");
}
