//! `flaredb ready`, against real stores.

use super::real_stores::{TIMEOUT, prepare};
use super::{flaredb, http_port, nowhere, run};
use rdb_testkit::cluster::Cluster;
use rdb_testkit::security::Authority;
use rdb_testkit::wait::{ensure, eventually};

/// Waits until the first store's probe has this exit code and output. A proxy in the environment must not matter.
async fn wait_for(cluster: &Cluster, code: i32, text: &str) {
    let probe = async || {
        let mut command = flaredb(&nowhere());
        command.env("FLAREDB_STORE__HTTP_ADDR", format!("0.0.0.0:{}", cluster.http_addr(0).port()));
        command.env("ALL_PROXY", nowhere()).env_remove("NO_PROXY").env_remove("no_proxy");
        let output = command.arg("ready").output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        ensure(output.status.code() == Some(code) && said.contains(text), said)
    };
    eventually(TIMEOUT, text, probe).await.unwrap();
}

async fn follows_the_quorum(mut cluster: Cluster) {
    cluster.launch(0).unwrap();
    cluster.launch(1).unwrap();
    wait_for(&cluster, 0, "ready\n").await;
    cluster.kill(1);
    wait_for(&cluster, 4, "is not ready:\n[-] ").await;
    cluster.kill(0);
    wait_for(&cluster, 4, "Connection refused").await;
}

#[tokio::test]
async fn ready_without_tls() {
    follows_the_quorum(prepare(2, &[])).await;
}

#[tokio::test]
async fn ready_needs_no_ca_or_token() {
    let mut cluster = prepare(2, &[]);
    let authority = Authority::create(cluster.dir().join("certs")).unwrap();
    for store in 0..2 {
        authority.secure(cluster.node_mut(store)).unwrap();
        authority.require_token(cluster.node_mut(store));
    }
    follows_the_quorum(cluster).await;
}

#[test]
fn another_server_or_a_silent_one_is_not_ready() {
    let ran = run(&nowhere(), &["ready", "--http-addr", &http_port()]);
    assert_eq!((ran.code, ran.out()), (4, ""), "{}", ran.err);

    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let ran = run(&nowhere(), &["ready", "--http-addr", &address, "--timeout", "100ms"]);
    assert!(ran.code == 4 && ran.err.contains("no response within"), "{}", ran.err);
}
