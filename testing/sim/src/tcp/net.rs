//! Adapts turmoil's sockets for gRPC: stores listen on a [`Port`], and stores and clients connect with a [`Dialer`].
//!
//! The trace records every write. It includes the length only where a store has dialed: responses have the real date in
//! a header, and clients' requests the random cluster id, and both compress to varying lengths.
//! It omits payloads, because maps (in error details) have no fixed encoding order.
//!
//! Invariant: a broken connection never recovers. After a partition its bytes are lost, and its user must detect
//! that and close it, as with a dead TCP peer.

use crate::trace::Trace;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rdb_raft::transport::grpc as server;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::net::{TcpListener, TcpStream};

/// A connection whose traffic is in the trace.
pub struct TracedStream {
    stream: TcpStream,
    /// The local and remote addresses, for the trace.
    ends: String,
    traces_lengths: bool,
    trace: Trace,
}

impl TracedStream {
    fn new(stream: TcpStream, traces_lengths: bool, trace: &Trace) -> io::Result<TracedStream> {
        let ends = format!("{} > {}", stream.local_addr()?, stream.peer_addr()?);
        trace.record(format_args!("tcp {ends} open"));
        Ok(TracedStream { stream, ends, traces_lengths, trace: trace.clone() })
    }
}

impl AsyncRead for TracedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for TracedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        let traced_bytes = if self.traces_lengths { written } else { 0 };
        self.trace.record(format_args!("tcp {} {traced_bytes} B", self.ends));
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match ready!(Pin::new(&mut self.stream).poll_shutdown(context)) {
            // A second shutdown fails with this error.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Poll::Ready(Ok(())),
            done => Poll::Ready(done),
        }
    }
}

type Accepting = BoxFuture<'static, io::Result<(TcpStream, SocketAddr)>>;

/// A store's listening socket.
pub struct Port {
    listener: Arc<TcpListener>,
    accepting: Option<Accepting>,
    trace: Trace,
}

impl Port {
    /// Binds a port on the current host.
    ///
    /// # Errors
    /// The port is in use.
    pub async fn bind(port: u16, trace: Trace) -> io::Result<Port> {
        let listener = TcpListener::bind(("0.0.0.0", port)).await?;
        Ok(Port { listener: Arc::new(listener), accepting: None, trace })
    }
}

impl server::Listen for Port {
    type Io = TracedStream;

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(TracedStream, SocketAddr)>> {
        let listener = &self.listener;
        let accepting = self.accepting.get_or_insert_with(|| {
            let listener = listener.clone();
            async move { listener.accept().await }.boxed()
        });
        let accepted = ready!(accepting.poll_unpin(context));
        self.accepting = None;
        let (stream, from) = accepted?;
        Poll::Ready(Ok((TracedStream::new(stream, false, &self.trace)?, from)))
    }
}

/// Opens connections for stores and clients.
#[derive(Clone)]
pub struct Dialer {
    /// The trace that records the traffic.
    pub trace: Trace,
}

impl Dialer {
    async fn connect(self, address: String, is_store: bool) -> io::Result<TracedStream> {
        let stream = TcpStream::connect(address.as_str()).await?;
        TracedStream::new(stream, is_store, &self.trace)
    }
}

impl server::Dial for Dialer {
    fn channel(&self, endpoint: &Endpoint) -> Channel {
        let dialer = self.clone();
        endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            let connecting = dialer.clone().connect(address, true);
            async move { connecting.await.map(TokioIo::new) }
        }))
    }
}

impl rdb_client::Dial for Dialer {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn rdb_client::Io>>> {
        let connecting = self.clone().connect(address.to_owned(), false);
        async move { Ok(Box::new(connecting.await?) as Box<dyn rdb_client::Io>) }.boxed()
    }
}
