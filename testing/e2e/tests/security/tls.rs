//! Certificates, their errors and their rotation.

use super::*;
use crate::security::matrix::call;
use prost::Message;
use rdb_e2e::tool::find_tool;
use rdb_proto::raft;
use std::fs;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// Runs a program that must succeed, and returns its output.
pub(super) async fn run(command: &mut Command) -> String {
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(clippy::disallowed_methods, reason = "TLS checks the real time")]
async fn errors_name_their_cause() {
    let mut secure = Secure::without_auth(1, &[]).await;
    let stranger = Authority::create(secure.cluster.dir().join("stranger")).unwrap();
    let (name, yesterday) =
        (Identity::Client("app".to_owned()), SystemTime::now() - Duration::from_secs(86_400));
    let expired = secure.ca.issue("expired", &name, &[], yesterday).unwrap();
    let foreign = Files {
        ca: secure.ca.path("ca.crt"),
        ..stranger.issue("foreign", &name, &[], in_a_year()).unwrap()
    };
    let plain = Cluster::start(1, &[]).await;
    let (addr, by_name) = (
        secure.cluster.addr(0).to_string(),
        format!("localhost:{}", secure.cluster.addr(0).port()),
    );
    for (endpoint, credentials, cause) in [
        (&addr, Credentials::default(), "requires TLS, but the connection is plaintext"),
        (&addr, stranger.anonymous(), "its certificate is signed by an unknown CA"),
        (&by_name, secure.ca.anonymous(), "wrong name"),
        (&addr, credentials_of(expired), "rejected this side's certificate: it expired at"),
        (
            &addr,
            credentials_of(foreign),
            "rejected this side's certificate: it is signed by an unknown CA",
        ),
        (&plain.addr(0).to_string(), secure.ca.anonymous(), "speaks plaintext"),
        (&secure.cluster.http_addr(0).to_string(), secure.ca.anonymous(), "another protocol"),
    ] {
        let options = ClientOptions::new([endpoint]).with_wait_for_ready(false);
        let error = put(&Client::with_credentials(options, &credentials).unwrap(), "shop", "k")
            .await
            .unwrap_err();
        assert!(error.to_string().contains(cause), "{cause}: {error}");
        assert_eq!(error.outcome, rdb_client::Outcome::NotApplied, "{error}");
    }
    let response = http::get(secure.cluster.http_addr(0), "/livez").await.unwrap();
    assert!(response.status == 400 && response.body.contains("requires TLS"), "{response:?}");
    assert!(
        Client::with_credentials(
            ClientOptions::new([&addr]),
            &Credentials::default().with_token("x")
        )
        .is_err()
    );

    // The store closes a connection whose handshake stalls.
    let mut stalled = tokio::net::TcpStream::connect(&addr).await.unwrap();
    stalled.write_all(&[0x16, 3, 1]).await.unwrap();
    assert!(tokio::time::timeout(START, stalled.read_to_end(&mut Vec::new())).await.is_ok());

    secure.cluster.stop(0).await;
    for (issuer, identity, expires, cause) in [
        (&secure.ca, Identity::Store(1), yesterday, "the certificate expired at"),
        (
            &secure.ca,
            Identity::Store(2),
            in_a_year(),
            "URI SAN flaredb://store/1, and it has flaredb://store/2",
        ),
        (&stranger, Identity::Store(1), in_a_year(), "unknown CA"),
    ] {
        let (cert, key) = issuer.issue("wrong", &identity, &[], expires).unwrap().identity.unwrap();
        secure.cluster.node_mut(0).set_flag("--tls-cert", cert.to_str().unwrap());
        secure.cluster.node_mut(0).set_flag("--tls-key", key.to_str().unwrap());
        let line = rejection(&mut secure.cluster, 0).await;
        assert!(line.contains(cause), "{cause}: {line}");
    }
}

