//! `--follow`, `--verify` and `--delete`, in both directions.

use super::{Valkey, start, until};
use crate::cli::collections::run_all;
use crate::cli::real_stores::{TIMEOUT, endpoints, json};
use crate::cli::{flaredb, run};
use rdb_e2e::resp::Resp;
use rdb_testkit::wait::{ensure, eventually};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;
use tokio::process::{Child, Command};

pub(super) struct Follower {
    child: Child,
    output: NamedTempFile,
}

impl Follower {
    /// Waits for the first copy.
    pub(super) async fn start(at: &str, args: &[&str]) -> Follower {
        let (mut command, output) = (Command::from(flaredb(at)), NamedTempFile::new().unwrap());
        let file = || output.as_file().try_clone().unwrap();
        command.args(args).args(["--follow", "--timeout", "20s"]).stdout(file()).stderr(file());
        let follower = Follower { child: command.kill_on_drop(true).spawn().unwrap(), output };
        follower.wait_for("following changes").await;
        follower
    }

    fn output(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap()
    }

    pub(super) async fn wait_for(&self, part: &str) {
        eventually(TIMEOUT, part, async || ensure(self.output().contains(part), self.output()))
            .await
            .unwrap();
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.child.id().unwrap().cast_signed()).unwrap(), signal)
            .unwrap();
    }

    /// Waits until it has stopped itself, and continues it.
    pub(super) async fn resume(&self) {
        let stat = format!("/proc/{}/stat", self.child.id().unwrap());
        let is_stopped =
            async || ensure(std::fs::read_to_string(&stat).unwrap().contains(") T "), "it runs");
        eventually(TIMEOUT, "it is suspended", is_stopped).await.unwrap();
        self.signal(Signal::CONT);
    }

    /// Sends SIGINT, checks the exit code, and returns the output.
    pub(super) async fn finish(self, code: i32) -> String {
        self.signal(Signal::INT);
        self.ends(code).await
    }

    pub(super) async fn ends(mut self, code: i32) -> String {
        let status = tokio::time::timeout(2 * TIMEOUT, self.child.wait()).await;
        assert_eq!(status.map(|it| it.unwrap().code()), Ok(Some(code)), "{}", self.output());
        self.output()
    }
}

