//! Tests that costly requests leave the async workers, which also run Raft. Eight clients of `ZRANK` once deposed the leader.

use super::*;
use futures::future::join_all;
use rdb_e2e::calls::Plain;
use rdb_e2e::cluster::{DATA, SLOW_ELECTIONS};
use rdb_proto::kv::{Compare, TxnRequest};

const MEMBERS: usize = 30_000;

/// Starts stores that have one worker each, and a large sorted set `z`.
async fn start(count: usize) -> Redis {
    let args = [&SLOW_ELECTIONS[..], &["--request-timeout", "30s"]].concat();
    let mut cluster = Cluster::prepare(count, &args);
    let ports = resp::add_ports(&mut cluster);
    for node in &mut cluster.nodes {
        node.set_env(vec![("TOKIO_WORKER_THREADS".to_owned(), "1".to_owned())]);
    }
    cluster.start_all().await.unwrap();
    let redis = Redis { cluster, ports };
    fill(&mut redis.connect(0).await, "ZADD z", |it| format!(" {it} m{it}")).await;
    redis
}

async fn fill(connection: &mut Resp, command: &str, item: impl Fn(usize) -> String) {
    for first in (0..MEMBERS).step_by(2000) {
        let items = String::from_iter((first..first + 2000).map(&item));
        let reply = connection.run(&format!("{command}{items}")).await;
        assert!(!reply.starts_with('-'), "{reply}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn costly_reads_cause_no_election() {
    let redis = start(3).await;
    let leader = redis.cluster.leader_of(DATA).await;
    let term = redis.cluster.report(leader, DATA).await.unwrap().term;
    // The load doubles until a round outlasts several election timeouts, however fast the machine is.
    for depth in (0..12).map(|power| 1 << power) {
        let clients = (0..8).map(async |_| {
            let mut connection = redis.connect(leader).await;
            connection.write(&resp::encode(&["ZRANK", "z", "m15000"]).repeat(depth)).await;
            for _ in 0..depth {
                assert_eq!(connection.reply().await, ":15000");
            }
        });
        let began = std::time::Instant::now();
        join_all(clients).await;
        if began.elapsed().as_secs() >= 4 {
            break;
        }
    }
    let leader = redis.cluster.leader_of(DATA).await;
    assert_eq!(redis.cluster.report(leader, DATA).await.unwrap().term, term);
}

/// Repeats `request` until the store answers many pings during one. Its only worker cannot if the request holds it.
/// A `Z` command gets the name of a new sorted set each time.
async fn assert_leaves_the_worker(redis: &Redis, what: &str, mut request: impl AsyncFnMut(&str)) {
    let mut counts = Vec::new();
    while counts.last().is_none_or(|pings| *pings < 40) {
        assert!(counts.len() < 10, "{what} let only {counts:?} pings pass");
        let (mut connection, mut pings) = (redis.connect(0).await, 0);
        // One costly read gives a sorted set an index, which makes the next ones cheap.
        let set = format!("{}{}", &what[..4], counts.len());
        if what.starts_with('Z') {
            fill(&mut connection, &format!("ZADD {set}"), |it| format!(" {it} m{it}")).await;
        }
        let ping = async {
            while connection.run("PING").await == "+PONG" {
                pings += 1;
            }
        };
        tokio::select! {
            () = request(&set) => {}
            () = ping => panic!("a ping failed"),
        }
        counts.push(pings);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_costly_request_holds_a_worker() {
    let redis = start(1).await;
    let (mut connection, mut subscriber) = (redis.connect(0).await, redis.connect(0).await);
    let (text, pattern) = ("a".repeat(4000), format!("*{}b", "a".repeat(1000)));
    for number in 0..6 {
        connection.run(&format!("SET {text}{number} {text}")).await;
        connection.run(&format!("SADD set {text}{number}")).await;
        subscriber.run(&format!("PSUBSCRIBE {pattern}{number}")).await;
    }
    fill(&mut connection, "MSET", |it| format!(" k{it} v")).await;
    let script = format!("x={}!", "(x)or".repeat(8000));
    for (command, reply) in [
        ("ZRANK % m15000".to_owned(), ":15000"),
        ("ZCOUNT % 1 15000".to_owned(), ":15000"),
        (format!("LCS {text}0 {text}1 LEN"), ":4000"),
        (format!("SSCAN set 0 MATCH {pattern}"), r#"["0", []]"#),
        (format!("KEYS a{pattern}"), "[]"),
        (format!("SCAN 0 MATCH a{pattern}"), r#"["0", []]"#),
        (format!("PUBLISH {text} message"), ":0"),
        (format!("SCRIPT LOAD {script}"), "-ERR Error compiling"),
    ] {
        let run = async |set: &str| connection.expect(&[(&command.replace('%', set), reply)]).await;
        assert_leaves_the_worker(&redis, &command[..12], run).await;
    }
    let mut kv = Plain::on(&redis.cluster, 0).await.kv;
    let count = TxnRequest::when(vec![Compare::count("k", MEMBERS as u64); 2], []);
    let run = async |_: &str| assert!(kv.txn(count.clone()).await.unwrap().into_inner().succeeded);
    assert_leaves_the_worker(&redis, "a transaction", run).await;
}
