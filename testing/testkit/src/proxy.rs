//! A TCP proxy that adds latency and can block traffic.
//!
//! Each byte arrives unchanged, [`Link::delay`] later. Bandwidth is not limited. A blocked link passes
//! nothing in either direction, but does not close or refuse connections. Data sent in the meantime
//! arrives once the link reopens, as it would after TCP retransmission.

use bytes::{Bytes, BytesMut};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// The read buffer size.
const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of chunks in flight per direction. The sender blocks beyond it.
const CHUNKS: usize = 64;

/// The behaviour of a proxied link.
#[derive(Clone)]
pub struct Link {
    /// The one-way delay, which is half of a round trip.
    pub delay: Duration,
    /// Whether the link is blocked.
    pub blocked: watch::Receiver<bool>,
}

/// What the proxies of a mesh share.
#[derive(Default)]
pub(crate) struct Shared {
    /// Closes all open connections.
    pub(crate) reset: Arc<Notify>,
    pub(crate) relayed_bytes: AtomicUsize,
}

/// Forwards every connection on `listener` to `target`, until cancelled.
pub async fn serve(listener: TcpListener, target: SocketAddr, link: Link) {
    serve_by_source(listener, target, |_| Some(link.clone()), &Arc::default()).await;
}

/// Like [`serve`], with a link for each source address. A connection without a link is closed.
pub(crate) async fn serve_by_source(
    listener: TcpListener,
    target: SocketAddr,
    link_from: impl Fn(IpAddr) -> Option<Link>,
    shared: &Arc<Shared>,
) {
    while let Ok((inbound, source)) = listener.accept().await {
        let Some(link) = link_from(source.ip()) else {
            continue;
        };
        let (reset, shared) = (shared.reset.clone().notified_owned(), shared.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = reset => {}
                // An error just ends the connection, as it would without the proxy.
                _ = forward(inbound, target, link, &shared) => {}
            }
        });
    }
}

async fn forward(
    inbound: TcpStream,
    target: SocketAddr,
    mut link: Link,
    shared: &Shared,
) -> std::io::Result<()> {
    link.until_open().await;
    let outbound = TcpStream::connect(target).await?;
    inbound.set_nodelay(true)?;
    outbound.set_nodelay(true)?;
    let (from_caller, to_caller) = inbound.into_split();
    let (from_target, to_target) = outbound.into_split();
    tokio::join!(
        pump(from_caller, to_target, link.clone(), shared),
        pump(from_target, to_caller, link, shared)
    );
    Ok(())
}

/// Relays one direction until EOF.
async fn pump(from: OwnedReadHalf, mut to: OwnedWriteHalf, mut link: Link, shared: &Shared) {
    let (sender, mut arriving) = mpsc::channel(CHUNKS);
    let send = read(from, sender, link.delay);
    let arrive = async {
        while let Some((due, bytes)) = arriving.recv().await {
            sleep_until(due).await;
            link.until_open().await;
            shared.relayed_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
            if to.write_all(&bytes).await.is_err() {
                break;
            }
        }
        // A blocked link also holds back EOF.
        link.until_open().await;
        // An error means that the other side has already closed.
        let _ = to.shutdown().await;
    };
    // Keep delivering after the reader reaches EOF.
    tokio::pin!(arrive);
    tokio::select! {
        () = &mut arrive => {}
        () = send => arrive.await,
    }
}

async fn read(mut from: OwnedReadHalf, to: mpsc::Sender<(Instant, Bytes)>, delay: Duration) {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(CHUNK_BYTES);
        let Ok(1..) = from.read_buf(&mut buffer).await else {
            return;
        };
        let chunk = (Instant::now() + delay, buffer.split().freeze());
        if to.send(chunk).await.is_err() {
            return;
        }
    }
}

impl Link {
    async fn until_open(&mut self) {
        // An error means that the sender is gone, so the link cannot be blocked any more.
        let _ = self.blocked.wait_for(|blocked| !*blocked).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn listener() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        (listener, addr)
    }

    #[tokio::test]
    async fn data_is_delayed_and_held_back_while_blocked() {
        let (echo, target) = listener().await;
        tokio::spawn(async move {
            while let Ok((stream, _)) = echo.accept().await {
                let (mut from, mut to) = stream.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
            }
        });
        let (proxy, addr) = listener().await;
        let (blocked, watch) = watch::channel(false);
        let delay = Duration::from_millis(20);
        tokio::spawn(serve(proxy, target, Link { delay, blocked: watch }));

        let mut stream = TcpStream::connect(addr).await.unwrap();
        let sent: Vec<u8> = (0..300_000u32).map(|byte| byte as u8).collect();
        let began = Instant::now();
        stream.write_all(&sent).await.unwrap();
        let mut came = vec![0; sent.len()];
        stream.read_exact(&mut came).await.unwrap();
        assert!(began.elapsed() >= 2 * delay, "{:?}", began.elapsed());
        assert!(came == sent, "the bytes differ");

        blocked.send_replace(true);
        stream.write_all(b"x").await.unwrap();
        let silence = tokio::time::timeout(4 * delay, stream.read_u8()).await;
        assert!(silence.is_err(), "{silence:?}");
        blocked.send_replace(false);
        assert_eq!(stream.read_u8().await.unwrap(), b'x');
        // Data in flight still arrives after the sender shuts down.
        stream.write_all(b"end").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.unwrap();
        assert_eq!(rest, b"end");
    }
}
