//! Tests `txn`, `incr`, `del --prefix` and `lock` with a real store.

use super::real_stores::{TIMEOUT, endpoints, json, start};
use super::{flaredb, run, run_with_input};
use rdb_testkit::wait::{ensure, eventually};
use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_counters_and_prefix_deletes() {
    let cluster = start(1, &["--namespace-mode", "cart=eventual"]).await;
    let at = &endpoints(&cluster);
    assert_eq!(run(at, &["incr", "a/n"]).out(), "1\n");
    for _ in 0..2 {
        assert_eq!(
            run(at, &["incr", "a/n", "-5", "--request-id", "once"]).out(),
            "-4\n"
        );
    }
    let claim = "\u{feff}{\"compare\": [{\"key\": \"a/seat\", \"version\": 0}],\r\n\
        \"success\": [{\"put\": {\"key\": \"a/seat\", \"value\": \"ada\"}}], \"failure\": [{\"range\": {\"prefix\": \"a/\"}}]}";
    let won = run_with_input(at, &["txn"], claim.as_bytes());
    assert!(
        won.code == 0 && won.out().contains(r#""succeeded":true"#),
        "{}",
        won.err
    );
    let lost = run_with_input(at, &["txn", "-o", "raw"], claim.as_bytes());
    assert_eq!(
        (lost.code, lost.out()),
        (5, "range\ta/n\t-4\nrange\ta/seat\tada\n")
    );
    let invalid = run_with_input(at, &["txn"], b"{\n\"success\": [{\"set\": {}}]}");
    assert!(
        invalid.code == 2 && invalid.err.contains("line 2"),
        "{}",
        invalid.err
    );
    assert_eq!(run(at, &["incr", "a/seat"]).code, 2);
    assert!(
        run(at, &["-n", "cart", "incr", "n"])
            .err
            .contains("WRONG_MODE")
    );

    assert_eq!(run(at, &["del", "--prefix", ""]).code, 2);
    assert_eq!(json(at, &["del", "--prefix", "a/"])["deleted"], "2");
    json(at, &["-n", "cart", "put", "a/item", "1"]);
    assert_eq!(
        json(at, &["-n", "cart", "del", "--prefix", "a/"])["deleted"],
        "1"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_excludes_others_and_ends_its_command_when_it_is_lost() {
    let cluster = start(1, &[]).await;
    let at = &endpoints(&cluster);
    let first = run(
        at,
        &[
            "lock",
            "job",
            "--",
            "sh",
            "-c",
            "echo $FLAREDB_FENCING_TOKEN; exit 7",
        ],
    );
    assert_eq!(first.code, 7, "{}", first.err);
    assert_eq!(
        run(at, &["lock", "job", "--wait", "0", "--", "no-such-program"]).code,
        127
    );

    let mut holder = flaredb(at);
    holder.args([
        "lock",
        "job",
        "--wait",
        "0",
        "--ttl",
        "9s",
        "--",
        "sh",
        "-c",
        "trap '' TERM; echo $FLAREDB_FENCING_TOKEN; sleep 600 & wait",
    ]);
    let mut holder = holder
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut output, mut token) = (BufReader::new(holder.stdout.take().unwrap()), String::new());
    output.read_line(&mut token).unwrap();
    assert!(token.trim().parse::<u64>().unwrap() > first.out().trim().parse().unwrap());
    let rival = run(at, &["lock", "job", "--wait", "100ms", "--", "echo", "ran"]);
    assert_eq!((rival.code, rival.out()), (5, ""));

    json(at, &["del", "job"]);
    let ended = eventually(TIMEOUT, "the holder exits", async || {
        ensure(holder.try_wait().unwrap().is_some(), "it runs")
    });
    ended.await.unwrap();
    assert_eq!(holder.wait().unwrap().code(), Some(4));
    // This returns only once `sleep`, which shares the pipe, has ended too.
    assert_eq!(output.read_to_string(&mut token).unwrap(), 0);
}
