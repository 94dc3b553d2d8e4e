//! Data of every kind that release 0.3.0 added, and its listing.
//!
//! `default` is strong, and `cart` is eventual with local atomics. With placement, `solo` has one replica, and the strong `big`
//! and the eventual `wide` have three shards each.

use crate::compat::upgrade::released_cli;
use crate::compat::{TIMEOUT, client_of};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use std::net::SocketAddr;

/// Runs commands of the released CLI that must succeed.
pub(crate) async fn cli(cluster: &Cluster, lines: &[&str]) {
    for line in lines {
        let (code, output) = released_cli(cluster, &format!("{line} --timeout 45s")).await;
        assert_eq!(code, Some(0), "flaredb {line}: {output}");
    }
}

/// Runs Redis commands that must succeed, and returns each with its reply.
pub(crate) async fn redis(addr: SocketAddr, namespace: &str, commands: &[&str]) -> String {
    let (mut redis, mut text) = (Resp::connect(addr).await, String::new());
    for command in [&*format!("SELECT {namespace}")].iter().chain(commands) {
        let reply = redis.run(command).await;
        assert!(!reply.starts_with('-') && reply != "closed", "{command}: {reply}");
        text += &format!("{command} -> {reply}\n");
    }
    text
}

/// Fills `default` and `cart` through the Redis ports of two stores.
pub(crate) async fn populate(cluster: &Cluster, [one, other]: [SocketAddr; 2]) {
    cli(cluster, &["ns create cart --mode eventual --atomics local"]).await;
    fill(one, "default", true).await;
    fill(one, "cart", false).await;
    redis(other, "cart", &["INCRBY counter 20", "HINCRBY hash count 20"]).await;
}

/// Enables placement, fills the other namespaces, and splits them. Nothing moves afterwards.
pub(crate) async fn place(cluster: &Cluster, addr: SocketAddr) {
    let lines = [
        "cluster enable-placement --yes",
        "cluster pause-moves",
        "ns create solo --replicas 1",
        "ns create big --sharded",
        "ns create wide --sharded --mode eventual --atomics local",
    ];
    cli(cluster, &lines).await;
    redis(addr, "solo", &["SET =A1 12.50", "SET string a,\"b\""]).await;
    fill(addr, "big", true).await;
    fill(addr, "wide", false).await;
    cli(cluster, &["ns split big st", "ns split big i", "ns split wide h", "ns split wide t"])
        .await;
    eventually(TIMEOUT, "no split is pending", async || {
        let listed = client_of(cluster.addr(0)).list_regions(Default::default()).await.unwrap();
        ensure(listed.regions.iter().all(|it| it.pending.is_empty()), format!("{listed:?}"))
    })
    .await;
}

async fn fill(addr: SocketAddr, namespace: &str, is_strong: bool) {
    let mergeable = [
        "SET string value",
        "INCRBY counter 1",
        "INCRBYFLOAT float 0.25",
        "HSET hash name Ada é \0 removed x",
        "HINCRBY hash count 1",
        "HDEL hash removed",
        "PEXPIREAT hash 4000000000000",
        "SADD set old",
        "DEL set",
        "SADD set a b removed",
        "SREM set removed",
        "ZADD zset -inf low 0.1 tenth 1e300 high",
        "ZINCRBY zset 2 two",
    ];
    redis(addr, namespace, &mergeable).await;
    let queues = [
        "RPUSH list b c trimmed",
        "LPUSH list a",
        "LTRIM list 0 2",
        "XADD stream 1-1 a 1 a 2",
        "XADD stream 2-0 b 2",
        "XADD stream 3-0 c 3",
        "XGROUP CREATE stream workers 0",
        "XREADGROUP GROUP workers ada COUNT 2 STREAMS stream >",
        "XACK stream workers 1-1",
        "XDEL stream 3-0",
    ];
    if is_strong {
        redis(addr, namespace, &queues).await;
    }
}

/// What a Redis client reads in a namespace.
pub(crate) async fn contents(addr: SocketAddr, namespace: &str) -> String {
    let mut commands = vec![
        "GET string",
        "GET counter",
        "GET float",
        "HGETALL hash",
        "HLEN hash",
        "PEXPIRETIME hash",
        "SMEMBERS set",
        "SCARD set",
        "ZRANGE zset 0 -1 WITHSCORES",
        "ZSCORE zset tenth",
    ];
    if ["default", "big"].contains(&namespace) {
        commands.extend(["LRANGE list 0 -1", "XINFO STREAM stream FULL"]);
    }
    redis(addr, namespace, &commands).await
}
