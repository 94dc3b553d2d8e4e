//! Opens the transport's outgoing sockets.
//!
//! [`Tcp`] and [`TcpWithTls`] are the production [`Dial`]s. The simulator supplies its own.

use super::HANDSHAKE_TIMEOUT;
use super::frames::{self, Io};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rdb_tls::{Identity, Stream, Tls};
use rdb_types::StoreId;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint, Uri};

/// A store, and the id in the certificate that it has inherited, if any.
type Expected = (StoreId, Option<u32>);

/// Makes connections to stores.
pub trait Dial: Send + Sync + 'static {
    /// Returns a channel that connects on first use and reconnects when needed.
    fn channel(&self, endpoint: &Endpoint) -> Channel;

    /// Like [`Dial::channel`], but the remote end must be the given store.
    fn channel_to(&self, _store: Expected, endpoint: &Endpoint) -> Channel {
        self.channel(endpoint)
    }

    /// Opens a connection for [frames] to the store at `host:port`. The timeout is that of TCP's handshake.
    fn connect(&self, store: Expected, address: String, timeout: Duration) -> Connecting;
}

/// The result of [`Dial::connect`].
pub type Connecting = BoxFuture<'static, io::Result<Box<dyn Io>>>;

/// Plain TCP, using the system resolver.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tcp;

impl Dial for Tcp {
    fn channel(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_lazy()
    }

    fn connect(&self, _: Expected, address: String, timeout: Duration) -> Connecting {
        Box::pin(async move { Ok(Box::new(connect_tcp(&address, timeout).await?) as _) })
    }
}

/// Mutual TLS over TCP. The other end needs a store's certificate.
pub struct TcpWithTls(pub Arc<Tls>);

impl Dial for TcpWithTls {
    fn channel(&self, endpoint: &Endpoint) -> Channel {
        self.lazy_channel(None, endpoint)
    }

    fn channel_to(&self, store: Expected, endpoint: &Endpoint) -> Channel {
        self.lazy_channel(Some(store), endpoint)
    }

    fn connect(&self, store: Expected, address: String, timeout: Duration) -> Connecting {
        let (tls, preface) = (self.0.clone(), Some(frames::PREFACE));
        Box::pin(async move {
            let stream = connect_to_store(&address, Some(store), &tls, timeout, preface).await?;
            Ok(Box::new(stream) as _)
        })
    }
}

impl TcpWithTls {
    fn lazy_channel(&self, store: Option<Expected>, endpoint: &Endpoint) -> Channel {
        let (tls, tcp_timeout) =
            (self.0.clone(), endpoint.get_connect_timeout().unwrap_or(HANDSHAKE_TIMEOUT));
        let connector = tower::service_fn(move |uri: Uri| {
            let tls = tls.clone();
            async move {
                let address = uri.authority().map_or("", |authority| authority.as_str());
                connect_to_store(address, store, &tls, tcp_timeout, None).await.map(TokioIo::new)
            }
        });
        let endpoint = endpoint.clone().connect_timeout(tcp_timeout + HANDSHAKE_TIMEOUT);
        endpoint.connect_with_connector_lazy(connector)
    }
}

async fn connect_tcp(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let socket = tokio::time::timeout(timeout, TcpStream::connect(address)).await??;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Without a `preface`, the connection is for HTTP/2.
async fn connect_to_store(
    address: &str,
    store: Option<Expected>,
    tls: &Arc<Tls>,
    tcp_timeout: Duration,
    preface: Option<&[u8]>,
) -> io::Result<Stream<TcpStream>> {
    let connected = async {
        let socket = connect_tcp(address, tcp_timeout).await?;
        let opened = match preface {
            Some(preface) => Stream::connect_with_preface(socket, address, tls, preface).await?,
            None => Stream::connect(socket, address, tls).await?,
        };
        check_identity(opened, store)
    };
    let connected = connected.await;
    if let Some((store, _)) = store {
        tls.record_dial(store.get(), connected.as_ref().err());
    }
    connected
}

fn check_identity<S>(opened: (S, Option<Identity>), store: Option<Expected>) -> io::Result<S> {
    match opened {
        (stream, Some(found @ Identity::Store(_)))
            if store.is_none_or(|(store, inherited)| {
                found.is_store(store.get().into()) || inherited.is_some_and(|id| found.is_store(id))
            }) =>
        {
            Ok(stream)
        }
        (_, found) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "TLS: its certificate is for {}, which is not the expected store",
                found.map_or("no FlareDB identity".to_owned(), |found| found.to_string())
            ),
        )),
    }
}
