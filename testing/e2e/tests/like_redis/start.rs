//! Tests `redis.conf`, the flags of redis-server, and the files that a new store finds.

use super::{START, Server, ensure, eventually};
use rdb_e2e::resp::Resp;
use std::os::unix::fs::PermissionsExt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_and_flags_start_a_store_that_keeps_its_data_and_its_settings() {
    let (mut store, mut neighbour) = (Server::flaredb(), Server::flaredb());
    std::fs::create_dir_all(store.path("state/conf.d")).unwrap();
    let conf = "# It's a comment\r\ndir state\r\nMaxMemory 1gb\r\ninclude conf.d/*.conf\r\nsave 900 1\r\nappendonly yes\r\n\
        unixsocket redis.sock\r\nunixsocketperm 700\r\nrequirepass \"a\\x2d\\\"b\"\r\nmaxmemory-policy 'allkeys-lfu'\r\n";
    std::fs::write(store.path("redis.conf"), conf).unwrap();
    std::fs::write(store.path("state/conf.d/more.conf"), "maxmemory 100mb\ntimeout 7").unwrap();
    let args =
        "redis-server redis.conf --databases 32 --timeout 900 --save --notify-keyspace-events KEA";
    let mut client = store.start(args).await;
    neighbour.start("--appendonly no").await.expect(&[("SET k other", "+OK")]).await;
    neighbour.kill().await;
    neighbour.refuses("--dir .", "holds the store of a start without `dir`").await;
    neighbour.refuses("--dir missing", "is not a directory").await;
    neighbour.start("--maxmemory 1mb --maxmemory-policy allkeys-lru").await;
    neighbour.kill().await;
    let defaults = r#"["maxmemory", "0", "maxmemory-policy", "noeviction"]"#;
    let steps = [
        ("GET k", "\"other"),
        ("CONFIG GET maxmemory maxmemory-policy", defaults),
        ("SAVE", "+OK"),
    ];
    neighbour.start("").await.expect(&steps).await;
    neighbour.kill().await;
    neighbour.port = super::Port::take().unwrap();
    neighbour.refuses("", "would lack its data").await;
    let steps = [
        ("GET k", "-NOAUTH"),
        ("AUTH a-\"b", "+OK"),
        ("CONFIG GET timeout", r#"["timeout", "900"]"#),
        ("SELECT 31", "+OK"),
        (
            "CONFIG GET maxmemory maxmemory-policy",
            r#"["maxmemory", "104857600", "maxmemory-policy", "allkeys-lfu"]"#,
        ),
        ("CONFIG GET notify-keyspace-events", r#"["notify-keyspace-events", "AKE"]"#),
        ("SET k v", "+OK"),
    ];
    client.expect(&steps).await;
    assert!(store.path("state/flaredb-data").is_dir() && !store.log().contains("a-\"b"));

    store.kill().await;
    store.start(args).await;
    let socket = store.path("state/redis.sock");
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    let mut local = Resp::over(tokio::net::UnixStream::connect(&socket).await.unwrap());
    let steps = [
        ("SHUTDOWN", "-NOAUTH"),
        steps[1],
        steps[3],
        ("GET k", r#""v""#),
        ("SHUTDOWN NOSAVE", "closed"),
    ];
    local.expect(&steps).await;
    assert!(store.exit().await.success() && !socket.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directive_that_protects_something_or_is_wrong_stops_the_start() {
    let mut store = Server::flaredb();
    for (line, words) in [
        (
            "rename-command FLUSHALL \"\"",
            "redis.conf:2: rename-command: FlareDB does not support this",
        ),
        ("replicaof 127.0.0.1 1", "import --follow"),
        ("tls-port 1", "--tls-cert"),
        ("min-replicas-to-write 1", "majority"),
        ("requirepas hunter2", "unknown directive (did you mean requirepass?)"),
        ("requirepass hunter2 two", "it takes one value"),
        ("requirepass \"hunter2", "quotes are unbalanced"),
        ("user app on >hunter2 (+get ~a)", "no selectors"),
        ("maxmemory lots", "must be a memory value"),
        ("include redis.conf", "cycle"),
        ("aclfile missing.acl", "cannot use the ACL file"),
    ] {
        std::fs::write(store.path("redis.conf"), format!("dir .\n{line}\n")).unwrap();
        store.refuses("redis.conf", words).await;
        assert!(!store.log().contains("hunter2"), "{}", store.log());
    }
    let cluster = "--requirepass p --store-id 1 --addr 127.0.0.1:0 --peer 2=127.0.0.1:1 --dir .";
    store.refuses(cluster, "passwords need TLS").await;
    assert!(!store.path("flaredb-data").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stock_files_of_debian_and_valkey_start_a_daemon() {
    for name in ["debian-redis.conf", "valkey.conf"] {
        let path = rdb_e2e::repository().join("../shared/redis-conf").join(name);
        if !path.exists() {
            return rdb_skip::skip(rdb_skip::Missing::Optional("../shared/redis-conf"));
        }
        let mut store = Server::flaredb();
        store.launch(&format!(
            "{} --dir . --pidfile pid --logfile own.log --daemonize yes",
            path.display()
        ));
        assert!(store.exit().await.success(), "{}", store.log());
        let pid = std::fs::read_to_string(store.path("pid")).unwrap();
        let mut client = store.connect().await;
        let replies = [client.run("INCR n").await, client.run("INFO server").await];
        client.expect(&[("SHUTDOWN", "closed")]).await;
        assert!(
            replies[0] == ":1" && replies[1].contains(&format!("process_id:{}", pid.trim())),
            "{replies:?}"
        );
        eventually(START, "the pidfile is removed", async || {
            ensure(!store.path("pid").exists(), "it exists")
        })
        .await;
        assert!(std::fs::read_to_string(store.path("own.log")).unwrap().contains("listening"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_store_loads_the_rdb_file_once_and_whole_even_if_it_is_killed_meanwhile() {
    let Some(mut valkey) = Server::valkey() else { return };
    let (mut store, mut source) =
        (Server::flaredb(), valkey.start("--enable-debug-command yes").await);
    super::backups::fill(&mut source).await;
    source.expect(&[("SELECT 4", "+OK"), ("DEBUG POPULATE 3000", "+OK"), ("SAVE", "+OK")]).await;
    let file = std::fs::read(valkey.path("dump.rdb")).unwrap();

    std::fs::write(store.path("dump.rdb"), &file).unwrap();
    std::fs::create_dir(store.path("appendonlydir")).unwrap();
    std::fs::write(store.path("appendonlydir/appendonly.aof.manifest"), "file").unwrap();
    store.refuses("--dir .", "SHUTDOWN SAVE").await;
    std::fs::remove_dir_all(store.path("appendonlydir")).unwrap();
    std::fs::write(store.path("dump.rdb"), &file[..file.len() - 1]).unwrap();
    store.refuses("--dir .", "cannot load").await;
    std::fs::write(store.path("dump.rdb"), &file).unwrap();
    store.refuses("--dir .", "now missing or different").await;
    std::fs::remove_dir_all(store.path("flaredb-data")).unwrap();

    store.launch("--dir .");
    eventually(START, "a part is loaded", async || {
        let socket = tokio::net::TcpStream::connect(store.port.addr()).await;
        let mut client = Resp::over(socket.map_err(|error| error.to_string())?);
        let (read, info) = (client.run("GET text").await, client.run("INFO persistence").await);
        assert!(read.starts_with("-LOADING") || read == r#""value""#, "{read}");
        assert!(
            info.contains("loading:1") || !store.path("flaredb-data.loading").exists(),
            "{info}"
        );
        ensure(store.log().contains("db4"), store.log())
    })
    .await;
    store.kill().await;
    let mut client = store.start("--dir .").await;
    assert_eq!(
        super::backups::contents(&mut client).await,
        super::backups::contents(&mut source).await
    );
    client.expect(&[("SELECT 4", "+OK"), ("DBSIZE", ":3000"), ("DEL key:1", ":1")]).await;

    store.kill().await;
    store.start("--dir .").await.expect(&[("SELECT 4", "+OK"), ("DBSIZE", ":2999")]).await;
    assert!(std::fs::read(store.path("dump.rdb")).unwrap() == file);

    store.connect().await.expect(&[("SAVE", "+OK")]).await;
    store.kill().await;
    let warns = |log: String| {
        log.lines().find(|it| it.contains("is not loaded")).map(|it| it.contains("WARN"))
    };
    store.start("--dir .").await;
    assert_eq!(warns(store.log()), Some(false), "{}", store.log());
    store.kill().await;
    source.expect(&[("SET later 1", "+OK"), ("SAVE", "+OK")]).await;
    std::fs::copy(valkey.path("dump.rdb"), store.path("dump.rdb")).unwrap();
    store.refuses("--dir .", "not a file that this store has loaded or written").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_only_a_socket_admits_nobody_on_its_other_ports() {
    let mut store = Server::flaredb();
    let mut command = tokio::process::Command::from(super::clean(&store.program));
    command.args(["--port", "0", "--unixsocket", "r.sock"]).current_dir(store.dir.path());
    command.stderr(std::fs::File::create(store.path("log")).unwrap());
    store.process = Some(command.kill_on_drop(true).spawn().unwrap());
    eventually(START, "a key is written", async || {
        let socket = tokio::net::UnixStream::connect(store.path("r.sock")).await;
        let reply = Resp::over(socket.map_err(|error| error.to_string())?).run("SET k v").await;
        ensure(reply == "+OK", reply)
    })
    .await;
    let log = store.log();
    let addr = log.split_whitespace().find_map(|it| it.strip_prefix("http_addr=")).unwrap();
    let response = rdb_e2e::http::get(addr.parse().unwrap(), "/v1/kv/default/k").await.unwrap();
    assert_eq!(response.status, 401, "{}", response.body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_database_with_a_namespace_gets_the_functions_of_the_rdb_file() {
    let Some(mut valkey) = Server::valkey() else { return };
    let (mut store, mut source) = (Server::flaredb(), valkey.start("").await);
    source.load_library().await;
    source.expect(&[("SAVE", "+OK")]).await;
    std::fs::copy(valkey.path("dump.rdb"), store.path("dump.rdb")).unwrap();
    let mut client = store.start("--dir . --databases 4 --resp-db 2=cart").await;
    client.expect(&[("SELECT 2", "+OK"), ("FCALL_RO get 1 k", "$-1")]).await;
    assert!(store.log().contains("get no functions"), "{}", store.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_databases_of_an_rdb_file_are_not_merged() {
    let Some(mut valkey) = Server::valkey() else { return };
    let (mut store, mut source) = (Server::flaredb(), valkey.start("").await);
    source
        .expect(&[("SET k 0", "+OK"), ("SELECT 1", "+OK"), ("SET k 1", "+OK"), ("SAVE", "+OK")])
        .await;
    std::fs::copy(valkey.path("dump.rdb"), store.path("dump.rdb")).unwrap();
    store
        .refuses("--dir . --resp-db 1=default", "databases 0 and 1 would share namespace default")
        .await;
}
