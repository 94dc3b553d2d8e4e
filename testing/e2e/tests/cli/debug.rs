//! `flaredb debug bundle`: what it collects, what it leaves out, and how it writes its file.

use super::fixtures::{self, Store};
use super::real_stores::{TIMEOUT, endpoints, prepare};
use super::{flaredb, nowhere, run};
use base64::prelude::{BASE64_STANDARD, Engine};
use rdb_client::{Client, ClientOptions, NamespaceOptions};
use rdb_e2e::wait::eventually;
use rdb_proto::auth::CreateTokenRequest;
use rdb_proto::events::{Event, ListEventsResponse, Severity};
use rdb_proto::raft;
use rdb_testkit::http;
use rdb_testkit::security::{Authority, ROOT_TOKEN};
use rdb_testkit::wait::ensure;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{fs, io};

/// A part of every key and value.
const MARKER: &str = "customer4711private";

/// Contents by their path within the archive's directory.
struct Bundle(BTreeMap<String, String>);

impl Bundle {
    fn unpack(bytes: &[u8]) -> Bundle {
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(bytes));
        let files = archive.entries().unwrap().map(|entry| {
            let entry = entry.unwrap();
            let path = entry.path().unwrap().display().to_string();
            (path.split_once('/').unwrap().1.to_owned(), io::read_to_string(entry).unwrap())
        });
        Bundle(files.collect())
    }

    #[track_caller]
    fn has(&self, path: &str, part: &str) {
        let text = self.0.get(path).expect(&self.0["manifest.json"]);
        assert!(text.contains(part), "no {part} in {path}: {text}");
    }

    /// Looks for a secret as text, hex, a list of bytes, and base64 at each alignment.
    fn hides(&self, secret: &str) {
        let bytes = secret.as_bytes();
        let hex = Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).concat();
        let list = Vec::from_iter(bytes.iter().map(u8::to_string)).join(",");
        let mut forms = vec![secret.to_owned(), hex.to_uppercase(), hex, list];
        forms.extend((0..3).map(|skipped| BASE64_STANDARD.encode(&bytes[skipped..][..15])));
        for (path, text) in &self.0 {
            let compact = text.replace([' ', '\n'], "");
            for form in &forms {
                assert!(!compact.contains(form), "{form} is in {path}: {text}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_covers_all_stores_has_no_data_and_needs_no_quorum() {
    let mut cluster = prepare(2, &["--slowlog-threshold", "1ms"]);
    let ca = Authority::create(cluster.dir().join("certs")).unwrap();
    for node in &mut cluster.nodes {
        ca.secure(node).unwrap();
        ca.require_token(node);
        node.launch().unwrap();
    }
    for store in 0..2 {
        eventually(TIMEOUT, "the store is ready", async || {
            let response = http::curl(&ca, cluster.http_addr(store), "/readyz", &[]).await?;
            ensure(response.status == 200, response.body)
        })
        .await;
    }
    let options = ClientOptions::new(cluster.endpoints());
    let root = Client::with_credentials(options, &ca.anonymous().with_token(ROOT_TOKEN)).unwrap();
    root.enable_placement(Default::default()).await.unwrap();
    root.create_namespace("shop", NamespaceOptions::default()).await.unwrap();
    root.shard_namespace("shop", false).await.unwrap();
    let grants = vec!["monitor".to_owned(), format!("read:shop/{MARKER}")];
    let token = CreateTokenRequest { name: "app".to_owned(), grants, ..Default::default() };
    let monitor = root.create_token(token).await.unwrap().secret;
    for key in [MARKER.as_bytes().to_vec(), [b"x\xfe", MARKER.as_bytes()].concat()] {
        eventually(TIMEOUT, "the key is a bound, and in the slow log", async || {
            let split = root.split_namespace("shop", key.clone()).await;
            ensure(split.map_err(|it| it.to_string())?.is_finished, "it is splitting")?;
            let (second, value) = (root.on_endpoint(1), MARKER.repeat(20_000));
            let put = second.put("shop", key.clone(), value, Default::default()).await;
            put.map_err(|it| it.to_string())?;
            let logs = root.slow_requests(Some(2)).await.unwrap();
            ensure(logs[0].requests.iter().any(|it| it.key == key), "the write was fast")
        })
        .await;
    }
    assert_eq!(root.store_report(9).await.unwrap_err().code, tonic::Code::InvalidArgument);

    let ca_file = ca.path("ca.crt");
    let private_key = fs::read_to_string(ca.path("store-1.key")).unwrap();
    let collect = |at: &str, token: &str| {
        let login = ["--tls-ca", ca_file.to_str().unwrap(), "--token", token];
        let ran = run(at, &[&["debug", "bundle", "-", "--timeout", "30s"][..], &login].concat());
        assert_eq!(ran.code, 0, "{}", ran.err);
        let bundle = Bundle::unpack(&ran.out);
        for secret in [MARKER, ROOT_TOKEN, &monitor, private_key.lines().nth(2).unwrap()] {
            bundle.hides(secret);
        }
        (bundle, ran.err)
    };
    let first = cluster.addr(0).to_string();
    let bundle = eventually(TIMEOUT, "the bundle is complete", async || {
        let (bundle, notes) = collect(&first, ROOT_TOKEN);
        ensure(notes.is_empty(), notes).map(|()| bundle)
    })
    .await;
    bundle.has("manifest.json", r#""missing": []"#);
    bundle.has("regions.json", r#""start_hidden": true"#);
    bundle.has("events.json", "token app was created with [redacted]");
    bundle.has("stores/2/config.toml", "id = 2");
    bundle.has("stores/2/metrics.txt", "flaredb_requests_total");
    bundle.has("stores/2/slowlog.json", r#""operation": "Put""#);
    let history: Vec<Value> = serde_json::from_str(&bundle.0["stores/2/history.json"]).unwrap();
    assert!(history.iter().any(|sample| sample["writes"] != "0"), "{history:?}");

    cluster.kill(1);
    let (bundle, notes) = eventually(TIMEOUT, "the quorum is lost", async || {
        let (bundle, notes) = collect(&endpoints(&cluster), &monitor);
        let is_lost = bundle.0["status.json"].contains(r#""verdict": "no quorum""#);
        ensure(is_lost, &notes).map(|()| (bundle, notes))
    })
    .await;
    assert!(notes.contains("lacks the configuration, metrics and history of store 2"), "{notes}");
    bundle.has("manifest.json", "history of store 2");
    bundle.has("stores/1/config.toml", "id = 1");
    bundle.has("events.json", "region.split");
}

#[test]
fn a_bundle_has_what_a_store_gives_without_the_keys_in_its_errors() {
    let store = Store::start();
    let error = format!("row {:?} ({MARKER}) is corrupt", MARKER.as_bytes());
    let mut status = fixtures::cluster(&store.address, true, 0);
    (status.namespaces[0].target, status.namespaces[0].attempt) = (2, 1);
    let region = &mut status.stores[0].status.as_mut().unwrap().regions[0];
    region.damage.clone_from(&error);
    region.namespaces.push(raft::NamespaceReport {
        namespace_id: 1,
        progress: Some(raft::SwitchProgress {
            attempt: 1,
            why: error.clone(),
            ..Default::default()
        }),
        ..Default::default()
    });
    store.net.on("ClusterStatus", move |()| Ok(status.clone()));
    let events = [
        ("store.corrupt", Severity::Error, format!("store 1 cannot read region 2: {error}")),
        ("backup.failed", Severity::Warning, format!("could not send a backup: {error}")),
        ("kind.of_the_future", Severity::Info, error),
    ];
    let events = events.map(|(kind, severity, message)| Event {
        kind: kind.to_owned(),
        severity: severity.into(),
        message,
        ..Event::default()
    });
    let events = ListEventsResponse { events: events.to_vec(), ..Default::default() };
    store.net.on("ListEvents", move |()| Ok(events.clone()));

    let bundle = Bundle::unpack(&run(&store.address, &["debug", "bundle", "-"]).out);
    bundle.hides(MARKER);
    bundle.has("status.json", r#""damage": "[redacted]""#);
    bundle.has("status.json", r#""why": "[redacted]""#);
    bundle.has("events.json", "cannot read region 2: [redacted]");
    bundle.has("manifest.json", "GetStoreReport");
}

#[test]
fn the_file_is_complete_or_absent_and_is_replaced_only_on_request() {
    let (store, dir) = (Store::start(), tempfile::tempdir().unwrap());
    let path = dir.path().join("bundle.tar.gz");
    let args = ["debug", "bundle", path.to_str().unwrap()];
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = listener.local_addr().unwrap().to_string();

    let mut child = flaredb(&silent).args(args).args(["--timeout", "1m"]).spawn().unwrap();
    let _connection = listener.accept().unwrap();
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1));
    assert_eq!(run(&nowhere(), &args).code, 4);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);

    fs::write(&path, "earlier").unwrap();
    assert_eq!(run(&store.address, &args).code, 2);
    assert_eq!(fs::read(&path).unwrap(), b"earlier");
    let (began, both) = (Instant::now(), format!("{silent},{}", store.address));
    let ran = run(&both, &[&args[..], &["--force", "--timeout", "2s"]].concat());
    assert!(ran.out().contains(r#""complete":false"#), "{}", ran.err);
    assert!(began.elapsed() < Duration::from_secs(5));
    Bundle::unpack(&fs::read(&path).unwrap()).has("manifest.json", &silent);
}
