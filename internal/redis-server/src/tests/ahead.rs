//! Jobs that start before earlier ones have committed. Time is simulated.

use super::*;
use futures::future::{join, join_all};
use tokio::io::AsyncBufRead;
use tokio::time::{Instant, sleep};

const COMMIT: Duration = Duration::from_millis(100);
/// The time between two commands.
const GAP: Duration = Duration::from_millis(10);

pub(super) async fn distant() -> Server {
    let server = Server::start().await;
    *server.store.commit_delay.lock() = COMMIT;
    server
}

/// Reads a reply, and joins the lines of an array with spaces.
async fn reply(from: &mut (impl AsyncBufRead + Unpin)) -> String {
    let (mut lines, mut words, mut left) = (from.lines(), Vec::new(), 1);
    while left > 0 {
        let line = lines.next_line().await.unwrap().unwrap();
        match line.split_at(1) {
            ("*", count) if count != "-1" => left += count.parse::<i32>().unwrap() - 1,
            ("$", length) if length != "-1" => {}
            _ => {
                left -= 1;
                words.push(line);
            }
        }
    }
    words.join(" ")
}

impl Server {
    /// Sends each command on a connection of its own, one gap after the last. Returns the replies, and the commits that each waited for.
    pub(super) async fn staggered(&self, commands: &[&str]) -> (Vec<String>, Vec<u128>) {
        let run = async |(at, command): (u32, &&str)| {
            sleep(GAP * at).await;
            let (mut stream, sent) = (self.redis.connect(Permits::new(1)), Instant::now());
            stream.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
            let reply = reply(&mut BufReader::new(stream)).await;
            (reply, (sent.elapsed() + COMMIT / 2).as_millis() / COMMIT.as_millis())
        };
        join_all((0..).zip(commands).map(run)).await.into_iter().unzip()
    }

