//! Exit code 0 means that the application will find everything.

use super::following::Follower;
use super::{Valkey, start, until};
use crate::cli::collections::run_all;
use crate::cli::consent::{expect, repeat};
use crate::cli::real_stores::{endpoints, json};
use crate::cli::{flaredb, run};
use rustix::process::Signal;
use std::process::Stdio;
use tokio::io::AsyncReadExt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_lags_is_waited_for() {
    let Some(mut primary) = Valkey::start(&[]).await else { return };
    let (mut replica, (cluster, _ports, mut store)) = (primary.replica().await, start(&[]).await);
    let (at, url) = (endpoints(&cluster), replica.url());
    let follower = Follower::start(&at, &["import", &url]).await;
    run_all(&mut replica.redis, &["CLIENT PAUSE 600000 WRITE"]).await;
    run_all(&mut primary.redis, &["SET last 1"]).await;
    follower.signal(Signal::INT);
    let ran = run(&at, &["import", &url, "--verify", "--timeout", "3s"]);
    assert!(ran.code == 1 && ran.err.contains("bytes behind"), "{}", ran.err);
    run_all(&mut replica.redis, &["CLIENT UNPAUSE"]).await;
    follower.ends(0).await;
    store.expect(&[("EXISTS last", ":1")]).await;

    run_all(&mut primary.redis, &["CONFIG SET requirepass other"]).await;
    expect(&at, &["import", &url, "-n", "again"], 1, "may lack writes");
    expect(&at, &["import", &url, "-n", "again", "--stale"], 0, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_database_goes_where_select_finds_it() {
    let Some(mut valkey) = Valkey::start(&[("--databases", "32")]).await else { return };
    let (cluster, _ports, mut store) = start(&["--resp-db", "0=shop,1=cart,2=cart"]).await;
    let (at, url, file) = (endpoints(&cluster), valkey.url(), valkey.file("dump.rdb"));
    run_all(&mut valkey.redis, &["SET k 0", "SELECT 1", "SET k 1", "SAVE"]).await;
    let found = [("SELECT 0", "+OK"), ("GET k", "\"0\""), ("SELECT 1", "+OK"), ("GET k", "\"1\"")];
    let imports = [&["import", &file][..], &["import", &url, "--all-databases"]];
    for args in imports {
        run_all(&mut store, &["FLUSHALL"]).await;
        expect(&at, args, 0, "namespace cart");
        store.expect(&found).await;
    }
    for (target, load) in [(&url, "PING"), (&file, "DEBUG RELOAD NOSAVE")] {
        run_all(&mut valkey.redis, &["FLUSHALL", "SAVE"]).await;
        expect(
            &at,
            &["export", target, "--yes"],
            1,
            "database 2 is a second number of namespace cart",
        );
        run_all(&mut valkey.redis, &[load]).await;
        valkey.redis.expect(&found).await;
    }

    run_all(&mut valkey.redis, &["SELECT 20", "SET k 20", "SAVE"]).await;
    imports.iter().for_each(|args| expect(&at, args, 1, "cluster databases 20=db20"));
    let follower = Follower::start(&at, &["import", &url]).await;
    follower
        .wait_for("will fail the comparison at the end of --follow: its keys go to namespace db20")
        .await;
    follower.finish(1).await;
    run_all(&mut valkey.redis, &["SELECT 2", "SET k 2", "SAVE"]).await;
    imports
        .iter()
        .for_each(|args| expect(&at, args, 2, "databases 1 and 2 would overwrite each other"));
    store.expect(&found).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dry_run_gives_the_commands_for_the_settings_and_names_extra_keys() {
    let flags = [
        ("--maxmemory", "64mb"),
        ("--maxmemory-policy", "allkeys-lfu"),
        ("--notify-keyspace-events", "Ex"),
    ];
    let Some(mut valkey) = Valkey::start(&flags).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, url) = (endpoints(&cluster), valkey.url());
    run_all(&mut store, &["SET greeting hello"]).await;
    let said = run(&at, &["import", &url, "--dry-run"]).err;
    let after = |part| {
        said.lines().find_map(|it| Some(it.split_once(part)?.1.replace('\'', ""))).expect(&said)
    };
    assert!(after("will fail the comparison").contains("greeting"));
    json(&at, &Vec::from_iter(after("run: flaredb ").split(' ')));
    run_all(&mut store, &[&after("redis-cli -n 0 ")]).await;
    for command in ["CONFIG GET maxmemory", "CONFIG GET notify-keyspace-events"] {
        assert_eq!(store.run(command).await, valkey.redis.run(command).await);
    }
    assert!(!run(&at, &["import", &url, "--dry-run"]).err.contains("is not copied"));
    let plain = Valkey::start(&[]).await.unwrap();
    for command in
        ["CONFIG SET maxmemory-policy allkeys-lru", "CONFIG SET notify-keyspace-events 'xE'"]
    {
        expect(&at, &["export", &plain.url()], 0, command);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_the_target_evicts_are_named() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, _) = start(&[]).await;
    let (at, url, text) = (endpoints(&cluster), valkey.url(), valkey.file("all.jsonl"));
    run_all(&mut valkey.redis, &["DEBUG POPULATE 100 key 100000", "SAVE"]).await;
    json(&at, &["import", &url]);
    expect(&at, &["export", &text], 0, "");
    for (name, limit, code, part) in
        [("small", "90", 1, "has evicted it"), ("large", "1000", 0, "")]
    {
        json(&at, &["ns", "create", name, "--max-keys", limit, "--evict", "allkeys-lru"]);
        for source in [&url, &valkey.file("dump.rdb"), &text] {
            expect(&at, &["import", source, "-n", name], code, part);
        }
    }
    run_all(
        &mut valkey.redis,
        &["FLUSHALL SYNC", "CONFIG SET maxmemory 6mb maxmemory-policy allkeys-lru"],
    )
    .await;
    expect(&at, &["export", &url], 1, "has evicted it");
    expect(&at, &["export", &format!("{url}/3")], 1, "has begun to evict keys");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expiry_in_three_centuries_survives_every_way() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&["--namespace-mode", "db1=eventual"]).await;
    let (at, url) = (endpoints(&cluster), valkey.url());
    run_all(&mut valkey.redis, &["SET k v EX 9999999999", "SET later v EXAT 99999999999", "SAVE"])
        .await;
    Follower::start(&at, &["import", &url]).await.finish(0).await;
    run_all(&mut store, &["SELECT 1"]).await;
    for file in ["dump.rdb", "out.rdb", "out.jsonl", "out.csv"].map(|it| valkey.file(it)) {
        if !file.ends_with("dump.rdb") {
            expect(&at, &["export", &file, "-n", "default"], 0, "");
        }
        expect(&at, &["import", &file, "-n", "db1"], 0, "");
        expect(&at, &["import", &url, "-n", "db1", "--verify"], 0, "equal: 2 keys");
        store.expect(&[("TTL k", ":999999"), ("DEL k later", ":2")]).await;
    }
    run_all(&mut valkey.redis, &["FLUSHALL"]).await;
    Follower::start(&at, &["export", &url]).await.finish(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_crashes_older_servers_is_named() {
    let (cluster, _ports, mut store) = start(&[]).await;
    repeat(&mut store, 3, "redis.call('XADD', 's' .. i, '1-1', 'f', string.rep('x', 16376 + i))")
        .await;
    let ran =
        run(&endpoints(&cluster), &["export", cluster.dir().join("out.rdb").to_str().unwrap()]);
    let warnings = Vec::from_iter(ran.err.lines().filter(|it| it.contains("warning")));
    assert!(
        matches!(warnings[..], [it] if it.contains("s2: ") && it.contains("16,378")),
        "{}",
        ran.err
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fields_that_keep_expiring_are_not_taken_for_another_clients_writes() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let (mut back, (cluster, _ports, _)) = (Valkey::start(&[]).await.unwrap(), start(&[]).await);
    let import = Follower::start(&endpoints(&cluster), &["import", &source.url()]).await;
    let export = Follower::start(&endpoints(&cluster), &["export", &back.url()]).await;
    let write = "redis.call('HSET', 'h', 'kept' .. i, i); redis.call('HSETEX', 'h', 'PX', i, 'FIELDS', 1, i, i); redis.call('SET', i, i, 'PX', i)";
    repeat(&mut source.redis, 3000, write).await;
    until(&mut source.redis, "KEYS *", r#"["h"]"#).await;
    import.finish(0).await;
    export.finish(0).await;
    until(&mut back.redis, "HLEN h", ":3000").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_database_gets_the_functions_or_is_named() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&["--resp-db", "1=cart"]).await;
    let (at, url, file) = (endpoints(&cluster), valkey.url(), valkey.file("dump.rdb"));
    json(&at, &["ns", "create", "db3"]);
    valkey.redis.load_library().await;
    run_all(&mut valkey.redis, &["SAVE"]).await;
    for args in [&["import", &file][..], &["import", &url, "--all-databases"]] {
        expect(&at, args, 0, "the empty databases [2, 4, ");
        for select in ["SELECT 1", "SELECT 3"] {
            run_all(&mut store, &[select, "FCALL_RO get 1 k", "FUNCTION FLUSH"]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_without_keys_keeps_its_functions_but_wins_no_name() {
    async fn load(redis: &mut rdb_e2e::resp::Resp, select: &str, name: &str, result: u32) {
        let code = format!(
            "#!lua name={name}\nredis.register_function('{name}', function() return {result} end)"
        );
        run_all(redis, &[select]).await;
        assert_eq!(redis.call(&["FUNCTION", "LOAD", "REPLACE", &code]).await, format!("{name:?}"));
    }
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, url, file) = (endpoints(&cluster), valkey.url(), valkey.file("dump.rdb"));
    load(&mut valkey.redis, "SELECT 0", "price", 1).await;
    run_all(&mut valkey.redis, &["SAVE"]).await;
    load(&mut store, "SELECT 3", "price", 3).await;
    for args in [&["import", &file][..], &["import", &url, "--all-databases"]] {
        expect(&at, args, 0, "keeps its own library price");
        store.expect(&[("FCALL price 0", ":3")]).await;
    }

    run_all(&mut store, &["SET k v"]).await;
    load(&mut store, "SELECT 4", "drained", 4).await;
    expect(&at, &["export", &url, "--delete", "--yes"], 0, "");
    valkey.redis.expect(&[("FCALL price 0", ":3"), ("FCALL drained 0", ":4")]).await;
    let exported = cluster.dir().join("out.rdb");
    expect(&at, &["export", exported.to_str().unwrap()], 0, "empty namespace default is left out");
    run_all(&mut store, &["SAVE"]).await;
    for file in [exported, cluster.node(0).data_dir().join("dump.rdb")] {
        let text = String::from_utf8_lossy(&std::fs::read(file).unwrap()).into_owned();
        assert!(
            text.contains("return 3") && text.contains("return 4") && !text.contains("return 1"),
            "{text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_eventual_hash_is_exported_to_a_file() {
    let (cluster, _ports, mut store) = start(&[]).await;
    let at = endpoints(&cluster);
    json(&at, &["ns", "create", "db1", "--mode", "eventual"]);
    run_all(&mut store, &["SELECT 1", "MSET a 1 hat 1"]).await;
    assert_eq!(store.run_with("HSET h", 0..5000, |it| format!("{it} v")).await, ":5000");
    let export = tokio::task::spawn_blocking(move || run(&at, &["export", "-n", "db1"]));
    while !export.is_finished() {
        run_all(&mut store, &["HSET h busy 1", "HDEL h busy"]).await;
    }
    let ran = export.await.unwrap();
    assert_eq!(ran.code, 0, "{}", ran.err);
    let count = |part: &str| ran.out().matches(part).count();
    assert_eq!((count(r#""v""#), count(r#""hat""#)), (5000, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_collection_that_becomes_a_string_during_an_export_is_exported() {
    let (cluster, _ports, mut store) = start(&[]).await;
    let at = endpoints(&cluster);
    json(&at, &["ns", "create", "db1", "--mode", "eventual"]);
    run_all(&mut store, &["SELECT 1", "HSET z field old"]).await;
    // The output of these blocks the export after it has listed all keys, and before it reads the last.
    for key in 0..40 {
        run_all(&mut store, &[&format!("HSET {key} field {}", "x".repeat(200_000))]).await;
    }
    let mut command = tokio::process::Command::from(flaredb(&at));
    command.args(["export", "-n", "db1"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut export = command.kill_on_drop(true).spawn().unwrap();
    export.stdout.as_mut().unwrap().read_u8().await.unwrap();
    run_all(&mut store, &["SET z new"]).await;

    let output = export.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let records = String::from_utf8(output.stdout).unwrap();
    let last: serde_json::Value = serde_json::from_str(records.lines().last().unwrap()).unwrap();
    assert_eq!([&last["key"], &last["value"]], ["z", "new"]);
}
