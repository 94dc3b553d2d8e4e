//! Tests a short run of `rdb-bench` and its error handling. No test asserts on speed.

use rdb_e2e::process::{program, server};
use rdb_e2e::tool::find_tool;
use rdb_testkit::process::find_on_path;
use serde_json::Value;
use std::ffi::OsStr;
use std::process::{Command, Output};

fn bench(args: &[&str]) -> Output {
    Command::new(program("rdb-bench")).args(args).output().expect("rdb-bench starts")
}

/// Runs one short round with `flags`. Returns the output, the JSON results and the names of the files.
fn short_run(flags: &str, path: &OsStr) -> (String, Value, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let run = Command::new(program("rdb-bench"))
        .args(format!("--rounds=1 --seconds=0.2 --keys=200 {flags}").split(' '))
        .arg("--rdb-server")
        .arg(server())
        .arg("--results")
        .arg(dir.path())
        .env("PATH", path)
        .output()
        .unwrap();
    let [out, err] = [run.stdout, run.stderr].map(|it| String::from_utf8(it).unwrap());
    assert!(run.status.success(), "{out}\n{err}");
    let json = std::fs::read_to_string(dir.path().join("bench-001.json")).unwrap();
    let json: Value = serde_json::from_str(&json).unwrap();
    for sample in json["samples"].as_array().unwrap() {
        assert!(sample["operations"].as_u64().unwrap() > 0, "{sample}");
        assert_eq!(sample["errors"], 0, "{sample}");
        let shares_servers = sample["workload"].as_str().unwrap().contains("quiet, in");
        let has_cpu = cfg!(target_os = "linux") && !shares_servers;
        assert!(sample["cpu_us_per_op"].is_f64() || !has_cpu, "{sample}");
    }
    let files = dir.path().read_dir().unwrap();
    let mut files = Vec::from_iter(files.map(|it| it.unwrap().file_name().into_string().unwrap()));
    files.sort();
    (out, json, files)
}

/// `WORKLOAD: SYSTEM` of each row, followed by `*` if it has a ratio.
fn rows(json: &Value) -> Vec<String> {
    let row = |line: &Value| {
        let [workload, system] = ["workload", "system"].map(|it| line[it].as_str().unwrap());
        let mark = if line["ratio"].is_null() { "" } else { "*" };
        format!("{workload}: {system}{mark}")
    };
    json["lines"].as_array().unwrap().iter().map(row).collect()
}

#[test]
fn the_flags_of_an_experiment_select_only_puts_and_gets() {
    let flags = "--target=flaredb --callers=1,8 --server-arg=--engine=memory";
    let (out, json, _) = short_run(flags, OsStr::new(""));
    let expected = ["put, 1 caller", "put, 8 callers", "get, 1 caller", "get, 8 callers"];
    assert_eq!(rows(&json), expected.map(|it| format!("{it}: FlareDB")));
    assert!(out.contains("--engine=memory): peak resident memory"), "{out}");
    assert!(!out.contains("skipped"), "{out}");
    if cfg!(target_os = "linux") {
        let peaks = json["servers"][0]["peak_resident_bytes"].as_array().unwrap();
        assert_eq!(peaks.iter().filter(|it| it.as_u64() > Some(1 << 20)).count(), 3);
    }
}

#[test]
fn the_cpu_section_runs_the_chosen_workloads_beside_a_baseline() {
    let only =
        ["HSET", "script", "LPUSH", "large", "HTTP", "gRPC"].map(|it| format!("--only={it}"));
    let flags = format!(
        "--sections=cpu --stores=1 --modes=strong {} --baseline={}",
        only.join(" "),
        server().display()
    );
    let (out, json, _) = short_run(&flags, OsStr::new(""));
    let rows = rows(&json);
    for workload in ["HSET 50x16", "script 1x1", "large GET 50x1", "gRPC put 1x1", "HTTP get 50x1"]
    {
        assert!(rows.contains(&format!("{workload}, strong, 1 store: baseline 1*")), "{rows:?}");
    }
    assert!(rows.iter().all(|it| !it.starts_with("SET") && !it.starts_with("unary")), "{rows:?}");
    if cfg!(target_os = "linux") {
        let floor = out
            .lines()
            .find(|it| it.contains("CPU of HSET 50x1, strong, 1 store, over baseline 1"));
        assert!(floor.is_some_and(|it| it.ends_with("(target: at most 0.8x)")), "{out}");
    }
}

