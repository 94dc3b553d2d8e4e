//! Connections that may be encrypted.
//!
//! An accepted connection shakes hands inside its first read, so the caller's limits and timeouts cover the handshake.
//! A caller that speaks plaintext to a TLS port is passed through, so that its own protocol can tell it why it is
//! rejected. **The server must reject its requests** ([`Origin::is_encrypted`]).

use crate::material::{Material, host_of};
use crate::trust::Role;
use crate::{Identity, Tls, explain};
use futures::future::BoxFuture;
use rustls::pki_types::UnixTime;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// The first byte of a TLS handshake record.
const HANDSHAKE_RECORD: u8 = 0x16;
/// The start of an HTTP/2 client's connection preface (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The time that a rejected caller has to read the alert. Closing a socket with unread data would discard it.
const LINGER: Duration = Duration::from_millis(500);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The protocol that a port serves.
#[derive(Clone, Copy, Debug)]
pub enum Protocol {
    /// HTTP/2.
    Grpc,
    /// HTTP/1.
    Http,
    /// The Redis protocol.
    Resp,
}

/// The other end of an accepted connection.
#[derive(Debug)]
pub struct Origin {
    /// Its address.
    pub address: SocketAddr,
    /// Set by a complete handshake.
    identity: OnceLock<Option<Identity>>,
}

impl Origin {
    /// An end that has made no handshake.
    pub fn plaintext(address: SocketAddr) -> Origin {
        Origin { address, identity: OnceLock::new() }
    }

    /// Whether it is on this host.
    pub fn is_loopback(&self) -> bool {
        self.address.ip().to_canonical().is_loopback()
    }

    /// Whether the connection uses TLS.
    pub fn is_encrypted(&self) -> bool {
        self.identity.get().is_some()
    }

    /// The identity in its verified certificate.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.get()?.as_ref()
    }
}

/// A connection, with or without TLS.
pub struct Stream<I>(State<I>);

enum State<I> {
    Plain(BufReader<I>),
    Handshake(BoxFuture<'static, io::Result<State<I>>>),
    Encrypted(Box<Session<I>>),
    Failed,
}

struct Session<I> {
    stream: TlsStream<BufReader<I>>,
    tls: Arc<Tls>,
    /// The other side's address, for the log.
    peer: String,
    /// The CAs against which the other side was last verified, and the last second for which that holds.
    verified: Option<(Arc<Material>, u64)>,
    /// The number of written bytes still to discard, because the preface was already sent.
    skip_bytes: usize,
}

/// A buffer for the first byte. Larger reads bypass it.
fn peekable<I: AsyncRead>(io: I) -> BufReader<I> {
    BufReader::with_capacity(1, io)
}

impl<I: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream<I> {
    /// Wraps an accepted connection.
    pub fn accept(
        io: I,
        address: SocketAddr,
        tls: Option<&Arc<Tls>>,
        protocol: Protocol,
    ) -> (Stream<I>, Arc<Origin>) {
        let identity = OnceLock::new();
        let origin = Arc::new(Origin { address, identity });
        let state = match tls {
            Some(tls) => State::Handshake(Box::pin(handshake(
                peekable(io),
                tls.clone(),
                protocol,
                origin.clone(),
            ))),
            None => State::Plain(peekable(io)),
        };
        (Stream(state), origin)
    }

    /// Starts TLS on a connection to the gRPC port at `host:port`, and returns the server's identity.
    ///
    /// A TLS 1.3 server rejects a client's certificate only after the client's handshake is over. To report that here,
    /// this sends the HTTP/2 preface and waits for the response.
    pub async fn connect(
        io: I,
        address: &str,
        tls: &Arc<Tls>,
    ) -> io::Result<(Stream<I>, Option<Identity>)> {
        Stream::connect_with_preface(io, address, tls, PREFACE).await
    }

    /// Like [`Stream::connect`], for a caller whose first bytes will be `preface`.
    pub async fn connect_with_preface(
        io: I,
        address: &str,
        tls: &Arc<Tls>,
        preface: &[u8],
    ) -> io::Result<(Stream<I>, Option<Identity>)> {
        let name = host_of(address).map_err(io::Error::other)?;
        tls.refresh();
        let material = tls.current.load_full();
        let connected = TlsConnector::from(material.client.clone()).connect(name, peekable(io));
        let stream = TlsStream::Client(connected.await.map_err(explain::io_error)?);
        let mut session = Session::new(stream, tls.clone(), address.to_owned())?;
        let greeted = async {
            session.stream.write_all(preface).await?;
            session.stream.flush().await?;
            session.stream.fill_buf().await.map(drop)
        };
        // An alert is vague, so this side looks for the cause itself.
        greeted.await.map_err(|error| match material.own_defect() {
            Some(defect) => explain::tls_error(&format!("{}: {defect}", explain::REJECTED)),
            None => explain::io_error(error),
        })?;
        session.skip_bytes = preface.len();
        let identity = identity_of(&session.stream);
        Ok((Stream(State::Encrypted(session)), identity))
    }
}

fn identity_of<I>(stream: &TlsStream<I>) -> Option<Identity> {
    Identity::of(stream.get_ref().1.peer_certificates()?.first()?)
}

async fn handshake<I: AsyncRead + AsyncWrite + Unpin>(
    mut io: BufReader<I>,
    tls: Arc<Tls>,
    protocol: Protocol,
    origin: Arc<Origin>,
) -> io::Result<State<I>> {
    if io.fill_buf().await?.first() != Some(&HANDSHAKE_RECORD) {
        return Ok(State::Plain(io));
    }
    let material = tls.current.load_full();
    let servers = material.servers.as_ref().ok_or(io::ErrorKind::Unsupported)?;
    let acceptor = TlsAcceptor::from(servers[protocol as usize].clone());
    let (error, mut io) = match acceptor.accept(io).into_fallible().await {
        Err(failed) => failed,
        Ok(stream) => {
            let (stream, from) = (TlsStream::Server(stream), origin.address.to_string());
            let session = Session::new(stream, tls.clone(), from)
                .inspect_err(|error| tls.warn_of_handshake(&origin, error))?;
            origin.identity.get_or_init(|| identity_of(&session.stream));
            return Ok(State::Encrypted(session));
        }
    };
    let error = explain::io_error(error);
    tls.warn_of_handshake(&origin, &error);
    let drained =
        async { tokio::io::copy(&mut (&mut io).take(1 << 16), &mut tokio::io::sink()).await };
    let _ = tokio::time::timeout(LINGER, drained).await;
    Err(error)
}

impl Tls {
    fn warn_of_handshake(&self, origin: &Origin, error: &io::Error) {
        if self.is_warning_due() {
            tracing::warn!(from = %origin.address, %error, "a TLS handshake failed");
        }
    }

