//! Compatibility with the releases: their data directories, programs written against them, and their binaries.
//!
//! Tests that need the released binaries are ignored by default. `make upgrade-check` builds the binaries and runs them.

mod data_dirs;
mod data_dirs_0_2;
mod data_dirs_0_3;
mod data_dirs_0_4;
mod data_dirs_0_5;
mod dataset;
mod fixture;
#[rustfmt::skip]
mod frozen_0_5;
mod interrupted_0_5;
mod migration;
mod strays;
mod upgrade;

use rdb_client::proto::{kv, raft};
use rdb_client::{Client, ClientOptions};
use rdb_e2e::cluster::Cluster;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(45);
/// Keeps a busy machine from causing elections and aborted switches.
const LONG_TIMEOUTS: [&str; 10] = [
    "--election-min",
    "1500ms",
    "--election-max",
    "3s",
    "--quorum-timeout",
    "8s",
    "--seal-timeout",
    "20s",
    "--switch-timeout",
    "40s",
];

/// The path of a released binary.
fn released(program: &str) -> PathBuf {
    let dir =
        std::env::var_os("RELEASED_BIN_DIR").expect("run this through scripts/upgrade-check.sh");
    PathBuf::from(dir).join(program)
}

/// Starts stores of the release.
async fn released_cluster(count: usize, args: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(count, &[args, &LONG_TIMEOUTS].concat());
    for store in 0..count {
        cluster.node_mut(store).set_program(&released("rdb-server"));
        cluster.launch(store);
    }
    cluster.wait_all_ready().await;
    cluster
}

/// A client that talks to one store only.
fn client_of(addr: SocketAddr) -> Client {
    Client::new(
        ClientOptions::new([addr.to_string()]).with_discover(false).with_request_timeout(TIMEOUT),
    )
    .unwrap()
}

/// Switches a namespace and waits for the switch to finish.
async fn switch(client: &Client, namespace: &str, mode: kv::Mode) {
    let request = raft::UpdateNamespaceModeRequest {
        namespace: namespace.into(),
        mode: mode.into(),
        wait: true,
        ..Default::default()
    };
    let mut changes = client.update_mode(request).await.unwrap();
    while changes.next().await.unwrap().is_some() {}
    assert_eq!(client.get_mode(namespace).await.unwrap().mode(), mode);
}
