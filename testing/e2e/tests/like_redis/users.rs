//! Compares ACL rules with Valkey's, and tests them on every path of a cluster.

use super::Server;
use super::passwords::{client_as, read_as};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rdb_e2e::cluster::Cluster;
use rdb_e2e::resp::{self, Resp};
use rdb_proto::kv::TxnRequest;
use rdb_proto::kv::txn_op::{Op, Range};
use rdb_testkit::security::Authority;
use std::collections::BTreeSet;
use tonic::Code;

const RULES: &str = "~a* ~a* ~b ~?b* %R~a* %W~a* %R~b* %W~b* %RW~c* %R~* allkeys resetkeys &a* &a* &b allchannels resetchannels \
    +@all +@all +@all -@all +@read +@write -@write -@dangerous +@string -@fast +@scripting +@transaction +@pubsub -@admin -@keyspace \
    +get -get -set +eval -del +config|get -config +client -client|list +select|0 -debug +nope %X~a";

const CALLS: &str = "GET K; SET K 1; SET K 1 GET; APPEND K 1; DEL K K; EXISTS K; MSET K 1 K 2; COPY K K; RENAME K K; BITOP OR K K K; \
    BITFIELD K GET u8 0; BITFIELD K SET u8 0 1; LPUSH K 1; LMOVE K K LEFT LEFT; SUNIONSTORE K K K; ZUNION 2 K K; XREAD STREAMS K K 0 0; \
    OBJECT ENCODING K; PUBLISH K 1; SPUBLISH K 1; KEYS K; FLUSHDB; SELECT 0; CONFIG GET timeout; CLIENT ID; TIME; EVAL return 1 K; \
    EVAL return(redis.call('get','K')) 0; EVAL return(redis.pcall('set','K',1)) 0; EVAL return(redis.call('publish','K',1)) 0; \
    EVAL return(redis.acl_check_cmd('del','K')) 0; SORT_RO K BY K*; SORT K STORE K; PING; ACL WHOAMI";

