//! A mistyped namespace is created only by a write that stores a value.

use crate::bad_input::one;
use rdb_client::WriteOptions;
use rdb_e2e::calls::{Plain, refused};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::http;
use tonic::Code;

async fn assert_unknown(store: &Plain) {
    refused(store.get("k").await).is(Code::NotFound, "NAMESPACE_NOT_FOUND");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_stores_nothing_creates_no_namespace() {
    let (cluster, store) = one().await;
    let typo = store.namespace("typo");
    assert!(!typo.delete("k", "").await.unwrap().existed);
    let client = cluster.client();
    let batched = client.delete("typo", "k", WriteOptions::default()).await;
    assert!(!batched.unwrap().existed);
    let lost = typo.cas("k", 7, "v", "").await.unwrap();
    assert_eq!((lost.success, lost.current_version), (false, 0));
    for (method, header, tag, status) in [
        ("DELETE", "If-Match", "\"0\"", 200),
        ("DELETE", "If-Match", "*", 412),
        ("PUT", "If-Match", "\"1\", \"2\"", 412),
    ] {
        let headers = [(header.to_owned(), tag.to_owned())];
        let sent = http::send(cluster.http_addr(0), method, "/v1/kv/typo/k", &headers, &[]);
        assert_eq!(sent.await.unwrap().status, status, "{method} {tag}");
    }
    assert_unknown(&typo).await;

    assert!(typo.cas("k", 0, "v", "").await.unwrap().success);
    let batched = client.delete("typo", "k", WriteOptions::default()).await;
    assert!(batched.unwrap().existed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_swap_that_the_default_mode_rejects_creates_no_namespace() {
    let cluster = Cluster::start(1, &["--default-mode", "eventual"]).await;
    let typo = Plain::on(&cluster, 0).await.namespace("typo");
    refused(typo.cas("k", 0, "v", "").await)
        .is(Code::FailedPrecondition, "WRONG_MODE")
        .outcome("not_applied");
    assert_unknown(&typo).await;
}
