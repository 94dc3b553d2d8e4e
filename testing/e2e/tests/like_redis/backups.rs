//! Tests `SAVE`, `BGSAVE` and the backups of valkey-cli, with Valkey as the reader of the files.

use super::{START, Server, Tool, ensure, eventually};
use futures::future::{Either, select};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{self, Resp};
use std::path::Path;

/// Writes every type, with collections of several pages, and a function.
pub(super) async fn fill(client: &mut Resp) {
    client.load_library().await;
    let writes = "SET text value PXAT 4000000000000; HSET hash a 1 b 2; HPEXPIREAT hash 4000000000000 FIELDS 1 a; SADD set 1 2; \
        ZADD scores 1.5 a -inf b; XADD stream 1-1 f v; XGROUP CREATE stream g 0; XREADGROUP GROUP g c STREAMS stream >; SELECT 3; SET text three";
    for command in writes.split("; ") {
        assert!(!client.run(command).await.starts_with('-'), "{command}");
    }
    assert_eq!(client.run_with("RPUSH list", 0..5000, |at| format!("{at:0300}")).await, ":5000");
}

/// Reads what [`fill`] has written.
pub(super) async fn contents(client: &mut Resp) -> Vec<String> {
    let reads = "SELECT 0; DBSIZE; GET text; PEXPIRETIME text; HMGET hash a b; HPEXPIRETIME hash FIELDS 2 a b; SMISMEMBER set 1 2 3; \
        ZRANGE scores 0 -1 WITHSCORES; XRANGE stream - +; XPENDING stream g; FCALL get 1 text; SELECT 3; GET text; LRANGE list 0 -1";
    let mut replies = Vec::new();
    for command in reads.split("; ") {
        replies.push(client.run(command).await);
    }
    replies
}

async fn restored(file: &Path) -> (Server, Resp) {
    let mut valkey = Server::valkey().unwrap();
    std::fs::copy(file, valkey.path("dump.rdb")).unwrap();
    let client = valkey.start("").await;
    (valkey, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saved_and_downloaded_files_hold_everything() {
    let (Some(tool), Some(mut replica)) = (Tool::find("redis-cli"), Server::valkey()) else {
        return;
    };
    let mut store = Server::flaredb();
    let mut client = store.start("--dir . --dbfilename nightly.rdb --requirepass secret").await;
    client.expect(&[("SYNC", "-NOAUTH"), ("AUTH secret", "+OK"), ("SAVE", "+OK")]).await;
    restored(&store.path("nightly.rdb")).await.1.expect(&[("DBSIZE", ":0")]).await;
    fill(&mut client).await;
    let expected = contents(&mut client).await;

    let before = client.run("LASTSAVE").await;
    client.expect(&[("BGSAVE", "+Background saving started"), ("SET text later", "+OK")]).await;
    eventually(START, "LASTSAVE changes", async || {
        ensure(client.run("LASTSAVE").await != before, "not yet")
    })
    .await;
    assert_eq!(client.info("rdb_saves:").await, 2);
    assert_eq!(contents(&mut restored(&store.path("nightly.rdb")).await.1).await, expected);

    client.expect(&[("SET text three", "+OK")]).await;
    let copy = store.path("copy.rdb");
    store.cli(&tool, &format!("-a secret --rdb {}", copy.display())).await;
    assert_eq!(contents(&mut restored(&copy).await.1).await, expected);
    store.cli(&tool, &format!("-a secret --functions-rdb {}", copy.display())).await;
    restored(&copy).await.1.expect(&[("DBSIZE", ":0"), ("FCALL get 1 text", "$-1")]).await;

    let addr = store.port.addr();
    replica.launch(&format!("--primaryauth secret --replicaof {} {}", addr.ip(), addr.port()));
    eventually(START, "the replica is refused", async || {
        ensure(replica.log().contains("export --follow"), replica.log())
    })
    .await;
    replica.connect().await.expect(&[("DBSIZE", ":0")]).await;

    // A failed save leaves the last file as it was.
    let saved = std::fs::read(store.path("nightly.rdb")).unwrap();
    std::fs::create_dir(store.path("nightly.rdb.flaredb-nightly.partial")).unwrap();
    client.expect(&[("BGSAVE", "-ERR cannot write the RDB file")]).await;
    assert!(client.run("INFO persistence").await.contains("rdb_last_bgsave_status:err"));
    assert!(std::fs::read(store.path("nightly.rdb")).unwrap() == saved);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_of_a_cluster_shows_one_point_in_time_of_all_its_databases() {
    let (Some(tool), Some(_)) = (Tool::find("redis-cli"), Server::valkey()) else { return };
    let mut cluster = Cluster::prepare(3, &[]);
    let [ports, _sentinels, nodes] =
        resp::DISCOVERY_FLAGS.map(|flag| resp::add_ports_as(&mut cluster, flag));
    cluster.start_all().await.unwrap();
    let mut writer = Resp::connect(ports[0].addr()).await;
    let round = [("SELECT 0", "+OK"), ("INCR n", ":"), ("SELECT 1", "+OK"), ("INCR n", ":")];
    writer.expect(&round).await;
    let writing = async {
        loop {
            writer.expect(&round).await;
        }
    };
    let checking = async {
        let file = cluster.dir().join("copy.rdb");
        for addr in ports.iter().map(|it| it.addr()) {
            tool.run(&["-u", &format!("redis://{addr}"), "--rdb", file.to_str().unwrap()], b"")
                .await;
            let (_valkey, mut client) = restored(&file).await;
            let mut counts = Vec::new();
            for (command, _) in round {
                counts.extend(client.run(command).await[1..].parse::<u64>());
            }
            assert!(
                counts[1] > 1 && (counts[1]..=counts[1] + 1).contains(&counts[0]),
                "{counts:?}"
            );
        }
    };
    assert!(matches!(select(Box::pin(checking), Box::pin(writing)).await, Either::Left(_)));

    let dir = tempfile::tempdir().unwrap();
    let mut node = Resp::connect(nodes[1].addr()).await;
    eventually(START, "the slots are announced", async || {
        ensure(node.run("CLUSTER INFO").await.contains("state:ok"), "not yet")
    })
    .await;
    tool.run(
        &["--cluster", "backup", &nodes[1].addr().to_string(), dir.path().to_str().unwrap()],
        b"",
    )
    .await;
    let files = dir.path().read_dir().unwrap().map(|it| it.unwrap().path());
    let files = Vec::from_iter(files.filter(|it| it.extension().is_some_and(|it| it == "rdb")));
    assert_eq!(files.len(), 1, "{files:?}");
    restored(&files[0])
        .await
        .1
        .expect(&[("EXISTS n", ":1"), ("SELECT 1", "+OK"), ("DBSIZE", ":0")])
        .await;

    // Neither a missing store nor a library with two versions stops a backup of strong databases.
    let mut admin = Resp::connect(ports[0].addr()).await;
    for version in ["1", "0"] {
        let code =
            format!("#!lua name=l\nredis.register_function('f', function() return {version} end)");
        admin.expect(&[(&format!("SELECT {version}"), "+OK")]).await;
        assert_eq!(admin.call(&["FUNCTION", "LOAD", &code]).await, r#""l""#);
    }
    cluster.kill(2);
    eventually(START, "the file is saved", async || {
        let reply = admin.run("SAVE").await;
        ensure(reply == "+OK", reply)
    })
    .await;
    let file = cluster.node(0).data_dir().join("dump.rdb");
    restored(&file).await.1.expect(&[("FCALL f 0", ":0")]).await;
}