    fn is_warning_due(&self) -> bool {
        let mut warned_at = self.warned_at.lock();
        let is_due = warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *warned_at = Some(Instant::now());
        }
        is_due
    }
}

impl<I> Session<I> {
    fn new(
        stream: TlsStream<BufReader<I>>,
        tls: Arc<Tls>,
        peer: String,
    ) -> io::Result<Box<Session<I>>> {
        let mut session = Box::new(Session { stream, tls, peer, verified: None, skip_bytes: 0 });
        session.verify().map(|()| session)
    }

    /// Verifies the other side, unless that was done since the last reload and nothing has expired.
    fn verify(&mut self) -> io::Result<()> {
        let Some(chain) = self.stream.get_ref().1.peer_certificates() else {
            return Ok(());
        };
        let now = UnixTime::now();
        self.tls.refresh_if_due(now.as_secs());
        let current = self.tls.current.load();
        if let Some((material, until)) = &self.verified
            && Arc::ptr_eq(material, &current)
            && now.as_secs() <= *until
        {
            return Ok(());
        }
        let role = match self.stream {
            TlsStream::Client(_) => Role::Server,
            TlsStream::Server(_) => Role::Client,
        };
        let until = current.trust.verify(chain, role, now);
        let until = until.map_err(|error| explain::of_peer(&error))?;
        self.verified = Some((Arc::clone(&current), until));
        Ok(())
    }
}

trait Io: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

impl<I: AsyncRead + AsyncWrite + Unpin> Stream<I> {
    /// Moves the connection out. This stream fails from then on.
    #[must_use]
    pub fn detach(&mut self) -> Stream<I> {
        Stream(std::mem::replace(&mut self.0, State::Failed))
    }

    /// Completes the handshake, and returns the stream to use.
    fn poll_io(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Io>>> {
        if let State::Handshake(handshake) = &mut self.0 {
            let done = ready!(handshake.as_mut().poll(context));
            self.0 = State::Failed;
            self.0 = done?;
        }
        if let State::Encrypted(session) = &mut self.0
            && let Err(error) = session.verify()
        {
            if session.tls.is_warning_due() {
                tracing::warn!(peer = session.peer, %error, "closing a connection whose certificate is no longer valid");
            }
            self.0 = State::Failed;
            return Poll::Ready(Err(error));
        }
        Poll::Ready(match &mut self.0 {
            State::Plain(io) => Ok(Pin::new(io)),
            State::Encrypted(session) => Ok(Pin::new(&mut session.stream)),
            State::Handshake(_) | State::Failed => Err(io::ErrorKind::NotConnected.into()),
        })
    }

    /// Discards the start of `bytes` if that is part of the preface, and returns how much.
    fn skip(&mut self, bytes: &[u8]) -> usize {
        let State::Encrypted(session) = &mut self.0 else {
            return 0;
        };
        let skipped = session.skip_bytes.min(bytes.len());
        session.skip_bytes -= skipped;
        skipped
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncRead for Stream<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_io(context))?.poll_read(context, buffer)
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Stream<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.skip(bytes) {
            0 => ready!(self.poll_io(context))?.poll_write(context, bytes),
            skipped => Poll::Ready(Ok(skipped)),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match parts.iter().find(|part| !part.is_empty()).map_or(0, |part| self.skip(part)) {
            0 => ready!(self.poll_io(context))?.poll_write_vectored(context, parts),
            skipped => Poll::Ready(Ok(skipped)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.0 {
            State::Plain(io) => io.is_write_vectored(),
            _ => true,
        }
    }

    /// Does not wait for the handshake: a server that flushes before its first read would never start its read timeout.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.0 {
            State::Handshake(_) => Poll::Ready(Ok(())),
            _ => ready!(self.poll_io(context))?.poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.0 {
            State::Handshake(_) => Poll::Ready(Ok(())),
            _ => ready!(self.poll_io(context))?.poll_shutdown(context),
        }
    }
}
