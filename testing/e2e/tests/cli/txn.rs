//! Tests `txn`, `incr` and `del --prefix` with a real store.

use super::real_stores::{endpoints, json, start};
use super::{run, run_with_input};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_counters_and_prefix_deletes() {
    let cluster = start(1, &["--namespace-mode", "cart=eventual"]).await;
    let at = &endpoints(&cluster);
    assert_eq!(run(at, &["incr", "a/n"]).out(), "1\n");
    for _ in 0..2 {
        assert_eq!(run(at, &["incr", "a/n", "-5", "--request-id", "once"]).out(), "-4\n");
    }
    let claim = "\u{feff}{\"compare\": [{\"key\": \"a/seat\", \"version\": 0}],\r\n\
        \"success\": [{\"put\": {\"key\": \"a/seat\", \"value\": \"ada\"}}], \"failure\": [{\"range\": {\"prefix\": \"a/\"}}]}";
    let won = run_with_input(at, &["txn"], claim.as_bytes());
    assert!(won.code == 0 && won.out().contains(r#""succeeded":true"#), "{}", won.err);
    let lost = run_with_input(at, &["txn", "-o", "raw"], claim.as_bytes());
    assert_eq!((lost.code, lost.out()), (5, "range\ta/n\t-4\nrange\ta/seat\tada\n"));
    let invalid = run_with_input(at, &["txn"], b"{\n\"success\": [{\"set\": {}}]}");
    assert!(invalid.code == 2 && invalid.err.contains("line 2"), "{}", invalid.err);
    assert_eq!(run(at, &["incr", "a/seat"]).code, 2);
    assert!(run(at, &["-n", "cart", "incr", "n"]).err.contains("WRONG_MODE"));

    assert_eq!(run(at, &["del", "--prefix", ""]).code, 2);
    assert_eq!(json(at, &["del", "--prefix", "a/"])["deleted"], "2");
    json(at, &["-n", "cart", "put", "a/item", "1"]);
    assert_eq!(json(at, &["-n", "cart", "del", "--prefix", "a/"])["deleted"], "1");

    assert!(run(at, &["-n", "cart", "incr", "n"]).err.contains("ns update cart --atomics local"));
    let atomics = |args: &[&str]| json(at, args)["policies"]["atomics"].clone();
    assert_eq!(atomics(&["ns", "describe", "cart"]), "reject");
    assert_eq!(
        atomics(&["ns", "create", "hits", "--mode", "eventual", "--atomics", "local"]),
        "local"
    );
    assert_eq!(atomics(&["ns", "update", "hits", "--ttl", "1h"]), "local");
    assert_eq!(run(at, &["-n", "hits", "incr", "n", "5"]).out(), "5\n");
    let lock = run(at, &["-n", "hits", "lock", "job", "--", "true"]);
    assert!(lock.code != 0 && lock.err.contains("WRONG_MODE"), "{}", lock.err);
    assert_eq!(atomics(&["ns", "update", "hits", "--atomics", "reject"]), "reject");
    assert!(run(at, &["-n", "hits", "incr", "n"]).err.contains("WRONG_MODE"));
    assert_eq!(run(at, &["ns", "update", "hits", "--atomics", "global"]).code, 2);

    let notify = |classes| ["ns", "update", "hits", "--keyspace-events", classes];
    assert_eq!(json(at, &notify("E"))["keyspace_events"], "E");
    let table = run(at, &["ns", "describe", "hits", "-o", "table"]);
    let words = Vec::from_iter(table.out().split_whitespace()).join(" ");
    assert!(words.contains("ttl 1h none") && words.contains("keyspace_events E none"), "{words}");
    assert!(json(at, &notify("none"))["keyspace_events"].is_null());
    assert_eq!(run(at, &notify("m")).code, 2);
}
