//! Tests that a password without TLS protects every port of a lone store.

use super::{START, Server, ensure, eventually};
use futures::future::join_all;
use rdb_client::{Client, ClientOptions, Credentials, ReadOptions};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::http;
use rdb_e2e::process::cli;
use rdb_e2e::resp::{self, Resp};
use rdb_testkit::process::clean;
use tonic::Code;

pub(super) fn client_as(cluster: &Cluster, login: Option<(&str, &str)>) -> Client {
    let credentials =
        login.map(|(user, password)| Credentials::default().with_password(user, password));
    let options = ClientOptions::new(cluster.endpoints());
    Client::with_credentials(options, &credentials.unwrap_or_default()).unwrap()
}

/// The result of a read over gRPC.
pub(super) async fn read_as(cluster: &Cluster, login: Option<(&str, &str)>, key: &str) -> Code {
    client_as(cluster, login)
        .get("default", key.to_owned(), ReadOptions::default())
        .await
        .map_or_else(|it| it.code, |_| Code::Ok)
}

async fn http_status(cluster: &Cluster, authorization: &str) -> u16 {
    let request = format!(
        "GET /v1/kv/default/k HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAuthorization: {authorization}\r\n\r\n"
    );
    http::send_raw(cluster.http_addr(0), request.as_bytes()).await.unwrap().status
}

