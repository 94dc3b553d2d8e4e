//! Tests that the writes of concurrent connections keep their own results, order, quotas and counts.

use super::Redis;
use futures::future::join_all;
use rdb_e2e::resp::Resp;
use rdb_proto::raft::SetQuota;

const CONNECTIONS: usize = 32;
const ROUNDS: usize = 20;
/// Each database with its namespace, which is strong in the first and eventual in the second.
const DATABASES: [(&str, &str); 2] = [("0", "default"), ("1", "cart")];

async fn connect_all(redis: &Redis, database: &str) -> Vec<Resp> {
    let mut connections = join_all((0..CONNECTIONS).map(|_| redis.select(0, database))).await;
    connections[0].expect(&[("SET text abc", "+OK")]).await;
    connections
}

/// The numbers of successful and of failed operations.
async fn counts(redis: &Redis, method: &str, namespace: &str) -> [usize; 2] {
    let samples = rdb_testkit::metrics::scrape(redis.cluster.http_addr(0)).await.unwrap();
    let mut counts = [0; 2];
    for sample in samples.iter().filter(|it| it.name == "flaredb_requests_total") {
        if sample.label("method") == Some(method) && sample.label("namespace") == Some(namespace) {
            counts[usize::from(sample.label("code") != Some("OK"))] += sample.number as usize;
        }
    }
    counts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_get_their_own_results_and_are_counted_once() {
    let redis = Redis::start(1, &["--max-value", "1KiB"]).await;
    let too_large = format!("SET large {}", "x".repeat(2000));
    for ((database, namespace), increment_error) in
        DATABASES.into_iter().zip(["-ERR", "-WRONGMODE"])
    {
        let mut connections = connect_all(&redis, database).await;
        let writers = connections.iter_mut().enumerate().map(async |(n, connection)| {
            for round in 0..ROUNDS {
                let (commands, replies) = match n % 4 {
                    0 => (format!("SET k{n} {round}"), vec!["+OK"]),
                    1 => (
                        format!("SET k{n} old\r\nDEL k{n}\r\nDEL k{n}\r\nSET k{n} {round}"),
                        vec!["+OK", ":1", ":0", "+OK"],
                    ),
                    2 => (format!("INCR text\r\nSET k{n} {round}"), vec![increment_error, "+OK"]),
                    _ => (format!("{too_large}\r\nSET k{n} {round}"), vec!["-ERR", "+OK"]),
                };
                connection.write(format!("{commands}\r\n").as_bytes()).await;
                for start in replies {
                    let reply = connection.reply().await;
                    assert!(reply.starts_with(start), "{namespace} {n}: {reply}, not {start}");
                }
                assert_eq!(connection.run(&format!("GET k{n}")).await, format!("\"{round}\""));
            }
        });
        join_all(writers).await;
        connections[0].expect(&[("GET text", r#""abc""#), ("GET large", "$-1")]).await;
        let each = CONNECTIONS / 4 * ROUNDS;
        assert_eq!(counts(&redis, "Put", namespace).await, [1 + 5 * each, each]);
        assert_eq!(counts(&redis, "Delete", namespace).await, [2 * each, 0]);
        assert_eq!(counts(&redis, "Txn", namespace).await, [0, each]);
    }
}

/// Writes a new key on each connection at once. Returns how many fit, and checks that only those are stored.
async fn burst(redis: &Redis, connections: &mut [Resp], quota: SetQuota) -> usize {
    let (client, namespace) = (redis.cluster.client(), quota.namespace.clone());
    let prefix = if quota.max_rate.is_some() { "rate" } else { "size" };
    client.set_quota(quota).await.unwrap();
    let writers = connections.iter_mut().enumerate();
    let writers = writers.map(async |(n, it)| it.run(&format!("SET {prefix}{n} v")).await);
    let replies = join_all(writers).await;
    let none = SetQuota { namespace, max_keys: Some(0), max_rate: Some(0), ..Default::default() };
    client.set_quota(none).await.unwrap();
    for (n, reply) in replies.iter().enumerate() {
        assert!(reply == "+OK" || reply.starts_with("-QUOTAEXCEEDED"), "{reply}");
        let stored = if reply == "+OK" { r#""v""# } else { "$-1" };
        assert_eq!(connections[n].run(&format!("GET {prefix}{n}")).await, stored);
    }
    replies.iter().filter(|reply| *reply == "+OK").count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_rejects_only_the_concurrent_writes_that_exceed_it() {
    let redis = Redis::start(1, &[]).await;
    for (database, namespace) in DATABASES {
        let mut connections = connect_all(&redis, database).await;
        let quota = || SetQuota { namespace: namespace.to_owned(), ..SetQuota::default() };
        let size = SetQuota { max_keys: Some(11), ..quota() };
        assert_eq!(burst(&redis, &mut connections, size).await, 10, "{namespace}");
        let rate = SetQuota { max_rate: Some(1), ..quota() };
        let admitted = burst(&redis, &mut connections, rate).await;
        assert!((1..CONNECTIONS).contains(&admitted), "{namespace}: {admitted}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_counts_each_command_of_a_pipeline() {
    let redis = Redis::start(1, &[]).await;
    let mut connection = redis.connect(0).await;
    connection.expect(&[("SET k v", "+OK")]).await;
    let rate =
        SetQuota { namespace: "default".to_owned(), max_rate: Some(1), ..SetQuota::default() };
    redis.cluster.client().set_quota(rate).await.unwrap();
    connection.write("HINCRBY h f 1\r\n".repeat(200).as_bytes()).await;
    let mut admitted = 0;
    for _ in 0..200 {
        admitted += usize::from(!connection.reply().await.starts_with("-QUOTAEXCEEDED"));
    }
    assert!((1..50).contains(&admitted), "{admitted}");
}
