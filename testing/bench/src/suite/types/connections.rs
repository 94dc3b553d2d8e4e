//! Measures subscribers and blocked clients. They are plain sockets, so that thousands cost the driver little.

use super::data::{Loader, TIMEOUT};
use super::{System, Testbed};
use crate::floor::{Bound, Floor};
use crate::record::Record;
use crate::resp::Driver;
use futures::{StreamExt, TryStreamExt};
use rdb_load::Measurement;
use rdb_testkit::Error;
use rdb_testkit::process::resident_bytes;
use rdb_testkit::wait::ensure;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const PUBLISHERS: usize = 8;
/// The target for the memory of an idle connection, summed over all stores.
const CONNECTION_KIB: f64 = 64.0;

/// Measures deliveries per second. The latencies are those of `PUBLISH`.
pub(super) async fn fan_out(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let workload = format!("messages to {} subscribers", testbed.driver.connections);
    for round in testbed.suite.rounds.each() {
        for System { servers, addrs } in testbed.systems() {
            let measuring = deliveries(&testbed.driver, addrs, round);
            record.sample(round, &workload, &servers.name, servers, measuring).await?;
        }
    }
    Ok(())
}

async fn deliveries(
    driver: &Driver,
    addrs: &[SocketAddr],
    round: u32,
) -> Result<Measurement, Error> {
    let (channel, received) = (format!("news-{round}"), Arc::new(AtomicU64::new(0)));
    let mut readers = JoinSet::new();
    for addr in addrs.iter().cycle().take(driver.connections) {
        let (mut socket, received) = (subscribe(*addr, &channel).await?, received.clone());
        readers.spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(bytes @ 1..) = socket.read(&mut buffer).await {
                received.fetch_add(bytes as u64, Relaxed);
            }
        });
    }
    let publisher = Driver { connections: PUBLISHERS, ..driver.clone() };
    let began = Instant::now();
    let published = publisher.timed(addrs[0], &format!("-- PUBLISH {channel} __data__")).await?;
    let (bytes, elapsed) = (received.load(Relaxed), began.elapsed());
    ensure(readers.try_join_next().is_none(), "a subscriber was disconnected")
        .map_err(Error::Broken)?;
    let message = array(&["message", &channel, &"x".repeat(driver.value_bytes as usize)]);
    let operations = bytes / message.len() as u64;
    let per_second = operations as f64 / elapsed.as_secs_f64();
    Ok(Measurement { operations, per_second, ..published })
}

/// Measures the memory of clients that each wait for their own list.
pub(super) async fn blocked(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let open = async |addr, key: String| send(addr, &["BLPOP", &key, "0"]).await;
    memory(testbed, record, "blocked", "blocked_clients", open).await
}

/// Measures the memory of clients that each subscribe to their own channel.
pub(super) async fn subscribed(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let open = async |addr, channel: String| subscribe(addr, &channel).await;
    memory(testbed, record, "subscribed", "pubsub_channels", open).await
}

/// Opens the connections to one follower, and reads the stores' memory once the `INFO` field counts them all.
async fn memory(
    testbed: &Testbed<'_>,
    record: &mut Record,
    state: &str,
    field: &str,
    open: impl AsyncFn(SocketAddr, String) -> Result<TcpStream, Error>,
) -> Result<(), Error> {
    let (count, addr) = (testbed.suite.types.waiters, testbed.ours.addrs[1]);
    let resident_kib = || {
        let bytes = testbed.ours.servers.pids.iter().copied().map(resident_bytes);
        bytes.sum::<Option<u64>>().map_or(f64::NAN, |bytes| bytes as f64 / 1024.0)
    };
    let observer = Loader::connect(addr, 1).await?;
    let (before, began) = (resident_kib(), Instant::now());
    let opening = futures::stream::iter(0..count).map(|it| open(addr, format!("waiter-{it}")));
    let _sockets: Vec<TcpStream> = opening.buffer_unordered(64).try_collect().await?;
    let expected = format!("{field}:{count}");
    while !observer.call::<String>("INFO").await?.lines().any(|line| line == expected) {
        ensure(began.elapsed() < TIMEOUT, format!("INFO does not show {expected}"))
            .map_err(Error::Broken)?;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // A blocked client is counted before its first attempt has reached the leader.
    tokio::time::sleep(testbed.suite.rounds.duration()).await;
    let grown = resident_kib() - before;
    let name = format!("memory of each of {count} {state} connections ({:.0} MiB)", grown / 1024.0);
    let each = grown / f64::from(count);
    record.floors.push(Floor::new(name, each, " KiB", Bound::AtMost(CONNECTION_KIB)));
    Ok(())
}

async fn subscribe(addr: SocketAddr, channel: &str) -> Result<TcpStream, Error> {
    let mut socket = send(addr, &["SUBSCRIBE", channel]).await?;
    let expected = array(&["subscribe", channel]).replacen("*2", "*3", 1) + ":1\r\n";
    let mut reply = vec![0; expected.len()];
    let read = tokio::time::timeout(TIMEOUT, socket.read_exact(&mut reply)).await;
    if !matches!(read, Ok(Ok(_))) || reply != expected.as_bytes() {
        return Err(Error::because("SUBSCRIBE is not confirmed", String::from_utf8_lossy(&reply)));
    }
    Ok(socket)
}

async fn send(addr: SocketAddr, args: &[&str]) -> Result<TcpStream, Error> {
    let failed = |error: io::Error| Error::because(format!("cannot connect to {addr}"), error);
    let mut socket = TcpStream::connect(addr).await.map_err(failed)?;
    socket.write_all(array(args).as_bytes()).await.map_err(failed)?;
    Ok(socket)
}

/// A RESP array of bulk strings.
fn array(items: &[&str]) -> String {
    let bulks = Vec::from_iter(items.iter().map(|it| format!("${}\r\n{it}\r\n", it.len())));
    format!("*{}\r\n{}", items.len(), bulks.concat())
}
