//! Enabling auth, the token lifecycle and the audit log.

use super::*;
use futures::StreamExt;
use rdb_client::{ConflictSelection, NamespaceOptions, WatchOptions};
use rdb_proto::auth::{EnableRequest, RotateTokenRequest};
use rdb_types::Reason;
use std::os::unix::fs::PermissionsExt;
use tokio::task::JoinHandle;

fn enable() -> EnableRequest {
    EnableRequest { secret: ROOT_TOKEN.to_owned() }
}

/// Watches `shop` until it has seen a write of `writer`. The task returns the error that ends the watch, and fails if it
/// sees the key `late`.
async fn watching(client: Client, writer: &Client) -> JoinHandle<ClientError> {
    let (seen, has_seen) = tokio::sync::watch::channel(false);
    let task = tokio::spawn(async move {
        let mut watch = client.watch("shop", WatchOptions::default());
        loop {
            match watch.next().await.unwrap() {
                Ok(response) => {
                    assert!(!format!("{:?}", response.events).contains("b\"late\""));
                    seen.send_replace(true);
                }
                Err(error) => return error,
            }
        }
    });
    eventually(START, "the watch is open", async || {
        put(writer, "shop", "early").await.unwrap();
        ensure(*has_seen.borrow(), "it is silent")
    })
    .await;
    task
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_needs_tls_and_every_member_and_then_holds_through_a_crash() {
    let plain = Cluster::start(1, &[]).await;
    assert!(plain.client().enable_auth(enable()).await.unwrap_err().message.contains("needs TLS"));
    drop(plain);

    let mut secure = Secure::without_auth(3, &[]).await;
    let anonymous = secure.client(1, &secure.ca.anonymous());
    put(&anonymous, "cart", "item").await.unwrap();
    secure.cluster.stop(2).await;
    assert!(secure.root().enable_auth(enable()).await.unwrap_err().message.contains("stores [3]"));
    secure.start(2..3).await;
    let watch = watching(anonymous.clone(), &anonymous).await;

    let enabled =
        async || secure.root().enable_auth(enable()).await.map_err(|error| error.to_string());
    assert_eq!(eventually(START, "auth is enabled", enabled).await.secret, ROOT_TOKEN);
    for store in 0..3 {
        assert_eq!(
            code(get_stale(&secure.client(store, &secure.ca.anonymous()), "cart", "item").await),
            Code::Unauthenticated
        );
    }
    // This client's batch stream was opened before auth was enabled.
    assert_eq!(code(put(&anonymous, "cart", "item").await), Code::Unauthenticated);
    put(&secure.root(), "shop", "late").await.unwrap();
    assert_eq!(watch.await.unwrap().code, Code::Unauthenticated);
    let again = secure.root().enable_auth(EnableRequest::default()).await.unwrap();
    assert_eq!(again.secret, "");

    secure.cluster.kill_all(&[0, 1, 2]);
    secure.cluster.launch(1);
    eventually(START, "the lone store serves the root token", async || {
        assert_ne!(code(get_stale(&anonymous, "cart", "item").await), Code::Ok);
        get_stale(&secure.with_token(1, ROOT_TOKEN), "cart", "item")
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    let probe = secure.curl(1, "/readyz", &[]).await;
    assert!(probe.status == 503 && !probe.body.contains("replicas"), "{}", probe.body);
    for flag in ["--tls-ca", "--tls-cert", "--tls-key"] {
        secure.cluster.node_mut(0).remove_flag(flag);
    }
    assert!(rejection(&mut secure.cluster, 0).await.contains("auth enabled, which needs TLS"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_store_serves_nothing_before_it_has_the_tokens() {
    let mut secure = Secure::with_auth(1, &[]).await;
    secure.cluster.pause(0);
    let (dir, seed) = (secure.cluster.dir().to_owned(), secure.cluster.addr(0).to_string());
    let mut node =
        rdb_e2e::process::Node::new(rdb_e2e::process::server(), &dir, 1, &["--join", &seed])
            .unwrap();
    secure.ca.secure(&mut node).unwrap();
    secure.cluster.nodes.push(node);
    secure.cluster.launch(1);
    let live = async || http::curl(&secure.ca, secure.cluster.http_addr(1), "/livez", &[]).await;
    eventually(START, "it listens", live).await;
    for path in ["/metrics", "/v1/cluster", "/v1/kv/cart/k"] {
        assert_eq!(secure.curl(1, path, &[]).await.status, 503, "{path}");
    }
    secure.cluster.resume(0);
    secure.ready(1).await;
    assert_eq!(secure.curl(1, "/metrics", &[]).await.status, 401);
    put(&secure.with_token(1, ROOT_TOKEN), "shop", "k").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_cover_batch_items_forwarded_writes_auto_creation_and_listings() {
    let secure = Secure::with_auth(3, &[]).await;
    let secret = secure.token("app", "write:shop/mine/ write:cart/mine/ write:new admin:own").await;
    // Two of the stores forward.
    for store in 0..3 {
        let app = secure.with_token(store, &secret);
        let puts = ["mine/1", "theirs/1", "mine/2", "mine"].map(|key| put(&app, "shop", key));
        let codes = futures::future::join_all(puts).await.into_iter().map(code);
        assert_eq!(
            Vec::from_iter(codes),
            [Code::Ok, Code::PermissionDenied, Code::Ok, Code::PermissionDenied]
        );
    }
    let (app, root) = (secure.with_token(0, &secret), secure.root());
    assert!(!root.get("shop", "theirs/1", ReadOptions::default()).await.unwrap().found);
    assert!(put(&app, "new", "k").await.unwrap_err().message.contains("admin:new"));
    put(&app, "own", "k").await.unwrap();
    let listed = app.list_namespaces().await.unwrap().into_iter().map(|it| it.name);
    assert_eq!(Vec::from_iter(listed), ["cart", "shop", "own"]);
    assert_eq!(app.list_modes().await.unwrap().len(), 3);
    assert_eq!(root.list_namespaces().await.unwrap().len(), 4);
    let conditional = ["--oauth2-bearer", &secret, "-X", "PUT", "-H", "If-Match: *"];
    assert_eq!(secure.curl(0, "/v1/kv/shop/theirs/1", &conditional).await.status, 403);
    assert_eq!(
        code(app.dismiss_conflicts("cart", ConflictSelection::id("1")).await),
        Code::PermissionDenied
    );

    // A client's own discovery and probes need no further grant.
    let before: usize = (0..3).map(|store| secure.audit(store).len()).sum();
    let options = ClientOptions::new(secure.cluster.endpoints());
    let roaming =
        Client::with_credentials(options, &secure.ca.anonymous().with_token(&secret)).unwrap();
    let probes = async || {
        put(&roaming, "cart", "mine/1").await.unwrap();
        let metrics = secure.curl(2, "/metrics", &["--oauth2-bearer", ROOT_TOKEN]).await.body;
        ensure(metrics.contains(r#"method="Get",namespace="cart",code="OK""#), "no probe yet")
    };
    eventually(START, "the client measures the stores", probes).await;
    assert_eq!((0..3).map(|store| secure.audit(store).len()).sum::<usize>(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_rotation_and_expiry_end_open_streams() {
    let secure = Secure::with_auth(3, &[]).await;
    let root = secure.root();
    let rotate = |overlap_ms| {
        root.rotate_token(RotateTokenRequest {
            name: "app".to_owned(),
            overlap_ms,
            ..Default::default()
        })
    };
    let old = secure.with_token(2, &secure.token("app", "write:shop").await);
    let middle = secure.with_token(2, &rotate(600_000).await.unwrap().secret);
    let watch = watching(old.clone(), &middle).await;
    put(&old, "shop", "k").await.unwrap();
    let new = secure.with_token(2, &rotate(0).await.unwrap().secret);
    for client in [&old, &middle] {
        assert_eq!(code(put(client, "shop", "k").await), Code::Unauthenticated);
    }
    assert_eq!(watch.await.unwrap().code, Code::Unauthenticated);

    let watch = watching(new.clone(), &new).await;
    assert_eq!(root.revoke_token("app").await.unwrap().pending_stores, [0; 0]);
    let rejected = put(&new, "shop", "k").await.unwrap_err();
    assert_eq!(
        (rejected.code, rejected.outcome),
        (Code::Unauthenticated, rdb_client::Outcome::NotApplied)
    );
    put(&root, "shop", "late").await.unwrap();
    assert_eq!(watch.await.unwrap().code, Code::Unauthenticated);

    let brief = CreateTokenRequest { ttl_ms: 5000, ..new_token("brief", "read:shop") };
    let brief = secure.with_token(2, &root.create_token(brief).await.unwrap().secret);
    assert!(watching(brief, &root).await.await.unwrap().message.contains("has expired"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_store_uses_its_last_grants_up_to_their_maximum_age() {
    let mut secure = Secure::prepare(2, &[]);
    secure.cluster.nodes.iter_mut().for_each(|node| secure.ca.require_token(node));
    secure.cluster.node_mut(1).set_flag("--max-grant-age", "1s");
    secure.start(0..2).await;
    let secret = secure.token("app", "write:cart").await;
    let (lenient, strict) = (secure.with_token(0, &secret), secure.with_token(1, &secret));
    let serves = async || put(&strict, "cart", "k").await.map_err(|error| error.to_string());
    eventually(START, "the strict store serves", serves).await;

    secure.cluster.pause(1);
    eventually(START, "the quorum is lost", async || {
        ensure(secure.curl(0, "/readyz", &[]).await.status == 503, "not yet")
    })
    .await;
    put(&lenient, "cart", "k").await.unwrap();
    secure.cluster.pause(0);
    secure.cluster.resume(1);
    let rejects = async || {
        ensure(serves().await.is_err_and(|why| why.contains("auth.max_grant_age")), "it serves")
    };
    eventually(START, "the strict store stops serving", rejects).await;
    assert_eq!(secure.curl(1, "/metrics", &["--oauth2-bearer", ROOT_TOKEN]).await.status, 200);
    secure.cluster.resume(0);
    eventually(START, "the strict store serves again", serves).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_logs_in_as_the_token_that_opted_in() {
    let secure = Secure::with_auth(1, &[]).await;
    let request = CreateTokenRequest { client_certificate: true, ..new_token("app", "read:shop") };
    secure.root().create_token(request.clone()).await.unwrap();
    let credentials = credentials_of(secure.certificate(Identity::Client("app".to_owned())));
    let app = secure.client(0, &credentials);
    assert_eq!(code(get_stale(&app, "shop", "k").await), Code::Ok);
    assert_eq!(code(put(&app, "shop", "k").await), Code::PermissionDenied);
    let with_wrong_token = secure.client(0, &credentials.with_token("wrong"));
    assert_eq!(code(get_stale(&with_wrong_token, "shop", "k").await), Code::Unauthenticated);
    secure.root().revoke_token("app").await.unwrap();
    assert_eq!(code(get_stale(&app, "shop", "k").await), Code::Unauthenticated);

    // Reusing the name must not revive the certificate.
    let reused = secure.root().create_token(request).await.unwrap_err();
    assert!(reused.message.contains("another name"), "{reused}");
    secure.token("app", "read:shop").await;
    assert_eq!(code(get_stale(&app, "shop", "k").await), Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_and_denials_are_audited_and_no_file_holds_a_secret() {
    let mut secure = Secure::with_auth(1, &["--log-level", "trace"]).await;
    let secret = secure.token("app", "admin:shop").await;
    let app = secure.with_token(0, &secret);
    put(&app, "shop", "k").await.unwrap();
    app.delete_namespace("shop").await.unwrap();
    assert_eq!(secure.curl(0, "/v1/kv/a%0Ab/k", &["--oauth2-bearer", &secret]).await.status, 403);
    let records = secure.audit(0);
    let summary = |it: &Value| {
        ["token", "protocol", "operation", "namespace", "result"]
            .map(|field| it[field].as_str().unwrap_or("-"))
            .join(" ")
    };
    let expected = [
        "- local EnableAuth - OK",
        "root grpc CreateToken - OK",
        "app grpc DeleteNamespace shop OK",
        "app http Get a\nb PERMISSION_DENIED",
    ];
    assert_eq!(Vec::from_iter(records.iter().map(summary)), expected);
    assert!(records[1]["detail"].as_str().unwrap().contains("admin:shop"));
    assert!(records[3]["from"].as_str().unwrap().starts_with("127.0.0.1:"));

    // Each denial is either written or counted.
    let flood = futures::future::join_all((0..1000).map(|_| put(&app, "cart", "k"))).await;
    assert!(flood.into_iter().all(|result| result.unwrap_err().reason != Some(Reason::Overloaded)));
    let mut sent = 1000;
    eventually(START, "the dropped denials are reported", async || {
        put(&app, "cart", "k").await.unwrap_err();
        sent += 1;
        let denials = secure.audit(0).split_off(4);
        assert!(denials.len() < 500);
        let counted: u64 =
            denials.iter().map(|it| 1 + it["dropped_denials"].as_u64().unwrap()).sum();
        ensure(counted == sent, counted)
    })
    .await;

    secure.cluster.stop(0).await;
    let dir = secure.cluster.node(0).data_dir();
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    let files =
        [dir.to_owned(), dir.join("db")].into_iter().flat_map(|dir| dir.read_dir().unwrap());
    let files = files
        .flatten()
        .filter(|file| file.file_name() != "RESERVE")
        .filter_map(|file| std::fs::read(file.path()).ok());
    for text in files
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .chain([secure.cluster.log(0)])
    {
        assert!(!text.contains(&secret) && !text.contains(ROOT_TOKEN));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg(target_os = "linux")]
async fn a_revoked_token_changes_nothing_through_a_store_whose_disk_hangs() {
    use rdb_e2e::faulty_disk::{Disks, Io};

    let mut secure = Secure::prepare(3, &[]);
    secure.cluster.nodes.iter_mut().for_each(|node| secure.ca.require_token(node));
    let disks = Disks::of(&mut secure.cluster);
    secure.start(0..3).await;
    let leaked = secure.with_token(2, &secure.token("leaked", "root").await);
    leaked.create_namespace("before", NamespaceOptions::default()).await.unwrap();
    [Io::Sync, Io::Write].into_iter().for_each(|io| disks.hang(2, io));
    secure.cluster.says(2, "gives up leadership").await;
    secure.root().revoke_token("leaked").await.unwrap();
    let error = leaked.create_namespace("after", NamespaceOptions::default()).await.unwrap_err();
    // The store may have applied the revocation before a write blocked it.
    assert!(["slow or hung", "revoked"].iter().any(|it| error.to_string().contains(it)), "{error}");
}
