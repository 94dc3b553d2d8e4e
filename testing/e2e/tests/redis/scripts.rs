//! Tests the script cache, the sandbox and its limits.

use super::Redis;
use rdb_e2e::cluster::DATA;
use rdb_e2e::resp;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_are_cached_by_digest() {
    let redis = Redis::start(1, &[]).await;
    let mut connection = redis.connect(0).await;
    let digest = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let (run, exists) =
        (format!("EVALSHA {} 0", digest.to_uppercase()), format!("SCRIPT EXISTS {digest} x"));
    connection.expect(&[(&run, "-NOSCRIPT")]).await;
    assert_eq!(connection.call(&["SCRIPT", "LOAD", "return 1"]).await, format!("{digest:?}"));
    connection
        .expect(&[
            (&run, ":1"),
            (&exists, "[:1, :0]"),
            ("MULTI", "+OK"),
            (&run, "+QUEUED"),
            ("EXEC", "[:1]"),
            ("SCRIPT FLUSH", "+OK"),
            (&run, "-NOSCRIPT"),
        ])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_stays_in_its_sandbox_and_within_its_limits() {
    let redis = Redis::start(1, &["--script-timeout", "1m"]).await;
    let mut connection = redis.connect(0).await;
    for name in [
        "os",
        "io",
        "require",
        "dofile",
        "loadfile",
        "loadstring",
        "load",
        "debug",
        "coroutine",
        "newproxy",
        "getfenv",
    ] {
        let reply = connection.call(&["EVAL", &format!("return type({name})"), "0"]).await;
        assert!(reply.contains("nonexistent global"), "{name}: {reply}");
    }
    assert!(connection.call(&["EVAL", "\x1bLuaQ", "0"]).await.starts_with("-ERR Error compiling"));
    for (script, part) in [
        ("return string.rep('x', 1e9)", "memory limit"),
        ("pcall(string.rep, 'x', 1e9) return 1", "memory limit"),
        ("local t = {} t[1] = t return t", "too large or too deeply nested"),
        ("local t = {} for i = 1, 40 do t = {t, t} end return t", "too large or too deeply nested"),
        ("pcall(redis.call, 'set', '', 'v')", "the key is empty"),
    ] {
        let reply = connection
            .call(&["EVAL", &format!("redis.call('set', 'before', 1) {script}"), "0"])
            .await;
        assert!(reply.starts_with("-ERR") && reply.contains(part), "{script}: {reply}");
        connection.expect(&[("EXISTS before", ":0")]).await;
    }
    for (script, part) in [
        ("return string.match(string.rep('a', 1e5), string.rep('a?', 1e5))", "pattern too complex"),
        ("return unpack({}, -2^31, 2^31 - 1)", "out of range"),
        ("table.insert({}, -2^31, 1)", "out of range"),
        ("local function f() return 1 + f() end return f()", "stack overflow"),
        ("return redis.call('eval', 'return 1', 0)", "not allowed from script"),
        ("return redis.call('select', 1)", "it can SELECT only its own"),
        ("return redis.call('fcall', 'f', 0)", "not allowed from script"),
        ("return redis.call('multi')", "not allowed from script"),
        ("return string.rep('', 2^31 - 1)", "\"\""),
    ] {
        let reply = connection.call(&["EVAL", script, "0"]).await;
        assert!(reply.contains(part), "{script}: {reply}");
    }
    connection.call(&["EVAL", "string.len = nil rawset(_G, 'left', 1)", "0"]).await;
    assert_eq!(
        connection.call(&["EVAL", "return {string.len('ab'), rawget(_G, 'left')}", "0"]).await,
        "[:2]"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_of_many_scripts_stops_at_the_request_timeout() {
    let redis = Redis::start(1, &["--request-timeout", "4s", "--script-timeout", "1m"]).await;
    let mut connection = redis.connect(0).await;
    connection.expect(&[("MULTI", "+OK"), ("SET k v", "+QUEUED")]).await;
    let second = "local start = redis.call('time')[1] while redis.call('time')[1] == start do end";
    for _ in 0..100 {
        connection.call(&["EVAL", second, "0"]).await;
    }
    connection.expect(&[("EXEC", "-DEADLINEEXCEEDED"), ("EXISTS k", ":0")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_script_escapes_the_time_limit() {
    let redis = Redis::start(1, &["--script-timeout", "300ms"]).await;
    let mut connection = redis.connect(0).await;
    for script in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "xpcall(function() while true do end end, function() while true do end end)",
        "return string.find(string.rep('a', 1e4), 'a-a-a-a-a-b')",
        "return string.rep('aaaaa', 1e6):find(string.rep('a', 1e5) .. 'b', 1, true)",
    ] {
        let script = format!("redis.call('set', 'before', 1) {script}");
        let reply = connection.call(&["EVAL", &script, "0"]).await;
        assert!(reply.contains("time limit"), "{script}: {reply}");
        connection.expect(&[("EXISTS before", ":0")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_scripts_share_commits_and_fail_separately() {
    let redis = Redis::start(1, &["--script-timeout", "1s"]).await;
    let mut connection = redis.connect(0).await;
    connection.expect(&[("SET n 0", "+OK")]).await;
    let eval = |script: &str| resp::encode(&["EVAL", script, "0"]);
    let increment = eval("return redis.call('incr', 'n')");
    let applied = async || redis.cluster.report(0, DATA).await.unwrap().applied_index;
    let before = applied().await;
    connection.write(&increment.repeat(200)).await;
    for count in 1..=200 {
        assert_eq!(connection.reply().await, format!(":{count}"));
    }
    assert!(applied().await - before < 100);

    let unknown = resp::encode(&["EVALSHA", &"0".repeat(40), "0"]);
    let endless = eval("redis.call('incr', 'n') while true do end");
    let failures = [(eval("error('no')"), "-ERR"), (unknown, "-NOSCRIPT"), (endless, "time limit")];
    for (count, (failing, error)) in (201..).step_by(2).zip(failures) {
        connection.write(&[&increment[..], &failing, &increment].concat()).await;
        assert_eq!(connection.reply().await, format!(":{count}"));
        assert!(connection.reply().await.contains(error), "{error}");
        assert_eq!(connection.reply().await, format!(":{}", count + 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loaded_script_outlasts_any_number_of_others_and_a_full_cache_refuses_more() {
    let redis = Redis::start(1, &[]).await;
    let mut client = redis.connect(0).await;
    let digest = client.call(&["SCRIPT", "LOAD", "return redis.call('incr', 'to')"]).await;
    let large = |number: usize| format!("return {number} --{}", "x".repeat(200_000));
    for number in 0..100 {
        assert_eq!(client.call(&["EVAL", &large(number), "0"]).await, format!(":{number}"));
    }
    let run = format!("EVALSHA {} 0", digest.trim_matches('"'));
    let steps =
        [("MULTI", "+OK"), ("DECR from", "+QUEUED"), (&run, "+QUEUED"), ("EXEC", "[:-1, :1]")];
    client.expect(&steps).await;
    let mut last = String::new();
    for number in 0..100 {
        last = client.call(&["SCRIPT", "LOAD", &large(number)]).await;
    }
    assert!(last.starts_with("-ERR the loaded scripts of this database take 16 MiB"), "{last}");
    let neighbor = redis.select(0, "2").await.call(&["SCRIPT", "LOAD", &large(100)]).await;
    assert!(neighbor.starts_with('"'), "{neighbor}");
    client.expect(&[(&run, ":2"), ("EVAL return(1) 0", ":1"), ("SCRIPT FLUSH", "+OK")]).await;
    assert!(client.call(&["SCRIPT", "LOAD", &large(99)]).await.starts_with('"'));
}
