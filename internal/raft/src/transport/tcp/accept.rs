//! Accepts connections and applies limits before the caller is identified.
//!
//! [`Listen`] supplies the connections and [`Permits`] limits their number. After a
//! preface, keepalives detect dead callers and the handshake rejects unknown stores.
//!
//! # Invariants
//!
//! - A connection without a permit is closed immediately, so the caller does not wait in the listen
//!   backlog.
//! - A connection is closed unless it sends the preface within [`HANDSHAKE_TIMEOUT`]. One on
//!   probation must also identify itself as a store by then, or keep making administrative calls.
//! - A connection that starts like a [framed](super::frames) one leaves with its permit, for the peer service.
//! - A connection that starts with anything else receives a plain-text explanation and is closed.
//! - Connection and accept errors never stop the listener.

use super::{HANDSHAKE_TIMEOUT, PeerService, frames};
use bytes::{Buf, BytesMut};
use futures::Stream;
use parking_lot::Mutex;
use rdb_runtime::permits::{Kind, Permit, Permits};
use rdb_runtime::tasks::Tasks;
use rdb_tls::{Protocol, Tls};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep, sleep};
use tonic::transport::server::Connected;

/// The HTTP/2 connection preface (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The reply to any other protocol. It is HTTP/1.1 because most such callers are browsers or curl.
const OTHER_PROTOCOL: &[u8] = b"HTTP/1.1 400 Bad Request\r\n\
content-type: text/plain; charset=utf-8\r\n\
connection: close\r\n\
\r\n\
This is FlareDB's gRPC port: it speaks HTTP/2, and what arrived is something else.\n\
Use a gRPC client or `flaredb --endpoints HOST:PORT` here; probes and metrics are on the port of --http-addr.\n";

/// The pause after an accept error. The usual cause is a lack of file descriptors, and an immediate retry would spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The minimum interval between log messages about the connection limit or wrong protocols.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A source of incoming connections.
pub trait Listen: Send + Unpin + 'static {
    /// A connection.
    type Io: AsyncRead + AsyncWrite + Send + Unpin + 'static;

    /// Accepts the next connection, with Nagle's algorithm off, and returns the caller's address.
    ///
    /// # Errors
    /// No connection can be accepted at the moment.
    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Self::Io, SocketAddr)>>;
}

impl Listen for TcpListener {
    type Io = TcpStream;

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        let (stream, from) = ready!(TcpListener::poll_accept(self, context))?;
        // This fails on a socket that is already closed, which the first read reports.
        let _ = stream.set_nodelay(true);
        Poll::Ready(Ok((stream, from)))
    }
}

/// The connections to a port, for tonic's `serve_with_incoming`.
pub struct Incoming<L = TcpListener> {
    listener: L,
    tls: Option<Arc<Tls>>,
    frames: Option<FrameServer>,
    permits: Arc<Permits>,
    accept_backoff: Option<Pin<Box<Sleep>>>,
    last_limit_warning: Option<Instant>,
    last_protocol_warning: Arc<Mutex<Option<Instant>>>,
}

/// The service for framed connections, and the store whose tasks run it.
type FrameServer = (Arc<PeerService>, Tasks);

/// Rate-limits a log message: returns whether it is due, and if so records the time.
fn is_due(last_logged: &mut Option<Instant>) -> bool {
    let due = last_logged.is_none_or(|last_logged| last_logged.elapsed() >= WARNING_INTERVAL);
    if due {
        *last_logged = Some(Instant::now());
    }
    due
}

impl<L: Listen> Incoming<L> {
    /// Accepts connections from `listener` while permits are available.
    pub fn new(listener: L, permits: Arc<Permits>) -> Incoming<L> {
        Incoming {
            listener,
            tls: None,
            frames: None,
            permits,
            accept_backoff: None,
            last_limit_warning: None,
            last_protocol_warning: Arc::default(),
        }
    }

    /// Offers TLS. The server must reject calls whose [`Permit::origin`] is not encrypted.
    #[must_use]
    pub fn with_tls(self, tls: Option<Arc<Tls>>) -> Incoming<L> {
        Incoming { tls, ..self }
    }

    /// Passes the connections of other stores to `service`, and serves them in `tasks`.
    #[must_use]
    pub fn with_frames(self, service: &Arc<PeerService>, tasks: &Tasks) -> Incoming<L> {
        Incoming { frames: Some((service.clone(), tasks.clone())), ..self }
    }

    /// Logs a rate-limited warning that the client limit is reached.
    fn warn_limit_reached(&mut self, from: SocketAddr) {
        if !is_due(&mut self.last_limit_warning) {
            return;
        }
        tracing::warn!(
            %from,
            limit = self.permits.max_clients(),
            refused = self.permits.refused(),
            "client connections have reached limits.max_connections, so only other stores may connect, \
             and administrative commands; raise the limit or share connections between clients"
        );
    }
}

