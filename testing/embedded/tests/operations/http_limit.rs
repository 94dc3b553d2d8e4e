//! The connection limit of the HTTP port.

use rdb_e2e::calls::Plain;
use rdb_e2e::cluster::Cluster;
use rdb_e2e::http;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_port_evicts_idle_connections_at_its_limit() {
    let cluster = Cluster::start(1, &[]).await;
    let port = cluster.http_addr(0);
    let mut silent = Vec::new();
    for _ in 0..rdb_server::server::HTTP_MAX_CONNECTIONS {
        silent.push(TcpStream::connect(port).await.unwrap());
    }
    // Probes succeed well before the idle timeout, because each evicts the connection that has been idle longest.
    let began = Instant::now();
    for _ in 0..3 {
        let answer = http::get(port, "/livez").await.unwrap();
        assert_eq!(answer.status, 200);
    }
    assert!(began.elapsed() < rdb_server::server::HTTP_IDLE_TIMEOUT / 2);
    let mut answer = Vec::new();
    let end = silent[0].read_to_end(&mut answer);
    let end = tokio::time::timeout(rdb_server::server::HTTP_IDLE_TIMEOUT / 2, end).await;
    assert!(end.is_ok(), "the idlest is held open");
    Plain::on(&cluster, 0).await.put("k", "v").await.unwrap();
    drop(silent);
}
