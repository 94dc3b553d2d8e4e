//! A client stays with one cluster, and no cluster accepts another's tokens.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::StreamExt;
use rdb_client::{
    Change, Client, ClientError, ClientOptions, Outcome, PutOptions, ReadOptions, WatchOptions,
};
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::wait::eventually;
use rdb_testkit::http;
use rdb_types::Reason;

async fn two_clusters(args: &[&str]) -> (Cluster, Cluster) {
    tokio::join!(Cluster::start(1, args), Cluster::start(1, args))
}

async fn id_of(cluster: &Cluster) -> String {
    cluster.cluster_status(0).await.unwrap().cluster_id
}

fn client_of(clusters: [&Cluster; 2], batch: bool) -> Client {
    Client::new(
        ClientOptions::new(clusters.map(|cluster| cluster.addr(0).to_string()))
            .with_batch(batch)
            .with_wait_for_ready(false),
    )
    .unwrap()
}

async fn lock(client: &Client) -> Result<bool, ClientError> {
    let change = Change::Put("held".into());
    let swap = client.compare_and_swap("default", "lock", 0, change, PutOptions::default());
    Ok(swap.await?.success)
}

async fn is_locked(cluster: &Cluster) -> bool {
    let read = cluster.client().get("default", "lock", ReadOptions::default()).await;
    read.unwrap().found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_does_not_fail_over_to_another_cluster() {
    let (mut local, other) = two_clusters(&[]).await;
    let clients = [true, false].map(|batch| client_of([&local, &other], batch));
    assert_eq!(clients[0].cluster_id(), None);
    assert!(lock(&clients[0]).await.unwrap());
    assert!(!lock(&clients[1]).await.unwrap());
    let (own_id, other_id) = (id_of(&local).await, id_of(&other).await);

    local.kill(0);
    for client in &clients {
        assert_eq!(client.cluster_id(), Some(own_id.as_str()));
        assert!(lock(client).await.unwrap_err().is_unavailable());
        let there = client.on_endpoint(1);
        let error = lock(&there).await.unwrap_err();
        assert_eq!((error.reason, error.outcome), (Some(Reason::Refused), Outcome::NotApplied));
        let text = error.to_string();
        assert!(text.contains(&own_id) && text.contains(&other_id), "{text}");
        let read = there.get("default", "lock", ReadOptions::default()).await;
        assert_eq!(read.unwrap_err().reason, Some(Reason::Refused));
    }
    assert!(!is_locked(&other).await);

    local.restart(0).await;
    // The client does not wait for its reconnect backoff to end.
    let attempt = async || lock(&clients[1]).await.map_err(|error| error.to_string());
    assert!(!eventually(START, "the client reconnects", attempt).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_client_does_not_choose_among_clusters() {
    let ((mut first, second), third) = tokio::join!(two_clusters(&[]), Cluster::start(1, &[]));
    let endpoints = [&first, &second, &third].map(|cluster| cluster.addr(0).to_string());
    let new_client = || {
        let options = ClientOptions::new(endpoints.clone());
        Client::new(options.with_wait_for_ready(false)).unwrap()
    };
    first.kill(0);
    let error = lock(&new_client()).await.unwrap_err();
    assert_eq!(error.outcome, Outcome::NotApplied);
    assert!(error.message.contains("different clusters"), "{error}");
    assert!(!is_locked(&second).await && !is_locked(&third).await);
    first.restart(0).await;
    for is_free in [true, false] {
        // A store that is slow to answer a new client counts as down, with the same error.
        let is_taken = eventually(START, "the first store answers in time", async || {
            lock(&new_client()).await.map_err(|error| {
                assert_eq!(error.outcome, Outcome::NotApplied, "{error}");
                error.to_string()
            })
        })
        .await;
        assert_eq!(is_taken, is_free);
    }
    assert!(is_locked(&first).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_given_cluster_id_skips_foreign_endpoints_from_the_first_call() {
    let (other, local) = two_clusters(&[]).await;
    let client = client_of([&other, &local], true);
    assert!(client.pin_cluster("production").is_err());
    client.pin_cluster(&id_of(&local).await.to_uppercase()).unwrap();
    assert!(client.pin_cluster(&id_of(&other).await).is_err());
    assert!(lock(&client).await.unwrap());
    assert!(is_locked(&local).await && !is_locked(&other).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_of_another_cluster_are_rejected() {
    let (issuer, other) = two_clusters(&["--namespace-mode", "cart=eventual"]).await;
    for namespace in ["default", "cart"] {
        // The other cluster is ahead, so only the cluster tag can tell that a token is foreign.
        for _ in 0..3 {
            let put = other.client().put(namespace, "k", "other", PutOptions::default()).await;
            put.unwrap();
        }
        let put = issuer.client().put(namespace, "k", "v", PutOptions::default()).await;
        let receipt = put.unwrap().receipt.unwrap().session;
        let mut watch = issuer.client().watch(namespace, WatchOptions::default());
        let of_watch = watch.next().await.unwrap().unwrap().session;

        for token in [&receipt, &of_watch] {
            for error in use_token(&issuer, namespace, token).await {
                assert!(error.is_none(), "{error:?}");
            }
            for error in use_token(&other, namespace, token).await {
                let error = error.expect("a foreign token was accepted");
                assert_eq!(error.reason, Some(Reason::InvalidArgument));
                assert!(error.message.contains("another cluster"), "{error}");
            }
        }
        let header = BASE64_STANDARD.encode(&receipt);
        let path = format!("/v1/kv/{namespace}/k");
        for method in ["GET", "PUT", "DELETE"] {
            let headers = [("flaredb-session".to_owned(), header.clone())];
            let response = http::send(other.http_addr(0), method, &path, &headers, b"");
            assert_eq!(response.await.unwrap().status, 400, "{method} {path}");
        }

        // Release 0.1.0 issues tokens without the tag, and its client drops the tag in a join.
        let untagged = receipt.slice(..receipt.len() - 10);
        for error in use_token(&issuer, namespace, &untagged).await {
            assert!(error.is_none(), "{error:?}");
        }
    }
}

/// The errors of a get and of a watch that present `token`.
async fn use_token(cluster: &Cluster, namespace: &str, token: &Bytes) -> [Option<ClientError>; 2] {
    let client = cluster.client();
    let read = ReadOptions::default().with_session(token.clone());
    let watch = WatchOptions::default().with_session(token.clone());
    [
        client.get(namespace, "k", read).await.err(),
        client.watch(namespace, watch).next().await.unwrap().err(),
    ]
}
