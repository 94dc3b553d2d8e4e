//! Conflicts, quarantine, backups and imports of the types that merge in an eventual namespace, which is `db1`.

use super::{MANY, run_all};
use crate::cli::real_stores::{TIMEOUT, endpoints, json, prepare};
use crate::cli::{run, run_with_input};
use rdb_e2e::resp::{self, Resp};
use rdb_testkit::cluster::Cluster;
use rdb_testkit::mesh::Mesh;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::{ensure, eventually};
use serde_json::Value;
use std::time::{Duration, Instant};

/// Starts three stores, and connects to the first and the last.
async fn start() -> (Cluster, Mesh, Vec<Port>, [Resp; 2]) {
    let mut cluster = prepare(3, &["--namespace-mode", "db1=eventual"]);
    let ports = resp::add_ports(&mut cluster);
    let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await.unwrap();
    cluster.start_all().await.unwrap();
    let mut both = [Resp::connect(ports[0].addr()).await, Resp::connect(ports[2].addr()).await];
    for redis in &mut both {
        run_all(redis, &["SELECT 1"]).await;
    }
    (cluster, mesh, ports, both)
}

async fn reaches(redis: &mut Resp, command: &str, reply: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let found = redis.run(command).await;
        if found == reply {
            return;
        }
        assert!(Instant::now() < deadline, "{command}: {found}, not {reply}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits for these conflicts, each written as `key.element=value`. Returns them in the same order.
async fn listed(at: &str, args: &[&str], expected: &[&str]) -> Vec<Value> {
    let describe = |conflict: &Value| {
        let write = conflict.get("element").unwrap_or(conflict);
        let text = |name: &str| write[name].as_str().unwrap_or("-");
        format!("{}.{}={}", text("key"), text("name"), text("value"))
    };
    let found = eventually(TIMEOUT, "the conflicts are listed", async || {
        let mut all = json(at, &[&["conflicts"], args].concat()).as_array().unwrap().clone();
        all.sort_by_key(describe);
        let found: Vec<String> = all.iter().map(describe).collect();
        ensure(found == expected, format!("{found:?}")).map(|()| all)
    });
    found.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_elements_are_listed_backed_up_and_restored_in_either_mode() {
    let (cluster, mesh, _ports, [mut one, mut alone]) = start().await;
    let at = endpoints(&cluster);
    let many = Vec::from_iter((0..MANY).map(|it| it.to_string())).join(" ");
    let add_many = format!("SADD big {many}");
    run_all(&mut alone, &[&add_many, "HSET h kept 1 removed 1", "ZADD z 1 a 5 b"]).await;
    json(&at, &["verify", "db1"]);
    mesh.isolate(2);
    run_all(&mut alone, &["HSET h f lost g lost", "ZADD z 1.5 a", "SADD s y"]).await;
    // This takes long enough for the next writes to be newer.
    json(&cluster.addr(0).to_string(), &["ns", "list"]);
    let winners = ["HSET h f won g won", "HDEL h removed", "ZADD z 9 a", "SET s string"];
    run_all(&mut one, &winners).await;
    run_all(&mut one, &["DEL big", "SADD big new"]).await;
    mesh.heal();
    json(&at, &["verify", "db1", "--deep"]);

    let all = ["h.f=lost", "h.g=lost", "s.y=", "z.a=1.5"];
    let found = listed(&at, &["db1"], &all).await;
    assert!(found.iter().all(|it| it["key"] == "" && it["value"] == ""), "{found:?}");
    assert_eq!(found[0]["version"], found[1]["version"]);
    assert_eq!(found[2]["element"]["current_type"], "string");
    assert_eq!(found[3]["element"]["current_value"], "9");
    listed(&at, &["db1", "--prefix", "h"], &all[..2]).await;

    let file = cluster.dir().join("backup").display().to_string();
    assert_eq!(json(&at, &["backup", "create", &file, "-n", "db1"])["format"], 2);
    json(&at, &["backup", "restore", &file, "-n", "db1", "--as", "db2"]);
    json(&at, &["ns", "set-mode", "db2", "strong"]);
    json(&at, &["ns", "create", "db3", "--mode", "eventual"]);
    let exported = run(&at, &["export", "-n", "db1"]).out;
    assert_eq!(run_with_input(&at, &["import", "-", "-n", "db3"], &exported).code, 0);
    for database in [2, 3] {
        run_all(&mut one, &[&format!("SELECT {database}")]).await;
        reaches(&mut one, "HGETALL h", r#"["f", "won", "g", "won", "kept", "1"]"#).await;
        reaches(&mut one, "ZRANGE z 0 -1", r#"["b", "a"]"#).await;
        reaches(&mut one, "SMEMBERS big", r#"["new"]"#).await;
        one.expect(&[("HLEN h", ":3"), ("SCARD big", ":1")]).await;
    }

    for (name, select) in [("db1", "SELECT 1"), ("db2", "SELECT 2")] {
        let found = listed(&at, &[name], &all).await;
        // The conflicts of db2 come from a backup.
        let command = ["conflicts", name, "restore", "--overwrite"];
        let command = &command[..if name == "db2" { 4 } else { 3 }];
        let restore = |it: &Value| run(&at, &[command, &[it["id"].as_str().unwrap()]].concat());
        assert_eq!(restore(&found[0]).code, 0);
        listed(&at, &[name], &all[1..]).await;
        assert_eq!(restore(&found[0]).code, 2, "it is no longer listed");
        let refused = restore(&found[2]);
        let printed = String::from_utf8_lossy(&refused.out);
        assert!(refused.code == 1 && printed.contains("now holds a string"), "{printed}");
        assert_eq!(json(&at, &[command, &["--all"]].concat())["restored"], "2");
        run_all(&mut one, &[select]).await;
        reaches(&mut one, "HGETALL h", r#"["f", "lost", "g", "lost", "kept", "1"]"#).await;
        reaches(&mut one, "ZRANGE z 0 -1 WITHSCORES", r#"["a", "1.5", "b", "5"]"#).await;
        one.expect(&[("GET s", r#""string""#), ("HLEN h", ":3"), ("ZCARD z", ":2")]).await;
        assert_eq!(
            json(&at, &["conflicts", name, "dismiss", "--all", "--prefix", "s"])["dismissed"],
            "1"
        );
        json(&at, &["verify", name, "--deep"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_spares_later_writes_that_have_not_arrived_yet() {
    let (cluster, mesh, _ports, [mut one, mut alone]) = start().await;
    let at = cluster.addr(0).to_string();
    json(&at, &["verify", "db1"]);
    mesh.isolate(2);
    run_all(&mut alone, &["SET k lost"]).await;
    // This takes long enough for the next write to be newer.
    json(&at, &["ns", "list"]);
    run_all(&mut one, &["SET k won"]).await;
    mesh.heal();
    json(&at, &["verify", "db1"]);
    listed(&at, &["db1"], &["k.-=lost"]).await;

    // The store responds, but cannot send its writes.
    mesh.mute(2);
    run_all(&mut alone, &["SET k later"]).await;
    let tried = run(&at, &["conflicts", "db1", "restore", "--all", "--timeout", "3s"]);
    assert!(tried.code == 0 || tried.err.contains("has not received"), "{}", tried.err);
    mesh.heal();
    json(&at, &["verify", "db1"]);
    one.expect(&[("GET k", r#""later""#)]).await;
    assert_eq!(json(&at, &["conflicts", "db1", "restore", "--all"])["skipped"], "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_lost_to_a_later_write_is_not_repeated_over_it() {
    let (cluster, mesh, _ports, [mut one, mut alone]) = start().await;
    let at = cluster.addr(0).to_string();
    run_all(&mut one, &["HSET h kept 1"]).await;
    json(&at, &["verify", "db1"]);
    mesh.isolate(2);
    run_all(&mut alone, &["SET k lost", "HSET h f lost"]).await;
    // This takes long enough for the next writes to be newer.
    json(&at, &["ns", "list"]);
    run_all(&mut one, &["SET k won", "HSET h f won"]).await;
    mesh.heal();
    json(&at, &["verify", "db1"]);
    let lost = ["h.f=lost", "k.-=lost"];
    listed(&at, &["db1"], &lost).await;

    let restore = ["conflicts", "db1", "restore", "--all"];
    let overwrite = [&restore[..], &["--overwrite"]].concat();
    mesh.isolate(2);
    let refused = run(&at, &[&restore[..], &["--timeout", "8s"]].concat());
    assert!(
        refused.code != 0 && refused.err.contains("store 3 does not respond"),
        "{}",
        refused.err
    );
    assert_eq!(json(&at, &overwrite)["restored"], "2");
    json(&at, &["ns", "list"]);
    run_all(&mut alone, &["SET k later", "HSET h f later"]).await;
    mesh.heal();
    json(&at, &["verify", "db1"]);
    listed(&at, &["db1"], &lost).await;
    assert_eq!(json(&at, &restore)["skipped"], "2");
    one.expect(&[("GET k", r#""later""#), ("HGET h f", r#""later""#)]).await;
    assert_eq!(json(&at, &overwrite)["restored"], "2");
    one.expect(&[("GET k", r#""lost""#), ("HGET h f", r#""lost""#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_elements_and_increments_of_an_excluded_store_are_quarantined_and_restorable() {
    let (cluster, mesh, _ports, [mut one, mut late]) = start().await;
    let at = cluster.addr(0).to_string();
    json(&at, &["ns", "update", "db1", "--atomics", "local"]);
    reaches(&mut late, "INCRBY n 100", ":100").await;
    run_all(&mut late, &["HSET h old 1 kept 1", "SADD gone x"]).await;
    json(&at, &["verify", "db1"]);
    mesh.isolate(2);
    let writes = ["HSET h a 1 b 2", "HDEL h old", "HINCRBY h c 4", "ZADD z 2.5 m", "DEL gone"];
    run_all(&mut late, &writes).await;
    run_all(&mut late, &["INCR n", "INCRBY n 2", "PEXPIREAT z 4000000000000"]).await;
    json(&at, &["ns", "set-mode", "db1", "strong", "--accept-missing", "3"]);
    run_all(&mut one, &["HSET h b newer"]).await;
    mesh.heal();

    let all = ["gone.-=-", "h.a=1", "h.b=2", "h.c=4", "h.old=-", "n.-=103", "z.m=2.5"];
    let found = listed(&at, &["db1"], &all).await;
    assert!(found.iter().all(|it| it["set_aside"] == true), "{found:?}");
    reaches(&mut late, "HGET h b", r#""newer""#).await;
    let restored = json(&at, &["conflicts", "db1", "restore", "--all"]);
    assert!(restored["restored"] == "6" && restored["skipped"] == "1", "{restored}");
    let steps = [
        ("HGETALL h", r#"["a", "1", "b", "newer", "c", "4", "kept", "1"]"#),
        ("HLEN h", ":4"),
        ("ZRANGE z 0 -1 WITHSCORES", r#"["m", "2.5"]"#),
        ("PEXPIRETIME z", ":4000000000000"),
        ("GET n", r#""103""#),
        ("EXISTS gone", ":0"),
    ];
    one.expect(&steps).await;

    let left = listed(&at, &["db1"], &["h.b=2"]).await;
    let by_id = ["conflicts", "db1", "restore", left[0]["id"].as_str().unwrap()];
    let skipped = run(&at, &by_id);
    let printed = String::from_utf8_lossy(&skipped.out);
    assert!(
        skipped.code == 1 && printed.contains("written since") && printed.contains("--overwrite"),
        "{printed}"
    );
    assert_eq!(json(&at, &[&by_id[..], &["--overwrite"]].concat())["restored"], "1");
    one.expect(&[("HGET h b", r#""2""#)]).await;
}

/// Regression: `--all` was one request, which timed out halfway through a long log. A step has 2,048 conflicts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_log_is_restored_and_dismissed_in_steps() {
    let (cluster, mesh, _ports, [mut one, mut alone]) = start().await;
    let at = cluster.addr(0).to_string();
    let fields = |count: usize, value: &str| {
        (0..count).map(|it| format!(" f{it:04} {value}")).collect::<String>()
    };
    json(&at, &["verify", "db1"]);
    mesh.isolate(2);
    run_all(&mut alone, &[&format!("HSET h{}", fields(2600, "lost"))]).await;
    // This takes long enough for the next write to be newer.
    json(&at, &["ns", "list"]);
    run_all(&mut one, &[&format!("HSET h{}", fields(2600, "won"))]).await;
    mesh.heal();
    json(&at, &["verify", "db1"]);
    // The skipped conflicts fill more than a step, and stay in the log.
    run_all(&mut one, &[&format!("HDEL h{}", fields(2300, "").replace("  ", " ").trim_end())])
        .await;
    let restored =
        json(&at, &["conflicts", "db1", "restore", "--all", "--if-untouched", "--prefix", "h"]);
    assert!(restored["restored"] == "300" && restored["skipped"] == "2300", "{restored}");
    let warning = restored["warnings"][0].as_str().unwrap();
    assert!(warning.contains("removed since") && warning.ends_with("--overwrite"), "{warning}");
    one.expect(&[("HLEN h", ":300"), ("HGET h f2599", r#""lost""#)]).await;
    assert_eq!(json(&at, &["conflicts", "db1", "dismiss", "--all"])["dismissed"], "2300");
    listed(&at, &["db1"], &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_members_keep_their_order_through_conflicts_files_a_split_and_a_switch() {
    let (cluster, mesh, _ports, [mut one, mut alone]) = start().await;
    let at = endpoints(&cluster);
    let [a, b, c, d, e] = ["", "b", "ba", "d", "e"].map(|last| "x".repeat(70_000) + last);
    mesh.isolate(2);
    run_all(&mut alone, &[&format!("ZADD z 0 {d} 0 {b}"), &format!("HSET h {a} 1")]).await;
    // This takes long enough for the next writes to be newer.
    json(&cluster.addr(0).to_string(), &["ns", "list"]);
    run_all(&mut one, &[&format!("ZADD z 0 {e} 0 {a} 9 {b} 0 {c}"), &format!("ZREM z {e}")]).await;
    mesh.heal();
    listed(&at, &["db1"], &[&format!("z.{b}=0")]).await;
    let file = cluster.dir().join("all").display().to_string();
    for line in [
        "conflicts db1 restore --all",
        "verify db1 --deep",
        &format!("backup create {file}.backup"),
        &format!("backup restore {file}.backup -n db1 --as restored"),
        &format!("export -n db1 {file}.jsonl"),
        &format!("import -n imported {file}.jsonl"),
        "cluster enable-placement --yes",
        "ns update db1 --sharded --yes",
        "ns split db1 m",
        "ns set-mode db1 strong",
    ] {
        let ran = run(&at, &Vec::from_iter(line.split(' ')));
        assert_eq!(ran.code, 0, "{line}: {}", ran.err);
    }
    for namespace in ["db1", "restored", "imported"] {
        run_all(&mut one, &[&format!("SELECT {namespace}")]).await;
        reaches(&mut one, "ZRANGE z 0 -1", &format!("{:?}", [&a, &b, &c, &d])).await;
        let between = format!("ZREVRANGEBYLEX z ({d} [{b}");
        one.expect(&[(&between, &format!("{:?}", [&c, &b])), (&format!("HDEL h {a}"), ":1")]).await;
    }
}
