//! Limits the number of HTTP connections and closes idle ones.
//!
//! A client's read progress is visible only when a third of the socket's send buffer becomes free.
//! The kernel would grow that buffer to megabytes, so clients reading less than 40 kB/s would look
//! idle. With a small fixed buffer, reading about 200 kB counts as progress and 10 kB/s is enough.
//!
//! Invariants:
//! - At most [`MAX_CONNECTIONS`] are open. A new connection evicts the longest idle one, so silent
//!   clients cannot lock out the probes.
//! - A connection is closed after no traffic for [`IDLE_TIMEOUT`] or the request timeout, whichever is
//!   longer, or when its [`Account`] is evicted.

pub(super) mod buffering;

use crate::config::LiveConfig;
use axum::Router;
use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use parking_lot::Mutex;
use rdb_request::client_buffers::{Account, ClientBuffers};
use rdb_tls::{Origin, Protocol, Stream, Tls};
use socket2::SockRef;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The maximum number of open HTTP connections.
pub const MAX_CONNECTIONS: usize = 256;

/// How long an HTTP connection may be idle. Longer than common scrape intervals.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Extra time for sending the response after the request timeout.
const RESPONSE_GRACE: Duration = Duration::from_secs(5);

/// The socket's send buffer size, which the kernel doubles for bookkeeping. It allows 5 MB/s at a 50 ms round trip, and
/// takes 64 MiB for all connections.
const SEND_BUFFER: usize = 128 << 10;

/// How long to wait for an evicted connection to close. It needs only one poll.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(500);

/// The registry entry of an open connection.
struct Activity {
    last_active: Instant,
    close: CancellationToken,
}

/// The open connections, by number.
type Registry = Arc<Mutex<BTreeMap<u64, Activity>>>;

/// Serves `routes` until `stop` is cancelled.
pub(crate) async fn serve(
    port: TcpListener,
    config: LiveConfig,
    tls: Option<Arc<Tls>>,
    routes: Router,
    stop: CancellationToken,
) {
    let listener = TlsListener {
        address: port.local_addr().unwrap_or(config.load().store.http_addr),
        inner: BoundedListener::new(port, config),
        tls,
    };
    let served = axum::serve(listener, routes.into_make_service_with_connect_info::<Remote>());
    if let Err(error) = served.with_graceful_shutdown(stop.cancelled_owned()).await {
        tracing::error!(%error, "the HTTP port is closed");
    }
}

/// The two ends of a request's connection.
#[derive(Clone, Debug)]
pub(in crate::frontend) struct Remote {
    pub(in crate::frontend) origin: Arc<Origin>,
    pub(super) listener: SocketAddr,
    close: CancellationToken,
    account: Arc<OnceLock<Arc<Account>>>,
}

impl Remote {
    /// The connection's account, which its first request opens.
    pub(super) fn account(&self, buffers: &Arc<ClientBuffers>) -> Arc<Account> {
        let open = || buffers.open_with(self.close.clone());
        self.account.get_or_init(open).clone()
    }
}

impl Connected<IncomingStream<'_, TlsListener>> for Remote {
    fn connect_info(stream: IncomingStream<'_, TlsListener>) -> Remote {
        stream.remote_addr().clone()
    }
}

/// Adds TLS inside `BoundedListener`, so that the limits cover the handshake.
struct TlsListener {
    inner: BoundedListener,
    address: SocketAddr,
    tls: Option<Arc<Tls>>,
}

impl Listener for TlsListener {
    type Io = Stream<Connection>;
    type Addr = Remote;

    async fn accept(&mut self) -> (Self::Io, Remote) {
        let (connection, from) = self.inner.accept().await;
        let close = connection.close.clone();
        let (stream, origin) = Stream::accept(connection, from, self.tls.as_ref(), Protocol::Http);
        (stream, Remote { origin, listener: self.address, close, account: Arc::default() })
    }

    fn local_addr(&self) -> io::Result<Remote> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A listener that enforces the connection limit and the idle timeout.
struct BoundedListener {
    listener: TcpListener,
    config: LiveConfig,
    permits: Arc<Semaphore>,
    open: Registry,
    last_number: u64,
}

impl BoundedListener {
    fn new(listener: TcpListener, config: LiveConfig) -> BoundedListener {
        BoundedListener {
            listener,
            config,
            permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            open: Registry::default(),
            last_number: 0,
        }
    }

    /// Acquires a permit, evicting the longest idle connection if necessary.
    async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            return Some(permit);
        }
        let idlest = {
            let open = self.open.lock();
            let idlest = open.values().min_by_key(|open| open.last_active);
            idlest.map(|open| open.close.clone())
        };
        idlest?.cancel();
        let freed = timeout(EVICTION_TIMEOUT, self.permits.clone().acquire_owned()).await;
        freed.ok()?.ok()
    }

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        loop {
            // axum's `accept` logs errors and retries.
            let (stream, from) = Listener::accept(&mut self.listener).await;
            let Some(permit) = self.permit().await else {
                tracing::debug!(%from, limit = MAX_CONNECTIONS, "connection rejected: too many HTTP connections");
                continue;
            };
            if let Err(error) = SockRef::from(&stream).set_send_buffer_size(SEND_BUFFER) {
                tracing::debug!(%from, %error, "cannot set the send buffer size; a slow client may be disconnected");
            }
            // TLS writes a response in several records, which must not wait for each other.
            let _ = stream.set_nodelay(true);
            // A connection has no traffic while its request is processed.
            let request = self.config.load().consistency.request_timeout;
            let idle_timeout = IDLE_TIMEOUT.max(request.saturating_add(RESPONSE_GRACE));
            let close = CancellationToken::new();
            let open = Activity { last_active: Instant::now(), close: close.clone() };
            self.last_number += 1;
            self.open.lock().insert(self.last_number, open);
            let connection = Connection {
                stream,
                idle: Box::pin(sleep(idle_timeout)),
                idle_timeout,
                closed: Box::pin(close.clone().cancelled_owned()),
                close,
                number: self.last_number,
                open: self.open.clone(),
                _permit: permit,
            };
            return (connection, from);
        }
    }
}

