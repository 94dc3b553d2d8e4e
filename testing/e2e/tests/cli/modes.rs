//! `ns set-mode` and `ns modes` against a mock store.

use super::fixtures::Store;
use super::run;
use std::io::Read;
use std::process::{Command, Stdio};

#[test]
fn set_mode_reports_progress_until_done() {
    let running = Store::start();
    let ns = |args: &[&str]| run(&running.address, &[&["ns", "set-mode"], args].concat());
    // Without a terminal, each step is a line on stderr and the last step is the result. JSON output has all steps.
    let table = ns(&["cart", "strong", "-o", "table"]);
    assert_eq!(table.code, 0, "{}", table.err);
    assert!(table.out().contains("strong") && table.out().contains("12.3 ms"), "{}", table.out());
    assert!(!table.out().contains("draining"), "{}", table.out());
    let draining =
        "flaredb: draining, 1 of 2 regions done, 5 writes to be exchanged, waiting for store 3\n";
    assert!(table.err.starts_with(draining), "{}", table.err);
    let lines = ns(&["cart", "strong"]);
    let steps: Vec<&str> = lines.out().lines().collect();
    assert_eq!((lines.code, steps.len(), lines.err.as_str()), (0, 2, ""));
    assert!(steps[1].contains(r#""write_pause_us":"12300""#), "{steps:?}");
    assert_eq!(ns(&["cart", "strong", "-o", "raw"]).out(), "done\n");
    let document = ns(&["cart", "strong", "-o", "json"]);
    assert!(document.out().starts_with("[\n"), "{}", document.out());

    let stuck = ns(&["stuck", "strong", "-o", "json"]);
    assert_eq!(stuck.code, 1, "{}", stuck.err);
    assert!(stuck.out().ends_with("]\n"), "{}", stuck.out());
    assert!(stuck.err.contains("was given up"), "{}", stuck.err);
    assert_eq!(ns(&["cart", "strong", "--no-wait", "-o", "raw"]).out(), "recorded\n");
    let cancelled = ns(&["cart", "--cancel", "--no-wait", "-o", "raw"]);
    assert_eq!(cancelled.out(), "undoing\n");
    for wrong in [
        &["cart"][..],
        &["cart", "weak"],
        &["cart", "--cancel", "--dry-run"],
        &["cart", "--cancel", "--accept-missing", "3"],
    ] {
        assert_eq!(ns(wrong).code, 2, "{wrong:?}");
    }
}

/// A switch does not depend on the store that reports it. If that store fails, the command resumes through another.
#[test]
fn set_mode_resumes_after_store_failures() {
    let running = Store::start();
    let followed = run(&running.address, &["ns", "set-mode", "lost", "strong", "-o", "raw"]);
    assert_eq!((followed.code, followed.out()), (0, "done\n"), "{}", followed.err);
}

#[test]
fn an_interrupted_set_mode_says_that_the_switch_continues() {
    use std::os::unix::process::ExitStatusExt;
    let running = Store::start();
    // A test that runs in the background inherits an ignored SIGINT.
    let mut child = Command::new("env")
        .arg("--default-signal")
        .arg(rdb_e2e::process::cli())
        .args(["ns", "set-mode", "headless", "strong", "--timeout", "60s", "-o", "raw"])
        .env("FLAREDB_ENDPOINTS", &running.address)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut stderr, mut said) = (child.stderr.take().unwrap(), String::new());
    // The first progress line has begun.
    stderr.read_exact(&mut [0]).unwrap();
    Command::new("kill").args(["-INT", &child.id().to_string()]).status().unwrap();
    stderr.read_to_string(&mut said).unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGINT), "{said}");
    for part in ["the switch continues", "flaredb ns modes", "set-mode headless --cancel"] {
        assert!(said.contains(part), "no {part}: {said}");
    }
}

/// A later request that was not applied says nothing about a switch that is already recorded.
#[test]
fn set_mode_reports_that_the_switch_continues_when_no_store_responds() {
    let running = Store::start();
    let lost = run(&running.address, &["ns", "set-mode", "headless", "strong", "--timeout", "1s"]);
    assert_eq!(lost.code, 4, "{}", lost.err);
    assert!(
        lost.err.contains("was requested and continues") && !lost.err.contains("applied"),
        "{}",
        lost.err
    );
}

#[test]
fn dry_run_reports_feasibility_in_output_and_exit_code() {
    let running = Store::start();
    let plan = |args: &[&str]| {
        let set_mode = ["ns", "set-mode", "cart", "strong", "--dry-run"];
        run(&running.address, &[&set_mode, args].concat())
    };
    let without = plan(&["--accept-missing", "3", "-o", "table"]);
    assert_eq!(without.code, 0, "{}", without.err);
    for part in ["would succeed", "yes", "120", "9.5 ms", "compare-and-swap"] {
        assert!(without.out().contains(part), "no {part}: {}", without.out());
    }
    let with = plan(&["-o", "jsonl"]);
    assert_eq!(with.code, 1, "{}", with.err);
    assert!(with.out().contains(r#""obstacles":["store 3 cannot be reached"]"#), "{}", with.out());
    assert_eq!(plan(&["-o", "raw"]).out(), "no\n");
}

#[test]
fn dry_run_shows_recent_operations_and_their_tokens() {
    let running = Store::start();
    let plan = |format| {
        run(&running.address, &["ns", "set-mode", "cart", "strong", "--dry-run", "-o", format])
    };
    let table = plan("table");
    let summary = "47 in the last 62 min; store 3 did not answer";
    for part in [summary, "plain writes", "need a quorum", "web (40)", "7 more"] {
        assert!(table.out().contains(part), "no {part}: {}", table.out());
    }
    let json = plan("jsonl");
    for part in [r#""count":"47""#, r#""effect":"needs_quorum""#, r#""tokens":{"web":"40"}"#] {
        assert!(json.out().contains(part), "no {part}: {}", json.out());
    }
}

#[test]
fn ns_modes_shows_mismatches() {
    let running = Store::start();
    let table = run(&running.address, &["ns", "modes", "-o", "table"]);
    for part in ["logs", "strong", "eventual", "switching", "store 3 declares strong"] {
        assert!(table.out().contains(part), "no {part}: {}", table.out());
    }
    let json = run(&running.address, &["ns", "modes", "-o", "jsonl"]);
    let since = r#""mismatched_since_ms":"1700000000000""#;
    assert!(json.out().contains(since), "{}", json.out());
}
