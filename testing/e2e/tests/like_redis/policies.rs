//! Tests what one store's `redis.conf` may do to the policies of the cluster.

use super::{Port, START, ensure, eventually};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::Resp;
use std::path::PathBuf;

const CACHE: &str = "maxmemory 10kb\nmaxmemory-policy allkeys-lru";
const GET: &str = "CONFIG GET maxmemory maxmemory-policy";
const EVICTS: &str = r#"["maxmemory", "10240", "maxmemory-policy", "allkeys-lru"]"#;
const UNLIMITED: &str = r#"["maxmemory", "0", "maxmemory-policy", "noeviction"]"#;

/// The `redis.conf` of one store.
struct File {
    path: PathBuf,
    port: Port,
}

impl File {
    fn new(cluster: &Cluster, name: &str, lines: &str) -> File {
        let file = File { path: cluster.dir().join(name), port: Port::take().unwrap() };
        file.write(lines);
        file
    }

    fn write(&self, lines: &str) {
        let (ip, port) = (self.port.addr().ip(), self.port.addr().port());
        std::fs::write(&self.path, format!("bind {ip}\nport {port}\n{lines}\n")).unwrap();
    }

    fn name(&self) -> &str {
        self.path.to_str().unwrap()
    }

    async fn connect(&self) -> Resp {
        Resp::connect(self.port.addr()).await
    }
}

/// Starts a lone store whose database 0 has 30 kB.
async fn filled_store(lines: &str) -> (Cluster, File) {
    let mut cluster = Cluster::prepare(1, &[]);
    let file = File::new(&cluster, "first.conf", lines);
    cluster.node_mut(0).set_flag("--include", file.name());
    cluster.start_all().await.unwrap();
    let pair = |at| format!("k{at} {at:0100}");
    let command = format!("MSET {}", Vec::from_iter((0..300).map(pair)).join(" "));
    file.connect().await.expect(&[(&command, "+OK")]).await;
    (cluster, file)
}

