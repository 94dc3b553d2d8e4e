//! Runs every command through one forwarded port, as with `ssh -L` or `kubectl port-forward`.

use super::real_stores::{json, prepare};
use super::terminal::Terminal;
use super::{flaredb, run, run_with_input};
use rdb_testkit::cluster::{Cluster, START};
use rdb_testkit::mesh::Mesh;
use rdb_testkit::ports::Port;
use rdb_testkit::proxy::{self, Link};
use rdb_testkit::security::{Authority, ROOT_TOKEN};
use rdb_testkit::wait::{ensure, eventually};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;

async fn forward(target: SocketAddr) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let link = Link { delay: Duration::from_millis(2), blocked: watch::channel(false).1 };
    tokio::spawn(proxy::serve(listener, target, link));
    address
}

/// Stores that reach each other through a mesh, and advertise ports where nothing listens.
async fn hidden_cluster(count: usize) -> (Cluster, Mesh, Vec<Port>) {
    let mut cluster = prepare(count, &[]);
    let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await.unwrap();
    let ports: Vec<Port> = (0..count).map(|_| Port::take().unwrap()).collect();
    for (node, port) in cluster.nodes.iter_mut().zip(&ports) {
        let (local, hidden) = (format!("{}={}", node.id(), node.addr()), port.addr().to_string());
        let peers = node.args().windows(2).filter(|pair| pair[0] == "--peer" && pair[1] != local);
        let mut peers = peers.flatten().cloned().collect::<Vec<_>>();
        peers.extend(["--peer".to_owned(), format!("{}={hidden}", node.id())]);
        node.remove_flag("--peer");
        node.add_args(&peers);
        node.set_flag("--advertise-addr", &hidden);
    }
    cluster.start_all().await.unwrap();
    (cluster, mesh, ports)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_works() {
    let (cluster, _mesh, ports) = hidden_cluster(3).await;
    let at = &forward(cluster.addr(1)).await;
    let members = json(at, &["member", "list"]);
    for (store, port) in ports.iter().enumerate() {
        assert_eq!(members[store]["address"], port.addr().to_string());
    }
    let dir = cluster.dir().display();
    let commands = format!(
        "put k v
        get k
        incr n
        scan
        lock job -- true
        del n
        ns create cart --mode eventual
        -n cart put item 1
        ns list
        ns set-mode cart strong --dry-run
        ns set-mode cart strong
        ns set-mode cart eventual
        conflicts cart
        conflicts cart restore --all
        conflicts cart dismiss --all
        verify cart
        verify default --deep
        backup create {dir}/all.backup
        backup restore {dir}/all.backup -n cart --as copy
        export {dir}/default.jsonl
        import -n copy {dir}/default.jsonl
        -n copy del --prefix k
        ns delete copy --yes
        bench --duration 200ms --keys 10 --callers 2
        bench --duration 200ms --keys 10 --callers 2 --mode eventual
        advance-clock --yes
        reload
        auth status
        member demote 2
        member promote 2"
    );
    for command in commands.lines().chain(["status"]) {
        let args: Vec<_> =
            ["--timeout", "30s"].into_iter().chain(command.split_whitespace()).collect();
        let ran = run(at, &args);
        assert_eq!(ran.code, 0, "{command}: {}", ran.err);
    }
    let txn = br#"{"success": [{"put": {"key": "t", "value": "1"}}]}"#;
    assert_eq!(run_with_input(at, &["txn"], txn).code, 0);

    let mut watch = flaredb(at);
    watch.args(["watch", "k", "--from-revision", "1", "-o", "raw"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let first = BufReader::new(watch.stdout.take().unwrap()).lines().next();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_eq!(first.unwrap().unwrap(), "put\tk\tv");

    let mut terminal = Terminal::open(cluster.dir(), at);
    terminal.press("flaredb top; echo code-$?\n");
    terminal.expect(&ports[2].addr().to_string()).await;
    terminal.press("q");
    terminal.expect("code-0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_is_confirmed_even_of_the_store_behind_the_port() {
    let (mut cluster, _mesh, _ports) = hidden_cluster(3).await;
    let at = &forward(cluster.addr(0)).await;
    json(at, &["ns", "create", "cart", "--mode", "eventual"]);
    for store in [2, 0] {
        let removed = json(at, &["member", "remove", &(store + 1).to_string(), "--yes"]);
        assert_eq!(removed["state"], "removed");
        let ended = cluster.node_mut(store).wait_exit(START).await.unwrap();
        assert_eq!(ended.code(), Some(0));
    }
    let members = json(&cluster.addr(1).to_string(), &["member", "list"]);
    assert_eq!(members.as_array().unwrap().len(), 1, "{members}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_and_auth_work_under_another_name() {
    let mut cluster = prepare(2, &[]);
    let authority = Authority::create(cluster.dir().join("certs")).unwrap();
    for node in &mut cluster.nodes {
        authority.secure(node).unwrap();
        authority.require_token(node);
        node.launch().unwrap();
    }
    // The certificates name only 127.0.0.1.
    let at = &forward(cluster.addr(0)).await.replace("127.0.0.1", "localhost");
    let ca = authority.path("ca.crt").display().to_string();
    let run_as = |name: &str, command: &str| {
        let flags = ["--tls-ca", &ca, "--token", ROOT_TOKEN, "--tls-server-name", name];
        run(at, &flags.into_iter().chain(command.split(' ')).collect::<Vec<_>>())
    };
    let serving = eventually(START, "both stores are members", async || {
        let ran = run_as("127.0.0.1", "token create app --grant read:default");
        ensure(ran.code == 0, ran.err)
    });
    serving.await.unwrap();
    for (name, code) in [("", 4), ("other.example", 4), ("127.0.0.1:50051", 2)] {
        assert_eq!(run_as(name, "token list").code, code, "{name}");
    }
    for command in ["token rotate app", "token revoke app", "member remove 1 --yes --timeout 30s"] {
        let ran = run_as("127.0.0.1", command);
        assert_eq!(ran.code, 0, "{command}: {}", ran.err);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_levels_are_relayed() {
    let (mut cluster, _mesh, _ports) = hidden_cluster(3).await;
    let at = &forward(cluster.addr(0)).await;
    json(at, &["log-level", "warn"]);
    json(at, &["log-level", "error", "--store", "3"]);
    assert_eq!(run(at, &["log-level", "verbose", "--store", "2"]).code, 2);
    assert_eq!(run(at, &["log-level", "-o", "raw"]).out(), "warn\nwarn\nerror\n");
    let local = run(&cluster.addr(2).to_string(), &["log-level", "--store", "3", "-o", "raw"]);
    assert_eq!(local.out(), "error\n");
    cluster.kill(1);
    let partial = run(at, &["log-level", "-o", "raw"]);
    assert_eq!((partial.code, partial.out()), (4, "warn\nerror\n"));
}
