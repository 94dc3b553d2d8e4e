//! Accepts the connections of a Redis port, on each of its sockets.

use super::{Port, Shared, connection, session};
use crate::Redis;
use futures::future::{BoxFuture, join_all};
use rdb_runtime::permits::Permits;
use rdb_runtime::tasks;
use rdb_tls::{Protocol, Stream, Tls};
use socket2::{SockRef, TcpKeepalive};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// After this long without traffic, the kernel checks that the client still exists.
const KEEPALIVE: Duration = Duration::from_secs(300);

/// The address that stands for a client of a Unix socket.
pub(super) const LOCAL_SOCKET: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A socket of a Redis port.
pub enum Listener {
    /// On the network.
    Tcp(TcpListener),
    /// In the file system. It needs no TLS.
    Unix(UnixListener),
}

impl Listener {
    /// Its address on the network.
    pub fn addr(&self) -> Option<SocketAddr> {
        match self {
            Listener::Tcp(listener) => listener.local_addr().ok(),
            Listener::Unix(_) => None,
        }
    }
}

/// Serves connections until `stop` is cancelled, then lets each finish its current commands.
pub fn serve(
    kind: Port,
    listeners: Vec<Listener>,
    redis: Arc<Redis>,
    permits: Arc<Permits>,
    tls: Option<Arc<Tls>>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        redis.arrivals.watch_sockets();
        let shared = &Arc::new(Shared {
            redis,
            permits,
            kind,
            stop: stop.clone(),
            started: Instant::now(),
            run_id: hex::encode(rand::random::<[u8; 20]>()),
            port: listeners.iter().find_map(Listener::addr).map_or(0, |address| address.port()),
            memory_limit_bytes: rdb_runtime::host::memory_limit_bytes(),
        });
        let accepting = join_all(listeners.into_iter().map(async |listener| match listener {
            Listener::Tcp(listener) => accept(shared, listener, tls.as_ref(), |from| from).await,
            Listener::Unix(listener) => accept(shared, listener, None, |_| LOCAL_SOCKET).await,
        }));
        tokio::join!(accepting, stop.run_until_cancelled(shared.redis.stats.sample(&shared.redis)));
    })
}

/// Erases the kind of socket, so that a connection's code is compiled once.
trait Socket: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin {}

impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin> Socket for T {}

async fn accept<L: axum::serve::Listener<Io: AsFd>>(
    shared: &Arc<Shared>,
    mut listener: L,
    tls: Option<&Arc<Tls>>,
    address_of: fn(L::Addr) -> SocketAddr,
) {
    let mut connections = JoinSet::new();
    // axum's `accept` logs errors and retries.
    while let Some((socket, from)) = shared.stop.run_until_cancelled(listener.accept()).await {
        while connections.try_join_next().is_some() {}
        let (options, from) = (SockRef::from(&socket), address_of(from));
        let Some(permit) = shared.permits.admit_client() else {
            let _ = options.send(b"-ERR max number of clients reached\r\n"); // it is closed anyway
            continue;
        };
        // The connection works without these.
        let _ = options.set_tcp_nodelay(true);
        let _ = options.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE));
        let local = options.local_addr().ok().and_then(|it| it.as_socket()).unwrap_or(LOCAL_SOCKET);
        let fields = format!("addr={from} laddr={local} fd={}", socket.as_fd().as_raw_fd());
        let (stream, origin) =
            Stream::accept(Box::new(socket) as Box<dyn Socket>, from, tls, Protocol::Resp);
        let stop = shared.stop.child_token();
        let session = session::Session::new(shared.clone(), origin, fields, stop.clone());
        connections.spawn(tasks::inherit(async move {
            if let Err(error) = connection::serve(stream, session, stop).await {
                tracing::debug!(%from, %error, "a Redis connection failed");
            }
            drop(permit);
        }));
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}
