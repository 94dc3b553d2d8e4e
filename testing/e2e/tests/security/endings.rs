//! Every way in which a client's credential can end, against every connection and stream that it had opened.

use super::*;
use crate::security::redis::{connect_with, tunnel};
use futures::{Stream, StreamExt, TryStreamExt};
use rdb_client::ScanOptions;
use rdb_e2e::resp::{self, Resp};
use rdb_proto::auth::{EnableRequest, RotateTokenRequest};
use rdb_proto::backup::backup_client::BackupClient;
use rdb_proto::kv::{self, batch_request::Op, kv_client::KvClient};
use rdb_testkit::ports::Port;
use rdb_testkit::security::channel;
use std::fmt::Debug;
use std::fs;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tonic::Status;

const LOGIN: &str = "app";

/// A store with a Redis port, and more data than the buffers of a stream hold.
async fn store(has_auth: bool) -> (Secure, Port) {
    let mut secure = Secure::prepare(1, &["--resp-db", "0=shop"]);
    if has_auth {
        secure.ca.require_token(&mut secure.cluster.nodes[0]);
    }
    let port = resp::add_ports(&mut secure.cluster).remove(0);
    secure.start(0..1).await;
    let root = secure.root();
    for number in 0..16 {
        let (key, value) = (format!("large/{number}"), vec![0; 1_000_000]);
        root.put("shop", key, value, PutOptions::default()).await.unwrap();
    }
    (secure, port)
}

fn request<T>(message: T, secret: Option<&str>) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(secret) = secret {
        let header = format!("Bearer {secret}").parse().unwrap();
        request.metadata_mut().insert("authorization", header);
    }
    request
}

/// Reads until `end` or until the connection closes.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut bytes = Vec::new();
    while !bytes.ends_with(end.as_bytes())
        && let Ok(byte) = timeout(START, stream.read_u8()).await.unwrap()
    {
        bytes.push(byte);
    }
    String::from_utf8(bytes).unwrap()
}

/// The error that ends a stream.
async fn error_of<T: Debug>(stream: impl Stream<Item = Result<T, Status>>) -> Status {
    timeout(START, stream.try_for_each(async |_| Ok(()))).await.unwrap().unwrap_err()
}

