//! Test harness: a real transport and port with a scripted handler.

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rdb_proto::raft::{
    Hello, HelloReply, Member, Propose, ProposeReply, peer_request, peer_response,
};
use rdb_raft::transport::tcp::{Incoming, PeerService, TcpOptions, TcpTransport};
use rdb_raft::transport::{Greeting, Handshake, Lane, PeerHandler, Transport, TransportError};
use rdb_runtime::error::Error;
use rdb_runtime::permits::Permits;
use rdb_runtime::tasks::Tasks;
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

/// The timeout of calls that should succeed. It is generous even for a busy machine.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// The id of a caller that receives the handshake reply but is not served.
pub(crate) const UNSERVED_STORE: u32 = 1000;

/// The client connection limit of a [`Server`].
pub(crate) const MAX_CONNECTIONS: usize = 16;

pub(crate) fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

/// A request whose command tells the handler what to do: `echo...`, `sleep MS...`, `never...`,
/// `large BYTES`, `refuse...`.
pub(crate) fn request(command: impl Into<Bytes>) -> peer_request::Body {
    peer_request::Body::Propose(Propose { command: command.into() })
}

/// The outcome of a call as text.
pub(crate) fn text(
    answer: Result<peer_response::Body, TransportError>,
) -> Result<String, TransportError> {
    answer.map(|body| match body {
        peer_response::Body::Propose(reply) => String::from_utf8_lossy(&reply.outcome).into_owned(),
        other => panic!("not what was asked for: {other:?}"),
    })
}

/// Calls on the control lane, as text.
pub(crate) async fn ask(
    transport: &dyn Transport,
    to: StoreId,
    command: &str,
    timeout: Duration,
) -> Result<String, TransportError> {
    text(transport.call(to, Lane::Control, RegionId(1), request(command.to_owned()), timeout).await)
}

