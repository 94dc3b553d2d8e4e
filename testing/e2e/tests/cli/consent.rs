//! Commands that delete or overwrite, after an ordinary mistake. `import_redis` has those of a migration.

use super::import_redis::start;
use super::real_stores::endpoints;
use super::{nowhere, run};
use rdb_e2e::resp::Resp;
use rdb_e2e::tool::Tool;
use rdb_testkit::wait::{ensure, eventually};
use std::fs;
use std::time::Duration;

/// Runs a Lua statement for each `i` from 1 to `count`.
pub(super) async fn repeat(redis: &mut Resp, count: u32, statement: &str) {
    let script = format!("for i = 1, {count} do {statement} end");
    assert_eq!(redis.call(&["EVAL", &script, "0"]).await, "$-1", "{script}");
}

/// Checks the exit code and a part of the output.
#[track_caller]
pub(super) fn expect(at: &str, args: &[&str], code: i32, part: &str) {
    let ran = run(at, &[args, &["--timeout", "20s"]].concat());
    let said = format!("{}{}", ran.err, ran.out());
    assert!(ran.code == code && said.contains(part), "{args:?}: {}: {said:.3000}", ran.code);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_replaces_only_an_earlier_one_of_its_cluster() {
    let ((old, _old_ports, mut store), (new, _ports, mut restored)) =
        tokio::join!(start(&[]), start(&[]));
    let [backup, notes] = ["backup", "notes"].map(|it| old.dir().join(it).display().to_string());
    let (old, new) = (endpoints(&old), endpoints(&new));
    store.expect(&[("SET k v", "+OK")]).await;
    store.load_library().await;
    fs::write(&notes, "mine").unwrap();
    expect(&old, &["backup", "create", &notes], 2, "is not a backup");
    assert_eq!(fs::read(&notes).unwrap(), b"mine");
    expect(&old, &["backup", "create", &notes, "--yes"], 0, "");
    expect(&old, &["backup", "create", &backup], 0, "");
    expect(&new, &["backup", "create", &backup], 2, "backup restore");

    let code = "#!lua name=other\nredis.register_function('two', function() return 2 end)";
    assert_eq!(restored.call(&["FUNCTION", "LOAD", code]).await, "\"other\"");
    expect(&new, &["backup", "restore", &backup], 0, "");
    restored.expect(&[("FCALL_RO get 1 k", "\"v\""), ("FCALL two 0", ":2")]).await;
    store.expect(&[("DEL k", ":1")]).await;
    expect(&old, &["backup", "create", &backup], 0, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_or_export_with_more_data_is_kept_beside_the_new_one() {
    let ((cluster, _ports, mut store), dir) = (start(&[]).await, tempfile::tempdir().unwrap());
    let at = endpoints(&cluster);
    // Returns whether the old file has survived.
    let keeps = |command: &[&str], name: &str| {
        let file = dir.path().join(name);
        let old = fs::read(&file).ok();
        expect(&at, &[command, &[file.to_str().unwrap()]].concat(), 0, "");
        let mut others = fs::read_dir(&dir).unwrap().map(|it| it.unwrap().path());
        others.any(|it| it != file && fs::read(it).ok() == old)
    };
    let all = [(&["backup", "create"][..], "a"), (&["export"], "a.rdb"), (&["export"], "a.csv.gz")];
    store.expect(&[("SET k v", "+OK"), ("SELECT 1", "+OK"), ("SET k v", "+OK")]).await;
    for (command, name) in all.repeat(2) {
        assert!(!keeps(command, name), "{name}");
    }
    assert!(keeps(&["backup", "create", "-n", "default"], "a"));
    assert!(!keeps(&["backup", "create", "-n", "default"], "a"));
    store.expect(&[("FLUSHALL", "+OK")]).await;
    for (command, name) in all {
        assert!(keeps(command, name), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_tiny_cache_nor_an_empty_name_empties_a_namespace() {
    let (cluster, _ports, mut store) = start(&[]).await;
    let at = endpoints(&cluster);
    repeat(&mut store, 200, "redis.call('SET', 'key:' .. i, i)").await;
    let cache = |verb, rest: &[&'static str]| {
        [&["ns", verb, "default", "--max-bytes", "512", "--evict", "allkeys-lru"], rest].concat()
    };
    expect(&at, &cache("create", &[]), 2, "use `flaredb ns update`");
    expect(&at, &cache("update", &[]), 2, "would evict some");
    expect(&at, &["del", "-n", "", "--prefix", "key:"], 2, "-n is empty");
    store.expect(&[("DBSIZE", ":200"), ("CONFIG GET maxmemory", r#"["maxmemory", "0"]"#)]).await;
    expect(&at, &cache("update", &["--yes"]), 0, "allkeys-lru");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creating_a_namespace_evicts_no_key_and_a_wider_policy_needs_consent() {
    let (cluster, _ports, mut store) = start(&[]).await;
    let at = endpoints(&cluster);
    let run = |line: &str, code, text| expect(&at, &Vec::from_iter(line.split(' ')), code, text);
    repeat(&mut store, 200, "redis.call('SET', 'key:' .. i, i)").await;
    run("ns create default --protect --max-keys 120 --evict allkeys-lru", 2, "already exists");
    run("ns update default --max-keys 500 --evict volatile-lru", 0, "volatile-lru");
    run("ns create default --max-keys 500 --evict volatile-lru", 0, "volatile-lru");
    run("ns create default --max-keys 120", 2, "already exists");
    run("ns update default --max-keys 120 --evict allkeys-lru", 2, "would evict some");
    // A cache stays below its limit.
    run("ns update default --max-keys 201 --evict allkeys-lru", 2, "would evict some");
    let policy = r#"["maxmemory-policy", "volatile-lru"]"#;
    store.expect(&[("DBSIZE", ":200"), ("CONFIG GET maxmemory-policy", policy)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_does_not_make_a_cache_with_a_policy_that_was_set_earlier() {
    let (cluster, _ports, mut store) = start(&[]).await;
    let at = endpoints(&cluster);
    let run = |line: &str, code, text| expect(&at, &Vec::from_iter(line.split(' ')), code, text);
    store.expect(&[("CONFIG SET maxmemory-policy allkeys-lru", "+OK")]).await;
    run("ns create default --max-keys 500", 2, "add --evict");
    repeat(&mut store, 200, "redis.call('SET', 'key:' .. i, i)").await;
    run("ns update default --protect --max-keys 120", 2, "add --evict");
    run("ns update default --max-keys 500 --yes", 2, "add --evict");
    run("ns update default --max-keys 120 --evict none", 0, "120");
    store.expect(&[("DBSIZE", ":200")]).await;
}

#[test]
fn a_rotated_secret_replaces_no_other_kind_of_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "two\nlines\n").unwrap();
    expect(
        &nowhere(),
        &["token", "rotate", "app", "--save", file.path().to_str().unwrap()],
        1,
        "choose another file",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flushed_namespace_does_not_count_as_restored() {
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, file) = (endpoints(&cluster), cluster.dir().join("backup").display().to_string());
    let restore = ["backup", "restore", &file, "--tokens"];
    store
        .expect(&[
            ("SET k v", "+OK"),
            ("HSET h f 1 g 2", ":2"),
            ("HEXPIRE h 9000 FIELDS 1 f", "[:1]"),
        ])
        .await;
    store
        .expect(&[("ZADD z 1 m", ":1"), ("RPUSH l x", ":1"), ("XADD s 1-1 f v", r#""1-1""#)])
        .await;
    store.expect(&[("SELECT 1", "+OK"), ("MSET a 1 b 2 c 3", "+OK")]).await;
    expect(&at, &["backup", "create", &file], 0, "");
    for flush in ["FLUSHALL", "FLUSHDB"] {
        store.expect(&[(flush, "+OK")]).await;
        expect(&at, &restore, 0, "");
        store.expect(&[("DBSIZE", ":3")]).await;
    }
    store.expect(&[("FLUSHDB", "+OK"), ("SET heartbeat 1", "+OK")]).await;
    expect(&at, &restore, 1, "hold data: db1.");
    store.expect(&[("FLUSHALL", "+OK"), ("SELECT 0", "+OK")]).await;
    // The first namespace has as many keys as in the backup, but other ones.
    store.expect(&[("MSET 1 x 2 x 3 x 4 x 5 x", "+OK")]).await;
    expect(&at, &restore, 1, "hold data: default.");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_restore_names_what_has_changed_although_another_namespace_was_deleted() {
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, file) = (endpoints(&cluster), cluster.dir().join("backup").display().to_string());
    let restore = ["backup", "restore", &file];
    store.load_library().await;
    store.expect(&[("SELECT 1", "+OK"), ("SET other 1", "+OK"), ("SELECT 0", "+OK")]).await;
    store.expect(&[("SET k good PXAT 4000000000000", "+OK")]).await;
    store.expect(&[("XADD stream 1-1 a b", "\"1-1")]).await;
    // Expiry is no change.
    store.expect(&[("HSET part stays 1 goes 2", ":2"), ("HSET whole goes 1", ":1")]).await;
    store
        .expect(&[
            ("HEXPIRE part 2 FIELDS 1 goes", "[:1]"),
            ("HEXPIRE whole 2 FIELDS 1 goes", "[:1]"),
        ])
        .await;
    expect(&at, &["backup", "create", &file], 0, "");
    eventually(Duration::from_secs(30), "the fields expire", async || {
        ensure(store.run("EXISTS whole").await == ":0", "not yet")
    })
    .await
    .unwrap();
    for change in [
        "PING",
        "SET k bad KEEPTTL",
        "PEXPIREAT k 4000000000001",
        "XSETID stream 9-9",
        "DEL part",
        "FUNCTION FLUSH",
    ] {
        store.expect(&[("FLUSHALL", "+OK")]).await;
        eventually(Duration::from_secs(30), "the expired hash is removed", async || {
            ensure(store.run("DBSIZE").await == ":0", "not yet")
        })
        .await
        .unwrap();
        expect(&at, &restore, 0, "");
        assert!(!store.run(change).await.starts_with('-'));
        expect(&at, &["ns", "delete", "db1", "--yes"], 0, "");
        let said = match change {
            "PING" => "default was already restored",
            _ => "warning: default was restored from this backup earlier, differs",
        };
        expect(&at, &restore, 0, said);
        expect(&at, &["-n", "db1", "get", "other"], 0, "1");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_backup_of_one_namespace_keeps_a_larger_one() {
    let Some(keygen) = Tool::find("age-keygen") else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, dir) = (endpoints(&cluster), tempfile::tempdir().unwrap());
    let key = cluster.dir().join("key").display().to_string();
    keygen.run(&["-o", &key], b"").await;
    let recipient = keygen.run(&["-y", &key], b"").await;
    for (db, keys) in [("SELECT 0", 3000), ("SELECT 1", 1000)] {
        store.expect(&[(db, "+OK")]).await;
        repeat(&mut store, keys, "redis.call('SET', i, redis.sha1hex(i .. redis.call('TIME')[2]))")
            .await;
    }
    let file = dir.path().join("backup").display().to_string();
    let all = ["backup", "create", &file, "--encrypt-to", recipient.trim()];
    let one = [&all[..], &["-n", "default"]].concat();
    // A long header is no data.
    let shared = [one.clone(), ["--encrypt-to", recipient.trim()].repeat(200)].concat();
    for (args, files) in [(&all[..], 1), (&all, 1), (&one, 2), (&shared, 2), (&shared, 2)] {
        expect(&at, args, 0, "");
        assert_eq!(dir.path().read_dir().unwrap().count(), files, "{args:?}");
    }
    // A few keys are data too.
    store.expect(&[("FLUSHALL", "+OK")]).await;
    repeat(&mut store, 16, "redis.call('SET', i, redis.sha1hex(i))").await;
    expect(&at, &[&all[..], &["--yes"]].concat(), 0, "");
    store.expect(&[("FLUSHALL", "+OK")]).await;
    expect(&at, &all, 2, "holds data, and this backup has none");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_says_that_it_leaves_a_store_without_its_password() {
    let ((old, _old_ports, mut store), (new, _new_ports, _)) = (start(&[]).await, start(&[]).await);
    let [open, closed, password] =
        ["open", "closed", "password"].map(|it| old.dir().join(it).display().to_string());
    let warning = "password of the user default is not restored";
    expect(&endpoints(&old), &["backup", "create", &open], 0, "");
    store.expect(&[("CONFIG SET requirepass a-long-password", "+OK")]).await;
    fs::write(&password, "a-long-password").unwrap();
    expect(&endpoints(&old), &["--password-file", &password, "backup", "create", &closed], 0, "");
    let ran = run(&endpoints(&new), &["backup", "restore", &open, "--tokens"]);
    assert!(ran.code == 0 && !ran.err.contains(warning), "{}", ran.err);
    expect(&endpoints(&new), &["backup", "restore", &closed, "--tokens"], 0, warning);
}
