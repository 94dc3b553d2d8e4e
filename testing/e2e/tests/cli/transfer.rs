//! Exports from and imports into real stores.

use super::real_stores::{TIMEOUT, client, endpoints, json, prepare, put_all, records, start};
use super::{run, run_with_input};
use flate2::read::GzEncoder;
use rdb_testkit::mesh::Mesh;
use rdb_testkit::wait::{ensure, eventually};
use std::io::Read;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_imports_without_loss() {
    let cluster = start(1, &[]).await;
    let (client, at) = (client(&cluster), endpoints(&cluster));
    let bytes = (0..=255u8).map(|byte| (vec![byte, b'k'], vec![byte]));
    let text = [("=SUM(A1)", "+1"), ("key", "value"), ("empty", ""), ("lines", "a\r\n\"b\",c")];
    put_all(&client, "default", bytes.chain(text.map(|(key, value)| (key.into(), value.into()))))
        .await;
    json(&at, &["put", "expiring", "v", "--ttl", "1h"]);
    let expected = records(&client, "default").await;
    json(&at, &["ns", "create", "brief", "--ttl", "1h"]);
    let ran = run_with_input(&at, &["import", "-", "-n", "brief"], br#"{"key":"k","value":"v"}"#);
    assert!(ran.code == 0 && ran.err.contains("default TTL"), "{}", ran.err);
    for format in ["csv", "jsonl"] {
        let file = cluster.dir().join(format!("export.{format}")).display().to_string();
        assert_eq!(run(&at, &["export", &file]).code, 0);
        assert_eq!(std::fs::read(&file).unwrap(), run(&at, &["export", "--format", format]).out);
        assert_eq!(json(&at, &["import", &file, "-n", format])["records"], "261");
        let imported = records(&client, format).await;
        assert_eq!(imported.len(), expected.len());
        for (imported, expected) in imported.iter().zip(&expected) {
            assert_eq!((&imported.0, &imported.1), (&expected.0, &expected.1));
            assert!((imported.2 - expected.2).abs() < 30_000, "{imported:?}, {expected:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_file_and_a_dry_run_write_nothing() {
    let cluster = start(1, &["--max-value", "1KiB"]).await;
    let (client, at) = (client(&cluster), endpoints(&cluster));
    let good = "\u{feff}Stock\r\n\r\nKey;Value;Expires_At;Note\r\na;first\r\nold;v;2020-01-01T00:00:00Z\r\na;=last\r\n";
    let import = |args: &[&str], file: &str| {
        run_with_input(&at, &[&["import", "-"], args].concat(), file.as_bytes())
    };

    let dry = import(&["--dry-run"], good);
    assert_eq!(dry.json(), r#"{"dry_run":true,"expired":"1","not_copied":"0","records":"1"}"#);
    assert!(dry.err.contains("column \"note\" is not imported"), "{}", dry.err);
    for (row, why) in
        [(";v".to_owned(), "key is empty"), (format!("k;{}", "v".repeat(1025)), "max_value")]
    {
        let bad = import(&[], &format!("{good}{row}"));
        assert_eq!(bad.code, 1);
        assert!(bad.err.contains("line 7: ") && bad.err.contains(why), "{}", bad.err);
    }
    assert_eq!(records(&client, "default").await, []);

    let superseded = format!("{good}b;stale\r\nb;new;2020-01-01T00:00:00Z\r\n");
    assert_eq!(import(&[], &superseded).code, 0);
    assert_eq!(records(&client, "default").await, [("a".into(), "=last".into(), 0)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_refuses_or_reports_whatever_it_would_drop() {
    let cluster = start(1, &[]).await;
    let (client, at) = (client(&cluster), endpoints(&cluster));
    let import = |file: &str| run_with_input(&at, &["import", "-"], file.as_bytes());

    for (file, why) in [
        ("a,1\nb,2\nkey,value\nc,3\n", "above the header on line 3"),
        ("key,value,expires_at_ms\na,1,2085429540\n", "seconds"),
        (r#"{"key":"a","value":"1","expires_at_ms":2085429540}"#, "seconds"),
        (r#"[{"key":"a","flags":0,"value":"not base64"}]"#, "Consul"),
    ] {
        let refused = import(file);
        assert!(refused.code == 1 && refused.err.contains(why), "{}", refused.err);
    }
    assert_eq!(records(&client, "default").await, []);

    let file = "Stock list\nkey,value,expires_at\nc,1\nold,1,2020-01-01T00:00:00+02:00\nc,2\n";
    let imported = import(file);
    assert_eq!(imported.code, 0, "{}", imported.err);
    for note in ["line 1: skipped", "line 3: replaced", "line 4: skipped"] {
        assert!(imported.err.contains(note), "{}", imported.err);
    }
    assert_eq!(import(r#"[{"key":"a","value":"1"},{"key":"b","value":12.50}]"#).err, "");
    let expected =
        [("a", "1"), ("b", "12.50"), ("c", "2")].map(|(key, value)| (key.into(), value.into(), 0));
    assert_eq!(records(&client, "default").await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_exports_of_release_0_2_0_import() {
    let cluster = start(1, &[]).await;
    let (client, at) = (client(&cluster), endpoints(&cluster));
    for (namespace, file) in [
        ("csv", &include_bytes!("../../../../rdb-cli/tests/fixtures/export-0.2.0.csv")[..]),
        ("jsonl", include_bytes!("../../../../rdb-cli/tests/fixtures/export-0.2.0.jsonl")),
    ] {
        let ran = run_with_input(&at, &["import", "-", "-n", namespace], file);
        assert_eq!((ran.code, ran.err.as_str()), (0, ""));
        let imported = records(&client, namespace).await;
        // The expiry time moves by the latency of the write, so its last digits are ignored.
        let imported =
            Vec::from_iter(imported.iter().map(|it| (&it.0[..], &it.1[..], it.2 / 1_000_000)));
        let expected = [
            (&b"=SUM(A1)"[..], &b"12.50"[..], 0),
            (b"binary", b"\xFF\0", 0),
            (b"empty", b"", 0),
            (b"expiring", b"x", 4_908_710),
            (b"key", b"value", 0),
            (b"lines", "a\r\n\"b\",é".as_bytes(), 0),
        ];
        assert_eq!(imported, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_exports_of_etcd_and_consul_are_decoded() {
    let cluster = start(1, &[]).await;
    let (client, at) = (client(&cluster), endpoints(&cluster));
    let etcd = br#"{"header":{"revision":3},"kvs":[{"key":"YS9i","value":"eA==","lease":7}]}"#;
    let mut gzipped = Vec::new();
    GzEncoder::new(&etcd[..], Default::default()).read_to_end(&mut gzipped).unwrap();
    let cut = run_with_input(&at, &["import", "-"], &gzipped[..gzipped.len() - 1]);
    assert!(cut.code == 1 && cut.err.contains("Nothing was imported"), "{}", cut.err);
    assert_eq!(records(&client, "default").await, []);

    for (namespace, file, note) in [
        ("etcd", &gzipped[..], ""),
        ("consul", br#"[{"key":"a/b","flags":1,"value":"eA=="}]"#, "the flags of a/b"),
    ] {
        let ran = run_with_input(&at, &["import", "-", "-n", namespace, "--without-leases"], file);
        assert!(ran.code == 0 && ran.err.contains(note), "{}", ran.err);
        assert_eq!(records(&client, namespace).await, [("a/b".into(), "x".into(), 0)]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_outlasts_a_restart() {
    let mut cluster = start(1, &[]).await;
    let (client, at) = (client(&cluster), endpoints(&cluster));
    let rows = String::from_iter((0..10_000).map(|number| format!("k{number:05},v\n")));
    let import = tokio::task::spawn_blocking(move || {
        run_with_input(
            &at,
            &["import", "-", "--timeout", "1m"],
            format!("key,value\n{rows}").as_bytes(),
        )
    });
    eventually(TIMEOUT, "the import has begun", async || {
        let is_loading = !client.cluster_status().await.unwrap().loads.is_empty();
        ensure(is_loading || import.is_finished(), "not yet")
    })
    .await
    .unwrap();
    cluster.kill(0);
    cluster.restart(0).await.unwrap();
    let imported = import.await.unwrap();
    assert_eq!(imported.code, 0, "{}", imported.err);
    assert_eq!(records(&client, "default").await.len(), 10_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_names_an_eventual_namespace_whose_writes_have_not_arrived() {
    let mut cluster = prepare(3, &["--namespace-mode", "db2=eventual"]);
    let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await.unwrap();
    cluster.start_all().await.unwrap();
    let [at, isolated] = [0, 2].map(|it| cluster.addr(it).to_string());
    json(&isolated, &["ns", "describe", "db2"]);
    mesh.isolate(2);
    json(&isolated, &["put", "-n", "db2", "k", "v"]);
    // The second includes the namespace, although this store counts no key in it.
    for flags in [["-n", "db2"], ["--format", "rdb"]] {
        let warns = async || {
            let ran = run(&at, &[&["export"], &flags[..]].concat());
            ensure(ran.code == 1 && ran.err.contains("namespace db2 may have writes"), ran.err)
        };
        eventually(TIMEOUT, "the export warns", warns).await.unwrap();
    }
}
