//! Ordinary mistakes, none of which may destroy data on either side.

use super::following::Follower;
use super::{Valkey, start, until};
use crate::cli::collections::run_all;
use crate::cli::consent::{expect, repeat};
use crate::cli::real_stores::{TIMEOUT, endpoints, json};
use rdb_e2e::resp::Resp;
use rdb_testkit::wait::eventually;
use rustix::process::Signal;
use tokio::net::TcpStream;

struct Scene {
    at: String,
    command: &'static str,
    valkey: Valkey,
    source: Resp,
    target: Resp,
}

impl Scene {
    async fn follow(&self, flags: &[&str]) -> Follower {
        Follower::start(&self.at, &[&[self.command, &self.valkey.url()], flags].concat()).await
    }

    #[track_caller]
    fn expect(&self, flags: &[&str], code: i32, part: &str) {
        expect(&self.at, &[&[self.command, &self.valkey.url()], flags].concat(), code, part);
    }

    async fn disconnect(&mut self) {
        run_all(&mut self.valkey.redis, &["CLIENT KILL TYPE pubsub"]).await;
    }
}

/// The source starts with 200 strings.
async fn in_both_directions(test: impl AsyncFn(&mut Scene)) {
    for command in ["import", "export"] {
        let Some(valkey) = Valkey::start(&[]).await else { return };
        let ((cluster, _ports, store), server) =
            (start(&[]).await, Resp::connect(valkey.node.addr()).await);
        let (mut source, target) =
            if command == "import" { (server, store) } else { (store, server) };
        repeat(&mut source, 200, "redis.call('SET', 'k' .. i, 'old')").await;
        test(&mut Scene { at: endpoints(&cluster), command, valkey, source, target }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_keys_of_another_application_are_kept() {
    in_both_directions(async |it| {
        run_all(&mut it.target, &["SELECT 3", "SET earlier 1"]).await;
        let follower = it.follow(&[]).await;
        run_all(&mut it.target, &["MSET k1 theirs new theirs"]).await;
        follower.wait_for("another client has created k1 in database 3").await;
        run_all(&mut it.source, &["SET k1 changed"]).await;
        it.disconnect().await;
        follower.finish(1).await;
        it.expect(&["--delete"], 2, "has seen another client create keys");
        it.follow(&["--merge"]).await.finish(0).await;
        it.target.expect(&[("MGET k1 new", r#"["theirs", "theirs"]"#)]).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_sources_share_a_namespace_unless_one_deletes() {
    let Some(mut one) = Valkey::start(&[]).await else { return };
    let (mut other, (cluster, _ports, mut store)) =
        (Valkey::start(&[]).await.unwrap(), start(&[]).await);
    let at = endpoints(&cluster);
    let first = Follower::start(&at, &["import", &one.url(), "--merge"]).await;
    expect(&at, &["import", &other.url(), "--delete", "--yes"], 1, "another migration is running");
    let second = Follower::start(&at, &["import", &other.url(), "--merge"]).await;
    run_all(&mut one.redis, &["SET a 1"]).await;
    run_all(&mut other.redis, &["SET b 2"]).await;
    until(&mut store, "DBSIZE", ":2").await;
    for (follower, source) in [(first, &mut one), (second, &mut other)] {
        run_all(&mut source.redis, &["CLIENT KILL TYPE pubsub"]).await;
        follower.finish(0).await;
    }
    store.expect(&[("MGET a b", r#"["1", "2"]"#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_does_not_empty_a_protected_namespace() {
    let Some(source) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let at = endpoints(&cluster);
    store.expect(&[("SET k v", "+OK")]).await;
    json(&at, &["ns", "update", "default", "--protect"]);
    expect(&at, &["import", &source.url(), "--delete"], 2, "would remove 1");
    expect(&at, &["import", &source.url(), "--delete", "--yes"], 2, "--no-protect");
    store.expect(&[("DBSIZE", ":1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_stops_when_the_application_has_moved() {
    in_both_directions(async |it| {
        let follower = it.follow(&["--delete"]).await;
        follower.signal(Signal::STOP);
        repeat(&mut it.target, 100, "redis.call('MSET', 'k' .. i, 'new', 'n' .. i, 'new')").await;
        repeat(&mut it.source, 50, "redis.call('SET', 'k' .. i, 'late')").await;
        it.disconnect().await;
        follower.signal(Signal::CONT);
        assert!(follower.ends(1).await.contains("another client has changed k"));
        it.expect(&["--follow"], 2, "stopped at another client's write");
        repeat(
            &mut it.target,
            100,
            "assert(redis.call('GET', 'k' .. i) .. redis.call('GET', 'n' .. i) == 'newnew')",
        )
        .await;

        // It also notices while the source is idle.
        for write in ["DEL k7", "EXPIRE k7 1000"] {
            let follower = it.follow(&["--yes"]).await;
            run_all(&mut it.target, &[write]).await;
            assert!(follower.ends(1).await.contains("another client has changed k7"));
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rerun_after_the_cutover_needs_consent() {
    in_both_directions(async |it| {
        it.follow(&[]).await.finish(0).await;
        run_all(&mut it.target, &["SET k1 new"]).await;
        for flags in [&[][..], &["--follow"], &["--delete"]] {
            it.expect(flags, 2, "completed its cutover");
        }
        if it.command == "import" {
            run_all(&mut it.source, &["SAVE"]).await;
            expect(&it.at, &["import", &it.valkey.file("dump.rdb")], 1, "not copied: k1");
        }
        it.target.expect(&[("GET k1", "\"new\"")]).await;
        let consent: &[_] =
            if it.command == "import" { &["--yes", "--overwrite"] } else { &["--yes"] };
        it.expect(consent, 0, r#""records":"200""#);
        // After a rehearsal, there is nothing to destroy.
        run_all(&mut it.target, &["FLUSHALL"]).await;
        it.expect(&[], 0, r#""records":"200""#);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_way_back_is_refused_while_the_way_in_runs_or_is_unfinished() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, _) = start(&[]).await;
    let (at, url) = (endpoints(&cluster), valkey.url());
    repeat(&mut valkey.redis, 20_000, "redis.call('HSET', 'h', i, i)").await;
    let follower = Follower::start(&at, &["import", &url]).await;
    let running = format!("`import --follow` from {url}/0 to namespace default");
    expect(&at, &["status"], 0, &running);
    assert_eq!(json(&at, &["status"])["migrations"][0]["direction"], "import");
    expect(
        &at,
        &["export", &url.replace("127.0.0.1", "localhost"), "--follow", "--yes"],
        1,
        &running,
    );
    expect(&at, &["export", &url, "--verify"], 0, "equal");

    follower.signal(Signal::STOP);
    run_all(&mut valkey.redis, &["HSET h newer 1"]).await;
    expect(&at, &["export", &url], 2, "without a cutover");
    Follower::start(&at, &["import", &url, "--overwrite"]).await.finish(0).await;
    follower.signal(Signal::CONT);
    assert!(follower.ends(1).await.contains("another migration has replaced this one"));
    valkey.redis.expect(&[("HLEN h", ":20001")]).await;
    assert_eq!(json(&at, &["status"])["migrations"], serde_json::json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_of_a_flushed_source_is_kept() {
    in_both_directions(async |it| {
        let follower = it.follow(&["--delete"]).await;
        run_all(&mut it.source, &["FLUSHALL", "SET new 1"]).await;
        assert!(follower.ends(1).await.contains("the source has been flushed"));
        run_all(&mut it.source, &["SET k1 restarted"]).await;
        it.expect(&["--follow"], 2, "the only copy");
        repeat(&mut it.target, 200, "assert(redis.call('GET', 'k' .. i) == 'old')").await;

        repeat(&mut it.source, 200, "redis.call('SET', 'k' .. i, 'old')").await;
        let follower = it.follow(&["--delete", "--yes"]).await;
        run_all(&mut it.source, &["FLUSHALL"]).await;
        follower.ends(1).await;
        it.follow(&["--delete", "--yes"]).await.finish(0).await;
        it.target.expect(&[("DBSIZE", ":0")]).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_of_a_source_that_restarts_empty_is_kept() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    run_all(&mut valkey.redis, &["HSET everything a 1"]).await;
    let follower = Follower::start(&endpoints(&cluster), &["import", &valkey.url()]).await;
    follower.signal(Signal::STOP);
    valkey.node.kill();
    valkey.node.launch().unwrap();
    let listens =
        async || TcpStream::connect(valkey.node.addr()).await.map_err(|it| it.to_string());
    eventually(TIMEOUT, "Valkey has restarted", listens).await.unwrap();
    until(&mut Resp::connect(valkey.node.addr()).await, "HSET everything b 1", ":1").await;
    follower.signal(Signal::CONT);
    assert!(follower.ends(1).await.contains("--delete --yes"));
    store.expect(&[("HKEYS everything", r#"["a"]"#)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_typed_for_import_keeps_the_server_and_its_files() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    let (at, url) = (endpoints(&cluster), valkey.url());
    run_all(&mut valkey.redis, &["DEBUG POPULATE 50", "SAVE", "ACL SETUSER default -dbsize"]).await;
    run_all(&mut store, &["SETRANGE sample 20000 x", "EXPIRE sample 9000"]).await;
    expect(&at, &["export", &url, "--delete"], 2, "would remove 50 of the target's 50 keys");
    valkey.redis.expect(&[("EXISTS sample key:0 key:49", ":2")]).await;

    for (name, text) in [
        ("a.csv", "key,value\na,1\n"),
        ("a.json", r#"[{"key": "a", "value": 1}]"#),
        ("notes", "mine"),
    ] {
        std::fs::write(valkey.file(name), text).unwrap();
    }
    for file in ["dump.rdb", "a.csv", "a.json", "notes"].map(|it| valkey.file(it)) {
        let before = std::fs::read(&file).unwrap();
        expect(&at, &["export", &file], 2, "give --yes to replace it");
        assert_eq!(std::fs::read(&file).unwrap(), before);
        expect(&at, &["export", &file, "--yes"], 0, "exported 1 records");
    }
    for command in ["export", "import"] {
        expect(&at, &[command, &valkey.node.addr().to_string()], 2, "redis://HOST:PORT");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspended_follower_costs_the_source_no_key() {
    let Some(mut valkey) =
        Valkey::start(&[("--maxmemory", "64mb"), ("--maxmemory-policy", "allkeys-lru")]).await
    else {
        return;
    };
    let (cluster, _ports, _) = start(&[]).await;
    run_all(&mut valkey.redis, &["DEBUG POPULATE 1000"]).await;
    let follower = Follower::start(&endpoints(&cluster), &["import", &valkey.url()]).await;
    follower.signal(Signal::STOP);
    for _ in 0..100 {
        repeat(
            &mut valkey.redis,
            1000,
            "local k = i .. string.rep('k', 1000); redis.call('SET', k, 1); redis.call('DEL', k)",
        )
        .await;
    }
    until(&mut valkey.redis, "INFO stats", "client_output_buffer_limit_disconnections:1").await;
    valkey.redis.expect(&[("DBSIZE", ":1000")]).await;
    follower.signal(Signal::CONT);

    // After Ctrl-Z, the source buffers nothing at all.
    follower.wait_for("copying everything again").await;
    until(&mut valkey.redis, "INFO clients", "tracking_clients:1").await;
    follower.signal(Signal::TSTP);
    until(&mut valkey.redis, "INFO clients", "tracking_clients:0").await;
    run_all(&mut valkey.redis, &["SET last 1"]).await;
    follower.resume().await;
    follower.finish(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_to_either_side_after_a_follower_has_ended_are_kept() {
    in_both_directions(async |it| {
        let follower = it.follow(&[]).await;
        run_all(&mut it.source, &["PFADD visitors a"]).await;
        until(&mut it.target, "PFCOUNT visitors", ":1").await;
        follower.signal(Signal::HUP);
        follower.ends(129).await;
        run_all(&mut it.source, &["SET k1 stayed"]).await;
        run_all(&mut it.target, &["SET k2 moved"]).await;
        it.expect(&["--follow"], 2, "such as that of k2.");
        run_all(&mut it.target, &["SET k2 old"]).await;
        let consent: &[_] = if it.command == "import" { &["--overwrite"] } else { &[] };
        it.follow(consent).await.finish(0).await;

        // The application has not moved after all.
        run_all(&mut it.source, &["SET k3 stayed"]).await;
        it.command = if it.command == "import" { "export" } else { "import" };
        it.expect(&[], 2, "such as that of k3.");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_notices_the_application_while_its_source_is_down() {
    let Some(mut valkey) = Valkey::start(&[]).await else { return };
    let (cluster, _ports, mut store) = start(&[]).await;
    run_all(&mut valkey.redis, &["SET k old"]).await;
    let follower = Follower::start(&endpoints(&cluster), &["import", &valkey.url()]).await;
    valkey.node.kill();
    follower.wait_for("retrying").await;
    run_all(&mut store, &["SET k new"]).await;
    assert!(follower.ends(1).await.contains("another client has changed k"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_is_noticed_in_a_tiny_database_after_a_refill_and_between_two_runs() {
    in_both_directions(async |it| {
        let follower = it.follow(&[]).await;
        run_all(&mut it.source, &["SELECT 1", "HSET h a 1"]).await;
        run_all(&mut it.target, &["SELECT 1"]).await;
        until(&mut it.target, "HLEN h", ":1").await;
        run_all(&mut it.source, &["FLUSHDB", "SELECT 0"]).await;
        assert!(follower.ends(1).await.contains("database 1 (namespace db1) differs since"));
        it.target.expect(&[("DEL h", ":1"), ("SELECT 0", "+OK")]).await;

        let follower = it.follow(&[]).await;
        follower.signal(Signal::HUP);
        follower.ends(129).await;
        run_all(&mut it.source, &["FLUSHDB", "SET k1 again"]).await;
        it.expect(&["--follow", "--merge"], 2, "Nothing was changed");

        repeat(&mut it.source, 200, "redis.call('SET', 'k' .. i, 'old')").await;
        let follower = it.follow(&[]).await;
        follower.signal(Signal::STOP);
        run_all(&mut it.source, &["FLUSHDB"]).await;
        repeat(&mut it.source, 150, "redis.call('SET', 'k' .. i, 'again')").await;
        follower.signal(Signal::CONT);
        assert!(follower.ends(1).await.contains("the source has been flushed"));
        repeat(&mut it.target, 200, "assert(redis.call('GET', 'k' .. i) == 'old')").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loss_that_the_source_does_not_report_is_not_copied() {
    for loss in ["MULTI,SWAPDB 0 1,INCR b,EXEC", "MULTI,CLIENT KILL TYPE pubsub,FLUSHALL,EXEC"] {
        let Some(mut valkey) = Valkey::start(&[]).await else { return };
        let (cluster, _ports, mut store) = start(&[]).await;
        run_all(&mut valkey.redis, &["MSET a 1 b 2"]).await;
        let url = format!("{}/0", valkey.url());
        let follower = Follower::start(&endpoints(&cluster), &["import", &url]).await;
        run_all(&mut valkey.redis, &Vec::from_iter(loss.split(','))).await;
        assert!(follower.ends(1).await.contains("--delete --yes"), "{loss}");
        store.expect(&[("MGET a b", r#"["1", "2"]"#)]).await;
    }
}
