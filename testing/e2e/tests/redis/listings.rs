//! Tests the commands on all keys at size: in scripts and transactions, and `FLUSHDB`.

use super::Redis;
use super::large::TIMEOUTS;
use futures::TryStreamExt;
use rdb_client::{PutOptions, WatchOptions};
use rdb_e2e::cluster::DATA;
use std::cell::Cell;

const DELETE_MATCHES: &str = "local cursor, deleted = '0', 0
    repeat
        local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1], 'COUNT', 1000)
        if #page[2] > 0 then deleted = deleted + redis.call('DEL', unpack(page[2])) end
        cursor = page[1]
    until cursor == '0'
    return deleted";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_deletes_by_pattern_while_matching_keys_are_written() {
    let redis = Redis::start(1, &TIMEOUTS).await;
    let (mut resp, is_done) = (redis.connect(0).await, Cell::new(false));
    assert_eq!(resp.run_with("MSET other v", 0..70_000, |at| format!("cache:{at} v")).await, "+OK");
    resp.pipeline(&[("MULTI", "+OK"), ("DBSIZE", "+"), ("EXEC", "[:70001]")]).await;
    resp.pipeline(&[
        ("MULTI", "+OK"),
        ("SET new v", "+"),
        ("DBSIZE", "+"),
        ("EXEC", "[+OK, :70002]"),
    ])
    .await;
    let write = async |command: &str| {
        let (mut writer, mut count) = (redis.connect(0).await, 0);
        while !is_done.get() {
            let reply = writer.run(&format!("{command} cache:{command}:{count} v")).await;
            assert!(reply == "+OK" || reply == ":1", "{reply}");
            count += 1;
        }
        count
    };
    let delete = async {
        let reply = resp.call(&["EVAL", DELETE_MATCHES, "0", "cache:*"]).await;
        is_done.set(true);
        reply[1..].parse::<usize>().expect(&reply)
    };
    let (strings, sets, deleted) = tokio::join!(write("SET"), write("SADD"), delete);
    assert!(deleted > 70_000, "{deleted}");
    assert_eq!(resp.run("DBSIZE").await, format!(":{}", 70_002 + strings + sets - deleted));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_deletes_by_pattern_while_matching_keys_expire() {
    let redis = Redis::start(1, &TIMEOUTS).await;
    let mut resp = redis.connect(0).await;
    let fill = "for i = 1, 30000 do redis.call('SET', 'cache:' .. i, 'v', 'PX', 2 * i) end";
    assert_eq!(resp.call(&["EVAL", fill, "0"]).await, "$-1");
    let reply = resp.call(&["EVAL", DELETE_MATCHES, "0", "cache:*"]).await;
    assert!(reply[1..].parse::<usize>().is_ok_and(|deleted| deleted > 10_000), "{reply}");
    resp.expect(&[("KEYS *", "[]")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cursor_passes_between_scripts_commands_and_stores() {
    let redis = Redis::start(5, &[]).await;
    redis.connect(0).await.expect(&[("MSET a 1 b 1 c 1 d 1 e 1", "+OK")]).await;
    let (mut cursor, mut keys) = ("0".to_owned(), String::new());
    for (store, name) in [(0, "SCAN"), (3, "EVAL_RO"), (1, "EVAL"), (2, "EVAL"), (4, "SCAN")] {
        let command = match name {
            "SCAN" => format!("SCAN {cursor} COUNT 1"),
            _ => format!(
                "{name} return(redis.call('SCAN',tostring(tonumber(ARGV[1])),'COUNT',1)) 0 {cursor}"
            ),
        };
        let reply = redis.connect(store).await.run(&command).await;
        let [_, next, _, key, _] = Vec::from_iter(reply.split('"'))[..] else { panic!("{reply}") };
        (cursor, keys) = (next.to_owned(), keys + key);
    }
    assert_eq!((&*cursor, &*keys), ("0", "abcde"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_flush_is_one_entry_that_no_watch_passes_unawares() {
    let redis = Redis::start(3, &TIMEOUTS).await;
    let (mut resp, client) = (redis.connect(0).await, redis.cluster.client());
    assert_eq!(resp.run_with("MSET", 0..20_000, |at| format!("{at} v")).await, "+OK");
    resp.expect(&[("HSET h old v", ":1"), ("HGET h old", r#""v""#), ("GET 7", r#""v""#)]).await;
    client.put("cart", "kept", "v", PutOptions::default()).await.unwrap();
    let mut watch = client.watch("default", WatchOptions::default());
    watch.try_next().await.unwrap();
    let applied = async || redis.cluster.report(0, DATA).await.unwrap().applied_index;
    let before = applied().await;
    resp.expect(&[
        ("FLUSHDB", "+OK"),
        ("DBSIZE", ":0"),
        ("GET 7", "$-1"),
        ("HSET h new v", ":1"),
        ("HKEYS h", r#"["new"]"#),
    ])
    .await;
    assert!(applied().await - before < 20);
    let ended = watch.try_for_each(async |it| {
        assert!(it.events.is_empty(), "{it:?}");
        Ok(())
    });
    assert_eq!(ended.await.unwrap_err().reason, Some(rdb_types::Reason::Compacted));
    assert!(client.get("cart", "kept", Default::default()).await.unwrap().found);
}
