//! Tests the rules of every load: it changes nothing that exists unless it is told to, and exits with 0 only if it is complete.

use super::archive::Shell;
use super::real_stores::prepare;
use rdb_e2e::resp::{Resp, add_ports};
use rdb_testkit::cluster::Cluster;

async fn start(count: usize) -> (Cluster, Shell, Resp, Vec<rdb_testkit::ports::Port>) {
    let mut cluster = prepare(count, &[]);
    let ports = add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let (shell, redis) = (Shell::of(&cluster), Resp::connect(ports[0].addr()).await);
    (cluster, shell, redis, ports)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_replaces_a_key_only_if_it_is_told_to() {
    let (_cluster, shell, mut redis, _ports) = start(1).await;
    for file in ["stubs.jsonl", "stubs.rdb"] {
        let stubs = [
            ("FLUSHDB", "+OK"),
            ("MSET count 1 same v new v", "+OK"),
            ("HSET h stub v", ":1"),
            ("RPUSH q stub", ":1"),
        ];
        redis.expect(&stubs).await;
        shell.expect(&format!("export {file} --accept-missing"), 0, "").await;
        let live = [
            ("FLUSHDB", "+OK"),
            ("MSET count 5000 same v other v", "+OK"),
            ("HSET h f v", ":1"),
            ("RPUSH q a b", ":2"),
        ];
        redis.expect(&live).await;

        let said = shell.expect(&format!("import {file}"), 1, "--overwrite").await;
        assert!(said.contains("count") && !said.contains("same"), "{said}");
        let kept =
            [("MGET count new", r#"["5000", "v"]"#), ("HKEYS h", r#"["f"]"#), ("LLEN q", ":2")];
        redis.expect(&kept).await;

        shell.expect(&format!("import {file} --overwrite"), 0, "").await;
        redis
            .expect(&[
                ("MGET count other", r#"["1", "v"]"#),
                ("HKEYS h", r#"["stub"]"#),
                ("LLEN q", ":1"),
            ])
            .await;
        shell.expect(&format!("import {file}"), 0, "").await;

        shell
            .expect(&format!("import {file} --replace"), 0, "is kept as namespace default.before-")
            .await;
        redis.expect(&[("EXISTS other", ":0"), ("DBSIZE", ":5")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_merges_or_replaces_and_does_neither_by_default() {
    let (_cluster, shell, mut redis, _ports) = start(1).await;
    let steps = [
        ("MSET order:1 a order:2 b user:1 c", "+OK"),
        ("HSET order:3 f v", ":1"),
        ("EXPIRE order:3 3600", ":1"),
    ];
    redis.expect(&steps).await;
    shell.expect("backup create saved", 0, "").await;
    redis
        .expect(&[("DEL order:1 order:3 user:1", ":3"), ("MSET order:2 later order:4 d", "+OK")])
        .await;

    let said = shell.expect("backup restore saved", 1, "--merge").await;
    assert!(said.contains("--replace"), "{said}");
    shell
        .expect(
            "backup restore saved -n default --prefix order: --replace",
            2,
            "cannot be used with",
        )
        .await;
    shell.expect("backup restore saved -n default --prefix order: --merge", 0, "").await;
    let all = "MGET order:1 order:2 order:4 user:1";
    redis.expect(&[(all, r#"["a", "later", "d", $-1]"#), ("HGET order:3 f", r#""v""#)]).await;
    redis.until_within("TTL order:3", 3000..=3600).await;

    // The backup has no quota, so neither has the restored namespace.
    shell.expect("ns update default --max-keys 4", 0, "").await;
    shell.expect("backup restore saved --replace", 0, "default.before-").await;
    redis.expect(&[(all, r#"["a", "b", $-1, "c"]"#), ("SET fifth v", "+OK")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacing_restore_changes_the_number_of_shards() {
    let (_cluster, shell, mut redis, _ports) = start(3).await;
    redis.expect(&[("SET a 1", "+OK"), ("RPUSH b x y", ":2"), ("SET c 3", "+OK")]).await;
    shell.expect("backup create saved", 0, "").await;
    for shards in [3, 2] {
        shell
            .expect(
                &format!("backup restore saved -n default --replace --slot-shards {shards}"),
                0,
                "",
            )
            .await;
        shell
            .expect("ns describe default -o json", 0, &format!(r#""slot_shards": {shards}"#))
            .await;
        redis.expect(&[("DBSIZE", ":3"), ("GET a", r#""1""#), ("LLEN b", ":2")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_key_is_imported_without_its_lifetime() {
    let (cluster, shell, mut redis, _ports) = start(1).await;
    for (name, text) in [
        ("ttl.csv", "key,value,TTL\na,v,600\n"),
        ("expires.csv", "key,value,Expires\nb,v,2099-01-01T00:00:00Z\n"),
        ("unknown.csv", "key,value,ttl_days\nc,v,3\n"),
        ("etcd.json", r#"{"header":{},"kvs":[{"key":"ZA==","value":"dg==","lease":7}],"count":1}"#),
    ] {
        std::fs::write(cluster.dir().join(name), text).unwrap();
    }
    shell.expect("import ttl.csv", 0, "").await;
    shell.expect("import expires.csv", 0, "").await;
    shell.expect("import unknown.csv", 1, "may be a lifetime").await;
    shell.expect("import etcd.json", 1, "--without-leases").await;
    redis.until_within("TTL a", 500..=600).await;
    redis.expect(&[("EXPIRETIME b", ":4070908800"), ("EXISTS c d", ":0")]).await;
    shell.expect("import etcd.json --without-leases", 0, "").await;
    redis.expect(&[("TTL d", ":-1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_rdb_export_names_the_namespaces_that_it_leaves_out() {
    let (_cluster, shell, mut redis, _ports) = start(1).await;
    redis.expect(&[("SET k v", "+OK")]).await;
    shell.expect("-n named put k v", 0, "").await;
    shell.expect("export all.rdb", 1, "named").await;
    shell.expect("export all.rdb --yes --accept-missing", 0, "named").await;
    shell.expect("import all.rdb -n copy", 0, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_keeps_a_live_library_and_replaces_a_database_that_the_file_lacks_only_if_told() {
    let (_cluster, shell, mut redis, _ports) = start(1).await;
    let library = |result| {
        format!("#!lua name=lib\nredis.register_function('f', function() return {result} end)")
    };
    redis.expect(&[("SET k v", "+OK")]).await;
    redis.call(&["FUNCTION", "LOAD", &library(1)]).await;
    shell.expect("export old.rdb", 0, "").await;
    redis.call(&["FUNCTION", "LOAD", "REPLACE", &library(2)]).await;
    shell.expect("put junk v -n db1", 0, "").await;
    shell.expect("import old.rdb", 1, "keeps its own library lib").await;
    redis.expect(&[("FCALL f 0", ":2")]).await;
    shell.expect("backup create saved -n default", 0, "").await;
    redis.expect(&[("FUNCTION FLUSH", "+OK")]).await;
    shell.expect("backup restore saved --merge", 0, "").await;
    redis.expect(&[("FCALL f 0", ":2")]).await;
    shell.expect("import old.rdb --replace", 0, "db1.before-").await;
    redis.expect(&[("FCALL f 0", ":1"), ("SELECT 1", "+OK"), ("DBSIZE", ":0")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_does_not_replace_the_writes_of_a_store_that_is_down() {
    let (mut cluster, shell, _redis, _ports) = start(3).await;
    shell.expect("ns create cart --mode eventual", 0, "").await;
    shell.expect("put k saved -n cart", 0, "").await;
    shell.expect("backup create saved -n cart", 0, "").await;
    shell.expect("del k -n cart", 0, "").await;
    cluster.kill(2);
    shell.expect("backup restore saved --merge", 1, "may have later writes").await;
    cluster.restart(2).await.unwrap();
    shell.expect("backup restore saved --merge", 0, "").await;
    shell.expect("verify cart", 0, "").await;
    shell.expect("get k -n cart", 0, "saved").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rerun_keeps_an_unfinished_collection_that_an_application_has_changed() {
    let (cluster, shell, mut redis, _ports) = start(1).await;
    let first = r#"{"key":"q","type":"list","elements":["a"],"more":true}"#;
    let second = r#"{"key":"q","type":"list","elements":["b"],"part":2}"#;
    std::fs::write(cluster.dir().join("q.jsonl"), [first, second].join("\n")).unwrap();
    for (push, code, left) in
        [("RPUSH q a", 0, r#"["a", "b"]"#), ("RPUSH q a job", 1, r#"["a", "job"]"#)]
    {
        // This time marks a collection whose last part has not been written.
        for command in ["DEL q", push, "PEXPIREAT q 253402300799998"] {
            redis.run(command).await;
        }
        shell.expect("import q.jsonl", code, "").await;
        redis.expect(&[("LRANGE q 0 -1", left)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_names_a_database_that_has_another_number_now() {
    let (_cluster, shell, _redis, _ports) = start(1).await;
    for line in [
        "put k v -n app",
        "cluster databases 0=app --yes",
        "backup create saved",
        "cluster databases 0=default --yes",
    ] {
        shell.expect(line, 0, "").await;
    }
    shell.expect("backup restore saved --replace", 1, "flaredb cluster databases 0=app").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replace_beside_switches_leaves_a_whole_namespace() {
    let (_cluster, shell, _redis, _ports) = start(3).await;
    shell.expect("put k saved -n cart", 0, "").await;
    shell.expect("backup create saved -n cart", 0, "").await;
    for mode in ["eventual", "strong", "eventual"] {
        shell.expect("put k live -n cart", 0, "").await;
        let switch = format!("ns set-mode cart {mode}");
        let (restored, _) =
            tokio::join!(shell.run("backup restore saved --replace"), shell.run(&switch));
        shell.expect(&switch, 0, "").await;
        shell.expect("verify cart", 0, "").await;
        let value = shell.expect("get k -n cart", 0, "").await;
        assert_eq!(value, if restored.code == 0 { "saved" } else { "live" }, "{}", restored.err);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rest_of_a_collection_is_not_added_to_an_applications_new_key() {
    let (cluster, shell, mut redis, _ports) = start(1).await;
    let part = |number: u32| {
        format!(
            r#"{{"key":"q","type":"list","elements":["old"],"part":{number},"more":{}}}"#,
            number < 200
        )
    };
    std::fs::write(cluster.dir().join("q.jsonl"), Vec::from_iter((1..=200).map(part)).join("\n"))
        .unwrap();
    redis.expect(&[("SET other v", "+OK")]).await;
    // The rate keeps the import from finishing first.
    shell.expect("ns update default --max-rate 40", 0, "").await;
    let replace = "return redis.call('DEL', 'q') == 1 and redis.call('RPUSH', 'q', 'new')";
    let interfere = rdb_e2e::wait::eventually(
        std::time::Duration::from_secs(30),
        "the list has begun",
        async || {
            rdb_testkit::wait::ensure(redis.call(&["EVAL", replace, "0"]).await == ":1", "not yet")
        },
    );
    tokio::join!(shell.expect("import q.jsonl", 1, "not copied: q"), interfere);
    shell.expect("ns update default --max-rate none", 0, "").await;
    redis.expect(&[("LRANGE q 0 -1", r#"["new"]"#)]).await;
}
