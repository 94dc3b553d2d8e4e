//! Tests that blocked Redis clients wake, in order, when the shard of their key changes.

use super::forwarding::select;
use super::shards::{create, split};
use super::*;
use rdb_client::NamespaceOptions;
use rdb_e2e::resp::{self, Resp};
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use rdb_types::Mode;

async fn start_with_redis() -> (Cluster, Client, Vec<Port>) {
    let mut cluster = prepare(3, &rdb_e2e::cluster::SLOW_ELECTIONS);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    (cluster, admin, ports)
}

/// Sends a command to the namespace `jobs` on a new connection, and returns once it is blocked.
pub(super) async fn block(port: &Port, command: &str) -> Resp {
    let count = async || {
        let info = Resp::connect(port.addr()).await.run("INFO clients").await;
        let (_, rest) = info.split_once("blocked_clients:").unwrap();
        rest.split('\\').next().unwrap().parse::<usize>().unwrap()
    };
    let (before, mut waiter) = (count().await, select(port.addr(), "jobs").await);
    waiter.write(format!("{command}\r\n").as_bytes()).await;
    eventually(SETTLE, "the client blocks", async || ensure(count().await > before, before)).await;
    waiter
}

/// The waiters from before the sharding stayed in a queue of their own, which competed with that of the first shard.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_keep_their_order_through_sharding_and_a_split() {
    let (_cluster, admin, ports) = start_with_redis().await;
    admin
        .create_namespace("jobs", NamespaceOptions::new(Mode::Strong).with_replicas(3))
        .await
        .unwrap();
    let mut waiters = Vec::new();
    for at in 0..12 {
        if at == 6 {
            admin.shard_namespace("jobs", false).await.unwrap();
            settled(&admin, "jobs").await;
        }
        waiters.push(block(&ports[at % 3], "BLPOP q 0").await);
    }
    let mut pusher = select(ports[0].addr(), "jobs").await;
    pusher.expect(&[("RPUSH q 0 1 2 3 4 5", ":6")]).await;
    for (at, waiter) in waiters.iter_mut().enumerate() {
        if at == 6 {
            split(&admin, "jobs", "m").await;
            pusher.expect(&[("RPUSH q 6 7 8 9 10 11", ":6")]).await;
        }
        assert_eq!(waiter.reply().await, format!(r#"["q", "{at}"]"#));
    }
}

/// A waiter stayed in the queue of a deleted shard, and missed the writes to a new namespace of the same name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_wake_in_a_namespace_that_was_created_again() {
    let (_cluster, admin, ports) = start_with_redis().await;
    create(&admin, "jobs", Mode::Strong, 3).await;
    let mut popper = block(&ports[1], "BLPOP q 0").await;
    let mut reader = block(&ports[2], "XREAD BLOCK 0 STREAMS s 0").await;
    admin.delete_namespace("jobs").await.unwrap();
    create(&admin, "jobs", Mode::Strong, 3).await;
    let mut writer = select(ports[0].addr(), "jobs").await;
    writer.expect(&[("RPUSH q job", ":1"), ("XADD s 1-1 f v", r#""1-1""#)]).await;
    assert_eq!(popper.reply().await, r#"["q", "job"]"#);
    assert!(reader.reply().await.contains("1-1"));
}
