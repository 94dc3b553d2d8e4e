//! The audit of `flaredb verify --deep`, on a real store.

use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{Resp, add_ports};
use rdb_storage::{Engine, Family, JournalEngine, KeyRange, View, WriteBatch};
use serde_json::{Value, json};

/// The exit code, the only replica's row and the messages.
async fn verify(cluster: &Cluster) -> (Option<i32>, Value, String) {
    let mut cli =
        tokio::process::Command::from(rdb_testkit::process::clean(rdb_e2e::process::cli()));
    cli.args(["--timeout", "45s", "--endpoints", &cluster.addr(0).to_string()]);
    let output = cli.args(["verify", "default", "--deep", "-o", "json"]).output().await.unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    let rows: Value = serde_json::from_slice(&output.stdout).expect(&messages);
    (output.status.code(), rows[0].clone(), messages)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_finding_names_its_key_and_a_remedy_that_works_and_is_no_corruption() {
    let mut cluster = Cluster::prepare(1, &[]);
    let ports = add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let every_type = [
        ("SET lease v EX 9000", "+OK"),
        ("HSETEX hash EX 9000 FIELDS 2 f 1 g 2", ":1"),
        ("SADD set a b", ":2"),
        ("ZADD zset 1 a 2 b 3 c", ":3"),
        (&format!("LPUSH list{}", " item".repeat(1000)), ":1000"),
        ("LTRIM list 1 10", "+OK"),
        ("XADD stream 1-1 k v", r#""1-1""#),
        ("XADD stream 2-1 k v", r#""2-1""#),
        ("XADD stream MAXLEN 2 3-1 k v", r#""3-1""#),
        ("XGROUP CREATE stream group 0", "+OK"),
        ("XGROUP CREATECONSUMER stream group consumer", ":1"),
    ];
    Resp::connect(ports[0].addr()).await.expect(&every_type).await;
    let (code, row, messages) = verify(&cluster).await;
    assert_eq!((code, &row["findings"]), (Some(0), &json!([])), "{messages}");

    cluster.stop(0).await;
    let engine = JournalEngine::open_default(&cluster.node(0).data_dir().join("db")).unwrap();
    let mut batch = WriteBatch::new();
    let index = engine.scan(Family::Expiry, &KeyRange::all(), false).map(|row| row.unwrap().0);
    index.filter(|key| key.ends_with(b"lease")).for_each(|key| batch.delete(Family::Expiry, key));
    engine.write(&batch).unwrap();
    engine.sync().unwrap();
    drop(engine);
    cluster.restart(0).await;

    let (code, row, messages) = verify(&cluster).await;
    assert_eq!(code, Some(1), "{messages}");
    assert!(messages.contains("lease") && messages.contains("Set its expiry again"), "{messages}");
    let finding = &row["findings"][0];
    assert_eq!(
        [&row["scrub"], &finding["rule"], &finding["key"]],
        ["ok", "missing_expiry", "lease"]
    );
    assert!(cluster.status(0).await.unwrap().regions.iter().all(|it| it.damage.is_empty()));

    Resp::connect(ports[0].addr()).await.expect(&[("EXPIRE lease 8000", ":1")]).await;
    assert_eq!(verify(&cluster).await.0, Some(0));
}
