//! Sources that change during the import, or that lack their data.

use super::{Valkey, start, timeless};
use crate::cli::collections::run_all;
use crate::cli::consent::{expect, repeat};
use crate::cli::real_stores::{TIMEOUT, endpoints};
use crate::cli::{flaredb, run};
use rdb_e2e::resp::Resp;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::{ensure, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Returns the URL of a proxy for one connection. It runs `script` on the source before each pipeline with `command`.
async fn with_worker(source: &Valkey, command: &'static str, script: &'static str) -> String {
    let (listener, addr) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), source.node.addr());
    let url = format!("redis://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let client = listener.accept().await.unwrap().0;
        client.set_nodelay(true).unwrap();
        let (mut requests, mut to_client) = client.into_split();
        let (mut replies, mut to_source) = TcpStream::connect(addr).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut replies, &mut to_client).await });
        let (mut worker, mut buffer) = (Resp::connect(addr).await, vec![0; 1 << 16]);
        while let Ok(count @ 1..) = requests.read(&mut buffer).await {
            if String::from_utf8_lossy(&buffer[..count]).contains(command) {
                assert_eq!(worker.call(&["EVAL", script, "0"]).await, "$-1");
            }
            to_source.write_all(&buffer[..count]).await.unwrap();
        }
    });
    url
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_that_shifts_is_copied_whole() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut target) = start(&[]).await;
    for script in [
        "redis.call('LPOP', 'jobs')",
        "redis.call('LPUSH', 'jobs', 'new')",
        "redis.call('LMOVE', 'jobs', 'jobs', 'LEFT', 'RIGHT')",
    ] {
        source
            .lua("redis.call('DEL', 'jobs') for i = 1, 400 do redis.call('RPUSH', 'jobs', i .. string.rep('x', 1000)) end")
            .await;
        let url = with_worker(&source, "LRANGE", script).await;
        let ran = run(&endpoints(&cluster), &["import", &url, "--overwrite"]);
        assert!(ran.code == 0 && ran.out().contains(r#""records":"1""#), "{}", ran.err);
        let all = "LRANGE jobs 0 -1";
        assert!(target.run(all).await == source.redis.run(all).await, "{script}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_list_that_keeps_shifting_is_named_and_keeps_its_old_value() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut target) = start(&[]).await;
    source
        .lua("for i = 1, 180 do redis.call('RPUSH', 'jobs', i .. string.rep('x', 100000)) end")
        .await;
    let mut command = flaredb(&endpoints(&cluster));
    command.args(["import", &source.url()]).env("TMPDIR", source.dir.path().join("absent"));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(target.run("LRANGE jobs 0 -1").await == source.redis.run("LRANGE jobs 0 -1").await);
    run_all(&mut target, &["DEL jobs", "RPUSH jobs old"]).await;
    for (script, shifts) in [
        ("redis.call('LMOVE', 'jobs', 'jobs', 'LEFT', 'RIGHT')", true),
        ("redis.call('RPUSH', 'jobs', 'new')", false),
    ] {
        let url = with_worker(&source, "LRANGE", script).await;
        let ran = run(&endpoints(&cluster), &["import", &url, "--overwrite", "--timeout", "1m"]);
        let is_named = ran.err.contains("not copied: jobs: it changed");
        assert_eq!((ran.code, is_named), (i32::from(shifts), shifts), "{}", ran.err);
        let copied = source.redis.run("LRANGE jobs 0 179").await;
        let expected = if shifts { r#"["old"]"# } else { &copied };
        assert!(target.run("LRANGE jobs 0 179").await == expected, "{script}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_other_types_keep_every_element_that_stays() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut target) = start(&[]).await;
    let fill =
        "for i = 1, 600 do redis.call('HSET', 'h', 'f' .. i, i) redis.call('SADD', 's', 'm' .. i)
        redis.call('ZADD', 'z', i, 'm' .. i) redis.call('XADD', 'x', i .. '-1', 'n', 'v' .. i) end";
    source.lua(fill).await;
    let remove = "redis.call('HDEL', 'h', redis.call('HRANDFIELD', 'h')) redis.call('SPOP', 's', 5)
        redis.call('ZPOPMIN', 'z', 5) redis.call('XTRIM', 'x', 'MAXLEN', redis.call('XLEN', 'x') - 5)";
    let ran = run(&endpoints(&cluster), &["import", &with_worker(&source, "COUNT", remove).await]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    for command in ["HGETALL h", "SMEMBERS s", "ZRANGE z 0 -1", "XRANGE x - +"] {
        let copied = timeless(&mut target, command).await;
        let left = timeless(&mut source.redis, command).await;
        assert!(left.len() > 100 && left.iter().all(|it| copied.contains(it)), "{command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_gets_another_type_is_named() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, _) = start(&[]).await;
    source.lua("for i = 1, 600 do redis.call('SADD', 's', 'm' .. i) end").await;
    let replace = "if redis.call('INCR', 'calls') == 2 then redis.call('SET', 's', 'v') end";
    let ran = run(&endpoints(&cluster), &["import", &with_worker(&source, "TYPE", replace).await]);
    assert!(ran.code == 1 && ran.err.contains("not copied: s: it changed"), "{}", ran.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_needs_its_primary() {
    let flags = [("--repl-diskless-sync-delay", "0")];
    let Some(mut primary) = Valkey::start(&flags).await else { return };
    let mut replica = Valkey::start(&[]).await.unwrap();
    let ((cluster, _ports, _), url) = (start(&[]).await, replica.url());
    let import = |args: &[&str], code, part: &str| {
        let ran = run(&endpoints(&cluster), &[&["import"], args].concat());
        let said = format!("{}{}", ran.out(), ran.err);
        assert!(ran.code == code && said.contains(part), "{args:?}: {}: {said}", ran.code);
    };
    let unused = Port::take().unwrap();
    let [lose, follow] =
        [unused.addr(), primary.node.addr()].map(|it| format!("REPLICAOF 127.0.0.1 {}", it.port()));
    run_all(&mut replica.redis, &[&lose, "ACL SETUSER blind on >pw ~* +@read +@connection"]).await;
    import(&[&url], 1, "not connected to its primary");
    import(&[&url, "--stale"], 1, "has no keys");
    import(&[&url.replace("//", "//blind:pw@")], 1, "may not run INFO");

    run_all(&mut primary.redis, &["SET k v"]).await;
    run_all(&mut replica.redis, &[&follow]).await;
    let synced = eventually(TIMEOUT, "the replica has synced", async || {
        let info = replica.redis.run("INFO replication").await;
        ensure(info.contains("master_link_status:up"), info)
    });
    synced.await.unwrap();
    import(&[&url], 0, r#""records":"1""#);

    run_all(&mut replica.redis, &[&lose]).await;
    import(&[&url], 1, "--stale");
    import(&[&url, "--stale"], 0, r#""records":"1""#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_source_that_is_loading_is_rejected() {
    let flags = [
        ("--enable-debug-command", "yes"),
        ("--key-load-delay", "10000"),
        ("--loading-process-events-interval-bytes", "1024"),
    ];
    let Some(mut source) = Valkey::start(&flags).await else { return };
    let (cluster, _ports, _) = start(&[]).await;
    let fill = ["CONFIG SET rdbcompression no", "DEBUG POPULATE 10000 key 500"];
    run_all(&mut source.redis, &fill).await;
    source.redis.write(b"DEBUG RELOAD\r\n").await;
    let loads = async || ensure(source.node.log().contains("Loading RDB"), "not yet");
    eventually(TIMEOUT, "the source is loading", loads).await.unwrap();
    for url in [source.url(), source.url().replace("//", "//default:any@")] {
        let ran = run(&endpoints(&cluster), &["import", &url, "--timeout", "30s"]);
        assert!(ran.code == 1 && ran.err.contains("LOADING"), "{}", ran.err);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_during_the_copy_is_an_error() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, _) = start(&[]).await;
    run_all(&mut source.redis, &["DEBUG POPULATE 3000"]).await;
    let url = with_worker(&source, "STRLEN", "redis.call('FLUSHALL')").await;
    expect(&endpoints(&cluster), &["import", &url], 1, "was flushed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_just_after_the_check_of_its_key_is_kept() {
    let Some(mut target) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    run_all(&mut store, &["MSET a ours b ours"]).await;
    let url = with_worker(&target, "MULTI", "redis.call('SETNX', 'b', 'theirs')").await;
    expect(&endpoints(&cluster), &["export", &url, "--delete"], 1, "another client has changed b");
    target.redis.expect(&[("GET b", "\"theirs\"")]).await;

    // This client writes between two parts of a collection.
    repeat(&mut store, 5000, "redis.call('HSET', 'h', i, 'ours')").await;
    let script = "if redis.call('HLEN', 'h') == 1000 then for i = 1, 50 do redis.call('HSET', 'h', i, 'theirs') end end";
    let url = with_worker(&target, "MULTI", script).await;
    expect(&endpoints(&cluster), &["export", &url, "--delete"], 1, "another client has changed h");
    repeat(
        &mut target.redis,
        5000,
        "assert(redis.call('HGET', 'h', i) == (i <= 50 and 'theirs' or 'ours'))",
    )
    .await;
}
