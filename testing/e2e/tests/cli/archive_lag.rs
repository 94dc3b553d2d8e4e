//! Tests how real stores record and show the lag of an archive.

use super::real_stores::json;
use super::run;
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use std::time::{Duration, UNIX_EPOCH};

const EVERY: Duration = Duration::from_secs(1);
const HOUR_MS: u64 = 3_600_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_follower_shows_after_a_restart_until_it_is_forgotten() {
    let mut cluster = Cluster::start(3, &[]).await;
    let (client, at) = (cluster.client(), cluster.endpoints().join(","));
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    // Neither a future time nor a follower without a point replaces the last point.
    for through_ms in [now_ms - 4 * HOUR_MS, now_ms - 3 * HOUR_MS, now_ms + HOUR_MS, u64::MAX, 0] {
        client.report_archive("s3://b/prod", "", through_ms, EVERY).await.unwrap();
    }
    client.report_archive(r#"/a"b"#, "default", 0, 3600 * EVERY).await.unwrap();
    for (archive, namespace) in [("", ""), ("a\nb", ""), (&*"a".repeat(1025), ""), ("/a", "a/b")] {
        let error = client.report_archive(archive, namespace, 0, EVERY).await.unwrap_err();
        assert_eq!(error.code, tonic::Code::InvalidArgument, "{error}");
    }

    cluster.kill_all(&[0, 1, 2]);
    cluster.restart_all(&[0, 1, 2]).await;
    let status = run(&at, &["status"]);
    for words in [
        "archive s3://b/prod is 3h behind: check",
        "`flaredb backup forget s3://b/prod`",
        "\narchive /a\"b of namespace default has no point after",
    ] {
        assert!(status.out().contains(words), "{}", status.out());
    }
    let archives = json(&at, &["status"])["archives"].clone();
    assert_eq!([&archives[0]["behind"], &archives[1]["behind"]], [false, true]);
    assert_eq!(archives[1]["through_ms"], (now_ms - 3 * HOUR_MS).to_string());
    let lag = r#"flaredb_archive_lag_seconds{archive="s3://b/prod"}"#;
    assert!((10_800.0..11_400.0).contains(&cluster.metric(1, lag).await.unwrap()));
    let interval = r#"flaredb_archive_interval_seconds{archive="/a\"b"}"#;
    assert_eq!(cluster.metric(1, interval).await, Ok(3600.0));

    assert!(client.forget_archive("s3://b/prod").await.unwrap());
    assert!(!client.forget_archive("s3://b/prod").await.unwrap());
    eventually(START, "only the other archive is left", async || {
        let status = json(&at, &["status"]).to_string();
        ensure(!status.contains("s3://") && status.contains("/a"), status)
    })
    .await;
}
