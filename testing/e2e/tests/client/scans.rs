//! Scan ranges, paging and resumption.

use bytes::Bytes;
use futures::StreamExt;
use rdb_client::{Client, ClientError, ClientOptions, Reason, ScanOptions};
use rdb_proto::kv;
use rdb_testkit::mock::Net;

fn options() -> ClientOptions {
    ClientOptions::default().with_discover(false)
}

async fn keys(client: &Client, options: ScanOptions) -> Result<Vec<String>, ClientError> {
    let entries: Vec<_> = client.scan("n", options).collect().await;
    entries
        .into_iter()
        .map(|entry| entry.map(|entry| String::from_utf8_lossy(&entry.key).into_owned()))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn scan_returns_the_range_in_order() {
    let (net, client) = Net::with(&["a"], options());
    net.fill(&["a", "b", "c", "ca", "cb", "d"]);
    assert_eq!(keys(&client, ScanOptions::default()).await.unwrap().concat(), "abccacbd");
    let prefix = ScanOptions::default().with_prefix(Bytes::from_static(b"c"));
    assert_eq!(keys(&client, prefix).await.unwrap(), ["c", "ca", "cb"]);
    let limited = ScanOptions::default().with_limit(3).with_reverse(true);
    assert_eq!(keys(&client, limited).await.unwrap(), ["d", "cb", "ca"]);
    let nothing = ScanOptions::default().with_start(Bytes::from_static(b"x"));
    assert!(keys(&client, nothing).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn interrupted_scan_resumes_after_the_last_key() {
    let (net, client) = Net::with(&["a"], options());
    net.fill(&["a", "b", "c", "d", "e", "f", "g"]);
    net.state().scan_breaks.extend([1, 2]);
    assert_eq!(keys(&client, ScanOptions::default()).await.unwrap().concat(), "abcdefg");
    let starts: Vec<_> = net.state().scans.clone().into_iter().map(|scan| scan.start).collect();
    assert_eq!(starts, ["", "b\0", "f\0"]);

    net.state().scan_breaks.extend([1, 1]);
    let backward = ScanOptions::default().with_reverse(true).with_limit(6);
    assert_eq!(keys(&client, backward).await.unwrap().concat(), "gfedcb");
    let last = net.state().scans.clone().pop().unwrap();
    assert_eq!((&last.end[..], last.limit), (&b"d"[..], 2));
}

#[tokio::test(start_paused = true)]
async fn a_resumed_scan_carries_what_its_session_has_seen() {
    let (net, client) = Net::with(&["a"], options());
    net.fill(&["a", "b", "c"]);
    net.state().receipt.get_or_insert_default().session = "seen".into();
    net.state().scan_breaks.push_back(1);
    keys(&client.session(), ScanOptions::default()).await.unwrap();
    let resumed = net.state().scans[1].clone();
    assert_eq!(resumed.read.unwrap().session, "seen");
}

#[tokio::test(start_paused = true)]
async fn scan_that_cannot_resume_ends_with_its_error() {
    let (net, client) = Net::with(&["a"], options());
    net.fill(&["a", "b", "c"]);
    // The second attempt makes no progress at all.
    net.state().scan_breaks.extend([1, 0]);
    let entries: Vec<_> = client.scan("n", ScanOptions::default()).collect().await;
    assert_eq!(entries.len(), 3, "two keys and the error");
    assert_eq!(entries[2].as_ref().unwrap_err().reason, Some(Reason::DeadlineExceeded));

    let nobody =
        Client::new(ClientOptions::new(["127.0.0.1:1"]).with_wait_for_ready(false)).unwrap();
    let entries: Vec<_> = nobody.scan("n", ScanOptions::default()).collect().await;
    assert_eq!(entries.len(), 1);
    assert_eq!(entries[0].as_ref().unwrap_err().reason, Some(Reason::Unreachable));
}

#[tokio::test(start_paused = true)]
async fn a_single_snapshot_scan_resumes_only_in_an_eventual_namespace() {
    // The mode, whether one snapshot is required, the keys and errors returned, and `spans_snapshots`.
    for (mode, single, expected, spans) in [
        (kv::Mode::Strong, true, "ab!", false),
        (kv::Mode::Strong, false, "abc", true),
        (kv::Mode::Eventual, true, "abc", false),
    ] {
        let (net, client) = Net::with(&["a"], options());
        net.fill(&["a", "b", "c"]);
        net.state().receipt.get_or_insert_default().set_mode(mode);
        net.state().scan_breaks.push_back(1);
        let mut scan = client.scanner("n", ScanOptions::default());
        if single {
            scan = scan.single_snapshot();
        }
        let mut seen = Vec::new();
        while let Some(page) = scan.next().await {
            match page {
                Ok(page) => seen.extend(page.entries.iter().map(|entry| entry.key[0])),
                Err(_) => seen.push(b'!'),
            }
        }
        assert_eq!((&seen[..], scan.spans_snapshots()), (expected.as_bytes(), spans));
    }
}
