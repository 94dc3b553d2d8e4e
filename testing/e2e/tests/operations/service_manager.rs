//! systemd notifications (`Type=notify`), received on `NOTIFY_SOCKET`.

use rdb_e2e::calls::LONG_TIMEOUT;
use rdb_e2e::cluster::Cluster;
use rdb_e2e::http;
use std::path::PathBuf;
use tokio::net::{TcpStream, UnixDatagram};

/// The service manager's end of the notification socket.
struct Manager {
    socket: UnixDatagram,
    path: PathBuf,
}

impl Manager {
    fn in_dir_of(cluster: &Cluster) -> Manager {
        let path = cluster.dir().join("notify");
        Manager { socket: UnixDatagram::bind(&path).unwrap(), path }
    }

    fn env(&self) -> (String, String) {
        ("NOTIFY_SOCKET".to_owned(), self.path.display().to_string())
    }

    /// Collects notification lines, up to and including the first message with a `wanted` line.
    async fn until(&self, wanted: impl Fn(&str) -> bool) -> Vec<String> {
        let mut received = Vec::new();
        let wait = async {
            loop {
                let mut message = [0; 4096];
                let length = self.socket.recv(&mut message).await.unwrap();
                let text = std::str::from_utf8(&message[..length]).unwrap();
                received.extend(text.lines().map(str::to_owned));
                if text.lines().any(&wanted) {
                    break;
                }
            }
        };
        if tokio::time::timeout(LONG_TIMEOUT, wait).await.is_err() {
            panic!("not heard; only {received:?}");
        }
        received
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn systemd_is_notified_of_start_reload_and_stop() {
    let mut cluster = Cluster::prepare(1, &[]);
    let manager = Manager::in_dir_of(&cluster);
    let watchdog = ("WATCHDOG_USEC".to_owned(), "400000".to_owned());
    cluster.node_mut(0).set_env(vec![manager.env(), watchdog]);
    cluster.launch(0);

    let received = manager.until(|line| line == "READY=1").await;
    assert_eq!(received, ["READY=1"], "the first word");
    // The ports accept connections as soon as `READY=1` is sent, without a retry.
    TcpStream::connect(cluster.addr(0)).await.unwrap();
    let alive = http::get(cluster.http_addr(0), "/livez").await.unwrap();
    assert_eq!(alive.status, 200);
    manager.until(|line| line == "STATUS=serving").await;
    for _ in 0..3 {
        manager.until(|line| line == "WATCHDOG=1").await;
    }

    cluster.node(0).signal("HUP").unwrap();
    let received = manager.until(|line| line == "READY=1").await;
    let at = received.iter().position(|line| line == "RELOADING=1").unwrap();
    let time = received[at + 1].strip_prefix("MONOTONIC_USEC=").unwrap();
    assert!(time.parse::<u64>().unwrap() > 0, "{received:?}");

    cluster.node(0).signal("TERM").unwrap();
    manager.until(|line| line == "STOPPING=1").await;
    let ended = cluster.node_mut(0).wait_exit(LONG_TIMEOUT).await.unwrap();
    assert_eq!(ended.code(), Some(0));
}

/// The store sends `READY=1` before the cluster has formed, so the service manager does not wait for other stores.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bootstrapping_store_notifies_ready_and_names_the_missing_stores() {
    let mut cluster = Cluster::prepare(3, &[]);
    let manager = Manager::in_dir_of(&cluster);
    cluster.node_mut(0).set_env(vec![manager.env()]);
    cluster.launch(0);
    manager.until(|line| line == "READY=1").await;
    let waits = "waiting for a response from store 2, 3";
    manager
        .until(|line| line.starts_with("STATUS=not ready: cluster: ") && line.contains(waits))
        .await;
    let ready = http::get(cluster.http_addr(0), "/readyz").await.unwrap();
    assert_eq!(ready.status, 503);
    assert!(ready.body.contains(waits), "{}", ready.body);

    cluster.launch(1);
    cluster.launch(2);
    let received = manager.until(|line| line == "STATUS=serving").await;
    assert!(!received.contains(&"READY=1".to_owned()), "{received:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_does_not_start_is_never_ready_and_says_why() {
    let mut cluster = Cluster::prepare(1, &[]);
    let manager = Manager::in_dir_of(&cluster);
    let taken = std::net::TcpListener::bind(cluster.http_addr(0)).unwrap();
    cluster.node_mut(0).set_env(vec![manager.env()]);
    cluster.launch(0);
    let ended = cluster.node_mut(0).wait_exit(LONG_TIMEOUT).await.unwrap();
    // `deploy/systemd/flaredb.service` does not restart after exit code 1.
    assert_eq!(ended.code(), Some(1));
    drop(taken);
    let received = manager.until(|line| line.starts_with("STATUS=")).await;
    assert_eq!(received.len(), 1, "{received:?}");
    assert!(received[0].starts_with("STATUS=cannot listen on "), "{received:?}");
}

/// Launches store 1, which must fail, and returns its exit code.
async fn failed_start(cluster: &mut Cluster) -> Option<i32> {
    cluster.launch(0);
    let ended = cluster.node_mut(0).wait_exit(LONG_TIMEOUT).await.unwrap();
    ended.code()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_does_not_resolve_yet_is_restartable() {
    for (flag, value) in [
        ("--addr", "late.invalid:50051"),
        ("--http-addr", "late.invalid:50061"),
        ("--resp-addr", "late.invalid:6379"),
        ("--peer", "1=late.invalid:50051"),
    ] {
        let mut cluster = Cluster::prepare(1, &[]);
        // The resolver fails without sending a query.
        let offline = ("RES_OPTIONS".to_owned(), "attempts:0".to_owned());
        cluster.node_mut(0).set_env(vec![offline]);
        cluster.node_mut(0).set_flag(flag, value);
        assert_eq!(failed_start(&mut cluster).await, Some(3), "{flag}");
        cluster.node_mut(0).add_args(&["--check-config".to_owned()]);
        assert_eq!(failed_start(&mut cluster).await, Some(1), "{flag}");
    }
    let unit = include_str!("../../../../deploy/systemd/flaredb.service");
    for line in ["RestartPreventExitStatus=1 2", "StartLimitIntervalSec=0"] {
        assert!(unit.lines().any(|it| it == line), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_that_a_client_socket_has_is_restartable() {
    let mut cluster = Cluster::prepare(1, &[]);
    let outgoing = tokio::net::TcpSocket::new_v4().unwrap();
    outgoing.bind(cluster.addr(0)).unwrap();
    assert_eq!(failed_start(&mut cluster).await, Some(3));
    drop(outgoing);
    cluster.launch(0);
    cluster.wait_all_ready().await;
}
