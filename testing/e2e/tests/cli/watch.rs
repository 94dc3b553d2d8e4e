//! `flaredb watch` against a mock store.

use super::fixtures::Store;
use super::{flaredb, run};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A watch prints events as they arrive. On Ctrl-C it exits with 0 and prints how to resume.
#[test]
fn watch_runs_until_interrupted() {
    use std::io::{BufRead, BufReader};
    let running = Store::start();
    for (format, wanted) in [
        ("raw", ["put\tk\tv", "delete\tk\t"]),
        ("jsonl", [r#""type":"put""#, r#""type":"delete""#]),
    ] {
        let mut child = flaredb(&running.address)
            .args(["watch", "-o", format, "k"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        for wanted in wanted {
            let line = lines.next().unwrap().unwrap();
            assert!(line.contains(wanted), "{line}");
        }
        let pid = child.id().to_string();
        Command::new("kill").args(["-INT", &pid]).status().unwrap();
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert_eq!(lines.count(), 0);
        let stderr_text = String::from_utf8(output.stderr).unwrap();
        assert!(stderr_text.contains("--session dG9rZW4="), "{stderr_text}");
    }
}

#[test]
fn idle_watch_exits_when_stdout_closes() {
    use std::io::{BufRead, BufReader};
    let running = Store::start();
    let mut child = flaredb(&running.address)
        .args(["watch", "-o", "raw", "k"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "put\tk\tv");
    // The mock store sends nothing after its second event.
    assert_eq!(lines.next().unwrap().unwrap(), "delete\tk\t");
    drop(lines);
    let until = Instant::now() + Duration::from_secs(20);
    while child.try_wait().unwrap().is_none() {
        if Instant::now() > until {
            child.kill().unwrap();
            panic!("it goes on without a reader");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), &*output.stderr), (Some(0), &b""[..]));
}

#[test]
fn scan_receipt_gives_a_watch_position() {
    let running = Store::start();
    let at = &*running.address;
    running.net.state().put(b"k", b"v");
    for format in ["jsonl", "json", "table", "raw"] {
        let scan = run(at, &["scan", "--receipt", "-o", format]);
        assert_eq!(scan.code, 0, "{format}: {}", scan.err);
        assert!(scan.err.starts_with('{') && scan.err.lines().count() == 1);
        assert!(scan.err.contains(r#""session":"dG9rZW4=""#), "{}", scan.err);
        assert!(!scan.out().contains("session"), "{}", scan.out());
    }
    let get = run(at, &["get", "k", "-o", "jsonl"]);
    assert!(get.out().contains(r#""session":"dG9rZW4=""#), "{}", get.out());
    let gone = run(at, &["watch", "--from-revision", "1"]);
    assert_eq!(gone.code, 1, "{}", gone.err);
    for part in ["COMPACTED", "flaredb scan --receipt", "--from-revision 40 or --session b2xk"] {
        assert!(gone.err.contains(part), "no {part} in: {}", gone.err);
    }
}
