//! Imports from a real Valkey, and exports to one. Its replies are the reference for those of the store.

mod changing;
mod cluster;
mod completeness;
mod connecting;
mod failover;
mod following;
mod mistakes;
mod rdb_files;

use super::collections::{fill, run_all};
use super::real_stores::{TIMEOUT, endpoints, json, prepare};
use super::{flaredb, nowhere, run};
use rdb_e2e::resp::{self, Resp};
use rdb_e2e::tool::find_tool;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::node::Node;
use rdb_testkit::ports::Port;
use rdb_testkit::process::resident_bytes;
use rdb_testkit::wait::{ensure, eventually};
use rustix::process::{Pid, Signal, kill_process};
use std::process::Stdio;
use tempfile::TempDir;

pub(crate) struct Valkey {
    node: Node,
    pub(crate) redis: Resp,
    dir: TempDir,
}

impl Valkey {
    pub(crate) async fn start(flags: &[(&str, &str)]) -> Option<Valkey> {
        Valkey::start_as(&[], flags).await
    }

    /// `first` precedes the flags. Reports the test as skipped if Valkey is missing.
    async fn start_as(first: &[String], flags: &[(&str, &str)]) -> Option<Valkey> {
        let program = find_tool("valkey-server")?;
        let dir = tempfile::tempdir().unwrap();
        let mut node = Node::new(&program, dir.path(), 0, &[]).unwrap();
        let (port, bus) = (node.addr().port().to_string(), node.http_addr().port().to_string());
        let path = dir.path().to_str().unwrap();
        let ours = [
            ("--bind", "127.0.0.1"),
            ("--port", &port),
            ("--cluster-port", &bus),
            ("--dir", path),
            ("--save", ""),
            ("--repl-diskless-sync-delay", "0"),
            ("--enable-debug-command", "yes"),
        ];
        node.replace_flags(&[]);
        node.add_args(first);
        ours.iter().chain(flags).for_each(|(flag, value)| node.set_flag(flag, value));
        node.launch().unwrap();
        let listens = eventually(TIMEOUT, "Valkey is ready", async || {
            ensure(
                ["Ready to accept connections", "Sentinel ID is"]
                    .iter()
                    .any(|it| node.log().contains(it)),
                node.log(),
            )
        });
        listens.await.unwrap();
        Some(Valkey { redis: Resp::connect(node.addr()).await, node, dir })
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://{}", self.node.addr())
    }

    async fn lua(&mut self, script: &str) {
        assert_eq!(self.redis.call(&["EVAL", script, "0"]).await, "$-1", "{script}");
    }
}

pub(super) async fn start(args: &[&str]) -> (Cluster, Vec<Port>, Resp) {
    let mut cluster = prepare(1, args);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let redis = Resp::connect(ports[0].addr()).await;
    (cluster, ports, redis)
}

/// Runs a command that must succeed, and removes the times that depend on when it runs.
async fn timeless(redis: &mut Resp, command: &str) -> Vec<String> {
    let reply = redis.run(command).await;
    assert!(!reply.starts_with('-'), "{command}: {reply}");
    let mut items = Vec::from_iter(reply.replace(['[', ']'], "").split(", ").map(str::to_owned));
    match command.split(' ').next().unwrap() {
        "HGETALL" => items = items.chunks(2).map(|pair| pair.join("=")).collect(),
        "XPENDING" => {
            return items.chunks(4).map(|it| format!("{} {} {}", it[0], it[1], it[3])).collect();
        }
        "SMEMBERS" => {}
        _ => {
            let varies =
                ["\"idle\"", "\"inactive\"", "\"radix-tree-keys\"", "\"radix-tree-nodes\""];
            while let Some(at) =
                items.windows(2).position(|it| varies.contains(&&*it[0]) && it[1] != ":-1")
            {
                items.drain(at..at + 2);
            }
            return items;
        }
    }
    items.sort();
    items
}

fn number(reply: &str) -> i64 {
    reply.trim_start_matches(':').parse().unwrap()
}