/// Opens every kind of connection and stream, calls `end`, and checks that none reads or writes anything afterwards.
/// An ended token gets an error, and an ended certificate loses its connections.
async fn check(
    secure: &Secure,
    port: &Port,
    files: Files,
    secret: Option<&str>,
    end: impl AsyncFnOnce(),
) {
    let (root, has_certificate) = (secure.root(), files.identity.is_some());
    let grpc = || channel(secure.cluster.addr(0), files.clone()).unwrap();
    let namespace = || "shop".to_owned();

    let watch = kv::WatchRequest { namespace: namespace(), ..Default::default() };
    let mut watch = KvClient::new(grpc()).watch(request(watch, secret)).await.unwrap().into_inner();
    watch.message().await.unwrap();
    let scan = kv::ScanRequest { namespace: namespace(), ..Default::default() };
    let scan = KvClient::new(grpc()).scan(request(scan, secret)).await.unwrap().into_inner();
    let mut backup = rdb_proto::backup::CreateRequest::default();
    backup.namespaces.push(namespace());
    let backup =
        BackupClient::new(grpc()).create(request(backup, secret)).await.unwrap().into_inner();
    let put_of = |key: &'static str| kv::PutRequest {
        namespace: namespace(),
        key: key.into(),
        ..Default::default()
    };
    let mut unary = KvClient::new(grpc());
    unary.put(request(put_of("early"), secret)).await.unwrap();
    let (operations, queued) = tokio::sync::mpsc::channel(1);
    let operation = |key| kv::BatchRequest { op: Some(Op::Put(put_of(key))), ..Default::default() };
    operations.send(operation("early")).await.unwrap();
    let queued = request(tokio_stream::wrappers::ReceiverStream::new(queued), secret);
    let mut batch = KvClient::new(grpc()).batch(queued).await.unwrap().into_inner();
    let result = batch.message().await.unwrap().unwrap().result;
    assert!(matches!(result, Some(kv::batch_response::Result::Put(_))), "{result:?}");

    let http = |line: &str| {
        let authorization =
            secret.map_or(String::new(), |it| format!("authorization: Bearer {it}\r\n"));
        format!("{line} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 0\r\n{authorization}\r\n")
    };
    let [mut keep_alive, mut events] =
        [(); 2].map(|()| tunnel(&files, secure.cluster.http_addr(0)));
    for (stream, line) in
        [(&mut keep_alive, "GET /v1/kv/shop/early"), (&mut events, "GET /v1/watch/shop")]
    {
        stream.write_all(http(line).as_bytes()).await.unwrap();
        let head = read_until(stream, "\r\n\r\n").await;
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    }

    let mut redis: [Resp<_>; 5] = std::array::from_fn(|_| connect_with(&files, port.addr()));
    for session in &mut redis {
        if let Some(secret) = secret {
            session.expect(&[(&format!("AUTH {secret}"), "+OK")]).await;
        }
        session.expect(&[("EXISTS early", ":1")]).await;
    }
    let [mut probe, mut reader, mut writer, mut multi, mut script] = redis;
    multi.expect(&[("MULTI", "+OK"), ("SET stolen/multi 1", "+QUEUED")]).await;

    end().await;
    let denial = if has_certificate { "closed" } else { "-NOAUTH" };
    eventually(START, "the credential ends", async || {
        let reply = probe.run("PING").await;
        ensure(reply.starts_with(denial), reply)
    })
    .await;
    put(&root, "shop", "late").await.unwrap();

    // The store may have ended the stream already.
    let _ = operations.send(operation("stolen/batch")).await;
    let watch = watch.inspect_ok(|changes| assert!(!format!("{changes:?}").contains("b\"late\"")));
    for (path, status) in [
        ("watch", error_of(watch).await),
        ("scan", error_of(scan).await),
        ("backup", error_of(backup).await),
        ("batch", error_of(batch).await),
        ("unary", unary.put(request(put_of("stolen/unary"), secret)).await.unwrap_err()),
    ] {
        assert!(has_certificate || status.code() == Code::Unauthenticated, "{path}: {status}");
    }
    let _ = keep_alive.write_all(http("PUT /v1/kv/shop/stolen/http").as_bytes()).await;
    let response = read_until(&mut keep_alive, " 401 ").await;
    assert_eq!(response, if has_certificate { "" } else { "HTTP/1.1 401 " });
    let events = read_until(&mut events, "UNAUTHENTICATED").await;
    assert_eq!(events.contains("event: problem"), !has_certificate, "{events}");
    assert!(!events.contains("\"late\"") && !events.contains("bGF0ZQ"), "{events}");
    reader.expect(&[("GET late", denial)]).await;
    writer.expect(&[("SET stolen/set 1", denial)]).await;
    multi.expect(&[("EXEC", denial)]).await;
    script.expect(&[("EVAL redis.call('set','stolen/script',1) 0", denial)]).await;
    if !has_certificate {
        // The transaction is over, so the session can log in again. Until it does, it is anonymous.
        multi
            .expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK"), ("EXEC", "-ERR EXEC without MULTI")])
            .await;
        writer.write(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100000\r\n").await;
        assert!(writer.reply().await.starts_with("-ERR Protocol error"));
    }
    let stolen = ScanOptions::default().with_prefix("stolen");
    assert_eq!(root.scan("shop", stolen).count().await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabling_auth_revoking_and_rotating() {
    let (secure, port) = store(false).await;
    let (root, files) = (secure.root(), secure.ca.files());
    check(&secure, &port, files.clone(), None, async || {
        let secret = ROOT_TOKEN.to_owned();
        root.enable_auth(EnableRequest { secret }).await.unwrap();
    })
    .await;

    let secret = secure.token("revoked", "write:shop").await;
    check(&secure, &port, files.clone(), Some(&secret), async || {
        root.revoke_token("revoked").await.unwrap();
    })
    .await;

    for overlap_ms in [0, 300] {
        let name = format!("rotated-{overlap_ms}");
        let secret = secure.token(&name, "write:shop").await;
        let request = RotateTokenRequest { name, overlap_ms, ..Default::default() };
        check(&secure, &port, files.clone(), Some(&secret), async || {
            root.rotate_token(request).await.unwrap();
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_ends_with_its_password_and_a_redis_connection_does_not() {
    let (secure, port) = store(true).await;
    let [mut root, mut user] = [(); 2].map(|()| connect_with(&secure.ca.files(), port.addr()));
    root.expect(&[(&format!("AUTH {ROOT_TOKEN}"), "+OK")]).await;
    let mut client = KvClient::new(channel(secure.cluster.addr(0), secure.ca.files()).unwrap());
    for end in ["resetpass >new", "<old", "off"] {
        root.expect(&[("ACL SETUSER default reset on >old ~* +@all", "+OK")]).await;
        user.expect(&[("AUTH old", "+OK")]).await;
        let watch = kv::WatchRequest { namespace: "shop".to_owned(), ..Default::default() };
        let mut watch = client.watch(request(watch, Some("old"))).await.unwrap().into_inner();
        root.expect(&[("ACL SETUSER default >other", "+OK"), ("SET early 1", "+OK")]).await;
        while !format!("{:?}", watch.message().await.unwrap().unwrap()).contains("early") {}
        root.expect(&[(&format!("ACL SETUSER default {end}"), "+OK")]).await;
        user.expect(&[("SET late 1", "+OK")]).await;
        let watch = watch.inspect_ok(|it| assert!(!format!("{it:?}").contains("b\"late\"")));
        assert_eq!(error_of(watch).await.code(), Code::Unauthenticated, "{end}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_expires() {
    let (secure, port) = store(true).await;
    let request =
        CreateTokenRequest { ttl_ms: BRIEF.as_millis() as u64, ..new_token(LOGIN, "write:shop") };
    let secret = secure.root().create_token(request).await.unwrap().secret;
    check(&secure, &port, secure.ca.files(), Some(&secret), async || {}).await;
}

/// A store at which certificates for [`LOGIN`] log in.
async fn store_with_login() -> (Secure, Port) {
    let (secure, port) = store(true).await;
    let request = CreateTokenRequest { client_certificate: true, ..new_token(LOGIN, "write:shop") };
    secure.root().create_token(request).await.unwrap();
    (secure, port)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_expires() {
    let (secure, port) = store_with_login().await;
    let files = secure.ca.issue("brief", &Identity::Client(LOGIN.to_owned()), &[], briefly());
    check(&secure, &port, files.unwrap(), None, async || {}).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ca_is_removed_or_expires() {
    let (secure, port) = store_with_login().await;
    let (bundle, root) = (secure.ca.path("ca.crt"), secure.root());
    let local = fs::read_to_string(&bundle).unwrap();
    let other = Authority::create(secure.cluster.dir().join("other")).unwrap();
    let trust_other = async |expires| {
        let issued = rdb_tls::issue::authority(expires).unwrap();
        replace(&other.path("ca.crt"), &issued.certificate);
        replace(&other.path("ca.key"), &issued.key);
        replace(&bundle, &(local.clone() + &issued.certificate));
        root.reload().await.unwrap();
        let files = other.issue("client", &Identity::Client(LOGIN.to_owned()), &[], in_a_year());
        Files { ca: bundle.clone(), ..files.unwrap() }
    };

    let files = trust_other(briefly()).await;
    check(&secure, &port, files.clone(), None, async || {}).await;
    let error = put(&secure.client(0, &credentials_of(files)), "shop", "k").await.unwrap_err();
    assert!(error.message.contains("signed by a CA that expired at"), "{error}");

    // A corrupt certificate file does not hold up the removal.
    check(&secure, &port, trust_other(in_a_year()).await, None, async || {
        replace(&secure.ca.path("store-1.crt"), "damaged");
        replace(&bundle, &local);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_waits_returns_nothing_after_a_revocation() {
    let secure = Secure::with_auth(1, &[]).await;
    let root = secure.root();
    let written = root.put("shop", "k", "early", PutOptions::default()).await;
    let receipt = written.unwrap().receipt.unwrap();
    let session = rdb_types::SessionToken::decode(&receipt.session).unwrap();
    let next_write = kv::ReadOptions {
        session: session.at_revision(receipt.revision + 1).encode(),
        consistency: kv::Consistency::Stale.into(),
        ..Default::default()
    };
    let get = |id, read| {
        let get = kv::GetRequest { namespace: "shop".to_owned(), key: "k".into(), read };
        kv::BatchRequest { id, op: Some(Op::Get(get)), timeout_ms: 30_000, ..Default::default() }
    };
    let gets = futures::stream::iter([get(1, Some(next_write)), get(2, None)]);
    let gets = request(gets, Some(&secure.token(LOGIN, "read:shop").await));
    let mut client = KvClient::new(channel(secure.cluster.addr(0), secure.ca.files()).unwrap());
    let mut results = client.batch(gets).await.unwrap().into_inner();
    // The first read was admitted before the second.
    assert_eq!(results.message().await.unwrap().unwrap().id, 2);
    root.revoke_token(LOGIN).await.unwrap();
    put(&root, "shop", "k").await.unwrap();
    let result = results.message().await.unwrap().unwrap().result.unwrap();
    // On a slow machine, the read gives up first.
    let is_denied = |reason| ["UNAUTHENTICATED", "STALE_REPLICA"].contains(&reason);
    assert!(
        matches!(&result, kv::batch_response::Result::Failure(it) if is_denied(&*it.reason)),
        "{result:?}"
    );
}