async fn flaredb(cluster: &Cluster, store: usize, line: &str) -> String {
    let mut command = tokio::process::Command::new(rdb_e2e::process::cli());
    command.args(["--endpoints", &cluster.addr(store).to_string()]).args(line.split(' '));
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_store_changes_no_policy_and_status_reports_its_file() {
    let (mut cluster, first) = filled_store("").await;
    let cache =
        [("SELECT 2", "+OK"), ("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru", "+OK")];
    first.connect().await.expect(&cache).await;
    let file = File::new(&cluster, "late.conf", &format!("{CACHE}\nnotify-keyspace-events KEA"));
    let late = cluster.join(0, &["--include", file.name()]).unwrap();
    cluster.wait_ready(late).await;
    let unchanged = [
        (GET, UNLIMITED),
        ("CONFIG GET notify-keyspace-events", r#"["notify-keyspace-events", ""]"#),
        ("DBSIZE", ":300"),
        ("SELECT 2", "+OK"),
        (GET, r#"["maxmemory", "1073741824", "maxmemory-policy", "allkeys-lru"]"#),
    ];
    for _ in 0..2 {
        file.connect().await.expect(&unchanged).await;
        let mismatch = r#"mismatch in default: the configuration of store 2 has maxmemory "10240" instead of "0""#;
        cluster.cli_says(0, &["status"], mismatch).await;
        cluster.kill(late);
        cluster.restart(late).await;
    }
    // The operator corrects the file. The lines that go were never the cluster's.
    file.write("");
    flaredb(&cluster, late, "reload").await;
    file.connect().await.expect(&unchanged).await;
    assert!(!flaredb(&cluster, 0, "status").await.contains("mismatch"));

    // An edit applies once, so a later restart does not undo a CONFIG SET.
    file.write("maxmemory 2gb");
    for (limit, then) in [("2147483648", "3gb"), ("3221225472", "4gb")] {
        cluster.kill(late);
        cluster.restart(late).await;
        let steps = [
            ("DBSIZE", ":300"),
            ("CONFIG GET maxmemory", &*format!(r#"["maxmemory", "{limit}"]"#)),
            (&*format!("CONFIG SET maxmemory {then}"), "+OK"),
        ];
        file.connect().await.expect(&steps).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_restart_or_reload_makes_a_protected_namespace_evict() {
    let (mut cluster, file) = filled_store("").await;
    flaredb(&cluster, 0, "ns update default --protect").await;
    file.write(CACHE);
    let steps = [("DBSIZE", ":300"), (GET, UNLIMITED), ("SELECT 1", "+OK"), (GET, EVICTS)];
    // The lines are first new, and then unchanged.
    for _ in 0..2 {
        cluster.kill(0);
        cluster.restart(0).await;
        file.connect().await.expect(&steps).await;
    }
    assert_has(&flaredb(&cluster, 0, "-o json reload").await, "default is protected");
    file.connect().await.expect(&steps).await;
    assert_has(&flaredb(&cluster, 0, "status").await, "policy mismatch in default:");

    flaredb(&cluster, 0, "ns update default --no-protect").await;
    assert_has(&flaredb(&cluster, 0, "-o json reload").await, r#"became \"10240\" in default""#);
    file.connect().await.expect(&[(GET, EVICTS)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_applies_the_file_and_reports_the_change() {
    let (cluster, file) = filled_store("maxmemory 1mb\nmaxmemory-policy allkeys-lru").await;
    file.write("maxmemory 10kb\nmaxmemory-policy noeviction\nnotify-keyspace-events Ee");
    let report = flaredb(&cluster, 0, "-o json reload").await;
    assert_has(&report, "maxmemory-policy: allkeys-lru -> noeviction");
    let steps = [
        (GET, r#"["maxmemory", "10240", "maxmemory-policy", "noeviction"]"#),
        ("CONFIG GET notify-keyspace-events", r#"["notify-keyspace-events", "eE"]"#),
        ("DBSIZE", ":300"),
    ];
    let mut redis = file.connect().await;
    redis.expect(&steps).await;

    file.write("");
    cluster.node(0).signal("HUP").unwrap();
    eventually(START, "the removed lines are reset", async || {
        let settings = redis.run(GET).await;
        ensure(settings == UNLIMITED, settings)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_with_only_a_size_or_a_policy_does_not_borrow_the_other() {
    let (mut cluster, file) = filled_store("maxmemory 1gb").await;
    file.connect().await.expect(&[("CONFIG SET maxmemory-policy allkeys-lru", "+OK")]).await;
    // A line that changes nothing leaves the other setting alone.
    cluster.kill(0);
    cluster.restart(0).await;
    let mut redis = file.connect().await;
    let cache = r#"["maxmemory", "1073741824", "maxmemory-policy", "allkeys-lru"]"#;
    redis.expect(&[(GET, cache)]).await;

    file.write("maxmemory 10kb");
    flaredb(&cluster, 0, "reload").await;
    let full = r#"["maxmemory", "10240", "maxmemory-policy", "noeviction"]"#;
    redis.expect(&[(GET, full), ("DBSIZE", ":300")]).await;

    file.write("");
    flaredb(&cluster, 0, "reload").await;
    redis.expect(&[("CONFIG SET maxmemory 10kb", "+OK")]).await;
    file.write("maxmemory-policy allkeys-lru");
    flaredb(&cluster, 0, "reload").await;
    let unlimited = r#"["maxmemory", "0", "maxmemory-policy", "allkeys-lru"]"#;
    redis.expect(&[(GET, unlimited), ("DBSIZE", ":300")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_neither_evicts_to_a_limit_on_keys_nor_stops_a_protected_cache() {
    let (cluster, file) = filled_store("").await;
    let mut redis = file.connect().await;
    flaredb(&cluster, 0, "ns update default --max-keys 10").await;
    file.write("maxmemory-policy allkeys-lru");
    assert_has(&flaredb(&cluster, 0, "-o json reload").await, "--max-keys");
    redis.expect(&[(GET, UNLIMITED), ("DBSIZE", ":300")]).await;

    file.write("");
    flaredb(&cluster, 0, "reload").await;
    let protect =
        "ns update default --max-keys none --max-bytes 1GiB --evict allkeys-lru --protect";
    flaredb(&cluster, 0, protect).await;
    file.write("maxmemory 10kb");
    assert_has(&flaredb(&cluster, 0, "-o json reload").await, "default is protected");
    redis.expect(&[("SET new v", "+OK"), ("DBSIZE", ":301")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_maxmemory_starts_although_a_database_was_deleted() {
    let (mut cluster, file) = filled_store("maxmemory 1mb").await;
    flaredb(&cluster, 0, "ns delete db3 --yes").await;
    cluster.kill(0);
    cluster.restart(0).await;
    file.connect().await.expect(&[("DBSIZE", ":300")]).await;
}
