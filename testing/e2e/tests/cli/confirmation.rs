//! The commands that ask before they act, with and without a terminal.

use super::real_stores::{endpoints, json, start};
use super::terminal::Terminal;
use super::{run, run_with_input};
use std::process::Command;

/// Checks that a command fails with every input that is not a terminal.
#[track_caller]
fn needs_yes(at: &str, line: &str, action: &str) {
    let explains = |text: &str| text.contains(action) && text.contains("add --yes");
    for input in ["", "n\n", "y\n"] {
        let ran = run_with_input(at, &Vec::from_iter(line.split(' ')), input.as_bytes());
        assert!(ran.code == 2 && explains(&ran.err), "{line} with {input:?}: {}", ran.err);
    }
    for redirection in ["</dev/null", "<&-"] {
        let script = format!("\"$0\" --endpoints {at} {line} {redirection}");
        let mut shell = Command::new("bash");
        let output = shell.args(["-c", &script]).arg(rdb_e2e::process::cli()).output().unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && explains(&said), "{script}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_confirmed_without_a_terminal() {
    let cluster = start(3, &[]).await;
    let at = &endpoints(&cluster);
    json(at, &["ns", "create", "bank"]);

    needs_yes(at, "ns delete bank", "would delete namespace bank and all of its data");
    needs_yes(at, "member remove 3", "would remove store 3");
    assert_eq!(json(at, &["member", "list"])[2]["state"], "up");
    needs_yes(at, "ns update bank --sharded", "would shard namespace bank");
    assert_eq!(json(at, &["ns", "describe", "bank"])["sharded"], false);

    // A change that has already been made needs no confirmation.
    json(at, &["ns", "update", "bank", "--sharded", "--yes"]);
    assert_eq!(json(at, &["ns", "update", "bank", "--sharded"])["sharded"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminal_is_asked() {
    let cluster = start(1, &[]).await;
    let at = &endpoints(&cluster);
    json(at, &["ns", "create", "bank"]);
    let mut terminal = Terminal::open(cluster.dir(), at);
    for (answer, end, described) in
        [("\n", "code-1", 0), ("n\n", "code-1", 0), ("y\n", "code-0", 3)]
    {
        terminal.press("flaredb ns delete bank; echo code-$?\n");
        terminal.expect("delete namespace bank and all of its data. Continue? [y/N] ").await;
        terminal.press(answer);
        terminal.expect(end).await;
        assert_eq!(run(at, &["ns", "describe", "bank"]).code, described, "{answer:?}");
    }
}
