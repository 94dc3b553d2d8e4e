//! A running client follows its token file and its certificate files.

use super::*;
use futures::{Stream, StreamExt};
use rdb_client::{LockOptions, WatchOptions, WatchResponse};
use rdb_proto::auth::RotateTokenRequest;
use std::fs;
use tokio::time::timeout;

trait Watch: Stream<Item = Result<WatchResponse, ClientError>> + Unpin {}

impl<T: Stream<Item = Result<WatchResponse, ClientError>> + Unpin> Watch for T {}

async fn watch(client: &Client) -> impl Watch + use<> {
    let mut watch = client.watch("shop", WatchOptions::default());
    watch.next().await.unwrap().unwrap();
    watch
}

/// Reads a watch until it has delivered `key`, or fails.
async fn sees(watch: &mut impl Watch, key: &str) -> Result<(), ClientError> {
    let read = async {
        while !format!("{:?}", watch.next().await.unwrap()?.events).contains(key) {}
        Ok(())
    };
    timeout(START, read).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_locks_and_calls_survive_the_rotation_of_a_token_file() {
    let secure = Secure::with_auth(1, &[]).await;
    let (root, file) = (secure.root(), secure.ca.path("app.token"));
    replace(&file, &secure.token("app", "write:shop").await);
    let app = secure.client(0, &secure.ca.anonymous().with_token_file(&file).unwrap());
    let mut changes = watch(&app).await;
    let lock = app.lock("shop", "job", LockOptions::default()).await;
    put(&app, "shop", "early").await.unwrap();

    // The file changes only after the old secret has been rejected.
    let rotation = RotateTokenRequest { name: "app".to_owned(), ..Default::default() };
    let secret = root.rotate_token(rotation).await.unwrap().secret;
    put(&root, "shop", "missed").await.unwrap();
    let save = async {
        let is_denied =
            || secure.audit(0).iter().any(|it| it["operation"] == "Watch" && it["token"].is_null());
        eventually(START, "the old secret is rejected", async || ensure(is_denied(), "not yet"))
            .await;
        replace(&file, &secret);
    };
    let (written, seen, ()) =
        tokio::join!(put(&app, "shop", "late"), sees(&mut changes, "missed"), save);
    written.and(seen).unwrap();
    assert!(lock.unwrap().unwrap().release().await.unwrap());

    // A new token is used even though the old one stays valid.
    assert_eq!(code(put(&app, "cart", "k").await), Code::PermissionDenied);
    replace(&file, &secure.token("wider", "write:*").await);
    let write = async || put(&app, "cart", "k").await.map_err(|error| error.to_string());
    eventually(START, "the client uses the new token", write).await;

    let mut changes = watch(&app).await;
    root.revoke_token("wider").await.unwrap();
    put(&root, "shop", "hidden").await.unwrap();
    assert_eq!(code(sees(&mut changes, "hidden").await), Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_outlives_its_renewed_certificate_but_not_the_stores_ca() {
    let secure = Secure::with_auth(1, &[]).await;
    let (root, identity) = (secure.root(), Identity::Client("app".to_owned()));
    let request = CreateTokenRequest { client_certificate: true, ..new_token("app", "read:shop") };
    root.create_token(request).await.unwrap();
    let ca = secure.ca.path("client-ca.crt");
    fs::copy(secure.ca.path("ca.crt"), &ca).unwrap();
    let files = secure.ca.issue("app", &identity, &[], briefly()).unwrap();
    let app = secure.client(0, &credentials_of(Files { ca: ca.clone(), ..files }));
    let mut changes = watch(&app).await;

    secure.ca.issue("app", &identity, &[], in_a_year()).unwrap();
    secure.cluster.says(0, "whose certificate is no longer valid").await;
    put(&root, "shop", "late").await.unwrap();
    sees(&mut changes, "late").await.unwrap();

    let other = Authority::create(secure.cluster.dir().join("other")).unwrap();
    replace(&ca, &fs::read_to_string(other.path("ca.crt")).unwrap());
    eventually(START, "the client leaves the store", async || {
        let result = get_stale(&app, "shop", "late").await;
        let is_closed = result.as_ref().is_err_and(|error| error.message.contains("unknown CA"));
        ensure(is_closed, format!("{result:?}"))
    })
    .await;
}
