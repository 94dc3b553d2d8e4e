//! `flaredb bench` against real stores.

use super::real_stores::{TIMEOUT, client, endpoints, json, prepare, records, start};
use super::{flaredb, nowhere, run};
use rdb_client::Client;
use rdb_testkit::security::{Authority, ROOT_TOKEN};
use rdb_testkit::wait::{ensure, eventually};
use std::process::{Command, Stdio};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

async fn names(client: &Client) -> Vec<String> {
    let namespaces = client.list_namespaces().await.unwrap();
    namespaces.into_iter().map(|it| it.name).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bench_reports_results_and_leaves_the_cluster_unchanged() {
    let cluster = start(1, &["--max-value", "1KiB"]).await;
    let (at, client) = (endpoints(&cluster), client(&cluster));
    json(&at, &["put", "key/0000000000", "mine"]);
    let before = records(&client, "default").await;
    let short = "bench --keys 50 --callers 4 --duration 300ms";
    for flags in ["--workload E", "--workload d --mode eventual --durability relaxed"] {
        let result = json(&at, &words(&format!("{short} {flags}")));
        assert_eq!(result["errors"], "0", "{result}");
        assert!(result["per_second"].as_f64().unwrap() > 0.0, "{result}");
    }

    let paced = json(&at, &words(&format!("{short} --workload f --rate 100")));
    let count = |name: &str| paced[name].as_str().unwrap().parse::<u64>().unwrap();
    assert_eq!(count("operations") + count("unsent"), 30, "{paced}");

    let table = run(&at, &words(&format!("{short} --workload a -o table")));
    assert!(table.out().contains("OPS/S") && table.out().contains("YCSB A"));

    let rejected = run(&at, &words(&format!("{short} --value-size 2KiB")));
    assert!(rejected.code != 0 && rejected.out().is_empty());
    assert!(rejected.err.contains("put failed"), "{}", rejected.err);

    assert_eq!(names(&client).await, ["default"]);
    assert_eq!(records(&client, "default").await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_run_deletes_its_namespace() {
    let cluster = start(1, &[]).await;
    let client = client(&cluster);
    // One is interrupted while it writes its keys, and one while it measures.
    for (keys, signal, code) in [("1000000000", "-INT", 130), ("1", "-TERM", 143)] {
        let child = flaredb(&endpoints(&cluster))
            .args(["bench", "--duration", "1m", "--keys", keys])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let writing = eventually(TIMEOUT, "it writes", async || {
            let all = client.list_namespaces().await.unwrap();
            let is_used = all.iter().any(|it| it.name != "default" && it.keys > 0);
            ensure(is_used, format!("{all:?}"))
        });
        let writing = writing.await;
        let pid = child.id().to_string();
        Command::new("kill").args([signal, &pid]).status().unwrap();
        let output = child.wait_with_output().unwrap();
        writing.unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(output.stdout.is_empty());
        assert_eq!(names(&client).await, ["default"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_grant_is_named() {
    let mut cluster = prepare(1, &[]);
    let authority = Authority::create(cluster.dir().join("certs")).unwrap();
    authority.secure(cluster.node_mut(0)).unwrap();
    authority.require_token(cluster.node_mut(0));
    cluster.launch(0).unwrap();
    let (at, ca) = (endpoints(&cluster), authority.path("ca.crt"));
    let with = |token: &str, line: &str| {
        let credentials = ["--tls-ca", ca.to_str().unwrap(), "--token", token];
        run(&at, &[&words(line)[..], &credentials].concat())
    };
    let token = async |line: &str| {
        let created = eventually(TIMEOUT, "a token is created", async || {
            let ran = with(ROOT_TOKEN, &format!("token create {line} -o raw"));
            ensure(ran.code == 0, &ran.err).map(|()| ran.out().trim().to_owned())
        });
        created.await.unwrap()
    };
    let bench = "bench --keys 10 --duration 100ms";
    let denied = with(&token("writer --grant write:*").await, bench);
    assert_eq!((denied.code, denied.out()), (1, ""));
    assert!(denied.err.contains("needs the grant admin:*"), "{}", denied.err);
    assert!(!denied.err.contains("may remain"), "{}", denied.err);
    let allowed = with(&token("admin --grant admin:*").await, bench);
    assert_eq!(allowed.code, 0, "{}", allowed.err);
}

#[test]
fn bad_input_is_rejected_before_connecting() {
    let at = nowhere();
    for (flags, code, part) in [
        ("--workload g", 2, "possible values"),
        ("--callers 0", 2, "--callers"),
        ("--keys 0", 2, "--keys"),
        ("--rate 0", 2, "--rate"),
        ("--duration 10", 2, "examples"),
        ("--duration 8d", 2, "at most 7d"),
        ("--value-size 1TB", 2, "at most 64MiB"),
        ("--durability relaxed", 2, "--mode eventual"),
        ("-n default", 2, "scratch namespace"),
        ("--keys 1", 4, "Start your stores"),
    ] {
        let ran = run(&at, &words(&format!("bench {flags}")));
        assert_eq!((ran.code, ran.out()), (code, ""), "{flags}: {}", ran.err);
        assert!(ran.err.contains(part), "{flags}: {}", ran.err);
        assert!(!ran.err.contains("may remain"), "{flags}: {}", ran.err);
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_nohup_a_hangup_is_ignored() {
    let mut cluster = prepare(1, &[]);
    cluster.start_all().await.unwrap();
    let line =
        format!("--endpoints {} bench --keys 10 --rate 10 --duration 2s", endpoints(&cluster));
    let mut child = Command::new("nohup")
        .arg(rdb_e2e::process::cli())
        .args(words(&line))
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut notes = std::io::BufRead::lines(std::io::BufReader::new(child.stderr.take().unwrap()));
    assert!(notes.any(|line| line.unwrap().contains("scratch namespace")));
    Command::new("kill").args(["-HUP", &child.id().to_string()]).status().unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));
}
