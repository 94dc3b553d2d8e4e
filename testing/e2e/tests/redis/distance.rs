//! Tests hot keys and shared connections between distant stores, where jobs start before earlier ones have committed.

use super::Redis;
use futures::future::{join, join_all};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{self, Resp};
use rdb_testkit::cluster::DATA;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

const COMMANDS: usize = 400;

/// Sends commands at a steady rate without waiting for their replies, and returns those.
async fn trickle(stores: &Redis, store: usize, command: impl Fn(usize) -> String) -> Vec<String> {
    let (reader, mut writer) = TcpStream::connect(stores.addr(store)).await.unwrap().into_split();
    let mut replies = Resp::over(tokio::io::join(reader, tokio::io::sink()));
    let send = async {
        let mut pace = tokio::time::interval(Duration::from_millis(4));
        for at in 0..COMMANDS {
            pace.tick().await;
            writer.write_all(&resp::encode(&Vec::from_iter(command(at).split(' ')))).await.unwrap();
        }
    };
    let receive = async {
        let mut all = Vec::new();
        while all.len() < COMMANDS {
            all.push(replies.reply().await);
        }
        all
    };
    join(send, receive).await.1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_connections_on_a_hot_key_stay_in_order_through_leader_changes() {
    let mut cluster = Cluster::prepare(3, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.add_mesh(Duration::from_millis(10)).await;
    cluster.start_all().await.unwrap();
    let stores = &Redis { cluster, ports };
    stores.connect(0).await.expect(&[("HSET hot n 0", ":1")]).await;

    // Each third command shows how many of the connection's earlier ones have been applied.
    let clients = (0..3).map(|store| {
        trickle(stores, store, move |at| match at % 3 {
            0 => "HINCRBY hot n 1".to_owned(),
            1 => format!("RPUSH own:{store} {at}"),
            _ => format!("LLEN own:{store}"),
        })
    });
    let transfers = async {
        for length in [30, 70] {
            stores.connect(0).await.until_within("LLEN own:0", length..=u64::MAX).await;
            let leader = stores.cluster.leader_of(DATA).await;
            stores.cluster.move_leader(DATA, (leader + 1) % 3).await;
        }
    };
    let mut sums = Vec::new();
    for replies in join(join_all(clients), transfers).await.0 {
        let number = |it: &String| it[1..].parse::<usize>().unwrap_or_else(|_| panic!("{it}"));
        let numbers = Vec::from_iter(replies.iter().map(number));
        for (at, number) in numbers.iter().enumerate().filter(|(at, _)| at % 3 != 0) {
            assert_eq!(*number, at / 3 + 1, "command {at}");
        }
        assert!(numbers.iter().step_by(3).is_sorted());
        sums.extend(numbers.into_iter().step_by(3));
    }
    sums.sort();
    assert_eq!(sums, Vec::from_iter(1..=3 * COMMANDS.div_ceil(3)));
    let mut ahead = 0;
    for store in 0..3 {
        ahead += stores.connect(store).await.info("flaredb_commits_ahead:").await;
    }
    assert!(ahead > 0, "every commit waited for the previous one");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_messages_of_linked_jobs_stay_in_order_when_they_are_sent_again() {
    let mut cluster = Cluster::prepare(3, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.add_mesh(Duration::from_millis(10)).await;
    cluster.start_all().await.unwrap();
    let stores = &Redis { cluster, ports };
    let mut subscriber = stores.connect(1).await;
    subscriber.expect(&[("SET n 0", "+OK"), ("SUBSCRIBE news", "[")]).await;
    stores.cluster.move_leader(DATA, 0).await;
    let script = |_| "EVAL redis.call('publish','news',redis.call('incr',KEYS[1])) 1 n".to_owned();
    let listening = async {
        let mut numbers = Vec::new();
        while numbers.last() != Some(&COMMANDS) {
            let message = subscriber.reply().await;
            numbers.push(message.rsplit('"').nth(1).unwrap().parse().unwrap());
            if numbers.len() % 50 == 0 && numbers.len() < COMMANDS - 100 {
                stores.cluster.mesh().reset();
            }
        }
        numbers
    };
    let numbers = join(trickle(stores, 1, script), listening).await.1;
    assert!(numbers.is_sorted(), "{numbers:?}");
}
