//! Cluster bootstrap, start-up and shutdown, including crashes and wrong directories, ids, ports and
//! peer lists.
//!
//! A store that cannot start must print one clear line, exit with 1 and leave its data untouched.

mod coordinators;

use rdb_e2e::calls::{LONG_TIMEOUT, Plain, refused, text};
use rdb_e2e::cluster::{Cluster, DATA};
use rdb_e2e::http;
use rdb_e2e::process::{Node, run_to_exit, server};
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// A store that cannot start exits within this time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Waits until all stores are ready, asserts that they recorded the same cluster id, and returns it.
async fn assert_one_cluster(cluster: &mut Cluster) -> String {
    cluster.wait_all_ready().await;
    let mut ids = Vec::new();
    for store in 0..cluster.len() {
        ids.push(cluster.cluster_status(store).await.unwrap().cluster_id);
    }
    assert!(
        !ids[0].is_empty() && ids.iter().all(|id| *id == ids[0]),
        "one list of peers, one cluster: {ids:?}"
    );
    for store in 0..cluster.len() {
        let noted = fs::read_to_string(cluster.node(store).data_dir().join("STORE")).unwrap();
        assert!(noted.contains(&ids[0]), "store {} notes its cluster: {noted}", store + 1);
    }
    ids.remove(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_killed_while_they_form_a_cluster_form_one() {
    // Each round uses a different kill time and start order.
    for (round, kill_after_ms) in [0, 60, 120, 200, 300, 450].into_iter().enumerate() {
        let mut cluster = Cluster::prepare(3, &[]);
        let order = [[0, 1, 2], [2, 1, 0], [1, 2, 0]][round % 3];
        for store in order {
            cluster.launch(store);
        }
        // Kill all stores while the coordinator may be bootstrapping, and then each one separately.
        tokio::time::sleep(Duration::from_millis(kill_after_ms)).await;
        cluster.kill_all(&[0, 1, 2]);
        for store in order {
            cluster.launch(store);
        }
        tokio::time::sleep(Duration::from_millis(kill_after_ms / 2)).await;
        for store in order {
            cluster.kill(store);
            cluster.launch(store);
        }
        let id = assert_one_cluster(&mut cluster).await;
        let store = Plain::on(&cluster, round % 3).await;
        store.put("k", "v").await.unwrap();
        // A restart of all finds the same cluster and the same data.
        cluster.kill_all(&[0, 1, 2]);
        for store in order {
            cluster.launch(store);
        }
        assert_eq!(
            assert_one_cluster(&mut cluster).await,
            id,
            "a restart is not another beginning"
        );
        let store = Plain::on(&cluster, (round + 1) % 3).await;
        assert_eq!(text(&store.get("k").await.unwrap()).as_deref(), Some("v"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_needs_all_listed_members() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.launch(0);
    cluster.launch(1);
    for store in [0, 1] {
        let http = cluster.http_addr(store);
        eventually(LONG_TIMEOUT, "it listens", async || http::get(http, "/livez").await).await;
    }
    // Two of three would be a quorum, but they cannot know that the third is not already in a cluster.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for store in [0, 1] {
        assert_eq!(http::get(cluster.http_addr(store), "/readyz").await.unwrap().status, 503);
        cluster.says(store, "waiting for the other initial members").await;
        refused(Plain::on(&cluster, store).await.put("k", "v").await)
            .is(Code::Unavailable, "NOT_READY")
            .outcome("not_applied");
    }
    cluster.launch(2);
    assert_one_cluster(&mut cluster).await;
    Plain::on(&cluster, 2).await.put("k", "v").await.unwrap();
}

/// A second process with a store's id and its own directory, at an address that is in no peer list.
fn twin_of(cluster: &Cluster, store: usize) -> Node {
    let dir = cluster.dir().join("twin");
    fs::create_dir_all(&dir).unwrap();
    let mut twin = Node::new(server(), &dir, store, &[]).unwrap();
    let listed: Vec<_> = (0..cluster.len()).map(|at| cluster.addr(at)).collect();
    twin.set_peers(&listed);
    // It advertises the real store's address.
    twin.set_flag("--advertise-addr", &cluster.addr(store).to_string());
    twin
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_member_exits_with_one_line() {
    let mut cluster = Cluster::start(3, &[]).await;
    // A second store 2 at an unlisted address, and a store 4 whose peer list includes the members.
    let twin = twin_of(&cluster, 1);
    let mut fourth = Node::new(server(), &cluster.dir().join("twin"), 3, &[]).unwrap();
    let mut listed: Vec<_> = (0..3).map(|at| cluster.addr(at)).collect();
    listed.push(fourth.addr());
    fourth.set_peers(&listed);
    for (node, words) in [
        (&twin, ["store 2 of cluster", "has another data directory"]),
        (&fourth, ["store 4 is not a member of cluster", "--peer"]),
    ] {
        for _start in 0..2 {
            let exit = run_to_exit(node.args(), EXIT_TIMEOUT).await;
            let line = exit.refused();
            for word in words {
                assert!(line.contains(word), "{word:?} in {line:?}");
            }
        }
    }
    assert_one_cluster(&mut cluster).await;
    Plain::on(&cluster, 1).await.put("k", "v").await.unwrap();
}

/// Every file of a directory with its size and the time of its last change.
fn fingerprint(dir: &Path) -> BTreeMap<String, (u64, Option<std::time::SystemTime>)> {
    let mut files = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for entry in fs::read_dir(next).unwrap() {
            let entry = entry.unwrap();
            let meta = entry.metadata().unwrap();
            if meta.is_dir() {
                dirs.push(entry.path());
            } else {
                files
                    .insert(entry.path().display().to_string(), (meta.len(), meta.modified().ok()));
            }
        }
    }
    files
}

fn with_flag(args: &[String], flag: &str, value: &str) -> Vec<String> {
    let mut args = args.to_vec();
    let at = args.iter().position(|arg| arg == flag).unwrap();
    args[at + 1] = value.to_owned();
    args
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_directory_under_an_old_id_is_refused_and_the_cluster_goes_on() {
    let mut cluster = Cluster::start(3, &[]).await;
    let store = Plain::on(&cluster, 0).await;
    store.put("k", "before").await.unwrap();
    cluster.kill(2);
    let data_dir = cluster.node(2).data_dir().to_owned();
    let kept = cluster.dir().join("kept");
    fs::rename(&data_dir, &kept).unwrap();

    // An empty disk with the old id.
    let exit = run_to_exit(cluster.node(2).args(), EXIT_TIMEOUT).await;
    let line = exit.refused();
    for word in ["store 3", "wiped", "data directory"] {
        assert!(line.contains(word), "{word:?} in {line:?}");
    }
    store.put("k", "goes on").await.unwrap();
    assert_eq!(cluster.cluster_status(0).await.unwrap().stores.len(), 3);
    // Again, with the files that the rejected start left behind.
    run_to_exit(cluster.node(2).args(), EXIT_TIMEOUT).await.refused();

    // A directory that lost only its database.
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(&kept, &data_dir).unwrap();
    let db = data_dir.join("db");
    let db_kept = cluster.dir().join("db-kept");
    fs::rename(&db, &db_kept).unwrap();
    let exit = run_to_exit(cluster.node(2).args(), EXIT_TIMEOUT).await;
    assert!(exit.refused().contains("lost its database"), "{exit:?}");
    assert!(!db.exists(), "a refused start makes nothing");

    // The original directory returns and catches up.
    fs::rename(&db_kept, &db).unwrap();
    cluster.restart(2).await;
    let back = Plain::on(&cluster, 2).await;
    assert_eq!(text(&back.get("k").await.unwrap()).as_deref(), Some("goes on"));
}

/// Simulates a start with the disk unmounted. The store would otherwise bootstrap its own cluster and serve empty data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_disk_is_refused_also_when_it_starts_without_a_peer_list() {
    let mut cluster = Cluster::start(3, &[]).await;
    let mut args = Vec::new();
    let mut given = cluster.node(2).args().iter();
    while let Some(arg) = given.next() {
        match arg.as_str() {
            "--peer" => drop(given.next()),
            _ => args.push(arg.clone()),
        }
    }
    for round in 0..3 {
        cluster.kill(2);
        fs::remove_dir_all(cluster.node(2).data_dir()).unwrap();
        // Also after the others have stopped waiting for it.
        tokio::time::sleep(Duration::from_secs(round)).await;
        let exit = run_to_exit(&args, EXIT_TIMEOUT).await;
        assert!(exit.refused().contains("wiped"), "{exit:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_or_foreign_directories_and_ports_are_rejected_untouched() {
    let mut cluster = Cluster::start(1, &[]).await;
    Plain::on(&cluster, 0).await.put("k", "v").await.unwrap();
    let args = cluster.node(0).args().to_vec();
    let data_dir = cluster.node(0).data_dir().to_owned();
    // Unused ports, and a second directory.
    let spare = Cluster::prepare(1, &[]);
    let (addr, http) = (spare.addr(0).to_string(), spare.http_addr(0).to_string());
    let elsewhere = with_flag(&with_flag(&args, "--addr", &addr), "--http-addr", &http);
    let other_dir = cluster.dir().join("other").display().to_string();

    // The directory is in use.
    let exit = run_to_exit(&elsewhere, EXIT_TIMEOUT).await;
    assert!(exit.refused().contains("in use by another process (pid "), "{exit:?}");
    // The client port or the HTTP port is in use. No directory is created.
    for (flag, port) in [("--addr", cluster.addr(0)), ("--http-addr", cluster.http_addr(0))] {
        let clash =
            with_flag(&with_flag(&elsewhere, flag, &port.to_string()), "--data-dir", &other_dir);
        let exit = run_to_exit(&clash, EXIT_TIMEOUT).await;
        let line = exit.refused();
        assert!(
            line.contains("cannot listen on")
                && line.contains(&port.to_string())
                && line.contains(flag),
            "{line:?}"
        );
        assert!(!Path::new(&other_dir).exists(), "nothing is touched");
    }
    // For an address that no interface has, the advice must not be to stop a process.
    let away = with_flag(&elsewhere, "--addr", "192.0.2.1:50051");
    let exit = run_to_exit(&with_flag(&away, "--data-dir", &other_dir), EXIT_TIMEOUT).await;
    assert_eq!(exit.status.code(), Some(3), "it may be assigned later");
    let line = &exit.stderr;
    assert!(
        line.contains("no interface of this machine")
            && !line.contains("stop the process that uses it"),
        "{line:?}"
    );
    // The running store is unaffected.
    Plain::on(&cluster, 0).await.put("k", "still here").await.unwrap();

    // A different id with the same directory.
    cluster.stop(0).await;
    let before = fingerprint(&data_dir);
    let exit = run_to_exit(&with_flag(&args, "--store-id", "2"), EXIT_TIMEOUT).await;
    let line = exit.refused();
    assert!(line.contains("belongs to store 1") && line.contains("not to store 2"), "{line:?}");
    // A directory that holds something else.
    let foreign = cluster.dir().join("foreign");
    fs::create_dir(&foreign).unwrap();
    fs::write(foreign.join("thesis.txt"), "years of work").unwrap();
    let exit =
        run_to_exit(&with_flag(&args, "--data-dir", &foreign.display().to_string()), EXIT_TIMEOUT)
            .await;
    assert!(exit.refused().contains("is not a data directory"), "{exit:?}");
    assert_eq!(fs::read_dir(&foreign).unwrap().count(), 1, "nothing is touched");
    assert_eq!(fingerprint(&data_dir), before, "nothing is touched");

    // A single-store cluster restarts without --peer and has all its data.
    cluster.restart(0).await;
    assert_eq!(
        text(&Plain::on(&cluster, 0).await.get("k").await.unwrap()).as_deref(),
        Some("still here")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn different_peer_lists_form_no_cluster() {
    let mut cluster = Cluster::prepare(3, &[]);
    // Store 2's list lacks store 3.
    let (first, second) = (cluster.addr(0), cluster.addr(1));
    cluster.node_mut(1).set_flag("--peer", &format!("1={first}"));
    let args = ["--peer".to_owned(), format!("2={second}")];
    cluster.node_mut(1).add_args(&args);
    for store in 0..3 {
        cluster.launch(store);
    }
    let complaint = "give all initial members the same --peer list";
    eventually(LONG_TIMEOUT, "somebody says that the lists differ", async || {
        let found = (0..3).any(|store| cluster.log(store).contains(complaint));
        ensure(found, "nothing in the logs")
    })
    .await;
    for store in 0..3 {
        assert_ne!(
            http::get(cluster.http_addr(store), "/readyz").await.unwrap().status,
            200,
            "store {}",
            store + 1
        );
        assert!(!cluster.log(store).contains("bootstrapping a cluster"), "nobody may begin one");
    }
    // With the list corrected, they form one cluster.
    cluster.kill(1);
    let third = cluster.addr(2);
    cluster.node_mut(1).add_args(&["--peer".to_owned(), format!("3={third}")]);
    cluster.launch(1);
    assert_one_cluster(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_of_another_cluster_is_refused_and_both_go_on() {
    let mut one = Cluster::start(3, &[]).await;
    let mut other = Cluster::start(1, &[]).await;
    Plain::on(&one, 0).await.put("k", "one").await.unwrap();
    Plain::on(&other, 0).await.put("k", "other").await.unwrap();
    // Store 1 of the other cluster now believes that store 2 of the first is its peer.
    other.kill(0);
    let stranger = one.addr(1);
    let local = other.addr(0);
    let mut misled = other.node(0).args().to_vec();
    misled.extend([
        "--peer".to_owned(),
        format!("1={local}"),
        "--peer".to_owned(),
        format!("2={stranger}"),
    ]);
    // Its directory records its real cluster, so it does not start.
    let exit = run_to_exit(&misled, EXIT_TIMEOUT).await;
    assert!(exit.refused().contains("belongs to cluster"), "{exit:?}");
    other.restart(0).await;
    assert_eq!(text(&Plain::on(&other, 0).await.get("k").await.unwrap()).as_deref(), Some("other"));
    // Store 3 of the first cluster gets the other cluster's address for store 1.
    one.kill(2);
    let (second, third) = (one.addr(1), one.addr(2));
    one.node_mut(2).set_flag("--peer", &format!("1={local}"));
    one.node_mut(2).add_args(&[
        "--peer".to_owned(),
        format!("2={second}"),
        "--peer".to_owned(),
        format!("3={third}"),
    ]);
    one.launch(2);
    let store = Plain::on(&one, 0).await;
    eventually(LONG_TIMEOUT, "the rejection is logged", async || {
        let rejection = "belongs to cluster";
        let found = one.log(2).contains(rejection) || other.log(0).contains(rejection);
        ensure(found, "nothing in the logs")
    })
    .await;
    store.put("k", "one goes on").await.unwrap();
    Plain::on(&other, 0).await.put("k", "other goes on").await.unwrap();
    assert_eq!(text(&store.get("k").await.unwrap()).as_deref(), Some("one goes on"));
    let (id, other_id) = (
        one.cluster_status(0).await.unwrap().cluster_id,
        other.cluster_status(0).await.unwrap().cluster_id,
    );
    assert_ne!(id, other_id);
    // With the list corrected, it rejoins.
    one.kill(2);
    let first = one.addr(0);
    one.node_mut(2).set_flag("--peer", &format!("1={first}"));
    one.node_mut(2).add_args(&[
        "--peer".to_owned(),
        format!("2={second}"),
        "--peer".to_owned(),
        format!("3={third}"),
    ]);
    one.launch(2);
    assert_eq!(assert_one_cluster(&mut one).await, id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_transfers_leadership_and_exits_cleanly() {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.leader_of(DATA).await;
    let other = Plain::on(&cluster, cluster.other_than(&[leader])).await;
    other.put("k", "0").await.unwrap();
    // Writes continue during the shutdown.
    let stop = tokio_util::sync::CancellationToken::new();
    let (halt, writer) = (stop.clone(), other.clone());
    let writing = tokio::spawn(async move {
        let (mut longest, mut count) = (Duration::ZERO, 0u64);
        while !halt.is_cancelled() {
            let asked = Instant::now();
            writer.put("k", &count.to_string()).await.unwrap();
            longest = longest.max(asked.elapsed());
            count += 1;
        }
        (longest, count)
    });
    tokio::time::sleep(Duration::from_millis(300)).await;
    let asked = Instant::now();
    let status = cluster.stop(leader).await;
    println!("left in order after {:?}", asked.elapsed());
    assert_eq!(status.code(), Some(0), "{}", cluster.log(leader));
    assert!(asked.elapsed() < Duration::from_secs(8), "leaving took {:?}", asked.elapsed());
    tokio::time::sleep(Duration::from_millis(300)).await;
    stop.cancel();
    let (longest, count) = writing.await.unwrap();
    println!("{count} writes meanwhile, the slowest took {longest:?}");
    assert!(
        longest < Duration::from_millis(1500),
        "leadership was not handed over: a write took {longest:?}"
    );
    assert!(!cluster.log(leader).contains("panicked"));

    // It restarts, and then all three stop in turn.
    cluster.restart(leader).await;
    let last = cluster.leader_of(DATA).await;
    for store in (0..3).filter(|store| *store != last).chain([last]) {
        assert_eq!(cluster.stop(store).await.code(), Some(0), "{}", cluster.log(store));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_config_says_what_is_wrong_and_touches_nothing() {
    let cluster = Cluster::prepare(1, &[]);
    let file = cluster.dir().join("flaredb.toml");
    let data_dir = cluster.dir().join("untouched");
    let run = async |text: &str| {
        fs::write(&file, text).unwrap();
        let args = [
            "--config".to_owned(),
            file.display().to_string(),
            "--check-config".to_owned(),
            "--addr=127.0.0.1:0".to_owned(),
            "--http-addr=127.0.0.1:0".to_owned(),
        ];
        run_to_exit(&args, EXIT_TIMEOUT).await
    };
    let good = format!(
        "[store]\nid = 7\ndata_dir = {:?}\n[consistency]\nquorum_timeout = \"3s\"\n",
        data_dir.display().to_string()
    );
    let exit = run(&good).await;
    assert_eq!(exit.status.code(), Some(0), "{exit:?}");
    assert!(!exit.stdout.is_empty(), "{exit:?}");

    let exit = run("[store]\nid = 7\n\n[consistency]\nquorum_timout = \"3s\"\n").await;
    assert_eq!(exit.status.code(), Some(1));
    for word in ["flaredb.toml:5", "consistency.quorum_timout", "quorum_timeout"] {
        assert!(exit.stderr.contains(word), "{word:?} in {}", exit.stderr);
    }
    // The same errors keep a store from starting.
    let args = ["--config".to_owned(), file.display().to_string()];
    let exit = run_to_exit(&args, EXIT_TIMEOUT).await;
    assert_eq!(exit.status.code(), Some(1));
    assert!(exit.stderr.contains("flaredb.toml:5"), "{exit:?}");
    let exit = run_to_exit(&["--store-id".to_owned(), "1024".to_owned()], EXIT_TIMEOUT).await;
    assert_eq!(exit.status.code(), Some(1));
    assert!(exit.stderr.contains("--store-id"), "{exit:?}");
    let exit = run_to_exit(&["--no-such-flag".to_owned()], EXIT_TIMEOUT).await;
    assert_eq!(exit.status.code(), Some(2), "usage errors are exit 2: {exit:?}");
    assert!(!data_dir.exists(), "nothing is touched");
}

/// A failure to open a file is fatal to a store, so clients must never get the last descriptors.
#[test]
fn low_file_limit_warns_and_caps_connections() {
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", "ulimit -n 1000 && exec \"$0\" --print-config"]);
    let output = shell.arg(server()).output();
    let output = output.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    for word in ["open 1000 files", "88 client connections", "ulimit -Hn"] {
        assert!(said.contains(word), "{word:?} in {said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exit_message_is_json_with_json_logs() {
    let mut cluster = Cluster::prepare(1, &["--log-format", "json"]);
    // A file in place of the data directory, and then an invalid configuration.
    fs::write(cluster.node(0).data_dir(), "").unwrap();
    let no_directory = run_to_exit(cluster.node(0).args(), EXIT_TIMEOUT).await;
    cluster.node_mut(0).set_flag("--store-id", "0");
    let bad_flag = run_to_exit(cluster.node(0).args(), EXIT_TIMEOUT).await;
    for (exit, word) in [(no_directory, "store-1"), (bad_flag, "--store-id")] {
        assert!(exit.refused().contains(word), "{exit:?}");
        for line in exit.stderr.lines() {
            assert!(line.starts_with('{') && line.ends_with('}'), "{line:?}");
        }
        assert!(exit.refused().contains("\"level\":\"ERROR\""), "{exit:?}");
    }
}