#[test]
fn missing_peers_are_named_and_the_other_sections_run() {
    let flags =
        "--sections=unary,ycsb,latency,eventual,scale --callers=4 --ops=get --scale-keys=400";
    let (out, json, files) = short_run(flags, OsStr::new(""));
    for part in ["etcd is not on the PATH (apt-get", "valkey-benchmark is not on the PATH"] {
        assert!(out.contains(part), "{part} is missing in\n{out}");
    }
    let mut expected = vec!["unary put, 4 callers: FlareDB".to_owned()];
    expected.extend(('A'..='F').map(|it| format!("YCSB {it}, 4 callers: FlareDB")));
    expected.extend(
        [
            "get, 4 callers: FlareDB",
            "get at 70% load: FlareDB",
            "scale: get, 4 callers: FlareDB, 400 keys",
            "scale: get, 4 callers: FlareDB, 200 keys*",
        ]
        .map(str::to_owned),
    );
    assert_eq!(rows(&json), expected);
    let [peak, open] = [7, 8].map(|at| &json["samples"][at]);
    let number = |sample: &Value, name: &str| sample[name].as_f64().unwrap();
    let due = number(open, "operations") + number(open, "unsent");
    assert!((due - 0.7 * 0.2 * number(peak, "per_second")).abs() <= 1.0, "{peak} {open}");
    assert_eq!(files, ["bench-001-throughput.svg", "bench-001-ycsb.svg", "bench-001.json"]);
}

#[test]
fn every_installed_peer_gets_a_ratio() {
    let flags = "--sections=strong,eventual --callers=4 --ops=e";
    let (_, json, _) = short_run(flags, &std::env::var_os("PATH").unwrap());
    let (rows, has) = (rows(&json), |program: &str| find_on_path(program).is_some());
    for (row, programs) in [
        ("YCSB E, 4 callers: etcd*", &["etcd"][..]),
        ("relaxed SET, 4 connections: FlareDB", &["valkey-benchmark"]),
        ("relaxed SET, 4 connections: Kvrocks*", &["valkey-benchmark", "kvrocks"]),
        ("eventual GET, 4 connections: Valkey*", &["valkey-benchmark", "valkey-server"]),
    ] {
        let is_installed = programs.iter().copied().all(has);
        assert_eq!(rows.contains(&row.to_owned()), is_installed, "{row} in {rows:?}");
        for program in programs.iter().filter(|it| !has(it)) {
            rdb_skip::skip(rdb_skip::Missing::Optional(program));
        }
    }
}

#[test]
fn the_large_and_fairness_sections_run_without_other_programs() {
    let flags = "--sections=large,fairness --commands=get --callers=2 --server-arg=--engine=memory";
    let (out, json, _) = short_run(flags, OsStr::new(""));
    let mut expected = vec!["1 MB GET, 2 connections: FlareDB".to_owned()];
    for mode in ["strong", "relaxed"] {
        let cases = ["quiet, alone", "1 MB flood", "quiet, in 1 MB flood"];
        expected.extend(cases.map(|case| format!("fairness, {mode}: {case}: FlareDB")));
    }
    assert_eq!(rows(&json), expected);
    let floors = json["floors"].as_array().unwrap();
    assert_eq!(floors.iter().filter(|it| it["value"].is_f64()).count(), 2, "{out}");
}

#[test]
fn the_types_section_reports_its_floors() {
    if find_tool("valkey-benchmark").is_none() {
        return;
    }
    let flags = "--sections=types --parts=queue,delete,memory --elements=1000 --waiters=20";
    let (out, json, _) = short_run(flags, &std::env::var_os("PATH").unwrap());
    assert_eq!(rows(&json), ["LPOP by age: after 1000 jobs", "LPOP by age: new list*"]);
    assert_eq!(json["floors"].as_array().unwrap().len(), 4, "{out}");
    for part in ["1000 fields are deleted and swept", "20 blocked", "20 subscribed"] {
        assert!(out.contains(part), "{part} is missing in\n{out}");
    }
}

#[test]
fn pipelines_and_large_commands_are_compared_with_their_floors() {
    if find_tool("valkey-benchmark").is_none() {
        return;
    }
    let flags = "--sections=types --parts=pipelines,bulk,cold --elements=1000 --target=flaredb";
    let (out, json, _) = short_run(flags, &std::env::var_os("PATH").unwrap());
    assert_eq!((rows(&json).len(), json["floors"].as_array().unwrap().len()), (15, 5), "{out}");
}