/// Makes each kind of change while the command runs.
async fn follow_changes(at: &str, args: &[&str], source: &mut Resp, target: &mut Resp) {
    run_all(
        source,
        &[
            "MSET kept 1 deleted 1 expiring 1 renamed 1",
            "RPUSH list a b",
            "XADD log 1-1 a b",
            "XGROUP CREATE log g 0",
        ],
    )
    .await;
    let follower = Follower::start(at, args).await;
    target.expect(&[("DBSIZE", ":6")]).await;
    for (write, read, expected) in [
        ("INCR kept", "GET kept", "\"2\""),
        ("DEL deleted", "EXISTS deleted", ":0"),
        ("PEXPIRE expiring 100", "EXISTS expiring", ":0"),
        ("RENAME renamed new", "MGET renamed new", "[$-1, \"1\"]"),
        ("LPOP list", "LRANGE list 0 -1", "[\"b\"]"),
        ("SET list string", "TYPE list", "+string"),
        ("EXPIRE kept 5900", "TTL kept", ":5"),
        ("PERSIST kept", "TTL kept", ":-1"),
        ("HSET hash a 1 b 2", "HLEN hash", ":2"),
        ("HPEXPIRE hash 100 FIELDS 1 a", "HKEYS hash", "[\"b\"]"),
        ("SELECT 3", "SELECT 3", "+OK"),
        ("SET kept 3", "GET kept", "\"3\""),
        ("DEL kept", "EXISTS kept", ":0"),
        ("SELECT 0", "SELECT 0", "+OK"),
    ] {
        run_all(source, &[write]).await;
        until(target, read, expected).await;
    }
    // Redis reports neither of the first two, and the last is still on its way.
    source.load_library().await;
    run_all(source, &["XREADGROUP GROUP g ada STREAMS log >", "INCR kept"]).await;
    assert!(follower.finish(0).await.contains("both sides are equal: 5 keys"));
    target.expect(&[("FCALL_RO get 1 kept", "\"3\""), ("XPENDING log g", "[:1, ")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_follows_every_kind_of_change_as_a_user_who_cannot_write() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    run_all(
        &mut valkey.redis,
        &["ACL SETUSER copier on >pw %R~* +@read +@connection +info +function|list +cluster|slots +subscribe &__redis__:invalidate"],
    )
    .await;
    let url = valkey.url().replace("//", "//copier:pw@");
    follow_changes(&endpoints(&cluster), &["import", &url], &mut valkey.redis, &mut store).await;
    assert_eq!(valkey.redis.run("ACL LOG").await, "[]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_follows_every_kind_of_change() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    follow_changes(&endpoints(&cluster), &["export", &valkey.url()], &mut store, &mut valkey.redis)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_keys_of_the_target_are_deleted_only_on_request() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, url) = (endpoints(&cluster), valkey.url());
    let (mut source, mut target) = (&mut valkey.redis, &mut store);
    for (command, database) in [("import", 2), ("export", 3)] {
        run_all(target, &["SET earlier 1"]).await;
        let follower = Follower::start(&at, &[command, &url]).await;
        follower
            .wait_for("only the target has 1 key in database 0 (namespace default): earlier")
            .await;
        // Redis reports a key without its database.
        run_all(source, &["SELECT 1", "SET earlier 2", "DEL earlier", "SELECT 0", "DEL kept"])
            .await;
        assert!(follower.finish(1).await.contains(r#"only in the target","key":"earlier""#));
        target.expect(&[("GET earlier", "\"1\"")]).await;
        run_all(source, &["SET kept 1"]).await;
        Follower::start(&at, &[command, &url, "--delete", "--yes"]).await.finish(0).await;
        target.expect(&[("EXISTS earlier", ":0")]).await;

        run_all(target, &[&format!("SELECT {database}"), "RPUSH jobs done"]).await;
        assert_eq!(run(&at, &[command, &url, "--verify", "-o", "raw"]).out().trim(), "jobs");
        for (url, advice) in [(&url, "--yes"), (&format!("{url}/{database}"), "name both")] {
            let ran = run(&at, &[command, url, "--delete"]);
            assert!(ran.code == 2 && ran.err.contains(advice), "{}", ran.err);
        }
        target.expect(&[("EXISTS jobs", ":1")]).await;
        let follower = Follower::start(&at, &[command, &url, "--delete", "--yes"]).await;
        run_all(source, &[&format!("SELECT {database}"), "SET new 1", "SELECT 0"]).await;
        follower.finish(0).await;
        target.expect(&[("KEYS *", r#"["new"]"#), ("SELECT 0", "+OK")]).await;
        (source, target) = (target, source);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_lists_each_key_that_differs_and_changes_nothing() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let cases = [
        ("SET a 1", "SET a 2"),
        ("SET b 1 EX 1000", "SET b 1 EX 2000"),
        ("SET c 1 EX 1000", "SET c 1"),
        ("RPUSH d 1 2", "RPUSH d 2 1"),
        ("RPUSH e 1", "SADD e 1"),
        ("ZADD f 1 m", "ZADD f 2 m"),
        ("HSET g ab c", "HSET g a bc"),
        ("HSETEX h EX 1000 FIELDS 1 f v", "HSET h f v"),
        ("XGROUP CREATE i g 0 MKSTREAM", "XGROUP CREATE i g 5 MKSTREAM"),
        ("SET j 1", "SET k 1"),
        ("SADD same x y", "SADD same y x"),
    ];
    run_all(&mut valkey.redis, &cases.map(|it| it.0)).await;
    run_all(&mut store, &cases.map(|it| it.1)).await;
    for command in ["import", "export", "import"] {
        let ran = run(&endpoints(&cluster), &[command, &valkey.url(), "--verify", "-o", "raw"]);
        assert_eq!((ran.code, &*ran.out().replace('\n', "")), (1, "abcdefghijk"), "{}", ran.err);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_that_still_runs_fails_the_comparison() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, _) = start(&[]).await;
    let follower = Follower::start(&endpoints(&cluster), &["import", &valkey.url()]).await;
    tokio::select! {
        output = follower.finish(1) => assert!(output.contains("still being written"), "{output}"),
        () = until(&mut valkey.redis, "INCR counter", "never") => unreachable!(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn following_continues_through_both_switches_and_a_split() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let mut back = Valkey::start(&[]).await.unwrap();
    let (cluster, _ports, _) = start(&[]).await;
    let at = endpoints(&cluster);
    assert_eq!(run(&at, &["cluster", "enable-placement", "--yes"]).code, 0);
    json(&at, &["ns", "create", "app", "--sharded"]);
    let import = Follower::start(&at, &["import", &source.url(), "-n", "app"]).await;
    let export = Follower::start(&at, &["export", &back.url(), "-n", "app"]).await;
    for step in
        ["ns set-mode app eventual", "ns split app h5", "ns set-mode app strong", "ns split app h2"]
    {
        source.lua("local n = redis.call('INCR', 'n'); for i = 1, 100 do redis.call('DEL', 'h' .. i, (n - 1) .. ':' .. i); redis.call('HSET', 'h' .. i, n, i); redis.call('SET', n .. ':' .. i, i) end").await;
        let ran = run(&at, &Vec::from_iter(step.split(' ')));
        assert_eq!(ran.code, 0, "{step}: {}", ran.err);
        until(&mut back.redis, "HGETALL h100", &source.redis.run("HGETALL h100").await).await;
    }
    import.finish(0).await;
    export.finish(0).await;
    assert_eq!(back.redis.run("DEBUG DIGEST").await, source.redis.run("DEBUG DIGEST").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_names_the_libraries_that_the_server_does_not_get() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let old = Valkey::start(&[("--rename-command FUNCTION", "ABSENT")]).await.unwrap();
    let (cluster, _ports, mut store) = start(&[]).await;
    for database in [0, 3] {
        run_all(&mut store, &[&format!("SELECT {database}"), "SET k v"]).await;
        let code = format!(
            "#!lua name=lib\nredis.register_function('f', function() return {database} end)"
        );
        assert_eq!(store.call(&["FUNCTION", "LOAD", &code]).await, "\"lib\"");
    }
    let ran = run(&endpoints(&cluster), &["export", &valkey.url()]);
    assert!(
        ran.code == 1 && ran.err.contains("not copied: library lib of namespace db3"),
        "{}",
        ran.err
    );
    valkey.redis.expect(&[("FCALL f 0", ":0")]).await;
    let ran = run(&endpoints(&cluster), &["export", &old.url(), "-n", "db3"]);
    assert!(
        ran.code == 1 && ran.err.contains("/3\n") && ran.err.contains("not copied: #!lua name=lib"),
        "{}",
        ran.err
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_default_ttl_is_refused_before_anything_is_copied() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, url) = (endpoints(&cluster), valkey.url());
    run_all(&mut valkey.redis, &["SET first 1", "SELECT 1", "SET second 1"]).await;
    json(&at, &["ns", "create", "db1", "--ttl", "1h"]);
    for (flag, code) in [("--verify", 1), ("--follow", 2)] {
        let ran = run(&at, &["import", &url, flag]);
        assert!(ran.code == code && ran.err.contains("ns update db1 --ttl none"), "{}", ran.err);
    }
    store.expect(&[("DBSIZE", ":0")]).await;

    json(&at, &["ns", "update", "db1", "--ttl", "none"]);
    Follower::start(&at, &["import", &url]).await.finish(0).await;
    json(&at, &["ns", "update", "db1", "--ttl", "1h"]);
    store.expect(&[("SELECT 1", "+OK"), ("TTL second", ":-1")]).await;
    Follower::start(&at, &["export", &url]).await.finish(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renamed_and_deleted_libraries_follow_the_source() {
    async fn load(redis: &mut Resp, library: &str, function: &str) {
        let code = format!(
            "#!lua name={library}\nredis.register_function('{function}', function() return '{library}' end)"
        );
        assert_eq!(redis.call(&["FUNCTION", "LOAD", &code]).await, format!("{library:?}"));
    }
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, url) = (endpoints(&cluster), valkey.url());
    load(&mut store, "mine", "m").await;
    load(&mut valkey.redis, "v1", "f").await;
    load(&mut valkey.redis, "gone", "g").await;
    let follower = Follower::start(&at, &["import", &url]).await;
    run_all(&mut valkey.redis, &["FUNCTION FLUSH"]).await;
    load(&mut valkey.redis, "v2", "f").await;
    follower.finish(0).await;
    store.expect(&[("FCALL f 0", "\"v2"), ("FCALL g 0", "-ERR"), ("FCALL m 0", "\"mine")]).await;

    run_all(&mut store, &["FUNCTION FLUSH"]).await;
    load(&mut store, "v3", "f").await;
    load(&mut valkey.redis, "other", "o").await;
    for (flags, other) in [(&["--delete"][..], "\"other"), (&["--delete", "--yes"], "-ERR")] {
        json(&at, &[&["export", &url], flags].concat());
        valkey.redis.expect(&[("FCALL f 0", "\"v3"), ("FCALL o 0", other)]).await;
    }
}
