//! `flaredb slowlog` against real stores.

use super::real_stores::{json, prepare};
use super::run;
use rdb_testkit::mesh::Mesh;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_store_lists_and_resets_the_slow_requests_of_all() {
    let mut cluster = prepare(2, &["--slowlog-threshold", "1ms"]);
    // The delay makes every strong write slow.
    let _mesh = Mesh::between(&mut cluster.nodes, Duration::from_millis(2)).await.unwrap();
    cluster.start_all().await.unwrap();
    let [at, other] = &[0, 1].map(|store| cluster.addr(store).to_string());
    json(at, &["put", "-n", "shop", "older", "v"]);
    json(other, &["put", "a\u{1b}[31m", "v"]);

    let all = json(at, &["slowlog"]);
    let newest = &all[0];
    assert_eq!((&newest["store_id"], &newest["key"]), (&2.into(), &"a\u{1b}[31m".into()), "{all}");
    assert!(newest["phases_us"]["replication"].is_string(), "{all}");
    assert_eq!(json(at, &["slowlog", "-n", "shop"])[0]["key"], "older");
    assert_eq!(json(at, &["slowlog", "--store", "1"])[0]["key"], "older");
    let table = run(at, &["slowlog", "--limit", "1", "-o", "table"]);
    assert!(table.out().contains(r"a\u{1b}[31m") && table.out().contains("replication="));
    assert!(!table.out().contains("older") && table.err.contains("--limit 0"), "{}", table.err);
    for wrong in [&["slowlog", "--store", "9"][..], &["slowlog", "--reset", "-n", "shop"]] {
        assert_eq!(run(at, wrong).code, 2, "{wrong:?}");
    }

    assert_eq!(run(at, &["slowlog", "--reset", "--store", "2", "-o", "raw"]).out(), "2\tyes\n");
    assert_eq!(json(at, &["slowlog"])[0]["key"], "older");
    cluster.kill(1);
    let partial = run(at, &["slowlog"]);
    assert!(partial.out().contains("older") && partial.err.contains("store 2 did not answer"));
    assert_eq!(partial.code, 4);
}