#[test]
fn one_callers_commands_are_counted() {
    let Some(driver) = find_tool("valkey-benchmark") else { return };
    // Nothing else is on the path, so BullMQ is left out.
    let path = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(driver, path.path().join("valkey-benchmark")).unwrap();
    let flags = "--sections=types --parts=caller,rows --elements=1000 --target=flaredb";
    let (out, json, _) = short_run(flags, path.path().as_os_str());
    assert_eq!((rows(&json).len(), json["floors"].as_array().unwrap().len()), (14, 1), "{out}");
    let counts = out.lines().find(|it| it.starts_with("one caller's SET, 3 stores, FlareDB:"));
    assert!(
        counts.is_some_and(|it| it.contains("requests between") && it.contains("polls")),
        "{out}"
    );
}

#[test]
fn the_merging_part_compares_each_write_with_set() {
    if find_tool("valkey-benchmark").is_none() {
        return;
    }
    let flags = "--sections=types --parts=merging --target=flaredb --callers=3";
    let (out, json, _) = short_run(flags, &std::env::var_os("PATH").unwrap());
    let names = ["HSET, one hash", "HSET, many hashes", "INCR, one key", "INCR, many keys"];
    let expected = names.map(|name| {
        ["FlareDB", "FlareDB SET*"]
            .map(|system| format!("eventual {name}, 3 connections: {system}"))
    });
    assert_eq!(rows(&json), expected.concat());
    let floors = json["floors"].as_array().unwrap();
    assert_eq!(floors.iter().filter(|it| it["value"].is_f64()).count(), 4, "{out}");
}

#[test]
fn startup_failure_is_reported_and_exits_with_1() {
    let missing = bench(&["--target=flaredb", "--rdb-server=/no/such/rdb-server"]);
    let err = String::from_utf8_lossy(&missing.stderr);
    assert_eq!(missing.status.code(), Some(1), "{err}");
    assert!(
        err.contains("/no/such/rdb-server") && err.contains("cargo build -p rdb-server"),
        "{err}"
    );

    let dies = bench(&["--target=flaredb", "--rdb-server=/bin/false"]);
    let err = String::from_utf8_lossy(&dies.stderr);
    assert_eq!(dies.status.code(), Some(1), "{err}");
    assert!(err.contains("exited unexpectedly"), "{err}");

    let server = format!("--rdb-server={}", server().display());
    let rejected = bench(&["--target=flaredb", &server, "--server-arg=--no-such-flag"]);
    let err = String::from_utf8_lossy(&rejected.stderr);
    assert_eq!(rejected.status.code(), Some(1), "{err}");
    assert!(err.contains("--no-such-flag"), "{err}");
}

#[test]
fn the_memory_run_restarts_its_store_and_passes_on_the_budget() {
    let server = server();
    let run = |memory| {
        bench(&[
            "memory",
            "--keys=300",
            "--seconds=1",
            memory,
            "--rdb-server",
            server.to_str().unwrap(),
        ])
    };
    let out = String::from_utf8(run("--memory=32MiB").stdout).unwrap();
    assert!(out.starts_with("300 keys in 32MiB: ") && out.contains("after kill -9"), "{out}");
    let error = String::from_utf8(run("--memory=1MiB").stderr).unwrap();
    assert!(error.contains("--memory"), "{error}");
}

#[test]
fn the_soak_run_gives_a_verdict_on_each_figure() {
    let server = format!("--rdb-server={}", server().display());
    let run = bench(&["soak", "--duration=3s", "--rate=20", "--cap-mib=0", &server]);
    let [out, err] = [run.stdout, run.stderr].map(|it| String::from_utf8(it).unwrap());
    assert!(run.status.success(), "{out}\n{err}");
    assert_eq!(out.matches(", then ").count(), 6, "{out}");
    assert!(!out.contains("Memory, MiB: 0,") && !out.contains("Open files: 0,"), "{out}");
}

#[test]
fn the_import_run_reports_its_floor() {
    if find_tool("valkey-server").is_none() {
        return;
    }
    let server = format!("--rdb-server={}", server().display());
    let run = bench(&["import", "--keys=1600", "--rounds=1", &server]);
    let [out, err] = [run.stdout, run.stderr].map(|it| String::from_utf8(it).unwrap());
    assert!(run.status.success(), "{out}\n{err}");
    assert!(out.contains("import of 1600 keys, over pipelined SET: "), "{out}");
    assert!(out.contains("RDB file, over pipelined SET: ") && out.contains("drain: "), "{out}");
}
