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
pub(super) type Expected = (StoreId, Option<u32>);

/// Makes connections to stores.
pub trait Dial: Send + Sync + 'static {
    /// Returns a gRPC channel for the `Join` service. It connects on first use and reconnects when needed.
    fn channel(&self, endpoint: &Endpoint) -> Channel;

    /// Opens a connection for [frames] to `host:port`, where this store must be, or any. The timeout is that of TCP's handshake.
    fn connect(&self, store: Option<Expected>, address: String, timeout: Duration) -> Connecting;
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

    fn connect(&self, _: Option<Expected>, address: String, timeout: Duration) -> Connecting {
        Box::pin(async move { Ok(Box::new(connect_tcp(&address, timeout).await?) as _) })
    }
}

/// Mutual TLS over TCP. The other end needs a store's certificate.
pub struct TcpWithTls(pub Arc<Tls>);

impl Dial for TcpWithTls {
    fn channel(&self, endpoint: &Endpoint) -> Channel {
        let (tls, tcp_timeout) =
            (self.0.clone(), endpoint.get_connect_timeout().unwrap_or(HANDSHAKE_TIMEOUT));
        let connector = tower::service_fn(move |uri: Uri| {
            let tls = tls.clone();
            async move {
                let address = uri.authority().map_or("", |authority| authority.as_str());
                let socket = connect_tcp(address, tcp_timeout).await?;
                check_identity(Stream::connect(socket, address, &tls).await?, None)
                    .map(TokioIo::new)
            }
        });
        let endpoint = endpoint.clone().connect_timeout(tcp_timeout + HANDSHAKE_TIMEOUT);
        endpoint.connect_with_connector_lazy(connector)
    }

    fn connect(&self, store: Option<Expected>, address: String, timeout: Duration) -> Connecting {
        let tls = self.0.clone();
        Box::pin(async move {
            let connected = async {
                let socket = connect_tcp(&address, timeout).await?;
                let opened = Stream::connect_with_preface(socket, &address, &tls, frames::PREFACE);
                check_identity(opened.await?, store)
            };
            let connected = connected.await;
            if let Some((store, _)) = store {
                tls.record_dial(store.get(), connected.as_ref().err());
            }
            Ok(Box::new(connected?) as _)
        })
    }
}

async fn connect_tcp(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "connecting timed out");
    let socket =
        tokio::time::timeout(timeout, TcpStream::connect(address)).await.map_err(late)??;
    socket.set_nodelay(true)?;
    Ok(socket)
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