/// Runs `flaredb` with a password, and returns its output.
fn flaredb(cluster: &Cluster, password: &str, args: &str) -> String {
    let mut command = clean(cli());
    command
        .current_dir(cluster.dir())
        .env("FLAREDB_PASSWORD", password)
        .env("FLAREDB_ENDPOINTS", cluster.addr(0).to_string());
    let output = command.args(args.split(' ')).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn has_text(dir: &std::path::Path, text: &[u8]) -> bool {
    dir.read_dir().unwrap().map(|it| it.unwrap().path()).any(|path| match path.is_dir() {
        true => has_text(&path, text),
        false => {
            let is_small = path.metadata().is_ok_and(|it| it.len() < 8 << 20);
            is_small
                && std::fs::read(&path).is_ok_and(|it| it.windows(text.len()).any(|it| it == text))
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cache_is_protected_although_its_quota_is_denied() {
    let mut cluster = Cluster::prepare(1, &["--requirepass", "hunter2"]);
    let secret = "s".repeat(32);
    cluster.launch(0);
    cluster.wait_ready(0).await;
    std::fs::write(cluster.dir().join("chosen"), &secret).unwrap();
    flaredb(&cluster, "hunter2", "token create app --grant admin:mine --secret-file chosen");
    let said =
        flaredb(&cluster, &secret, "ns create mine --protect --max-keys 9 --evict allkeys-lru");
    assert!(said.contains("its quota was not set"), "{said}");
    let said = flaredb(&cluster, &secret, "ns delete mine --yes");
    assert!(said.contains("mine is protected"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_leaves_no_side_door() {
    let mut cluster = Cluster::prepare(1, &["--requirepass", "hunter2"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.launch(0);
    cluster.wait_ready(0).await;
    let mut client = Resp::connect(ports[0].addr()).await;
    let steps = [
        ("PING", "-NOAUTH"),
        ("AUTH hunter", "-WRONGPASS"),
        ("AUTH other hunter2", "-WRONGPASS"),
        ("HELLO 2 AUTH default hunter2", "[\"server"),
        ("SET k v", "+OK"),
        ("CONFIG GET requirepass", r#"["requirepass", "<hidden>"]"#),
        ("CONFIG SET requirepass <hidden>", "+OK"),
    ];
    client.expect(&steps).await;
    assert_eq!(read_as(&cluster, None, "k").await, Code::Unauthenticated);
    assert_eq!(read_as(&cluster, Some(("default", "hunter")), "k").await, Code::Unauthenticated);
    assert_eq!(read_as(&cluster, Some(("default", "hunter2")), "k").await, Code::Ok);
    for (header, status) in [
        ("None", 401),
        ("Bearer hunter", 401),
        ("Bearer hunter2", 200),
        ("Basic ZGVmYXVsdDpodW50ZXIy", 200),
    ] {
        assert_eq!(http_status(&cluster, header).await, status, "{header}");
    }

    // Neither a store that joins nor one that claims to be a member is let in.
    let joining = cluster.join(0, &[]).unwrap();
    cluster.says(joining, "accepts no other store").await;
    cluster.kill(joining);
    let mut pretender = Cluster::prepare(2, &[]);
    let peers = [cluster.addr(0), pretender.addr(1)];
    pretender.node_mut(1).set_peers(&peers);
    pretender.launch(1);
    pretender.says(1, "accepts no other store").await;
    cluster.nodes.truncate(1);

    std::fs::write(cluster.dir().join("chosen"), "short one\n").unwrap();
    let created =
        flaredb(&cluster, "hunter2", "token create app --grant read:default --secret-file chosen");
    assert!(created.contains("read:default"), "{created}");
    assert!(flaredb(&cluster, "short one", "--user app get k").contains('v'));
    for text in ["hunter2", "short one"] {
        assert!(
            !has_text(cluster.node(0).data_dir(), text.as_bytes())
                && !cluster.log(0).contains(text)
        );
    }

    // Without the flag, the store keeps the password. With another, it takes that.
    for (flag, right, wrong) in [(None, "hunter2", "new"), (Some("new"), "new", "hunter2")] {
        cluster.kill(0);
        cluster.node_mut(0).remove_flag("--requirepass");
        flag.inspect(|it| cluster.node_mut(0).set_flag("--requirepass", it));
        cluster.restart(0).await;
        let mut client = Resp::connect(ports[0].addr()).await;
        client
            .expect(&[(&format!("AUTH {wrong}"), "-WRONGPASS"), (&format!("AUTH {right}"), "+OK")])
            .await;
        assert_eq!(client.call(&["AUTH", "short one"]).await, "+OK");
        client.expect(&[("GET k", r#""v""#), ("DEL k", "-NOPERM")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_needs_its_password_until_it_has_stopped() {
    let mut cluster = Cluster::prepare(1, &["--requirepass", "hunter2"]);
    for _ in 0..3 {
        cluster.restart(0).await;
        let addr = cluster.http_addr(0);
        let scrape = async {
            while tokio::net::TcpStream::connect(addr).await.is_ok() {
                let status = http::get(addr, "/metrics").await.map(|it| it.status);
                assert_ne!(status, Ok(200));
            }
        };
        tokio::join!(scrape, cluster.stop(0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_that_is_set_ends_anonymous_access() {
    let mut cluster = Cluster::prepare(1, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let connect = || Resp::connect(ports[0].addr());
    let (mut admin, mut subscriber) = (connect().await, connect().await);
    admin.expect(&[("SET k v", "+OK")]).await;
    subscriber.expect(&[("SUBSCRIBE news", "[")]).await;
    admin.expect(&[("CONFIG SET requirepass one", "+OK"), ("PUBLISH news secret", ":")]).await;
    assert!(subscriber.reply().await.starts_with("-NOAUTH"));
    assert_eq!(read_as(&cluster, None, "k").await, Code::Unauthenticated);

    // Wrong passwords wait for their turns, and a known one does not.
    let guesses = join_all((0..200).map(async |at| {
        let mut guesser = connect().await;
        guesser.send(&format!("AUTH guess{at}")).await;
        guesser
    }));
    let (mut guessers, mut client) = (guesses.await, connect().await);
    client.expect(&[("AUTH one", "+OK"), ("GET k", r#""v""#)]).await;
    assert!(guessers[0].reply().await.starts_with('-'));
    assert!(admin.info("cmdstat_auth:calls=").await < 150);

    admin.expect(&[("CONFIG SET requirepass two", "+OK")]).await;
    client
        .expect(&[("GET k", r#""v""#), ("CONFIG SET requirepass ", "+OK"), ("GET k", r#""v""#)])
        .await;
    eventually(START, "auth is off", async || {
        ensure(read_as(&cluster, None, "k").await == Code::Ok, "it is on")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_that_nothing_checks_gets_the_replies_of_valkey() {
    for mut server in [Some(Server::flaredb()), Server::valkey()].into_iter().flatten() {
        let steps = [
            (
                "AUTH wrong",
                "-ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
            ),
            ("AUTH other wrong", "-WRONGPASS"),
            ("HELLO 2 AUTH other wrong", "-WRONGPASS"),
            ("AUTH default anything", "+OK"),
        ];
        let mut client = server.start("").await;
        client.expect(&steps).await;
        client.expect(&[("ACL SETUSER default -flushall", "+OK")]).await;
        client.expect(&steps).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_without_select_follows_database_0_on_every_port() {
    let mut cluster = Cluster::prepare(
        1,
        &["--requirepass", "admin", "--acl-user", "app on >pw ~* +@read -@dangerous"],
    );
    let ports = resp::add_ports(&mut cluster);
    cluster.launch(0);
    cluster.wait_ready(0).await;
    flaredb(&cluster, "admin", "ns create shop");
    for namespace in ["default", "shop"] {
        flaredb(&cluster, "admin", &format!("-n {namespace} put k in-{namespace}"));
    }
    for (reached, other) in [("default", "shop"), ("shop", "default"), ("default", "shop")] {
        flaredb(&cluster, "admin", &format!("cluster databases 0={reached} --yes"));
        let steps = [("AUTH app pw", "+OK"), ("GET k", &*format!("\"in-{reached}"))];
        Resp::connect(ports[0].addr()).await.expect(&steps).await;
        let get = |namespace| flaredb(&cluster, "pw", &format!("--user app -n {namespace} get k"));
        assert!(get(reached).starts_with("in-"), "{}", get(reached));
        assert!(get(other).contains("needs the grant"), "{}", get(other));
        let status = http_status(&cluster, "Basic YXBwOnB3").await;
        assert_eq!(status, if reached == "default" { 200 } else { 403 });
        assert!(flaredb(&cluster, "admin", "token list").contains(&format!("read:{reached}")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_without_tls_gets_no_password() {
    let mut cluster = Cluster::prepare(2, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let steps = [
        ("CONFIG SET requirepass one", "-ERR in a cluster, passwords need TLS"),
        ("ACL SETUSER default -flushall", "-ERR in a cluster, passwords need TLS"),
        ("SET k v", "+OK"),
    ];
    Resp::connect(ports[1].addr()).await.expect(&steps).await;
    let file = cluster.dir().join("store.toml");
    std::fs::write(&file, "").unwrap();
    cluster.kill(1);
    cluster.node_mut(1).set_flag("--config", file.to_str().unwrap());
    cluster.restart(1).await;
    std::fs::write(&file, "[auth]\nrequirepass = \"one\"\n").unwrap();
    let error = cluster.client().on_endpoint(1).reload().await.unwrap_err();
    assert!(error.message.contains("passwords need TLS"), "{error}");
    std::fs::write(&file, "").unwrap();
    let users = cluster.dir().join("users.acl");
    std::fs::write(&users, "").unwrap();
    cluster.kill(1);
    cluster.node_mut(1).set_flag("--aclfile", users.to_str().unwrap());
    cluster.restart(1).await;
    std::fs::write(&users, "user app on +nosuch\n").unwrap();
    let warnings = cluster.client().on_endpoint(1).reload().await.unwrap().warnings;
    assert!(warnings.iter().any(|it| it.contains("the previous users stay")), "{warnings:?}");
    cluster.kill(0);
    cluster.node_mut(0).remove_flag("--peer");
    cluster.node_mut(0).set_flag("--requirepass", "one");
    cluster.launch(0);
    cluster.says(0, "needs TLS").await;
}
