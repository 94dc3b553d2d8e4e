//! Commands that delete or overwrite, after an ordinary mistake. `import_redis` has those of a migration.

use super::import_redis::start;
use super::real_stores::endpoints;
use super::{nowhere, run};
use rdb_e2e::resp::Resp;
use std::fs;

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
async fn a_backup_moves_an_earlier_one_aside_and_replaces_no_other_file() {
    let ((old, _old_ports, mut store), (new, _ports, mut restored)) =
        tokio::join!(start(&[]), start(&[]));
    let [backup, notes] = ["backup", "notes"].map(|it| old.dir().join(it).display().to_string());
    let (old, new) = (endpoints(&old), endpoints(&new));
    store.expect(&[("SET k v", "+OK")]).await;
    store.load_library().await;
    fs::write(&notes, "mine").unwrap();
    expect(&old, &["backup", "create", &notes], 2, "give --yes to replace it");
    assert_eq!(fs::read(&notes).unwrap(), b"mine");
    expect(&old, &["backup", "create", &notes, "--yes"], 0, "");
    expect(&old, &["backup", "create", &backup], 0, "");
    // The command was meant to be `restore`.
    expect(&new, &["backup", "create", &backup], 0, "");
    let backup = format!("{backup}.previous");

    let code = "#!lua name=other\nredis.register_function('two', function() return 2 end)";
    assert_eq!(restored.call(&["FUNCTION", "LOAD", code]).await, "\"other\"");
    expect(&new, &["backup", "restore", &backup], 0, "");
    restored
        .expect(&[("FCALL_RO get 1 k", "\"v\""), ("FCALL two 0", "-ERR Function not found")])
        .await;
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
    expect(&endpoints(&new), &["backup", "restore", &closed, "--tokens"], 1, warning);
}