/// Retries a call until it succeeds.
pub(crate) async fn ask_until_answered(
    transport: &dyn Transport,
    to: StoreId,
    command: &str,
) -> String {
    for _ in 0..1000 {
        match ask(transport, to, command, Duration::from_secs(2)).await {
            Ok(answer) => return answer,
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
    panic!("store {to} never answered");
}

/// A handler that records and executes each request's command.
#[derive(Default)]
pub(crate) struct Scripted {
    pub(crate) seen: Mutex<Vec<Bytes>>,
}

impl PeerHandler for Scripted {
    fn handle(
        &self,
        _from: StoreId,
        _region: RegionId,
        request: peer_request::Body,
        _timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, Error>> {
        if matches!(request, peer_request::Body::NextPiece(_)) {
            return std::future::pending().boxed();
        }
        let peer_request::Body::Propose(Propose { command }) = request else {
            return std::future::ready(Err(Error::invalid(
                "body",
                "this store knows only proposals",
            )))
            .boxed();
        };
        self.seen.lock().push(command.clone());
        async move {
            let words = String::from_utf8_lossy(&command[..command.len().min(64)]).into_owned();
            let mut words = words.split(' ');
            let verb = words.next().unwrap_or_default();
            let number = words.next().and_then(|word| word.parse::<u64>().ok()).unwrap_or_default();
            let outcome = match verb {
                "sleep" => {
                    tokio::time::sleep(Duration::from_millis(number)).await;
                    command
                }
                "never" => std::future::pending().await,
                "large" => Bytes::from(vec![b'x'; number as usize]),
                "refuse" => {
                    return Err(Error::new(Reason::NotLeader, "ask store 3").with("leader", 3));
                }
                _ => command,
            };
            Ok(peer_response::Body::Propose(ProposeReply { outcome }))
        }
        .boxed()
    }
}

/// A handshake that checks only store ids.
pub(crate) struct Identity {
    pub(crate) me: StoreId,
    pub(crate) addresses: Mutex<BTreeMap<StoreId, String>>,
}

impl Identity {
    pub(crate) fn new(me: StoreId) -> Arc<Identity> {
        Arc::new(Identity { me, addresses: Mutex::default() })
    }

    pub(crate) fn knows(me: StoreId, other: StoreId, address: &str) -> Arc<Identity> {
        let identity = Identity::new(me);
        identity.moved(other, address);
        identity
    }

    pub(crate) fn moved(&self, other: StoreId, address: &str) {
        self.addresses.lock().insert(other, address.to_owned());
    }

    fn member(&self) -> Option<Member> {
        Some(Member { store_id: u32::from(self.me.get()), ..Member::default() })
    }
}

impl Handshake for Identity {
    fn hello(&self, to: StoreId) -> Hello {
        Hello { from: self.member(), to_store: u32::from(to.get()), ..Hello::default() }
    }

    fn accept(&self, hello: &Hello) -> Result<Greeting, Error> {
        if hello.to_store != u32::from(self.me.get()) {
            return Err(Error::new(
                Reason::Refused,
                format!("this is store {}, not {}", self.me, hello.to_store),
            ));
        }
        Ok(Greeting {
            reply: HelloReply { me: self.member(), ..HelloReply::default() },
            served: hello.from.as_ref().map_or(0, |from| from.store_id) != UNSERVED_STORE,
        })
    }

    fn check_reply(&self, to: StoreId, reply: &HelloReply) -> Result<(), Error> {
        match reply.me.as_ref().map_or(0, |member| member.store_id) {
            id if id == u32::from(to.get()) => Ok(()),
            id => Err(Error::new(Reason::Refused, format!("dialled store {to}, found {id}"))),
        }
    }

    fn address_of(&self, store: StoreId) -> Option<String> {
        self.addresses.lock().get(&store).cloned()
    }
}

/// The server side of a store. It has its own runtime so that it can be killed instantly.
pub(crate) struct Server {
    pub(crate) address: String,
    pub(crate) handler: Arc<Scripted>,
    pub(crate) permits: Arc<Permits>,
    runtime: Option<tokio::runtime::Runtime>,
}

impl Server {
    pub(crate) async fn start(id: u64) -> Server {
        Server::start_with(id, "127.0.0.1:0", &TcpOptions::default()).await
    }

    pub(crate) async fn start_with(id: u64, address: &str, options: &TcpOptions) -> Server {
        let permits = Permits::new(MAX_CONNECTIONS);
        let counted = permits.clone();
        let handler = Arc::new(Scripted::default());
        let service = PeerService::new(
            Arc::clone(&handler) as Arc<dyn PeerHandler>,
            Identity::new(store(id)),
            options,
        );
        let address = address.to_owned();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let (sender, bound) = oneshot::channel();
        runtime.spawn(async move {
            let listener = bind(&address).await;
            sender.send(listener.local_addr().unwrap()).unwrap();
            serve(listener, counted, service).await;
        });
        let address = bound.await.unwrap().to_string();
        Server { address, handler, permits, runtime: Some(runtime) }
    }

    /// Closes all sockets without a graceful shutdown, like a killed process.
    pub(crate) fn kill(mut self) {
        self.stop();
    }

    fn stop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    pub(crate) fn seen(&self) -> Vec<Bytes> {
        self.handler.seen.lock().clone()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Serves a port whose gRPC side has no services.
pub(crate) async fn serve(listener: TcpListener, permits: Arc<Permits>, service: Arc<PeerService>) {
    let incoming = Incoming::new(listener, permits).with_frames(&service, &Tasks::system());
    let routes = tonic::service::Routes::default();
    tonic::transport::Server::builder().serve_with_incoming(routes, incoming).await.unwrap();
}

/// Binds an address, retrying while it is in use. A restarted server's port is ephemeral, so any connection on this
/// machine may hold it for a while.
async fn bind(address: &str) -> TcpListener {
    let bound = async {
        loop {
            match TcpListener::bind(address).await {
                Ok(listener) => return listener,
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("{address}: {error}"),
            }
        }
    };
    let bound = tokio::time::timeout(Duration::from_secs(60), bound).await;
    bound.unwrap_or_else(|_| panic!("{address} stays in use"))
}

/// Store 1's transport, with store 2 at `address`.
pub(crate) fn dialler(address: &str) -> Arc<TcpTransport> {
    dialler_with(address, TcpOptions::default())
}

pub(crate) fn dialler_with(address: &str, options: TcpOptions) -> Arc<TcpTransport> {
    TcpTransport::new(store(1), Identity::knows(store(1), store(2), address), options)
}