async fn is_denied_as_store_3(secure: &Secure, files: Files) -> bool {
    let from = Some(raft::Member { store_id: 3, ..Default::default() });
    let hello = raft::Hello { from, ..Default::default() };
    let response = rdb_testkit::security::greet(secure.cluster.addr(0), files, hello).await;
    let Some(raft::peer_response::Body::Error(error)) = response.unwrap().body else {
        return false;
    };
    error.message.contains("certificate")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_is_only_the_one_that_its_certificate_names() {
    let mut secure = Secure::without_auth(1, &[]).await;
    let member = raft::Member { store_id: 3, ..Default::default() };
    let store = Some(raft::RegisterStore { member: Some(member), ..Default::default() });
    let join = raft::JoinRequest { store, ..Default::default() };
    for (id, expected) in [(2, Code::PermissionDenied), (3, Code::Ok)] {
        let files = secure.certificate(Identity::Store(id));
        let (path, join) = ("/flaredb.raft.v1.Join/Join", join.encode_to_vec());
        assert_eq!(call(&secure, &files, None, path, &join).await, expected);
        assert_eq!(is_denied_as_store_3(&secure, files).await, id != 3);
    }
    for files in [secure.ca.files(), secure.certificate(Identity::Client("app".to_owned()))] {
        assert!(is_denied_as_store_3(&secure, files).await);
    }

    // A second store dials store 1, expecting store 3.
    let peers = ["--peer", &format!("3={}", secure.cluster.addr(0))];
    let mut node =
        rdb_e2e::process::Node::new(rdb_e2e::process::server(), secure.cluster.dir(), 1, &peers)
            .unwrap();
    secure.ca.secure(&mut node).unwrap();
    secure.cluster.nodes.push(node);
    secure.cluster.launch(1);
    secure.cluster.says(1, "flaredb://store/1, which is not the expected store").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_from_openssl_work_and_their_common_name_means_nothing() {
    let mut secure = Secure::prepare(3, &[]);
    let script = r#"set -e
        sign() { # NAME ISSUER EXTENSIONS
          openssl req -new -key $1.key -subj "/CN=${4:-$1}" | openssl x509 -req -CA $2.crt -CAkey $2.key -set_serial $RANDOM -days 9 -extfile <(printf "$3") -out $1.crt
        }
        openssl req -x509 -newkey rsa:2048 -nodes -keyout root.key -out root.crt -subj /CN=root -days 30
        openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out middle.key
        sign middle root 'basicConstraints=critical,CA:true'
        openssl genrsa -traditional -out store-1.key 2048
        openssl ecparam -genkey -name prime256v1 -out store-2.key
        openssl genpkey -algorithm RSA -out store-3.key
        for id in 1 2 3; do
          sign store-$id middle "subjectAltName=IP:127.0.0.1,URI:spiffe://other/x,URI:flaredb://store/$id"
          cat middle.crt >>store-$id.crt
        done
        cp store-2.key named.key; sign named root 'subjectAltName=DNS:store-1' 'flaredb:\/\/store\/1'
        cp store-2.key twice.key; sign twice root 'subjectAltName=URI:flaredb://store/1,URI:flaredb://client/app'
        openssl x509 -in root.crt -text | sed 's/$/\r/' >>ca.crt"#;
    run(Command::new("bash").args(["-c", script]).current_dir(secure.ca.path(""))).await;
    secure.start(0..3).await;
    put(&secure.client(2, &secure.ca.anonymous()), "shop", "k").await.unwrap();
    for stem in ["named", "twice"] {
        let identity =
            Some((secure.ca.path(&format!("{stem}.crt")), secure.ca.path(&format!("{stem}.key"))));
        let files = Files { identity, ..secure.ca.files() };
        assert!(is_denied_as_store_3(&secure, files).await);
    }
    let samples = rdb_testkit::metrics::parse(&secure.curl(0, "/metrics", &[]).await.body).unwrap();
    let days_left = |certificate: &str| {
        let name = format!("flaredb_tls_expiry_timestamp_seconds{{certificate=\"{certificate}\"}}");
        let at = samples.iter().find(|sample| sample.is(&name)).unwrap().number;
        ((at - std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()) / 86_400.0).round()
    };
    assert_eq!([days_left("store"), days_left("ca")], [9.0, 30.0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_moves_to_a_new_ca_under_load_and_survives_a_bad_file() {
    let secure = Secure::with_auth(3, &[]).await;
    let (root, stop) = (secure.root(), tokio_util::sync::CancellationToken::new());
    let load = tokio::spawn({
        let (client, stop) = (root.clone(), stop.clone());
        async move {
            while !stop.is_cancelled() {
                put(&client, "shop", "k").await.unwrap();
            }
        }
    });
    let request = CreateTokenRequest { client_certificate: true, ..new_token("app", "read:shop") };
    root.create_token(request).await.unwrap();
    let old_client =
        secure.client(0, &credentials_of(secure.certificate(Identity::Client("app".to_owned()))));
    get_stale(&old_client, "shop", "k").await.unwrap();
    let reloads = async |count: usize| {
        for store in 0..3 {
            let done = async || {
                ensure(
                    secure.cluster.log(store).matches("reloaded the TLS").count() >= count,
                    "not yet",
                )
            };
            eventually(START, "the store reloads", done).await;
        }
    };

    replace(&secure.ca.path("store-1.crt"), "-----BEGIN CERTIFICATE-----\nhalf");
    secure.cluster.says(0, "the previous ones stay in use").await;
    assert_eq!(secure.curl(0, "/livez", &[]).await.status, 200);
    let status = root.cluster_status().await.unwrap().stores.remove(0).status.unwrap();
    assert!(status.security.unwrap().reload_error.contains("store-1.crt"));
    secure.ca.issue("store-1", &Identity::Store(1), &["db1".to_owned()], in_a_year()).unwrap();
    secure.cluster.says(0, "does not cover this store's address").await;
    assert_eq!(secure.curl(0, "/livez", &[]).await.status, 200);
    secure
        .ca
        .issue("store-1", &Identity::Store(1), &["127.0.0.1".to_owned()], in_a_year())
        .unwrap();
    secure.cluster.says(0, "reloaded the TLS").await;

    let new = Authority::create(secure.cluster.dir().join("new")).unwrap();
    let read =
        |authority: &Authority, name: &str| fs::read_to_string(authority.path(name)).unwrap();
    replace(&secure.ca.path("ca.crt"), &(read(&secure.ca, "ca.crt") + &read(&new, "ca.crt")));
    for store in 0..3 {
        assert_eq!(root.on_endpoint(store).reload().await.unwrap().warnings, [""; 0]);
    }
    for id in 1..=3 {
        new.issue(
            &format!("store-{id}"),
            &Identity::Store(id),
            &["127.0.0.1".to_owned()],
            in_a_year(),
        )
        .unwrap();
        for name in ["key", "crt"].map(|kind| format!("store-{id}.{kind}")) {
            replace(&secure.ca.path(&name), &read(&new, &name));
        }
    }
    reloads(2).await;
    get_stale(&old_client, "shop", "k").await.unwrap();
    replace(&secure.ca.path("ca.crt"), &read(&new, "ca.crt"));
    let is_rejected = async || {
        let result = get_stale(&old_client, "shop", "k").await;
        ensure(
            result.as_ref().is_err_and(|error| error.message.contains("unknown CA")),
            format!("{result:?}"),
        )
    };
    eventually(START, "a connection of the old CA is closed", is_rejected).await;
    reloads(3).await;
    for store in 0..3 {
        secure.ready(store).await;
        let client = secure.client(store, &new.anonymous().with_token(ROOT_TOKEN));
        let serves =
            async || put(&client, "shop", "after").await.map_err(|error| error.to_string());
        eventually(START, "the store serves", serves).await;
    }
    stop.cancel();
    load.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpcurl_and_grpcio_work_over_tls() {
    let secure = Secure::with_auth(1, &[]).await;
    put(&secure.root(), "default", "k").await.unwrap();
    let (ca, addr) = (secure.ca.path("ca.crt"), secure.cluster.addr(0).to_string());
    let header = format!("authorization: Bearer {ROOT_TOKEN}");
    if let Some(program) = find_tool("grpcurl") {
        let args = ["-H", &header, "-d", r#"{"key":"aw=="}"#, &addr, "flaredb.kv.v1.Kv/Get"];
        assert!(
            run(Command::new(program).env_clear().arg("-cacert").arg(&ca).args(args))
                .await
                .contains("dmFsdWU=")
        );
    }
    let script = r#"
import grpc, sys
ca, address, secret = sys.argv[1:]
tls = grpc.ssl_channel_credentials(open(ca, "rb").read())
def get(credentials):
    return grpc.secure_channel(address, credentials).unary_unary("/flaredb.kv.v1.Kv/Get")(b"\x12\x01k", timeout=20)
print(get(grpc.composite_channel_credentials(tls, grpc.access_token_call_credentials(secret))))
try:
    get(tls)
except grpc.RpcError as error:
    print(error.code())
"#;
    if let Some(program) = find_tool("python-grpcio") {
        let mut python = Command::new(program.canonicalize().unwrap());
        let output =
            run(python.env_clear().args(["-c", script]).arg(&ca).args([&addr, ROOT_TOKEN])).await;
        assert!(output.contains("value") && output.contains("UNAUTHENTICATED"), "{output}");
    }
}