/// Writes every type, small and large, and a library.
async fn fill_all(source: &mut Valkey) {
    fill(&mut source.redis).await;
    source
        .lua(
            "for i = 1, 1500 do redis.call('SET', 'key:' .. i, i) end
            for i = 1, 100 do redis.call('SADD', 'small:' .. i, i) end
            for i = 1, 3000 do redis.call('SADD', 'members', 'm' .. i); redis.call('RPUSH', 'items', i) end
            for i = 1, 400 do redis.call('XADD', 'log', i .. '-18446744073709551615', 'n', string.rep('x', 700)) end
            for i = 1, 10 do redis.call('RPUSH', 'wide', i .. string.rep('x', 900000)) end
            redis.call('SET', '\\255\\0\\r\\n', '\\254\\0'); redis.call('SET', 'blank', '')",
        )
        .await;
    let commands = [
        "XGROUP CREATE log g 0",
        "XREADGROUP GROUP g ada COUNT 350 STREAMS log >",
        "XCLAIM stream workers bob 0 3-0 IDLE 86400000 RETRYCOUNT 5",
        "ZADD zset inf top",
        "HSET fields kept 1 expiring 2",
        "HPEXPIREAT fields 4000000000000 FIELDS 1 expiring",
        "PEXPIREAT string 4000000000000",
        "PEXPIREAT log 4000000000000",
    ];
    run_all(&mut source.redis, &commands).await;
    source.redis.load_library().await;
}

