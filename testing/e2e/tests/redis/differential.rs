//! Compares a store with Valkey, with the cases of `rdb-redis`. This adds `WATCH`, `DISCARD` and pipelines, and an
//! eventual namespace.

#[path = "../../../../internal/redis/src/tests/differential/harness/mod.rs"]
mod harness;

use super::Redis;
use harness::{Connection, Plan, Target};
use rdb_e2e::cluster::START;
use rdb_e2e::process::server;
use rdb_e2e::wait::eventually;
use rdb_testkit::node::Node;
use rdb_testkit::process::find_on_path;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_match_those_of_valkey() {
    let Some(program) = find_on_path("valkey-server") else {
        return println!("SKIPPED: valkey-server is not installed");
    };
    let flaredb = Redis::start(1, &[]).await;
    let mut valkey = Node::new(server(), flaredb.cluster.dir(), 1, &[]).unwrap();
    valkey.set_program(&program);
    let (port, dir) =
        (valkey.addr().port().to_string(), flaredb.cluster.dir().display().to_string());
    valkey.replace_flags(&[
        ("--port", &port),
        ("--bind", "127.0.0.1"),
        ("--dir", &dir),
        ("--save", ""),
        ("--hz", "500"),
    ]);
    valkey.launch().unwrap();
    eventually(START, "Valkey listens", async || {
        std::net::TcpStream::connect(valkey.addr()).map_err(|error| error.to_string())
    })
    .await;

    let [mut ours, mut theirs] = [flaredb.addr(0), valkey.addr()].map(Connection::open);
    let plan = Plan { sequences: 64, has_session: true, is_eventual: false };
    tokio::task::block_in_place(|| harness::compare(&mut ours, &mut theirs, plan));

    flaredb.allow_atomics().await;
    let plan = Plan { sequences: 64, has_session: true, is_eventual: true };
    tokio::task::block_in_place(|| {
        ours.send(&[&vec![b"SELECT".to_vec(), b"1".to_vec()]]);
        harness::compare(&mut ours, &mut theirs, plan);
    });
}