fn names(reply: &str) -> BTreeSet<String> {
    reply.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// The reply if it is a denial or a script's verdict. Other replies depend on the data.
fn verdict(call: &str, reply: &str) -> String {
    match reply {
        _ if reply.starts_with("-NOPERM") || reply.starts_with("-EXECABORT") => reply.to_owned(),
        _ if reply.contains("ACL failure") || reply.contains("insufficient ACL") => {
            "denied".to_owned()
        }
        _ if call.contains("acl_check_cmd") => reply.to_owned(),
        _ => "allowed".to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn categories_and_key_flags_are_those_of_valkey() {
    let Some(mut valkey) = Server::valkey() else { return };
    let mut store = Server::flaredb();
    let (mut theirs, mut ours) = (valkey.start("").await, store.start("").await);
    let all = names(&ours.run("COMMAND LIST FILTERBY PATTERN *").await);
    assert_eq!(ours.run("ACL CAT").await, theirs.run("ACL CAT").await);
    for category in names(&ours.run("ACL CAT").await) {
        let command = format!("ACL CAT {category}");
        let is_parent = |name: &&String| {
            *name != "command" && all.iter().any(|it| it.starts_with(&format!("{name}|")))
        };
        let expected = names(&theirs.run(&command).await);
        let expected = expected.intersection(&all).filter(|it| !is_parent(it)).cloned();
        // Valkey has those only as a Sentinel.
        let mut found = names(&ours.run(&command).await);
        found.retain(|it| !it.starts_with("sentinel|"));
        assert_eq!(found, expected.collect(), "{category}");
    }
    let mut compared = 0;
    // Valkey counts invalid operations of BITFIELD as writes.
    for name in all.iter().filter(|it| *it != "bitfield") {
        for count in 1..9 {
            let call =
                format!("COMMAND GETKEYSANDFLAGS {}{}", name.replace('|', " "), " 2".repeat(count));
            let (expected, reply) = (theirs.run(&call).await, ours.run(&call).await);
            if expected.starts_with('[') && reply.starts_with('[') {
                assert_eq!(reply, expected, "{call}");
                compared += 1;
            }
        }
    }
    assert!(compared > 400, "{compared}");
    let unknown = names(&theirs.run("CONFIG GET *").await);
    let known = names(&ours.run("CONFIG GET *").await);
    let is_directive =
        |it: &&String| it.contains('-') && !it.contains(['/', ' ', '.']) && !it.starts_with('-');
    assert_eq!(
        Vec::from_iter(unknown.difference(&known).filter(is_directive)),
        Vec::<&String>::new()
    );
    for name in unknown.intersection(&known).filter(is_directive) {
        let setting = theirs.run(&format!("CONFIG GET {name}")).await;
        let Some(value) = setting.split('"').nth(3) else { continue };
        let reply = ours.call(&["CONFIG", "SET", name, value]).await;
        assert!(!reply.contains("argument(s) must be") && !reply.contains("'yes'"), "{reply}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_rules_allow_what_they_allow_in_valkey() {
    let Some(valkey) = Server::valkey() else { return };
    let mut transcripts = Vec::new();
    for mut server in [valkey, Server::flaredb()] {
        let (mut admin, mut app) = (server.start("").await, server.connect().await);
        admin.expect(&[("ACL SETUSER app on >secret", "+OK")]).await;
        app.expect(&[
            ("AUTH app wrong", "-WRONGPASS"),
            ("AUTH nobody x", "-WRONGPASS"),
            ("AUTH app secret", "+OK"),
        ])
        .await;
        let (words, calls) = (Vec::from_iter(RULES.split(' ')), Vec::from_iter(CALLS.split("; ")));
        let (mut rng, mut transcript) = (StdRng::seed_from_u64(74), Vec::new());
        for round in 0..150 {
            let rules = Vec::from_iter((0..5).map(|_| *words.choose(&mut rng).unwrap())).join(" ");
            let base = if round % 3 == 0 { "resetkeys resetchannels " } else { "" };
            let set = admin.run(&format!("ACL SETUSER app {base}{rules} +multi +exec")).await;
            let described = admin.run("ACL GETUSER app").await;
            let described =
                described.split_once("\"commands\"").unwrap().1.split([']', '[']).next().unwrap();
            let described = described.replace("\"databases\", \"alldbs\", ", "");
            let mut pipeline = Vec::from_iter((0..16).map(|_| {
                let parts = calls.choose(&mut rng).unwrap().split('K');
                let keyed = parts.map(str::to_owned).reduce(|text, next| {
                    text + ["a", "ab", "b", "c"].choose(&mut rng).unwrap() + &next
                });
                keyed.unwrap()
            }));
            pipeline.insert(13, "MULTI".to_owned());
            pipeline.push("EXEC".to_owned());
            app.send(&pipeline.join("; ")).await;
            transcript.push(format!("{rules}: {set}{described}"));
            for call in &pipeline {
                transcript
                    .push(format!("{described}: {call}: {}", verdict(call, &app.reply().await)));
            }
        }
        transcripts.push(transcript);
    }
    transcripts[0].iter().zip(&transcripts[1]).for_each(|(theirs, ours)| assert_eq!(ours, theirs));
    for verdict in ["allowed", "denied", "access a key", "access a channel", "to run the"] {
        assert!(transcripts[0].iter().any(|it| it.contains(verdict)), "{verdict}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_hold_through_every_store_of_a_cluster_and_when_they_change() {
    let mut cluster = Cluster::prepare(3, &["--requirepass", "admin", "--resp-plaintext"]);
    let (ca, file) =
        (Authority::create(cluster.dir().join("certs")).unwrap(), cluster.dir().join("users.acl"));
    std::fs::write(&file, "user app on >pw ~app:* &news +@all -@admin\nuser old on >pw\n").unwrap();
    let (ports, sentinels) =
        (resp::add_ports(&mut cluster), resp::add_ports_as(&mut cluster, "--sentinel-addr"));
    for store in 0..3 {
        ca.secure(cluster.node_mut(store)).unwrap();
        cluster.node_mut(store).set_flag("--aclfile", file.to_str().unwrap());
        cluster.launch(store);
    }
    let log_in = async |addr, login: &str| {
        super::eventually(super::START, "the login works", async || {
            let socket = tokio::net::TcpStream::connect(addr).await;
            let mut client = Resp::over(socket.map_err(|error| error.to_string())?);
            let reply = client.run(&format!("AUTH {login}")).await;
            super::ensure(reply == "+OK", reply).map(|()| client)
        })
        .await
    };
    let (mut admin, mut apps) = (log_in(ports[0].addr(), "admin").await, Vec::new());
    admin.expect(&[("SET secret 1", "+OK")]).await;
    for port in &ports {
        let mut app = log_in(port.addr(), "app pw").await;
        let steps = [
            ("INCR app:n", ":"),
            ("GET secret", "-NOPERM"),
            (
                "EVAL redis.call('incr','app:n');return(redis.call('get','secret')) 0",
                "-ERR ACL failure",
            ),
            ("PUBLISH other 1", "-NOPERM"),
        ];
        app.pipeline(&steps).await;
        for command in [
            "SYNC",
            "SAVE",
            "SHUTDOWN",
            "ACL SETUSER app allkeys",
            "CLIENT PAUSE 1",
            "CONFIG SET timeout 1",
            "MONITOR",
        ] {
            app.expect(&[(command, "-NOPERM")]).await;
        }
        apps.push(app);
    }
    log_in(sentinels[0].addr(), "app pw")
        .await
        .expect(&[("SENTINEL MASTERS", "["), ("SENTINEL FAILOVER mymaster", "-NOPERM")])
        .await;
    for (rule, masters) in [("+ping", "-NOPERM"), ("+sentinel|masters", "[")] {
        admin.expect(&[(&format!("ACL SETUSER probe on >pw {rule}"), "+OK")]).await;
        let steps = [
            ("PING", "+PONG"),
            ("SENTINEL MASTERS", masters),
            ("SENTINEL MYID", "-NOPERM"),
            ("INFO", "-NOPERM"),
            ("SUBSCRIBE +sdown", masters),
        ];
        log_in(sentinels[0].addr(), "probe pw").await.expect(&steps).await;
    }

    apps[0].expect(&[("SUBSCRIBE news", "[")]).await;
    apps[1].expect(&[("MULTI", "+OK"), ("DEL app:n", "+QUEUED")]).await;
    apps[2].send("BLPOP app:list 0").await;
    super::eventually(super::START, "it is blocked", async || {
        super::ensure(admin.run("CLIENT LIST").await.contains("flags=b"), "not yet")
    })
    .await;
    admin
        .expect(&[("ACL SETUSER app resetkeys resetchannels", "+OK"), ("RPUSH app:list 1", ":1")])
        .await;
    assert!(
        apps[0].reply().await.starts_with("-NOPERM")
            && apps[2].reply().await.starts_with("-NOPERM")
    );
    apps[1].expect(&[("EXEC", "-NOPERM"), ("PING", "+PONG")]).await;
    admin
        .expect(&[
            ("EXISTS app:n app:list", ":2"),
            ("ACL SETUSER default off", "-ERR nobody could manage"),
        ])
        .await;

    std::fs::write(&file, "user app on >new ~* +get\n").unwrap();
    admin.expect(&[("ACL LOAD", "+OK"), ("ACL USERS", r#"["app", "default"]"#)]).await;
    apps[1].expect(&[("GET secret", r#""1""#), ("AUTH app pw", "-WRONGPASS")]).await;
    admin
        .expect(&[("ACL DELUSER app none", ":1"), ("ACL SETUSER app on nopass ~* +@all", "+OK")])
        .await;
    apps[1].expect(&[("GET secret", "-NOAUTH")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_password_needs_every_store_and_a_later_one_does_not() {
    let mut cluster = Cluster::prepare(3, &["--resp-plaintext"]);
    let ca = Authority::create(cluster.dir().join("certs")).unwrap();
    let ports = resp::add_ports(&mut cluster);
    for store in 0..3 {
        ca.secure(cluster.node_mut(store)).unwrap();
        cluster.launch(store);
    }
    let replies = async |commands: &[&str], expected: &str| {
        super::eventually(super::START, expected, async || {
            let socket = tokio::net::TcpStream::connect(ports[0].addr()).await;
            let (mut client, mut reply) =
                (Resp::over(socket.map_err(|error| error.to_string())?), String::new());
            for command in commands {
                reply = client.run(command).await;
            }
            super::ensure(reply.contains(expected), reply)
        })
        .await;
    };
    // This also waits until the cluster has recorded that every store supports users.
    replies(&["ACL SETUSER app on"], "+OK").await;
    cluster.kill(2);
    replies(&["CONFIG SET requirepass pw"], "stores [3] do not respond").await;
    replies(&["ACL SETUSER default -flushall"], "stores [3] do not respond").await;
    replies(&["ACL SETUSER app on >pw"], "+OK").await;
    cluster.launch(2);
    replies(&["AUTH pw", "CONFIG SET requirepass pw"], "+OK").await;
    cluster.kill(2);
    replies(&["AUTH pw", "CONFIG SET requirepass new"], "+OK").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_cannot_be_avoided_through_grpc_and_survive_a_backup() {
    let mut clusters = [(); 2].map(|()| Cluster::prepare(1, &["--requirepass", "admin"]));
    let ports = clusters.each_mut().map(|it| resp::add_ports(it));
    for cluster in &mut clusters {
        cluster.launch(0);
        cluster.wait_ready(0).await;
    }
    let steps = [
        ("AUTH admin", "+OK"),
        ("SET app:k v", "+OK"),
        ("ACL SETUSER app on >pw ~app:* +@all", "+OK"),
        ("ACL SETUSER Writer on >pw ~* +set", "+OK"),
        ("ACL SETUSER former off >pw ~* +@all", "+OK"),
    ];
    Resp::connect(ports[0][0].addr()).await.expect(&steps).await;
    let file = clusters[0].dir().join("backup");
    for (cluster, args) in clusters.iter().zip([&["create"][..], &["restore", "--tokens"]]) {
        let mut command = rdb_testkit::process::clean(rdb_e2e::process::cli());
        command
            .env("FLAREDB_PASSWORD", "admin")
            .env("FLAREDB_ENDPOINTS", cluster.addr(0).to_string());
        let output = command.arg("backup").args(args).arg(&file).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        for (user, key, code) in [
            ("app", "app:k", Code::Ok),
            ("app", "other", Code::PermissionDenied),
            ("Writer", "app:k", Code::PermissionDenied),
            ("former", "app:k", Code::Unauthenticated),
        ] {
            assert_eq!(read_as(cluster, Some((user, "pw")), key).await, code, "{user} {key}");
        }
    }
    let steps = [("AUTH Writer pw", "+OK"), ("SET k v", "+OK"), ("GET k", "-NOPERM")];
    Resp::connect(ports[1][0].addr()).await.expect(&steps).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_shows_the_code_of_functions_only_to_users_who_can_see_it_over_redis() {
    let mut cluster = Cluster::prepare(1, &["--requirepass", "admin"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.launch(0);
    cluster.wait_ready(0).await;
    let mut admin = Resp::connect(ports[0].addr()).await;
    let steps = [
        ("AUTH admin", "+OK"),
        ("SET k v", "+OK"),
        ("ACL SETUSER reader on >pw ~* +@read", "+OK"),
        ("ACL SETUSER lister on >pw ~* +@read +function|list", "+OK"),
        ("ACL SETUSER dumper on >pw ~* +@read +function|dump", "+OK"),
    ];
    admin.expect(&steps).await;
    let count_as = async |user| {
        let libraries = client_as(&cluster, Some((user, "pw"))).libraries("default").await;
        libraries.map(|it| it.len()).map_err(|it| it.code)
    };
    // An export asks for the libraries, and must work where there are none.
    assert_eq!(count_as("reader").await, Ok(0));
    admin.load_library().await;
    assert_eq!(count_as("reader").await, Err(Code::PermissionDenied));
    assert_eq!((count_as("lister").await, count_as("dumper").await), (Ok(1), Ok(1)));

    // The functions of an empty database belong in an RDB file too.
    let steps = [
        ("DEL k", ":1"),
        ("SELECT 1", "+OK"),
        ("SET k v", "+OK"),
        ("ACL SETUSER reader +select", "+OK"),
    ];
    admin.expect(&steps).await;
    for line in ["backup create reader.backup -n default", "export reader.rdb"] {
        let mut command = rdb_testkit::process::clean(rdb_e2e::process::cli());
        command.envs([("FLAREDB_USER", "reader"), ("FLAREDB_PASSWORD", "pw")]);
        command.env("FLAREDB_ENDPOINTS", cluster.addr(0).to_string()).current_dir(cluster.dir());
        let output = command.args(line.split(' ')).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains("+function|dump"), "{line}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_who_may_not_flush_cannot_delete_the_whole_key_range() {
    let mut cluster = Cluster::prepare(1, &["--requirepass", "admin"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.launch(0);
    cluster.wait_ready(0).await;
    let steps = [
        ("AUTH admin", "+OK"),
        ("ACL SETUSER careful on >pw ~* +@all -@dangerous", "+OK"),
        ("ACL SETUSER cleaner on >pw ~* +@all -@dangerous +flushdb", "+OK"),
    ];
    Resp::connect(ports[0].addr()).await.expect(&steps).await;
    for (user, start, code) in [
        ("careful", "\0", Code::PermissionDenied),
        ("careful", "m", Code::Ok),
        ("cleaner", "\0", Code::Ok),
    ] {
        let delete = Op::DeleteRange(Range { start: start.into(), ..Default::default() });
        let client = client_as(&cluster, Some((user, "pw")));
        let done = client.txn("default", TxnRequest::of([delete.into()]), Default::default()).await;
        assert_eq!(done.map_or_else(|it| it.code, |_| Code::Ok), code, "{user} {start:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_edit_of_its_own_declaration_undoes_a_change_of_a_user() {
    let mut store = Server::flaredb();
    let (file, args) = (store.path("users.acl"), "--requirepass old --aclfile users.acl");
    let declared = "user app on >pw ~* +get\nuser bob on >b\n";
    std::fs::write(&file, declared).unwrap();
    let steps = [
        ("AUTH old", "+OK"),
        ("CONFIG SET requirepass new", "+OK"),
        ("ACL DELUSER bob", ":1"),
        ("ACL SETUSER app resetpass >pw2", "+OK"),
    ];
    store.start(args).await.expect(&steps).await;
    store.kill().await;
    std::fs::write(&file, format!("{declared}user added on >n\n")).unwrap();
    let users = ("ACL USERS", r#"["added", "app", "default"]"#);
    let logins = [
        ("AUTH old", "-WRONGPASS"),
        ("AUTH app pw", "-WRONGPASS"),
        ("AUTH app pw2", "+OK"),
        ("GET k", "$-1"),
        ("AUTH new", "+OK"),
        users,
    ];
    let mut admin = store.start(args).await;
    admin.expect(&logins).await;
    let steps =
        [("ACL SAVE", "+OK"), ("ACL SETUSER unsaved on", "+OK"), ("ACL SETUSER app -get", "+OK")];
    admin.expect(&steps).await;
    admin.expect(&[("ACL LOAD", "+OK")]).await;
    admin.expect(&logins).await;
    assert!(!std::fs::read_to_string(&file).unwrap().contains("pw2"));

    store.kill().await;
    // The first connection arrives before the store has read its tables.
    store.launch("");
    let connect = async {
        loop {
            if let Ok(socket) = tokio::net::TcpStream::connect(store.port.addr()).await {
                return Resp::over(socket);
            }
        }
    };
    let steps = [
        ("SCRIPT FLUSH", "-NOAUTH"),
        ("AUTH app pw2", "-WRONGPASS"),
        ("AUTH new", "+OK"),
        ("ACL USERS", r#"["default"]"#),
    ];
    tokio::time::timeout(super::START, connect).await.unwrap().expect(&steps).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_can_be_hardened_and_a_restart_brings_back_its_password() {
    let mut store = Server::flaredb();
    let steps = [
        ("AUTH pw", "+OK"),
        ("ACL SETUSER default -flushall", "+OK"),
        ("FLUSHALL", "-NOPERM"),
        ("ACL SETUSER default -@admin", "-ERR nobody could manage"),
        ("ACL SETUSER default nopass +@all", "+OK"),
    ];
    store.start("--requirepass pw").await.expect(&steps).await;
    store.connect().await.expect(&[("GET k", "$-1")]).await;
    store.kill().await;
    store.start("--requirepass pw").await.expect(&[("GET k", "-NOAUTH")]).await;
}
