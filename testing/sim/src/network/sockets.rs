//! Byte streams over the simulated network, for gRPC and frames.
//!
//! As with TCP, a partition holds the bytes back until it heals, and a host that loses its power closes nothing.
//! The trace omits the traffic, which contains real dates.

use super::Network;
use futures::FutureExt;
use futures::future::{BoxFuture, join};
use hyper_util::rt::TokioIo;
use rdb_raft::transport::tcp;
use rdb_types::StoreId;
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Uri};

const BUFFER_BYTES: usize = 64 << 10;
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);

/// The address of the host with this number.
pub fn address(host: u16) -> String {
    format!("store-{host}:50051")
}

/// The owner of some sockets.
#[derive(Clone)]
pub(crate) struct Owner {
    /// The store whose partitions it shares.
    node: StoreId,
    /// Cancelled when its process ends.
    pub(crate) ended: CancellationToken,
    /// Cancelled when its host starts to reset its connections.
    pub(crate) closed: CancellationToken,
}

pub(super) type Listener = (Owner, mpsc::Sender<DuplexStream>);

/// The sockets of one process.
#[derive(Clone)]
pub(crate) struct Sockets {
    network: Network,
    pub(crate) owner: Owner,
}

/// A listening socket.
pub(crate) struct Port(mpsc::Receiver<DuplexStream>);

impl Network {
    pub(crate) fn sockets(&self, node: StoreId) -> Sockets {
        let closed = CancellationToken::new();
        Sockets {
            network: self.clone(),
            owner: Owner { node, ended: closed.child_token(), closed },
        }
    }

    /// Waits until a segment has arrived.
    async fn transit(&self, from: StoreId, to: StoreId) {
        let weather = self.0.state.lock().weather;
        sleep(Duration::from_micros(weather.fastest_us.midpoint(weather.slowest_us))).await;
        while from != to && self.0.state.lock().cut.contains(&(from, to)) {
            sleep(RETRANSMIT_INTERVAL).await;
        }
    }

    /// Carries one direction of a connection.
    async fn carry(
        &self,
        (from, to): (&Owner, &Owner),
        source: &mut ReadHalf<DuplexStream>,
        sink: &mut WriteHalf<DuplexStream>,
    ) {
        let mut bytes = Vec::with_capacity(BUFFER_BYTES);
        let copy = async {
            while let Some(Ok(1..)) =
                from.ended.run_until_cancelled(source.read_buf(&mut bytes)).await
                && !from.ended.is_cancelled()
            {
                self.transit(from.node, to.node).await;
                sink.write_all(&bytes).await.ok()?;
                bytes.clear();
            }
            if from.ended.is_cancelled() {
                from.closed.cancelled().await;
            }
            self.transit(from.node, to.node).await;
            Some(())
        };
        to.ended.run_until_cancelled(copy).await;
        // Closing a stream in memory cannot fail.
        let _ = sink.shutdown().await;
    }
}

impl Sockets {
    pub(crate) fn listen(&self, address: String) -> Port {
        let (sender, accepted) = mpsc::channel(1_024);
        self.network.0.state.lock().listeners.insert(address, (self.owner.clone(), sender));
        Port(accepted)
    }

    async fn dial_to(self, address: String) -> io::Result<DuplexStream> {
        let (Sockets { network, owner }, refused) = (self, io::ErrorKind::ConnectionRefused);
        let listener = || network.0.state.lock().listeners.get(&address).cloned().ok_or(refused);
        let node = listener().map_or(owner.node, |(it, _)| it.node);
        network.transit(owner.node, node).await;
        network.transit(node, owner.node).await;
        let (other, accept) = listener()?;
        if owner.ended.is_cancelled() || other.ended.is_cancelled() {
            return Err(refused.into());
        }
        let ((dialed, near), (accepted, far)) = (duplex(BUFFER_BYTES), duplex(BUFFER_BYTES));
        accept.try_send(accepted).map_err(|_| refused)?;
        tokio::spawn(async move {
            let (mut near, mut far) = (split(near), split(far));
            let there = network.carry((&owner, &other), &mut near.0, &mut far.1);
            join(there, network.carry((&other, &owner), &mut far.0, &mut near.1)).await;
        });
        Ok(dialed)
    }
}

impl tcp::Listen for Port {
    type Io = DuplexStream;

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(DuplexStream, SocketAddr)>> {
        match self.0.poll_recv(context) {
            Poll::Ready(Some(stream)) => Poll::Ready(Ok((stream, ([192, 0, 2, 1], 1).into()))),
            _ => Poll::Pending,
        }
    }
}

impl tcp::Dial for Sockets {
    fn channel(&self, endpoint: &Endpoint) -> Channel {
        let sockets = self.clone();
        endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            sockets.clone().dial_to(address).map(|stream| stream.map(TokioIo::new))
        }))
    }

    fn connect(
        &self,
        _: Option<(StoreId, Option<u32>)>,
        address: String,
        timeout: Duration,
    ) -> tcp::Connecting {
        let connecting = tokio::time::timeout(timeout, self.clone().dial_to(address));
        async move { Ok(Box::new(connecting.await??) as _) }.boxed()
    }
}

impl rdb_client::Dial for Sockets {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn rdb_client::Io>>> {
        let connecting = self.clone().dial_to(address.to_owned());
        async move { Ok(Box::new(connecting.await?) as Box<dyn rdb_client::Io>) }.boxed()
    }
}