impl<L: Listen> Stream for Incoming<L> {
    type Item = io::Result<Accepted<L::Io>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(accept_backoff) = &mut self.accept_backoff {
                ready!(accept_backoff.as_mut().poll(context));
                self.accept_backoff = None;
            }
            let (stream, from) = match ready!(self.listener.poll_accept(context)) {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    self.accept_backoff = Some(Box::pin(sleep(ACCEPT_BACKOFF)));
                    continue;
                }
            };
            let permit = self.permits.take();
            if permit.as_ref().is_none_or(|permit| permit.kind() == Kind::Probation) {
                self.warn_limit_reached(from);
            }
            let Some(permit) = permit else {
                continue;
            };
            let (stream, origin) =
                rdb_tls::Stream::accept(stream, from, self.tls.as_ref(), Protocol::Grpc);
            permit.set_origin(origin);
            return Poll::Ready(Some(Ok(Accepted {
                stream,
                from,
                preface_bytes: 0,
                held_output: BytesMut::new(),
                handshake_timer: Some(Box::pin(sleep(HANDSHAKE_TIMEOUT))),
                permit,
                frames: self.frames.clone(),
                has_left: false,
                last_protocol_warning: self.last_protocol_warning.clone(),
            })));
        }
    }
}

/// An accepted connection. It closes if the caller stays silent, or is over the client limit and
/// makes no administrative calls.
pub struct Accepted<I = TcpStream> {
    stream: rdb_tls::Stream<I>,
    from: SocketAddr,
    /// The number of preface bytes received.
    preface_bytes: usize,
    /// HTTP/2 output held back until the preface arrives. Otherwise it would precede the reply to another protocol.
    held_output: BytesMut,
    /// Closes the connection when it fires. `None` once the connection may stay.
    handshake_timer: Option<Pin<Box<Sleep>>>,
    permit: Arc<Permit>,
    /// Taken when the first bytes arrive.
    frames: Option<FrameServer>,
    /// Whether it has become a framed connection.
    has_left: bool,
    last_protocol_warning: Arc<Mutex<Option<Instant>>>,
}

impl<I> Accepted<I> {
    fn may_stay(&self) -> bool {
        !self.permit.is_over_limit() && self.has_preface()
    }

    fn has_preface(&self) -> bool {
        self.preface_bytes == PREFACE.len()
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> Accepted<I> {
    /// Flushes the output that was held back.
    fn poll_release(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held_output.is_empty() {
            let stream = Pin::new(&mut self.stream);
            let written = ready!(stream.poll_write(context, &self.held_output))?;
            self.held_output.advance(written);
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + AsyncWrite + Send + Unpin + 'static> Accepted<I> {
    /// Checks `bytes` against the rest of the preface. An error ends the connection for HTTP/2.
    fn check_preface(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> io::Result<()> {
        if let Some((service, tasks)) = self.frames.take()
            && bytes.first() == frames::PREFACE.first()
        {
            let io = Box::new(self.stream.detach());
            tasks.spawn(service.serve_frames(io, bytes.into(), self.permit.clone()));
            self.has_left = true;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let wanted = &PREFACE[self.preface_bytes..];
        let compared = bytes.len().min(wanted.len());
        if bytes[..compared] == wanted[..compared] {
            self.preface_bytes += compared;
            return Ok(());
        }
        // One write suffices unless the caller is not reading.
        let _ = Pin::new(&mut self.stream).poll_write(context, OTHER_PROTOCOL);
        // Closing a socket with unread bytes resets it, which would discard the reply.
        let mut unread = [0; 4096];
        for _ in 0..16 {
            let mut unread = ReadBuf::new(&mut unread);
            let read = Pin::new(&mut self.stream).poll_read(context, &mut unread);
            if !matches!(read, Poll::Ready(Ok(()))) || unread.filled().is_empty() {
                break;
            }
        }
        if is_due(&mut self.last_protocol_warning.lock()) {
            let looks_like = match bytes {
                [0x16, 3, ..] => "TLS, but this store was started without --tls-cert",
                bytes if bytes.windows(8).any(|part| part == b" HTTP/1.") => {
                    "HTTP/1; probes and metrics are on the port of --http-addr"
                }
                _ => "an unknown protocol",
            };
            tracing::info!(from = %self.from, looks_like, "closing a connection to the gRPC port: it did not start with the HTTP/2 preface");
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "invalid HTTP/2 preface"))
    }
}

impl<I> Drop for Accepted<I> {
    fn drop(&mut self) {
        // Running requests may still reference the permit, but it is released with the connection.
        if !self.has_left {
            self.permit.give_back();
        }
    }
}

impl<I> Connected for Accepted<I> {
    type ConnectInfo = Arc<Permit>;

    fn connect_info(&self) -> Arc<Permit> {
        Arc::clone(&self.permit)
    }
}

impl<I: AsyncRead + AsyncWrite + Send + Unpin + 'static> AsyncRead for Accepted<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.handshake_timer.is_some() && self.may_stay() {
            self.handshake_timer = None;
        }
        while let Some(handshake_timer) = &mut self.handshake_timer
            && handshake_timer.as_mut().poll(context).is_ready()
        {
            if self.permit.renew() {
                self.handshake_timer = Some(Box::pin(sleep(HANDSHAKE_TIMEOUT)));
                continue;
            }
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the HTTP/2 preface, or the client connection limit was \
                 reached",
            )));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if !self.has_preface() {
            self.check_preface(context, &buffer.filled()[before..])?;
            if self.has_preface()
                && let Poll::Ready(Err(error)) = self.poll_release(context)
            {
                return Poll::Ready(Err(error));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Accepted<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.has_preface() {
            self.held_output.extend_from_slice(bytes);
            return Poll::Ready(Ok(bytes.len()));
        }
        ready!(self.poll_release(context))?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.has_preface() {
            let before = self.held_output.len();
            for part in parts {
                self.held_output.extend_from_slice(part);
            }
            return Poll::Ready(Ok(self.held_output.len() - before));
        }
        ready!(self.poll_release(context))?;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_preface() {
            ready!(self.poll_release(context))?;
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
