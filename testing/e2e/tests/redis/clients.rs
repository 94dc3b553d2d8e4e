//! Tests the fields of `CLIENT LIST`, `CLIENT KILL`, and the counters of `INFO`.

use super::Redis;
use rdb_e2e::resp::Resp;
use std::collections::BTreeMap;

/// The fields of a reply that has pairs of a name, `between` and a value.
fn fields(reply: &str, between: char) -> BTreeMap<String, String> {
    let text = reply.trim_matches('"').replace("\\r\\n", " ").replace("\\n", " ");
    let pairs = text.split(' ').filter_map(|pair| pair.split_once(between));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

async fn listed(admin: &mut Resp, filters: &str) -> BTreeMap<String, String> {
    let reply = admin.run(&format!("CLIENT LIST {filters}")).await;
    assert_eq!(reply.matches("\\n").count(), 1, "{filters}: {reply}");
    fields(&reply, '=')
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_of_any_store_are_described_and_killed() {
    let redis = Redis::start(2, &[]).await;
    let (mut admin, mut queuing) = (redis.connect(0).await, redis.connect(1).await);
    queuing.write(b"CLIENT SETNAME queuing\r\nWATCH a b\r\nMULTI\r\nSET k v\r\n").await;
    while queuing.reply().await != "+QUEUED" {}
    let mut subscriber = redis.select(1, "2").await;
    subscriber.expect(&[("SUBSCRIBE a", "[\"subscribe")]).await;
    let mut blocked = redis.block(1, "BLPOP q 0").await;
    let local = redis.addr(1).to_string();
    for (filters, expected) in [
        ("NAME queuing", "flags=x multi=1 watch=2 cmd=set tot-cmds=4 tot-net-in=51 store=2"),
        ("TYPE pubsub", &format!("flags=P sub=1 db=2 multi=-1 cmd=subscribe laddr={local}")),
        ("FLAGS b", "flags=b cmd=blpop tot-net-out=0 user=default"),
        (&format!("TYPE normal NOT-LADDR {local}"), "cmd=client|list flags=N store=1"),
    ] {
        let found = listed(&mut admin, filters).await;
        for (name, value) in fields(expected, '=') {
            assert_eq!(found[&name], value, "{name} of {filters}: {found:?}");
        }
    }

    let by_address = format!("CLIENT KILL {}", listed(&mut admin, "NAME queuing").await["addr"]);
    let by_id = format!("CLIENT KILL ID {} 5", listed(&mut admin, "FLAGS b").await["id"]);
    admin
        .expect(&[
            ("CLIENT KILL ID 0", "-ERR client-id should be greater than 0"),
            ("CLIENT KILL TYPE x", "-ERR Unknown client type 'x'"),
            ("CLIENT KILL NOT-FLAGS z", "-ERR Unknown flags"),
            ("CLIENT KILL NOT-IP 127.0.0.1", ":0"),
            ("CLIENT KILL MAXAGE x", "-ERR maxage is not an integer"),
            ("CLIENT KILL TYPE normal SKIPME", "-ERR syntax error"),
            ("CLIENT KILL TYPE normal UNKNOWN 1", "-ERR syntax error"),
            (&format!("CLIENT KILL ID{}", " 1".repeat(1024)), "-ERR filters may have 1024"),
            ("CLIENT KILL MAXAGE 100000", ":0"),
            ("CLIENT KILL TYPE replica", ":0"),
            ("CLIENT KILL TYPE pubsub DB 0", ":0"),
            ("CLIENT KILL TYPE pubsub", ":1"),
            (&by_address, "+OK"),
            (&by_address, "-ERR No such client"),
            (&by_id, ":1"),
        ])
        .await;
    assert_eq!(queuing.run("EXEC").await, "closed");
    assert_eq!([subscriber.reply().await, blocked.reply().await], ["closed", "closed"]);
    // The transaction was discarded, and the killed waiter takes nothing.
    admin.expect(&[("GET k", "$-1"), ("RPUSH q item", ":1"), ("LLEN q", ":1")]).await;

    let before = fields(&admin.run("INFO").await, ':');
    admin.expect(&[("GET q", "-WRONGTYPE"), ("PING", "+PONG")]).await;
    let after = fields(&admin.run("INFO").await, ':');
    let number = |info: &BTreeMap<String, String>, name: &str| info[name].parse::<f64>().unwrap();
    for (name, growth) in [
        ("total_commands_processed", 3.0),
        ("total_net_input_bytes", 48.0),
        ("total_error_replies", 1.0),
        ("total_connections_received", 0.0),
    ] {
        assert_eq!(number(&after, name) - number(&before, name), growth, "{name}");
    }
    assert_eq!(after["errorstat_WRONGTYPE"], "count=1");
    assert_eq!(after["tcp_port"], redis.addr(0).port().to_string());
    assert_eq!(after["process_id"], redis.cluster.node(0).pid().unwrap().to_string());
    assert!(number(&after, "used_cpu_user") > 0.0 && number(&after, "used_memory_rss") > 0.0);

    let this_store = format!("CLIENT KILL LADDR {}", redis.addr(0));
    admin.expect(&[(&this_store, ":0"), (&format!("{this_store} SKIPME no"), ":1")]).await;
    assert_eq!(admin.reply().await, "closed");
}