    /// Like [`Server::staggered`], on one connection that has shown itself to be shared.
    async fn shared(&self, commands: &[&str]) -> (Vec<String>, Vec<u128>) {
        let (reader, mut writer) = tokio::io::split(self.redis.connect(Permits::new(1)));
        let (mut reader, start) = (BufReader::new(reader), Instant::now());
        let send = async {
            for (pause, command) in
                [(Duration::ZERO, &"SET first 1"), (COMMIT - GAP, &"SET second 1")]
                    .into_iter()
                    .chain(commands.iter().map(|it| (GAP, it)))
            {
                sleep(pause).await;
                writer.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
            }
            writer.shutdown().await.unwrap();
        };
        let receive = async {
            assert_eq!([reply(&mut reader).await, reply(&mut reader).await], ["+OK"; 2]);
            let mut all = Vec::new();
            for at in 0..commands.len() as u32 {
                let reply = reply(&mut reader).await;
                let waited = start.elapsed() - (COMMIT + GAP * at);
                all.push((reply, (waited + COMMIT / 2).as_millis() / COMMIT.as_millis()));
            }
            all.into_iter().unzip()
        };
        join(send, receive).await.1
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_on_a_hot_key_each_wait_for_one_commit() {
    let script = [
        ("RPUSH l a b", ":2"),
        ("RPUSH l c", ":3"),
        ("LPOP l", "a"),
        ("RPOP l 5", "c b"),
        ("LPUSHX l d", ":0"),
        ("ZADD l 1 x 2 y", ":2"),
        ("ZINCRBY l 2 x", "3"),
        ("ZPOPMAX l", "x 3"),
        ("GETSET s 1", "$-1"),
        ("SETNX s 2", ":0"),
        ("INCRBYFLOAT s 1", "2"),
        ("ZADD l 0 z", ":1"),
        ("ZADD l 5 w", ":1"),
        ("ZPOPMIN l 9", "z 0 y 2 w 5"),
    ];
    let server = distant().await;
    let (replies, waits) = server.staggered(&script.map(|it| it.0)).await;
    assert_eq!(replies, script.map(|it| it.1));
    assert_eq!(waits, [1; 14]);
}

#[tokio::test(start_paused = true)]
async fn a_key_whose_expiry_is_decided_by_its_commit_is_waited_for() {
    let commands = ["SET k 1 EX 9 GET", "INCRBYFLOAT k 1", "HSET other f v"];
    let (replies, waits) = distant().await.staggered(&commands).await;
    assert_eq!((replies, waits), (["$-1", "2", ":1"].map(String::from).into(), vec![1, 2, 1]));
}

#[tokio::test(start_paused = true)]
async fn jobs_behind_a_conflict_run_again_in_order() {
    let server = distant().await;
    *server.store.before_commit.lock() = Some(Write::Put("n".into(), "10".into(), Expiry::Never));
    let (replies, _) = server.staggered(&["INCRBYFLOAT n 1"; 5]).await;
    assert_eq!(replies, ["11", "12", "13", "14", "15"]);
}

#[tokio::test(start_paused = true)]
async fn no_reply_shows_a_write_that_never_commits() {
    let server = distant().await;
    *server.store.forbidden.lock() = Some("bad".into());
    let (replies, _) = server.staggered(&["GETSET k bad", "SETNX k good", "GETSET k next"]).await;
    assert!(replies[0].contains("forbidden"), "{replies:?}");
    assert_eq!(replies[1..], [":1", "good"]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_write_of_a_watched_key_aborts_exec() {
    let server = distant().await;
    let mut watcher = BufReader::new(server.redis.connect(Permits::new(1)));
    watcher.write_all(b"WATCH k\r\nMULTI\r\nINCR other\r\n").await.unwrap();
    let exec = async {
        sleep(2 * GAP).await;
        watcher.write_all(b"EXEC\r\n").await.unwrap();
        for expected in ["+OK", "+OK", "+QUEUED", "*-1"] {
            assert_eq!(reply(&mut watcher).await, expected);
        }
    };
    join(server.staggered(&["HSET unrelated f v", "GETSET k 1"]), exec).await;
}

#[tokio::test(start_paused = true)]
async fn the_commands_of_a_shared_connection_each_wait_for_one_commit() {
    let commands = ["SET a 1", "GET a", "INCR a", "SET b 7", "MGET a b", "DEL a", "GET a"];
    let (replies, waits) = distant().await.shared(&commands).await;
    assert_eq!(replies, ["+OK", "1", ":2", "+OK", "2 7", ":1", "$-1"]);
    assert_eq!(waits, [1; 7]);
}

#[tokio::test(start_paused = true)]
async fn a_command_that_cannot_be_linked_follows_those_in_flight() {
    let commands = ["SET a 1", "INCR a", "MULTI", "INCR a", "EXEC", "INCR a", "PING", "GET a"];
    let (replies, _) = distant().await.shared(&commands).await;
    assert_eq!(replies, ["+OK", ":2", "+OK", "+QUEUED", ":3", ":4", "+PONG", "4"]);
}

#[tokio::test(start_paused = true)]
async fn the_commands_behind_a_rejected_one_are_applied_once_and_in_order() {
    let server = distant().await;
    *server.store.forbidden.lock() = Some("bad".into());
    let commands = ["RPUSH l a", "RPUSH l bad", "INCR n", "RPUSH l b", "INCR n", "LRANGE l 0 -1"];
    let (mut replies, _) = server.shared(&commands).await;
    assert!(replies.remove(1).contains("forbidden"));
    assert_eq!(replies, [":1", ":1", ":2", ":2", "a b"]);
}

#[tokio::test(start_paused = true)]
async fn a_later_command_does_not_pass_one_that_has_a_conflict() {
    let server = distant().await;
    let rival = async {
        sleep(2 * COMMIT + GAP / 2).await;
        *server.store.before_commit.lock() =
            Some(Write::Put("a".into(), "10".into(), Expiry::Never));
    };
    let commands = ["SET x 0", "INCR a", "SET b 1"];
    let (replies, _) = join(server.shared(&commands), rival).await.0;
    assert_eq!(replies, ["+OK", ":11", "+OK"]);
    let map = server.store.map.borrow();
    assert!(map.keys[&b"a"[..]].timestamp <= map.keys[&b"b"[..]].timestamp);
}

#[tokio::test(start_paused = true)]
async fn a_large_reply_is_not_recorded_and_delays_the_connection_only_briefly() {
    let (server, value) = (distant().await, "x".repeat(20_000));
    server.staggered(&[&format!("SET large {value}")]).await;
    let commands = [&["SET a 1", "GET large", "PING"][..], &["SET a 2"; 299]].concat();
    let (replies, waits) = server.shared(&commands).await;
    assert_eq!(replies[1], value);
    assert!(waits.iter().all(|it| *it <= 4) && waits[250..] == [1; 52], "{waits:?}");
    assert!(server.store.map.borrow().jobs.values().all(|result| result.len() < value.len()));
}

#[tokio::test(start_paused = true)]
async fn jobs_whose_replies_are_lost_are_sent_again_together_and_applied_once() {
    let server = distant().await;
    let outage = async {
        sleep(2 * COMMIT + GAP / 2).await;
        server.store.loses_all_replies.store(true, Relaxed);
        sleep(3 * COMMIT).await;
        server.store.loses_all_replies.store(false, Relaxed);
    };
    let (replies, waits) = join(server.shared(&["INCR n"; 40]), outage).await.0;
    assert_eq!(replies, Vec::from_iter((1..=40).map(|it| format!(":{it}"))));
    assert!(waits.iter().all(|it| *it <= 8), "{waits:?}");
}

#[tokio::test(start_paused = true)]
async fn the_timeouts_of_jobs_in_flight_do_not_add_up() {
    let server = distant().await;
    let hang = async {
        sleep(COMMIT + GAP / 2).await;
        server.store.loses_all_replies.store(true, Relaxed);
    };
    let (replies, waits) = join(server.shared(&["INCR n"; 8]), hang).await.0;
    assert!(replies[1..].iter().all(|it| it.starts_with('-')), "{replies:?}");
    let timeout = crate::store::Environment::settings(&*server.store).request_timeout;
    assert!(waits.iter().all(|it| *it < 2 * timeout.as_millis() / COMMIT.as_millis()), "{waits:?}");
}
