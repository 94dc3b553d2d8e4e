//! Runs the whole Redis server on a map.

mod ahead;
mod intake;
mod map;
mod owner;
mod store;

use super::*;
use rdb_request::write::Write;
use rdb_runtime::permits::Permits;
use rdb_runtime::tasks::Blocking;
use rdb_types::Expiry;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use store::MapStore;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

struct Server {
    store: Arc<MapStore>,
    redis: Arc<Redis>,
    address: SocketAddr,
}

impl Server {
    async fn start() -> Server {
        let (store, tasks) = (Arc::new(MapStore::default()), Tasks::new(1, Blocking::Inline));
        let (buffers, hub) =
            (ClientBuffers::new(1 << 28), Arc::new(Hub::new(Arc::default(), 1 << 20)));
        let redis = Redis::new(
            StoreId::new(1).unwrap(),
            store.clone(),
            store.clone(),
            tasks.clone(),
            buffers,
            hub,
            Arc::default(),
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tasks.spawn(serve(
            crate::Port::Data,
            vec![crate::Listener::Tcp(listener)],
            redis.clone(),
            Permits::new(100),
            None,
            Default::default(),
        ));
        Server { store, redis, address }
    }

    async fn connect(&self) -> Client {
        Client(BufReader::new(TcpStream::connect(self.address).await.unwrap()))
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    /// Sends a pipeline, with semicolons between its commands. `expected` has the lines of the replies, without lengths.
    async fn check(&mut self, commands: &str, expected: &str) {
        let text: String = commands.split_terminator("; ").flat_map(|it| [it, "\r\n"]).collect();
        self.0.write_all(text.as_bytes()).await.unwrap();
        let (mut lines, mut found) = ((&mut self.0).lines(), Vec::new());
        while found.len() < expected.split_whitespace().count() {
            let line = tokio::time::timeout(Duration::from_secs(60), lines.next_line()).await;
            let line = line.unwrap().unwrap().unwrap();
            if line.ends_with("-1") || !line.starts_with(['$', '*']) {
                found.push(line);
            }
        }
        assert_eq!(found.join(" "), expected, "{commands}");
    }
}

#[tokio::test]
async fn a_pipeline_of_direct_commands_and_jobs_runs_in_order() {
    let mut client = Server::start().await.connect().await;
    let commands = "SET a 1; INCR a; GETSET a 7; HSET h f v; GET a; HGET h f; DEL a; GET a";
    client.check(commands, "+OK :2 2 :1 7 v :1 $-1").await;
}

#[tokio::test]
async fn a_pipeline_of_mixed_commands_is_one_commit() {
    let server = Server::start().await;
    let commands = Vec::from_iter((0..100).map(|at| format!("INCR {at}; EXPIRE {at} 9; GET {at}")));
    server.connect().await.check(&commands.join("; "), &[":1 :1 1"; 100].join(" ")).await;
    assert_eq!(server.store.map.borrow().commits, 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_jobs_share_a_commit() {
    let Server { store, redis, .. } = Server::start().await;
    let increment = async |_| {
        let mut stream = redis.connect(Permits::new(1));
        stream.write_all(b"INCRBYFLOAT n 1\r\n").await?;
        BufReader::new(stream).lines().next_line().await
    };
    futures::future::try_join_all((0..20).map(increment)).await.unwrap();
    let map = store.map.borrow();
    assert_eq!((map.commits, &map.keys[&b"n"[..]].value[..]), (1, &b"20"[..]));
}

#[tokio::test]
async fn a_job_runs_again_after_a_conflict() {
    let server = Server::start().await;
    *server.store.before_commit.lock() =
        Some(Write::Put("k".into(), "rival".into(), Expiry::Never));
    server.connect().await.check("GETSET k mine; GET k", "rival mine").await;
}

#[tokio::test]
async fn a_job_whose_reply_is_lost_is_applied_once() {
    let server = Server::start().await;
    let mut client = server.connect().await;
    server.store.loses_reply.store(true, Relaxed);
    client.check("RPUSH list x", ":1").await;
    assert!(!server.store.loses_reply.load(Relaxed));
    client.check("LLEN list", ":1").await;
}

#[tokio::test]
async fn only_a_committed_transaction_writes_and_publishes() {
    let server = Server::start().await;
    let (mut client, mut other) = (server.connect().await, server.connect().await);
    client.check("WATCH k; MULTI; INCR k; PUBLISH news first", "+OK +OK +QUEUED +QUEUED").await;
    other.check("SET k 5; SUBSCRIBE news", "+OK subscribe news :1").await;
    client.check("EXEC", "*-1").await;
    client.check("MULTI; INCR k; PUBLISH news second; EXEC", "+OK +QUEUED +QUEUED :6 :1").await;
    other.check("", "message news second").await;
}

#[tokio::test]
async fn a_push_wakes_a_blocked_client() {
    let server = Server::start().await;
    let mut waiter = server.connect().await;
    waiter.check("BLPOP queue 0", "").await;
    while server.redis.blocked_clients() == 0 {
        tokio::task::yield_now().await;
    }
    server.connect().await.check("RPUSH queue a b", ":2").await;
    waiter.check("LRANGE queue 0 -1", "queue a b").await;
}

#[tokio::test]
async fn a_job_whose_commit_loses_its_reply_publishes_once() {
    let server = Server::start().await;
    let (mut client, mut subscriber) = (server.connect().await, server.connect().await);
    subscriber.check("SUBSCRIBE c", "subscribe c :1").await;
    server.store.loses_reply.store(true, Relaxed);
    client
        .check("MULTI; INCR k; PUBLISH c a; EXEC; PUBLISH c b", "+OK +QUEUED +QUEUED :1 :1 :1")
        .await;
    subscriber.check("", "message c a message c b").await;
}

/// After a merge of regions, a watch could start at its old position and then fail there, for ever.
#[tokio::test]
async fn a_feed_gives_up_a_position_at_which_it_keeps_failing() {
    let server = Server::start().await;
    let (mut client, mut watches) = (server.connect().await, server.store.new_watches.subscribe());
    client.check("CLIENT TRACKING ON", "").await;
    let restart = watches.wait_for(|count| *count > 1);
    assert!(tokio::time::timeout(Duration::from_secs(20), restart).await.is_ok());
}

#[tokio::test]
async fn protected_mode_serves_only_this_host() {
    use tokio::io::AsyncReadExt;
    let server = Server::start().await;
    for (from, start) in
        [("127.0.0.2:1", "+PONG"), ("[::ffff:127.0.0.1]:1", "+PONG"), ("192.0.2.1:1", "-DENI")]
    {
        let (mut stream, mut reply) =
            (server.redis.connect_from(from.parse().unwrap(), Permits::new(1)), [0; 5]);
        stream.write_all(b"PING\r\n").await.unwrap();
        stream.read_exact(&mut reply).await.unwrap();
        assert_eq!(reply, start.as_bytes(), "{from}");
    }
}
