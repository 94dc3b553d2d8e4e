//! Exports from a mock store whose scans break.

use super::fixtures::Store;
use super::run;

fn store_with_pages() -> Store {
    let store = Store::start();
    store.net.fill(&["a1", "a2", "a3", "b1"]);
    store.net.state().page_size = Some(2);
    store
}

#[test]
fn an_interrupted_export_of_a_strong_namespace_fails_and_keeps_the_old_file() {
    let (store, dir) = (store_with_pages(), tempfile::tempdir().unwrap());
    let file = dir.path().join("export.jsonl");
    std::fs::write(&file, "old").unwrap();
    for args in [&[file.to_str().unwrap()], &["-"], &["--stale"]] {
        store.net.state().scan_breaks.push_back(1);
        let ran = run(&store.address, &[&["export"], &args[..]].concat());
        assert_eq!(ran.code, 4, "{}", ran.err);
        assert!(ran.err.contains("snapshot was lost"), "{}", ran.err);
    }
    assert_eq!(store.net.state().scans.len(), 3);
    assert_eq!(std::fs::read(&file).unwrap(), b"old");
}

#[test]
fn a_scan_says_when_it_has_resumed() {
    let store = store_with_pages();
    store.net.state().scan_breaks.push_back(1);
    for resumes in [true, false] {
        let ran = run(&store.address, &["scan"]);
        assert_eq!((ran.code, ran.out().lines().count()), (0, 4));
        assert_eq!(ran.err.contains("not one point in time"), resumes);
    }
}

#[test]
fn an_export_selects_a_prefix() {
    let store = store_with_pages();
    for (args, count) in [(&["a"][..], 3), (&["Yg==", "--base64-key"], 1), (&["c"], 0)] {
        let ran = run(&store.address, &[&["export", "--prefix"], args].concat());
        assert_eq!((ran.code, ran.out().lines().count()), (0, count), "{}", ran.err);
    }
}
