//! Exports from and imports into real stores.

use super::real_stores::{client, endpoints, json, put_all, records, start};
use super::{run, run_with_input};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_imports_without_loss() {
    let cluster = start(1, &[]).await;
    let (client, at) = (client(&cluster), endpoints(&cluster));
    let bytes = (0..=255u8).map(|byte| (vec![byte, b'k'], vec![byte]));
    let text = [
        ("=SUM(A1)", "+1"),
        ("key", "value"),
        ("empty", ""),
        ("lines", "a\r\n\"b\",c"),
    ];
    put_all(
        &client,
        "default",
        bytes.chain(text.map(|(key, value)| (key.into(), value.into()))),
    )
    .await;
    json(&at, &["put", "expiring", "v", "--ttl", "1h"]);
    let expected = records(&client, "default").await;
    for format in ["csv", "jsonl"] {
        let file = cluster
            .dir()
            .join(format!("export.{format}"))
            .display()
            .to_string();
        assert_eq!(run(&at, &["export", &file]).code, 0);
        assert_eq!(
            std::fs::read(&file).unwrap(),
            run(&at, &["export", "--format", format]).out
        );
        assert_eq!(
            json(&at, &["import", &file, "-n", format])["records"],
            "261"
        );
        let imported = records(&client, format).await;
        assert_eq!(imported.len(), expected.len());
        for (imported, expected) in imported.iter().zip(&expected) {
            assert_eq!((&imported.0, &imported.1), (&expected.0, &expected.1));
            assert!(
                (imported.2 - expected.2).abs() < 30_000,
                "{imported:?}, {expected:?}"
            );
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
    assert_eq!(
        dry.json(),
        r#"{"dry_run":true,"expired":"1","records":"2"}"#
    );
    assert!(
        dry.err.contains("column \"note\" is not imported"),
        "{}",
        dry.err
    );
    for (row, why) in [
        (";v".to_owned(), "key is empty"),
        (format!("k;{}", "v".repeat(1025)), "max_value"),
    ] {
        let bad = import(&[], &format!("{good}{row}"));
        assert_eq!(bad.code, 1);
        assert!(
            bad.err.contains("line 7: ") && bad.err.contains(why),
            "{}",
            bad.err
        );
    }
    assert_eq!(records(&client, "default").await, []);

    let superseded = format!("{good}b;stale\r\nb;new;2020-01-01T00:00:00Z\r\n");
    assert_eq!(import(&[], &superseded).code, 0);
    assert_eq!(
        records(&client, "default").await,
        [("a".into(), "=last".into(), 0)]
    );
}