/// Checks a copy of what [`fill_all`] wrote.
async fn assert_same(source: &mut Resp, target: &mut Resp) {
    for command in [
        "DBSIZE",
        "MGET string blank key:1 key:1500",
        "PTTL key:1",
        "HGETALL hash",
        "HTTL fields FIELDS 1 kept",
        "FCALL_RO get 1 string",
        "PTTL list",
        "LRANGE list 0 -1",
        "LRANGE items 0 -1",
        "LLEN wide",
        "LINDEX wide 9",
        "SMEMBERS set",
        "SMEMBERS members",
        "SMEMBERS small:100",
        "ZRANGE zset 0 -1 WITHSCORES",
        "XRANGE log - +",
        "XPENDING log g - + 1000",
        "XINFO STREAM stream",
        "XRANGE stream - +",
        "XINFO GROUPS stream",
        "XINFO CONSUMERS stream workers",
        "XINFO CONSUMERS stream late",
        "XPENDING stream workers - + 10",
        "XINFO STREAM empty",
        "XINFO GROUPS empty",
    ] {
        let expected = timeless(source, command).await;
        assert!(
            timeless(target, command).await == expected,
            "{command}: {:.300}",
            expected.join(" ")
        );
    }
    assert_eq!(target.call(&[&b"GET"[..], b"\xff\0\r\n"]).await, r#""\xfe\x00""#);
    assert_eq!(target.call(&[&b"HGET"[..], b"binary\0\xff", b"\xff\0"]).await, r#""\xc3\n""#);
    for key in ["string", "hash", "log"] {
        let drift = number(&target.run(&format!("PEXPIRETIME {key}")).await) - 4_000_000_000_000;
        assert!(drift.abs() < 60_000, "{key}: {drift}");
    }
    let deadline = number(&timeless(target, "HPEXPIRETIME fields FIELDS 1 expiring").await[0]);
    assert!((deadline - 4_000_000_000_000).abs() < 60_000, "{deadline}");
    target.expect(&[("XPENDING stream workers IDLE 86000000 - + 10", "[[\"3-0\", \"bob\"")]).await;
}

/// Waits until the reply contains `part`.
async fn until(redis: &mut Resp, command: &str, part: &str) {
    let replied = eventually(TIMEOUT, command, async || {
        let reply = redis.run(command).await;
        ensure(reply.contains(part), reply)
    });
    replied.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_type_is_copied_in_and_out_with_its_expiry() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut target) = start(&[]).await;
    let (at, url) = (endpoints(&cluster), format!("{}/2", source.url()));
    run_all(&mut source.redis, &["SET elsewhere 1", "SELECT 2"]).await;
    fill_all(&mut source).await;
    let total = source.redis.run("DBSIZE").await[1..].to_owned();

    run_all(&mut target, &["SET list old", "SADD set old", "SADD string old"]).await;
    let dry = run(&at, &["import", &url, "--dry-run"]);
    let counts =
        format!(r#"{{"dry_run":true,"expired":"0","not_copied":"0","records":"{total}"}}"#);
    assert_eq!((dry.code, dry.json()), (0, counts), "{}", dry.err);
    for note in ["not a snapshot", "of their own: 0 (1 key)", "use -n db2", "already has 3 keys"] {
        assert!(dry.err.contains(note), "{}", dry.err);
    }
    target.expect(&[("DBSIZE", ":3"), ("GET list", "\"old\"")]).await;

    assert_eq!(json(&at, &["import", &url, "--overwrite"])["records"], total);
    assert_same(&mut source.redis, &mut target).await;

    let mut back = Valkey::start(&[]).await.unwrap();
    run_all(&mut back.redis, &["SET list old", "SADD set old", "XADD stream 9-9 a b"]).await;
    assert_eq!(json(&at, &["export", &back.url()])["records"], total);
    assert_same(&mut source.redis, &mut back.redis).await;
    for (command, url) in [("import", url), ("export", back.url())] {
        let ran = run(&at, &[command, &url, "--verify"]);
        assert!(
            ran.code == 0 && ran.err.contains(&format!("equal: {total} keys")),
            "{}{}",
            ran.out(),
            ran.err
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_copied_is_listed_and_the_rest_is_copied() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut target) = start(&["--max-value", "2KiB", "--max-key", "100"]).await;
    let at = endpoints(&cluster);
    source
        .lua(
            "redis.call('MSET', 'kept', 1, '', 1, 'large\\27[2J', string.rep('x', 2049), 'private', 1)
            redis.call('MSET', 'k' .. string.rep('e', 100), 1, 'l' .. string.rep('e', 9000), 1)
            redis.call('SET', 'later', 1, 'EX', 4000000000)
            redis.call('PFADD', 'kept-visitors', 'a'); redis.call('RPUSH', 'kept-list', 'a')
            for i = 1, 4000 do redis.call('RPUSH', 'long', i) end
            redis.call('RPUSH', 'long', string.rep('x', 2049))
            redis.call('HSET', 'kept-hash', 'a', 1, 'b', 2); redis.call('HEXPIRE', 'kept-hash', 9000, 'FIELDS', 1, 'b')",
        )
        .await;
    // The user that the manual suggests, except for some keys.
    run_all(&mut source.redis, &["ACL SETUSER copier on >pw ~[kl]* ~ +@read +@connection +info"])
        .await;
    let url = source.url().replace("//", "//copier:pw@");
    let listed = [
        ": the key is empty",
        "large\\u{1b}[2J: the value has 2049 bytes, and limits.max_value is 2048",
        "private: the source's user may not read it",
        "eee: the key has 101 bytes",
        "eee: the key has 9001 bytes",
        "long: it holds 2049 bytes",
    ];
    run_all(&mut target, &["RPUSH long old"]).await;
    for flags in [&["--dry-run"][..], &[]] {
        let ran = run(&at, &[&["import", &url], flags].concat());
        assert_eq!(ran.code, 1, "{}", ran.err);
        assert!(
            ran.out().contains(r#""not_copied":"6","records":"5""#),
            "{}{}",
            ran.out(),
            ran.err
        );
        for part in &listed {
            assert!(ran.err.contains(part), "{part}: {}", ran.err);
        }
    }
    target
        .expect(&[
            ("DBSIZE", ":6"),
            ("LRANGE long 0 -1", r#"["old"]"#),
            ("HPERSIST kept-hash FIELDS 2 a b", "[:-1, :1]"),
        ])
        .await;

    json(&at, &["ns", "create", "cart", "--mode", "eventual", "--ttl", "1h"]);
    let ran = run(&at, &["import", &url, "-n", "cart"]);
    for part in ["kept-list: a list needs a strong namespace", "the default TTL"] {
        assert!(ran.err.contains(part), "{part}: {}", ran.err);
    }
    target.expect(&[("SELECT cart", "+OK"), ("DBSIZE", ":4")]).await;

    json(&at, &["ns", "create", "small"]);
    json(&at, &["ns", "update", "small", "--max-keys", "2"]);
    let ran = run(&at, &["import", &url, "-n", "small", "--dry-run"]);
    assert!(ran.err.contains("namespace small may hold only 2 keys"), "{}", ran.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_does_not_grow_with_a_collection_or_a_value() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    // The small items make the pages grow before the large ones come.
    source
        .lua(
            "for i = 1, 64 do redis.call('RPUSH', 'list', i) end
            local large = string.rep('x', 1000000)
            for i = 1, 150 do redis.call('RPUSH', 'list', large) end
            redis.call('SETRANGE', 'string', 150000000, 'x')",
        )
        .await;
    let mut command = flaredb(&nowhere());
    command.args(["import", &source.url(), "--dry-run", "--timeout", "1m"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut peak = 0;
    let ended = eventually(4 * TIMEOUT, "the dry run ends", async || {
        peak = peak.max(resident_bytes(child.id()).unwrap_or(0));
        ensure(child.try_wait().unwrap().is_some(), "it runs")
    });
    ended.await.unwrap();
    let output = child.wait_with_output().unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(out.contains(r#""not_copied":"1","records":"1""#), "{output:?}");
    assert!(peak < 120 << 20, "{peak}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_that_stops_early_says_so_and_can_be_run_again() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut target) = start(&[]).await;
    let (at, url) = (endpoints(&cluster), source.url());
    // At one request a second, the list takes over a minute.
    source
        .lua("for i = 1, 80 do redis.call('RPUSH', 'list', i .. string.rep('x', 140000)) end")
        .await;
    json(&at, &["ns", "create", "slow", "--max-rate", "1"]);
    // A namespace with data is written in place.
    json(&at, &["put", "-n", "slow", "other", "v"]);
    let mut command = flaredb(&at);
    command.args(["import", &url, "-n", "slow", "--timeout", "30s"]);
    let start = async |command: &mut std::process::Command| {
        let before = json(&at, &["ns", "describe", "slow"])["bytes"].clone();
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let began = eventually(TIMEOUT, "a part is written", async || {
            let now = json(&at, &["ns", "describe", "slow"]);
            ensure(now["bytes"] != before, now)
        });
        began.await.unwrap();
        child
    };
    let check = |child: std::process::Child, code, how| {
        let output = child.wait_with_output().unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        assert_eq!((output.status.code(), &output.stdout[..]), (Some(code), &b""[..]), "{err}");
        assert_eq!(err.contains("the collection list is incomplete"), code == 130, "{err}");
        for part in [how, "Run the command again"] {
            assert!(err.contains(part), "{part}: {err}");
        }
    };
    let child = start(&mut command).await;
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    check(child, 130, "interrupted after 0 keys");

    let child = start(&mut command).await;
    // The import reconnects, unless it cannot log in.
    source
        .redis
        .expect(&[("CONFIG SET requirepass new", "+OK"), ("CLIENT KILL TYPE normal", ":1")])
        .await;
    json(&at, &["ns", "update", "slow", "--max-rate", "none"]);
    check(child, 1, "failed after");
    run_all(&mut source.redis, &["ACL SETUSER default nopass"]).await;
    let expected = [("SELECT slow", "+OK"), ("LLEN list", ":80"), ("LINDEX list 79", "\"80x")];
    target.expect(&expected).await;

    assert_eq!(json(&at, &["import", &url, "-n", "slow"])["records"], "1");
    target.expect(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_only_files_are_recognized() {
    let Some(mut source) = Valkey::start(&[("--appendonly", "yes")]).await else { return };
    run_all(&mut source.redis, &["SET a b", "SAVE"]).await;
    for (name, format) in [
        ("appendonlydir", "(AOF)"),
        ("appendonlydir/appendonly.aof.manifest", "(AOF)"),
        ("appendonlydir/appendonly.aof.1.incr.aof", "(AOF)"),
    ] {
        let ran = run(&nowhere(), &["import", source.dir.path().join(name).to_str().unwrap()]);
        let is_named = ran.err.contains(format) && ran.err.contains("flaredb import redis://");
        assert!(ran.code == 1 && is_named, "{name}: {}", ran.err);
    }
}
