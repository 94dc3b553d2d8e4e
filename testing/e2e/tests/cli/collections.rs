//! Backs up, restores, exports, imports and shows collections. The Redis protocol is the reference for their contents.

mod merging;
mod released;

use super::real_stores::{TIMEOUT, client, endpoints, json, prepare};
use super::{run, run_with_input};
use rdb_client::{PageOptions, WriteOptions};
use rdb_e2e::resp::{self, Resp};
use rdb_proto::collections::element::{Kind, Scored};
use rdb_proto::collections::{Element, LoadRequest};
use rdb_testkit::cluster::Cluster;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::{ensure, eventually};
use serde_json::{Value, json};

/// Enough for several parts of an export, and for a delete to leave its rows to a sweep.
const MANY: usize = 2500;

async fn start(count: usize) -> (Cluster, Vec<Port>, Resp) {
    let mut cluster = prepare(count, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let redis = Resp::connect(ports[0].addr()).await;
    (cluster, ports, redis)
}

pub(super) async fn run_all(redis: &mut Resp, commands: &[&str]) {
    for command in commands {
        let reply = redis.run(command).await;
        assert!(!reply.starts_with('-'), "{command:.40}: {reply}");
    }
}

pub(super) async fn fill(redis: &mut Resp) {
    let numbers = Vec::from_iter((0..MANY).map(|it| it.to_string())).join(" ");
    let binary: [&[u8]; 4] = [b"HSET", b"binary\0\xff", b"\xff\0", b"\xc3\n"];
    assert_eq!(redis.call(&binary).await, ":1");
    run_all(
        redis,
        &[
            "SET string v",
            &format!("HSET hash {numbers}"),
            "PEXPIREAT hash 4000000000000",
            &format!("RPUSH list {numbers} {numbers}"),
            &format!("SADD set {numbers}"),
            &format!("ZADD zset {numbers} -inf low 0.1 tenth 1e300 high"),
            "XADD stream 1-1 a 1 a 2",
            "XADD stream 2-0 b 2",
            "XADD stream 3-0 c 3",
            "XADD stream 4-0 d 4",
            "XGROUP CREATE stream workers 0",
            "XGROUP CREATE stream late $",
            "XGROUP CREATECONSUMER stream late idle",
            "XREADGROUP GROUP workers ada COUNT 3 STREAMS stream >",
            "XACK stream workers 1-1",
            "XDEL stream 2-0 4-0",
            "XGROUP CREATE empty g $ MKSTREAM",
            // These leave hidden rows behind.
            &format!("LTRIM list {} -1", MANY - 3),
            "DEL set",
            "SADD set a b",
        ],
    )
    .await;
}

/// The contents of a database.
async fn dump(redis: &mut Resp, database: u32) -> Vec<String> {
    redis.expect(&[(&format!("SELECT {database}"), "+OK")]).await;
    let mut replies = vec![redis.call(&[&b"HGETALL"[..], b"binary\0\xff"]).await];
    for command in [
        "DBSIZE",
        "GET string",
        "HGETALL hash",
        "HLEN hash",
        "HPEXPIRETIME hash FIELDS 3 0 2 4",
        "PEXPIRETIME hash",
        "LRANGE list 0 -1",
        "SMEMBERS set",
        "SISMEMBER set 7",
        "ZRANGE zset 0 -1 WITHSCORES",
        "ZSCORE zset tenth",
        "XINFO STREAM stream FULL",
        "XINFO STREAM empty FULL",
    ] {
        let reply = redis.run(command).await;
        assert!(!reply.starts_with('-'), "{command}: {reply}");
        replies.push(reply);
    }
    replies
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_type_survives_a_backup_and_an_export() {
    let (cluster, _ports, mut redis) = start(3).await;
    let (at, path) = (endpoints(&cluster), |name| cluster.dir().join(name).display().to_string());
    let (backup, export) = (path("backup"), path("export.jsonl"));
    assert_eq!(json(&at, &["backup", "create", &backup])["format"], 1);

    fill(&mut redis).await;
    run_all(&mut redis, &["HPEXPIREAT hash 3900000000000 FIELDS 2 0 4"]).await;
    let created = json(&at, &["backup", "create", &backup]);
    assert_eq!(created, json(&at, &["backup", "verify", &backup]));
    assert_eq!(created["format"], 2);
    assert_eq!(created["namespaces"][0]["collections"], "7");
    assert!(run(&at, &["export", &export]).err.contains("exported 8 records"));
    let expected = dump(&mut redis, 0).await;

    // The target is empty, but the rows of its deleted set may not have been swept yet.
    let members = Vec::from_iter((0..4 * MANY).map(|it| it.to_string())).join(" ");
    run_all(&mut redis, &["SELECT 1", &format!("SADD set {members}"), "DEL set"]).await;
    let restored = json(&at, &["backup", "restore", &backup, "-n", "default", "--as", "db1"]);
    assert_eq!(restored[0]["records"], "8");
    assert_eq!(dump(&mut redis, 1).await, expected);

    // `--overwrite` replaces keys of any type, and a second run changes nothing.
    run_all(&mut redis, &["SELECT 2", "SET list old", "SADD set old", "SADD string old"]).await;
    assert_eq!(json(&at, &["import", &export, "-n", "db2", "--dry-run"])["records"], "8");
    redis.expect(&[("GET list", "\"old\"")]).await;
    for _ in 0..2 {
        assert_eq!(json(&at, &["import", &export, "-n", "db2", "--overwrite"])["records"], "8");
        assert_eq!(dump(&mut redis, 2).await, expected);
    }

    // An eventual namespace keeps its collections readable, in every tool.
    json(&at, &["ns", "set-mode", "db1", "eventual"]);
    let from_eventual = run(&at, &["export", "-n", "db1"]).out;
    assert_eq!(run_with_input(&at, &["import", "-", "-n", "db3"], &from_eventual).code, 0);
    assert_eq!(dump(&mut redis, 3).await, expected);
    json(&at, &["backup", "create", &backup, "-n", "db1"]);
    let restored = json(&at, &["backup", "restore", &backup, "-n", "db1", "--as", "db4"]);
    assert_eq!(restored[0]["mode"], "eventual");
    assert_eq!(dump(&mut redis, 4).await, expected);
    let refused = run(&at, &["import", &export, "-n", "db4"]);
    assert!(refused.code == 1 && refused.err.contains("Nothing was imported"), "{}", refused.err);

    // Restored rows go with their key.
    json(&at, &["ns", "set-mode", "db4", "strong"]);
    run_all(&mut redis, &["RPUSH list last", "FLUSHDB"]).await;
    let client = client(&cluster);
    eventually(TIMEOUT, "no row is left", async || {
        let bytes = client.describe_namespace("db4").await.unwrap().bytes;
        ensure(bytes == 0, format!("{bytes} bytes"))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fields_that_have_expired_since_a_backup_are_removed_after_its_restore() {
    let (cluster, _ports, mut redis) = start(1).await;
    let (at, backup) = (endpoints(&cluster), cluster.dir().join("backup").display().to_string());
    json(&at, &["ns", "create", "db1", "--mode", "eventual"]);
    for database in ["SELECT 0", "SELECT 1"] {
        run_all(&mut redis, &[database, "HSET h kept v", "HSETEX gone EX 3 FIELDS 1 f v"]).await;
        assert_eq!(
            redis
                .run_with(&format!("HSETEX h EX 3 FIELDS {MANY}"), 0..MANY, |at| format!("{at} v"))
                .await,
            ":1"
        );
    }
    json(&at, &["backup", "create", &backup]);
    redis.until_within("HLEN h", 1..=1).await;
    for (from, to) in [("default", "db2"), ("db1", "db3")] {
        json(&at, &["backup", "restore", &backup, "-n", from, "--as", to]);
        redis
            .expect(&[
                (&format!("SELECT {to}"), "+OK"),
                ("HKEYS h", r#"["kept"]"#),
                ("KEYS *", r#"["h"]"#),
            ])
            .await;
    }
    for name in ["db2", "db3"] {
        let is_small = async || {
            let found = client(&cluster).describe_namespace(name).await.unwrap();
            ensure(found.keys == 1 && found.bytes < 100, format!("{found:?}"))
        };
        eventually(TIMEOUT, "the rows are removed", is_small).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tools_that_would_lose_a_collection_refuse() {
    let (cluster, _ports, mut redis) = start(1).await;
    let at = endpoints(&cluster);
    run_all(&mut redis, &["SET a v", "XGROUP CREATE b g $ MKSTREAM"]).await;

    let file = cluster.dir().join("export.csv");
    for target in ["-", file.to_str().unwrap()] {
        let csv = run(&at, &["export", target, "--format", "csv"]);
        assert_eq!((csv.code, csv.out()), (1, ""));
        assert!(csv.err.contains("b is a stream") && !file.exists(), "{}", csv.err);
    }
    assert_eq!(run(&at, &["export", "--format", "csv", "--prefix", "a"]).code, 0);

    // This is the request of a released client.
    let error = client(&cluster).start_backup(Default::default()).await.unwrap_err();
    assert!(error.message.contains("upgrade"), "{error}");

    let listing = run(&at, &["scan"]).out;
    let truncated =
        br#"{"key":"a","value":"v"} {"key":"b","type":"list","elements":[1],"more":true}"#;
    for (file, why) in [(&listing[..], "flaredb export"), (truncated, "part 2 of b is missing")] {
        let refused = run_with_input(&at, &["import", "-", "-n", "copy"], file);
        assert!(refused.code == 1 && refused.err.contains(why), "{}", refused.err);
    }
    assert_eq!(run(&at, &["get", "a", "-n", "copy"]).code, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_scan_and_watch_show_collections() {
    let (cluster, _ports, mut redis) = start(1).await;
    let at = endpoints(&cluster);
    run_all(&mut redis, &["RPUSH list a b \x1b[0m", "SET string v", "ZADD zset 1.5 m"]).await;

    let first = json(&at, &["get", "list", "--limit", "2"]);
    assert_eq!((&first["type"], &first["count"]), (&json!("list"), &json!("3")));
    assert_eq!(first["elements"], json!([{ "value": "a" }, { "value": "b" }]));
    let cursor = first["next_cursor"].as_str().unwrap();
    let text = run(&at, &["get", "list", "--limit", "2"]);
    assert_eq!(text.out(), "list, 3 elements\n\nVALUE\na\nb\n");
    assert!(text.err.contains(&format!("--cursor {cursor}")), "{}", text.err);
    let last = run(&at, &["get", "list", "--cursor", cursor]);
    assert!(last.out().ends_with("VALUE\n\\u{1b}[0m\n") && last.err.is_empty(), "{}", last.out());
    assert_eq!(run(&at, &["get", "zset", "-o", "raw", "--stale"]).out(), "m\t1.5\n");
    assert_eq!(run(&at, &["get", "string", "--cursor", cursor]).code, 2);

    let listed = run(&at, &["scan", "-o", "raw"]);
    assert_eq!(listed.out(), "list\t(list, 3 elements)\nstring\tv\nzset\t(zset, 1 element)\n");
    let entry = &json(&at, &["scan"])[0];
    assert_eq!(
        [&entry["value_type"], &entry["elements"], &entry["value"]],
        [&json!("list"), &json!("3"), &Value::Null]
    );

    let revision = entry["revision"].as_str().unwrap();
    let mut watch = super::flaredb(&at);
    watch.args(["watch", "list", "--from-revision", revision, "-o", "raw"]);
    let mut watch = watch.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let line =
        std::io::BufRead::lines(std::io::BufReader::new(watch.stdout.take().unwrap())).next();
    watch.kill().and_then(|()| watch.wait()).unwrap();
    assert_eq!(line.unwrap().unwrap(), "put\tlist\t(list, 3 elements)");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_is_applied_once_and_whole() {
    let (cluster, _ports, mut redis) = start(3).await;
    let client = client(&cluster);
    let load = |kinds: Vec<Kind>| LoadRequest {
        key: "list".into(),
        r#type: "list".into(),
        elements: kinds.into_iter().map(|kind| Element { kind: Some(kind) }).collect(),
        ..LoadRequest::default()
    };
    for store in 0..3 {
        let once = WriteOptions::default().with_request_id(Some("once".into()));
        let store = client.on_endpoint(store);
        store.load_collection("default", load(vec![Kind::Item("a".into())]), once).await.unwrap();
    }
    let mixed = load(vec![Kind::Item("b".into()), Kind::Member("c".into())]);
    for request in [LoadRequest { replace: true, ..mixed.clone() }, mixed] {
        let error = client.load_collection("default", request, WriteOptions::default()).await;
        assert_eq!(error.unwrap_err().code, tonic::Code::InvalidArgument);
    }
    redis.expect(&[("LRANGE list 0 -1", "[\"a\"]"), ("SET string v", "+OK")]).await;

    let read = |key| client.read_collection("default", key, PageOptions::default());
    assert_eq!(read("string").await.unwrap_err().reason, Some(rdb_client::Reason::WrongType));
    assert!(!read("missing").await.unwrap().found);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_with_a_condition_keeps_another_clients_write() {
    let (cluster, _ports, mut redis) = start(1).await;
    let client = client(&cluster);
    let load = async |member: &'static str, expected_version: Option<u64>| {
        let scored = Scored { member: member.into(), score: 1.0 };
        let request = LoadRequest {
            key: "z".into(),
            r#type: "zset".into(),
            elements: vec![Element { kind: Some(Kind::Scored(scored)) }],
            replace: expected_version.is_some(),
            only_extends: expected_version.is_none(),
            expected_version,
            ..LoadRequest::default()
        };
        let loaded = client.load_collection("default", request, WriteOptions::default()).await;
        loaded.unwrap()
    };
    let version = async || {
        Some(client.read_collection("default", "z", PageOptions::default()).await.unwrap().version)
    };
    assert_eq!(
        [load("a", None).await, load("a", Some(0)).await, load("a", Some(0)).await],
        [false, true, false]
    );
    let before = version().await;
    run_all(&mut redis, &["ZADD z 2 a"]).await;
    assert_eq!(
        [load("b", before).await, load("a", None).await, load("b", None).await],
        [false, false, true]
    );
    redis.expect(&[("ZRANGE z 0 -1", r#"["b", "a"]"#)]).await;
    assert!(load("c", version().await).await);
    redis.expect(&[("ZRANGE z 0 -1", r#"["c"]"#)]).await;
}
