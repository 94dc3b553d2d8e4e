//! Exports from a mock store: broken scans and pipes, and the names of files.

use super::fixtures::Store;
use super::run;
use flate2::read::GzDecoder;
use std::fs::File;
use std::process::Command;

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
    for args in [&[file.to_str().unwrap()], &["-"], &["--stale"], &["--format=csv"]] {
        store.net.state().scan_breaks.push_back(1);
        let ran = run(&store.address, &[&["export", "--yes"], &args[..]].concat());
        assert_eq!(ran.code, 4, "{}", ran.err);
        assert!(ran.err.contains("snapshot was lost"), "{}", ran.err);
    }
    assert_eq!(store.net.state().scans.len(), 4);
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

#[test]
fn a_file_holds_what_its_name_says() {
    let (store, dir) = (store_with_pages(), tempfile::tempdir().unwrap());
    let export = |name: &str, flags: &[&str]| {
        let file = dir.path().join(name);
        let ran = run(&store.address, &[&["export", file.to_str().unwrap()], flags].concat());
        (ran.code, File::open(file).ok())
    };
    for (name, flags, format) in [
        ("a.csv.gz", &[][..], "csv"),
        ("B.CSV.GZ", &[], "csv"),
        ("c.jsonl.gzip", &[], "jsonl"),
        ("d.gz", &[], "jsonl"),
        ("e.tsv.gz", &["--format", "csv"], "csv"),
    ] {
        let (code, file) = export(name, flags);
        let text = std::io::read_to_string(GzDecoder::new(file.unwrap())).unwrap();
        let plain = run(&store.address, &["export", "--format", format]);
        assert_eq!((code, &*text), (0, plain.out()), "{name}");
    }
    for name in ["a.csv.zst", "a.JSONL.XZ", "a.zip", "a.tar.gz", "a.xlsx", "a.tsv.gz"] {
        assert!(matches!(export(name, &[]), (2, None)), "{name}");
    }
}

#[test]
fn an_export_fails_if_the_reader_of_a_named_pipe_is_gone() {
    let (store, dir) = (Store::start(), tempfile::tempdir().unwrap());
    // More than a pipe holds.
    store.net.fill(&[&"k".repeat(1_100_000)]);
    let pipe = dir.path().join("pipe").display().to_string();
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let path = pipe.clone();
    std::thread::spawn(move || drop(File::open(path)));
    let ran = run(&store.address, &["export", &pipe]);
    assert!(ran.code == 1 && ran.err.contains("cannot write"), "{}: {}", ran.code, ran.err);
}
