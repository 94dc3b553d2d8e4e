//! Checks that the shipped crates neither depend on the simulator nor contain a planted bug.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

/// The crates that go into the released binaries.
const SHIPPED: [&str; 3] = ["rdb-server", "rdb-cli", "rdb-client"];

/// Returns Cargo metadata for the workspace's crates. No other crate can depend on the simulator.
fn metadata() -> Value {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let run = Command::new(cargo)
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success(), "cargo metadata: {said}");
    serde_json::from_slice(&run.stdout).unwrap()
}

#[test]
fn shipped_crates_have_no_test_dependency_and_no_features() {
    let metadata = metadata();
    let packages: BTreeMap<&str, &Value> = metadata["packages"]
        .as_array()
        .unwrap()
        .iter()
        .map(|package| (package["name"].as_str().unwrap(), package))
        .collect();
    for shipped in SHIPPED {
        let (mut seen, mut open) = (BTreeSet::new(), vec![shipped]);
        while let Some(name) = open.pop() {
            let Some(package) = packages.get(name).filter(|_| seen.insert(name)) else {
                continue;
            };
            let dependencies = package["dependencies"].as_array().unwrap();
            open.extend(
                dependencies
                    .iter()
                    .filter(|dependency| dependency["kind"] != "dev")
                    .map(|dependency| dependency["name"].as_str().unwrap()),
            );
            let manifest = package["manifest_path"].as_str().unwrap();
            let path = manifest.strip_prefix(metadata["workspace_root"].as_str().unwrap()).unwrap();
            assert!(!path.starts_with("/testing/"), "{shipped} depends on {name}");
            if name.starts_with("rdb-") {
                let features = package["features"].as_object().unwrap();
                assert!(features.is_empty(), "{name} has features: {features:?}");
            }
        }
        assert!(seen.len() > 2, "{shipped}: {seen:?}");
    }
}

#[test]
fn shipped_code_has_no_name_of_a_planted_bug() {
    let names: Vec<String> = <rdb_sim::bugs::Bug as clap::ValueEnum>::value_variants()
        .iter()
        .map(|bug| format!("{bug:?}"))
        .collect();
    assert!(names.len() >= 12);
    let mut read = 0;
    let mut open: Vec<_> = [
        "rdb-server",
        "internal/region",
        "internal/raft",
        "internal/diagnostics",
        "internal/json",
        "internal/redis-server",
        "internal/request",
        "internal/runtime",
        "rdb-storage",
        "rdb-types",
        "rdb-client",
        "rdb-cli",
    ]
    .map(|name| {
        std::path::PathBuf::from(format!("{}/../../{name}/src", env!("CARGO_MANIFEST_DIR")))
    })
    .into();
    while let Some(path) = open.pop() {
        if path.is_dir() {
            open.extend(std::fs::read_dir(&path).unwrap().map(|item| item.unwrap().path()));
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        read += 1;
        for name in names.iter().map(String::as_str).chain(["rdb_sim"]) {
            assert!(!text.contains(name), "{} names {name}", path.display());
        }
    }
    assert!(read > 100, "only {read} files were read");
}
