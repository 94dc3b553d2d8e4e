//! Tests that a store without auth serves only its own host.

use super::*;
use rdb_e2e::namespaces::{OTHER_ADDRESS, with_another_address};
use rdb_e2e::process::{Node, run_to_exit};
use rdb_e2e::resp::{self, DISCOVERY_FLAGS, Resp};
use rdb_testkit::ports::Port;
use std::net::SocketAddr;

/// The same port, as another host reaches it.
fn from_outside(addr: SocketAddr) -> SocketAddr {
    SocketAddr::from((OTHER_ADDRESS, addr.port()))
}

fn listen_everywhere(node: &mut Node, flag: &str, addr: SocketAddr) {
    node.set_flag(flag, &format!("0.0.0.0:{}", addr.port()));
}

/// Starts a store that listens on all addresses. Also returns its Redis, Sentinel and Cluster ports.
async fn start_lone(args: &[&str]) -> (Cluster, Vec<Port>) {
    let mut cluster = Cluster::prepare(1, args);
    let ports = DISCOVERY_FLAGS.map(|flag| resp::add_ports_as(&mut cluster, flag).remove(0));
    let node = cluster.node_mut(0);
    let own = [("--addr", node.addr()), ("--http-addr", node.http_addr())];
    let redis = DISCOVERY_FLAGS.into_iter().zip(ports.iter().map(Port::addr));
    own.into_iter().chain(redis).for_each(|(flag, addr)| listen_everywhere(node, flag, addr));
    node.set_flag("--advertise-addr", &own[0].1.to_string());
    cluster.launch(0);
    cluster.wait_ready(0).await;
    (cluster, ports.into())
}

async fn read_from(addr: SocketAddr, credentials: &Credentials) -> Code {
    let client = Client::with_credentials(ClientOptions::new([addr.to_string()]), credentials);
    let read = client.unwrap().get("default", "k", ReadOptions::default()).await;
    read.map_or_else(|error| error.code, |_| Code::Ok)
}

/// Checks whether another host without credentials is served over gRPC and HTTP, and on the Redis ports.
async fn check_outsider(cluster: &Cluster, ports: &[Port], is_served: [bool; 2]) {
    let (code, status) = if is_served[0] { (Code::Ok, 200) } else { (Code::PermissionDenied, 403) };
    assert_eq!(read_from(from_outside(cluster.addr(0)), &Credentials::default()).await, code);
    let get = async |path| http::get(from_outside(cluster.http_addr(0)), path).await.unwrap();
    for path in ["/v1/namespaces", "/v1/kv/default?limit=1", "/metrics", "/docs", "/readyz?verbose"]
    {
        let response = get(path).await;
        assert_eq!(response.status, status, "{path}: {}", response.body);
        assert!(is_served[0] || response.body.contains("--insecure"), "{}", response.body);
    }
    for path in ["/livez", "/readyz"] {
        assert_eq!(get(path).await.status, 200, "{path}");
    }
    for port in ports {
        let reply = if is_served[1] { "+PONG" } else { "-DENIED" };
        Resp::connect(from_outside(port.addr())).await.expect(&[("PING", reply)]).await;
        Resp::connect(port.addr()).await.expect(&[("PING", "+PONG")]).await;
    }
    assert_eq!(read_from(cluster.addr(0), &Credentials::default()).await, Code::Ok);
}

#[test]
fn another_host_gets_only_the_probes_unless_a_setting_lifts_that() {
    with_another_address(async {
        for (args, is_served) in [
            (&[][..], [false, false]),
            (&["--resp-protected-mode", "false"], [false, true]),
            (&["--insecure"], [true, true]),
        ] {
            let (cluster, ports) = start_lone(args).await;
            check_outsider(&cluster, &ports, is_served).await;
        }
    });
}

#[test]
fn another_host_is_served_only_while_it_needs_a_password() {
    with_another_address(async {
        let (cluster, ports) = start_lone(&["--requirepass", "pw"]).await;
        let credentials = Credentials::default().with_password("default", "pw");
        assert_eq!(read_from(from_outside(cluster.addr(0)), &credentials).await, Code::Ok);
        let mut admin = Resp::connect(ports[0].addr()).await;
        let mut waiting = Resp::connect(from_outside(ports[0].addr())).await;
        waiting.expect(&[("GET k", "-NOAUTH")]).await;
        admin.expect(&[("AUTH pw", "+OK")]).await;
        for change in ["ACL SETUSER default nopass -flushall", "ACL SETUSER default +@all"] {
            admin.expect(&[(change, "+OK")]).await;
            waiting.expect(&[("GET k", "-NOPERM"), ("SHUTDOWN", "-NOPERM")]).await;
            let outside = from_outside(cluster.addr(0));
            assert_eq!(read_from(outside, &Credentials::default()).await, Code::PermissionDenied);
        }
        check_outsider(&cluster, &ports, [false, false]).await;
    });
}