/// A connection and its permit.
struct Connection {
    stream: TcpStream,
    idle: Pin<Box<Sleep>>,
    idle_timeout: Duration,
    close: CancellationToken,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    number: u64,
    open: Registry,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.open.lock().remove(&self.number);
    }
}

impl Connection {
    /// Records traffic in either direction, and resets the idle timer.
    fn record_activity(&mut self) {
        let now = Instant::now();
        self.idle.as_mut().reset(now + self.idle_timeout);
        if let Some(open) = self.open.lock().get_mut(&self.number) {
            open.last_active = now;
        }
    }

    /// Returns an error once the connection is evicted or has been idle for too long.
    fn poll_closed<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        let why = if self.closed.as_mut().poll(context).is_ready() {
            "evicted to free a connection or memory"
        } else if self.idle.as_mut().poll(context).is_ready() {
            "idle timeout"
        } else {
            return Poll::Pending;
        };
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, why)))
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_pending() {
            return self.poll_closed(context);
        }
        self.record_activity();
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    /// A failed TLS handshake gets one write for all its remaining records, including the alert.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        if written.is_pending() {
            return self.poll_closed(context);
        }
        self.record_activity();
        written
    }

    /// Otherwise hyper copies each response into a buffer that is not charged and never shrinks.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use arc_swap::ArcSwap;
    use futures::poll;
    use std::pin::pin;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::advance;

    async fn connected() -> (Connection, TcpStream) {
        connected_to(Config::default()).await
    }

    async fn connected_to(config: Config) -> (Connection, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let client = TcpStream::connect(addr).await.unwrap();
        let (connection, _from) =
            BoundedListener::new(listener, Arc::new(ArcSwap::from_pointee(config))).accept().await;
        (connection, client)
    }

    /// Returns true if a read is pending, and false if it timed out.
    async fn is_read_pending(connection: &mut Connection) -> bool {
        match poll!(pin!(connection.read_u8())) {
            Poll::Pending => true,
            Poll::Ready(read) => {
                assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
                false
            }
        }
    }

    /// Regression: a download that took over 30 seconds was disconnected, however fast its reader was.
    #[tokio::test(start_paused = true)]
    async fn an_active_transfer_never_times_out() {
        let (mut connection, mut client) = connected().await;
        assert!(is_read_pending(&mut connection).await);
        for _ in 0..4 {
            advance(IDLE_TIMEOUT * 2 / 3).await;
            connection.write_all(b"piece").await.unwrap();
            client.read_exact(&mut [0; 5]).await.unwrap();
            assert!(is_read_pending(&mut connection).await);
        }
        advance(IDLE_TIMEOUT + Duration::from_secs(1)).await;
        assert!(!is_read_pending(&mut connection).await, "now nothing moved");
    }

    /// Regression: a request that took over 30 seconds got no response.
    #[tokio::test(start_paused = true)]
    async fn idle_timeout_covers_the_request_timeout() {
        let mut config = Config::default();
        config.consistency.request_timeout = 4 * IDLE_TIMEOUT;
        let (mut connection, _client) = connected_to(config).await;
        assert!(is_read_pending(&mut connection).await);
        advance(4 * IDLE_TIMEOUT).await;
        assert!(is_read_pending(&mut connection).await);
        advance(2 * RESPONSE_GRACE).await;
        assert!(!is_read_pending(&mut connection).await);
    }

    /// Regression: a client that read less than a third of the kernel's buffer (1.2 MB) looked idle. The test measures
    /// the bytes it must read, not the time, because the kernel's clock cannot be paused.
    #[tokio::test]
    async fn a_small_read_unblocks_the_writer() {
        let (mut connection, mut client) = connected().await;
        let mut piece = vec![0; 64 << 10];
        let whole = vec![7; 64 << 20];
        while poll!(pin!(connection.write(&whole))).is_ready() {}
        for _ in 0..6 {
            let mut taken = 0;
            loop {
                client.read_exact(&mut piece).await.unwrap();
                taken += piece.len();
                // Allows the kernel time to notice the read.
                let sent = timeout(Duration::from_millis(100), connection.write(&whole));
                if sent.await.is_ok_and(|written| written.unwrap() > 0) {
                    break;
                }
            }
            assert!(taken <= 640 << 10, "room only after {taken} bytes");
            while poll!(pin!(connection.write(&whole))).is_ready() {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_transfer_times_out() {
        let (mut connection, _client) = connected().await;
        let piece = vec![0; 1 << 20];
        while poll!(pin!(connection.write_all(&piece))).is_ready() {}
        advance(IDLE_TIMEOUT + Duration::from_secs(1)).await;
        let write = connection.write_all(&piece).await;
        assert_eq!(write.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
