//! The backup and the exports of release 0.3.0. `testing/embedded/tests/compat/dataset.rs` describes their data.

use super::start;
use crate::cli::real_stores::{endpoints, json};
use crate::cli::run;
use serde_json::json;

/// Each export with its namespace and format.
const EXPORTS: [(&str, &str, &str); 3] = [
    ("export-0.3.0.jsonl", "big", "jsonl"),
    ("export-0.3.0-eventual.jsonl", "cart", "jsonl"),
    ("export-0.3.0.csv", "solo", "csv"),
];
const REPLIES: [(&str, &str); 8] = [
    ("SELECT big", "+OK"),
    ("LRANGE list 0 -1", r#"["a", "b", "c", "journaled"]"#),
    ("ZRANGE zset 0 -1", r#"["low", "tenth", "two", "journaled", "high"]"#),
    ("XPENDING stream workers", r#"[:1, "2-0", "2-0", [["ada", "1"]]]"#),
    ("SELECT cart", "+OK"),
    ("INCR counter", ":622"),
    ("HINCRBY hash count 1", ":622"),
    ("SCARD set", ":5"),
];

fn path(name: &str) -> String {
    format!("{}/rdb-cli/tests/fixtures/{name}", rdb_e2e::repository().display())
}

fn assert_exports_are_unchanged(at: &str) {
    for (name, namespace, format) in EXPORTS {
        let ran = run(at, &["export", "-n", namespace, "--format", format]);
        assert_eq!(ran.out(), std::fs::read_to_string(path(name)).unwrap(), "{}", ran.err);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_of_format_2_restores() {
    let (cluster, _ports, mut redis) = start(1).await;
    let (at, file) = (endpoints(&cluster), path("format-2.backup"));
    assert_eq!(json(&at, &["backup", "verify", &file])["format"], 2);
    json(&at, &["cluster", "enable-placement", "--yes"]);
    json(&at, &["backup", "restore", &file]);
    for (name, expected) in [
        ("default", json!(["strong", "all", false, "8"])),
        ("cart", json!(["eventual", "all", false, "6"])),
        ("solo", json!(["strong", 1, false, "2"])),
        ("big", json!(["strong", "all", true, "8"])),
        ("wide", json!(["eventual", "all", true, "6"])),
    ] {
        let it = json(&at, &["ns", "describe", name]);
        assert_eq!(json!([it["mode"], it["replicas"], it["sharded"], it["keys"]]), expected);
    }
    assert!(run(&at, &["conflicts", "cart"]).out().contains("on-1"));
    assert_exports_are_unchanged(&at);
    redis.expect(&REPLIES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_exports_of_release_0_3_0_import() {
    let (cluster, _ports, mut redis) = start(1).await;
    let at = endpoints(&cluster);
    for (name, namespace, _) in EXPORTS {
        json(&at, &["import", &path(name), "-n", namespace]);
    }
    assert_exports_are_unchanged(&at);
    redis.expect(&REPLIES).await;
}
