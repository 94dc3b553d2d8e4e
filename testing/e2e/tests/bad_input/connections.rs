//! Connection limits.

use bytes::Bytes;
use rdb_e2e::calls::{LONG_TIMEOUT, Plain, refused, text};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::wait::eventually;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tonic::Code;

const CONNECTION_LIMIT: usize = 8;
const MAX_CONNECTIONS: [&str; 2] = ["--max-connections", "8"];

async fn number(cluster: &Cluster, store: usize, series: &str) -> Result<u64, String> {
    Ok(cluster.metric(store, series).await? as u64)
}

/// Opens idle client connections until the store's limit is reached. They stay open until the result is dropped.
async fn fill_connection_limit(
    cluster: &Cluster,
    store: usize,
) -> (Vec<h2::client::SendRequest<Bytes>>, tokio::task::JoinSet<()>) {
    let (mut held, mut driven) = (Vec::new(), tokio::task::JoinSet::new());
    let full = eventually(LONG_TIMEOUT, "all places are taken", async || {
        let open = number(cluster, store, "flaredb_connections{kind=\"client\"}").await?;
        if open as usize == CONNECTION_LIMIT {
            return Ok(());
        }
        let stream = TcpStream::connect(cluster.addr(store)).await.unwrap();
        let (send, connection) = h2::client::handshake(stream).await.unwrap();
        driven.spawn(async move { drop(connection.await) });
        held.push(send);
        Err(format!("{open} are"))
    });
    full.await;
    (held, driven)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_rejoins_while_clients_hold_all_connections() {
    let mut cluster = Cluster::start(3, &MAX_CONNECTIONS).await;
    let first = Plain::on(&cluster, 0).await;
    first.put("before", "1").await.unwrap();
    let _held =
        [fill_connection_limit(&cluster, 0).await, fill_connection_limit(&cluster, 1).await];
    cluster.kill(2);
    first.put("while away", "2").await.unwrap();

    // A client over the limit gets an error. Existing clients are still served.
    let rejection = refused(Plain::on(&cluster, 0).await.put("late", "x").await);
    rejection.is(Code::ResourceExhausted, "OVERLOADED").outcome("not_applied");
    assert!(rejection.message.contains("max_connections"), "{rejection:?}");
    assert_eq!(rejection.meta("limit"), "8");

    // This write succeeds only if the restarted store can connect to the others.
    cluster.restart(2).await;
    let back = Plain::on(&cluster, 2).await;
    back.put("after", "3").await.unwrap();
    for (key, value) in [("before", "1"), ("while away", "2"), ("after", "3")] {
        assert_eq!(text(&back.get(key).await.unwrap()).as_deref(), Some(value));
        assert_eq!(text(&first.get(key).await.unwrap()).as_deref(), Some(value));
    }
    for store in [0, 1] {
        let stores = number(&cluster, store, "flaredb_connections{kind=\"store\"}").await;
        assert!(stores.as_ref().is_ok_and(|stores| *stores >= 1), "{stores:?}");
    }
    let message = "only other stores may connect";
    let log = cluster.says(0, message).await;
    assert_eq!(log.matches(message).count(), 1, "once for all that came");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_store_on_probation_is_closed_and_counted() {
    let cluster = Cluster::start(1, &MAX_CONNECTIONS).await;
    let _held = fill_connection_limit(&cluster, 0).await;
    let refused = "flaredb_connections_refused_total";
    assert_eq!(number(&cluster, 0, refused).await, Ok(0));
    let mut one_more = TcpStream::connect(cluster.addr(0)).await.unwrap();
    let end = tokio::time::timeout(LONG_TIMEOUT, one_more.read_to_end(&mut Vec::new())).await;
    assert!(end.is_ok(), "it is let go");
    eventually(Duration::from_secs(5), "it is counted", async || {
        match number(&cluster, 0, refused).await? {
            1 => Ok(()),
            other => Err(other.to_string()),
        }
    })
    .await;
}