#[test]
fn protected_mode_ends_the_subscriptions_of_other_hosts() {
    with_another_address(async {
        let (_cluster, ports) = start_lone(&["--resp-protected-mode", "false"]).await;
        let mut subscriber = Resp::connect(from_outside(ports[0].addr())).await;
        subscriber.expect(&[("SUBSCRIBE news", "[")]).await;
        let steps = [("CONFIG SET protected-mode yes", "+OK"), ("PUBLISH news secret", ":")];
        Resp::connect(ports[0].addr()).await.expect(&steps).await;
        let reply = subscriber.reply().await;
        assert!(reply.starts_with("-NOPERM"), "{reply}");
    });
}

#[test]
fn a_store_without_an_id_names_its_peers_only_to_its_own_host() {
    with_another_address(async {
        let mut cluster = Cluster::prepare(2, &[]);
        let (own, peer) = (cluster.http_addr(0), cluster.addr(1).to_string());
        let node = cluster.node_mut(0);
        node.remove_flag("--peer");
        node.set_flag("--store-id", "auto");
        node.set_flag("--join", &peer);
        listen_everywhere(node, "--http-addr", own);
        cluster.launch(0);
        eventually(START, "its own host sees the peer", async || {
            let body = http::get(own, "/readyz").await?.body;
            ensure(body.contains(&peer), body)
        })
        .await;
        let seen = http::get(from_outside(own), "/readyz").await.unwrap();
        assert!(seen.status == 503 && !seen.body.contains(&peer), "{}", seen.body);
    });
}

#[test]
fn another_host_can_neither_join_nor_pose_as_a_member() {
    with_another_address(async {
        let (cluster, _ports) = start_lone(&[]).await;
        let target = from_outside(cluster.addr(0));
        for flag in ["--join", "--peer"] {
            let mut outsider = Cluster::prepare(2, &[]);
            let node = outsider.node_mut(1);
            node.set_env(vec![("FLAREDB_AUTH__INSECURE".to_owned(), "true".to_owned())]);
            node.remove_flag("--peer");
            node.set_flag(flag, &format!("{}{target}", if flag == "--peer" { "1=" } else { "" }));
            outsider.launch(1);
            outsider.says(1, "accepts only stores on its own host").await;
        }
        assert_eq!(cluster.client().cluster_status().await.unwrap().stores.len(), 1);
    });
}

#[test]
fn stores_on_other_hosts_need_certificates_or_insecure() {
    with_another_address(async {
        let prepare = |args: &[&str]| {
            let mut cluster = Cluster::prepare(2, args);
            let peers = [0, 1].map(|store| from_outside(cluster.addr(store)));
            for (node, addr) in cluster.nodes.iter_mut().zip(peers) {
                node.set_peers(&peers);
                node.set_flag("--advertise-addr", &addr.to_string());
                listen_everywhere(node, "--addr", addr);
            }
            cluster
        };
        let refuses = async |node: &Node| {
            for more in [&[][..], &["--check-config".to_owned()]] {
                let exit = run_to_exit(&[node.args(), more].concat(), START).await;
                let why = exit.refused();
                assert!(why.contains("--tls-cert") && why.contains("--insecure"), "{why}");
            }
        };
        let closed = prepare(&[]);
        refuses(closed.node(0)).await;
        assert!(!closed.node(0).data_dir().exists());

        // The data directory lists the other store too.
        let mut open = prepare(&["--insecure"]);
        open.start_all().await.unwrap();
        open.stop(0).await;
        open.node_mut(0).remove_flag("--peer");
        let args = open.node(0).args().iter().filter(|it| *it != "--insecure").cloned();
        let exit = run_to_exit(&Vec::from_iter(args), START).await;
        assert!(exit.refused().contains("--insecure"), "{exit:?}");

        let mut cluster = prepare(&[]);
        let ca = Authority::create(cluster.dir().join("certs")).unwrap();
        let hosts = [OTHER_ADDRESS.to_string(), "127.0.0.1".to_owned()];
        for node in &mut cluster.nodes {
            ca.secure(node).unwrap();
            let (stem, identity) =
                (format!("store-{}", node.id()), Identity::Store(node.id() as u16));
            ca.issue(&stem, &identity, &hosts, in_a_year()).unwrap();
        }
        let mut secure = Secure { cluster, ca };
        secure.start(0..2).await;
        let (outside, anonymous) = (from_outside(secure.cluster.addr(1)), secure.ca.anonymous());
        assert_eq!(read_from(outside, &anonymous).await, Code::PermissionDenied);
        let secret =
            secure.client(0, &anonymous).enable_auth(Default::default()).await.unwrap().secret;
        assert_eq!(read_from(outside, &anonymous).await, Code::Unauthenticated);
        assert_eq!(read_from(outside, &anonymous.with_token(&secret)).await, Code::Ok);
    });
}
