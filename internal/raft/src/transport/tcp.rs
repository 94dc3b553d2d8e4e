//! The production transport: [frames] over TCP, on the port that also serves gRPC to clients.
//!
//! [`TcpTransport`] sends and [`PeerService`] receives. Each lane to a store has a connection of its own, opened on
//! demand, so that a stalled lane cannot delay the others. The [`Handshake`] decides which stores may communicate.
//!
//! # Invariants
//!
//! - No request is sent on a stream until the remote store's identity is verified on that stream.
//! - When a stream breaks, requests already passed to it fail with `NoAnswer` and the rest with
//!   `Unreachable`. Neither is resent.
//! - Only the injected [`Dial`] and [`Listen`] open and accept sockets.
//! - `max_in_flight` bounds every queue. During reconnect backoff, calls fail immediately instead
//!   of queueing.
//! - No task remains after [`TcpTransport::shutdown`] or drop.

mod accept;
mod calls;
mod dial;
pub mod frames;
mod line;
mod link;
mod probe;
mod serve;

pub use accept::{Accepted, Incoming, Listen};
pub use dial::{Connecting, Dial, Tcp, TcpWithTls};
pub use probe::Prober;
pub use serve::{PeerService, check_plaintext_store};

use super::{Handshake, Lane, Transport, TransportError};
use futures::future::BoxFuture;
use line::LaneClient;
use link::Link;
use parking_lot::RwLock;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_runtime::error::Error;
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The time that each side waits for the other's half of a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Allowance above `max_message_bytes` for the frame's own fields. The limit is thus checked only before sending, and
/// yields a clear error instead of a broken stream.
const MESSAGE_SLACK_BYTES: usize = 1024;

/// Caps timeouts so that deadlines do not overflow.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// Settings of connections between stores.
#[derive(Clone, Debug)]
pub struct TcpOptions {
    /// The TCP connect timeout. The handshake has [`HANDSHAKE_TIMEOUT`].
    pub connect_timeout: Duration,
    /// The dialling store sends a keepalive after this much silence, on an idle connection as well.
    pub keep_alive_interval: Duration,
    /// The time to wait for its response before closing the connection. A silent partition is detected after
    /// `keep_alive_interval + keep_alive_timeout`.
    pub keep_alive_timeout: Duration,
    /// The largest encoded request or answer.
    pub max_message_bytes: usize,
    /// The maximum number of unanswered requests per lane, at both sender and receiver. A lane with watches gets
    /// [`super::MAX_LONG_POLLS`] more.
    pub max_in_flight: usize,
    /// Whether a caller needs the certificate of the store that it claims to be.
    pub require_certificate: bool,
    /// Whether a caller on another host needs no certificate.
    pub is_insecure: bool,
}

impl Default for TcpOptions {
    fn default() -> TcpOptions {
        TcpOptions {
            connect_timeout: Duration::from_secs(1),
            keep_alive_interval: Duration::from_millis(500),
            keep_alive_timeout: Duration::from_millis(1500),
            max_message_bytes: 16 << 20,
            max_in_flight: 4096,
            require_certificate: false,
            is_insecure: false,
        }
    }
}

/// Reaches other stores over TCP.
pub struct TcpTransport {
    me: StoreId,
    handshake: Arc<dyn Handshake>,
    options: TcpOptions,
    dial: Arc<dyn Dial>,
    routes: RwLock<Routes>,
}

#[derive(Default)]
struct Routes {
    is_shut_down: bool,
    lane_clients: BTreeMap<(StoreId, Lane), Arc<LaneClient>>,
}

impl TcpTransport {
    /// A transport for the store `me`. Nothing is dialled before the first call.
    pub fn new(
        me: StoreId,
        handshake: Arc<dyn Handshake>,
        options: TcpOptions,
    ) -> Arc<TcpTransport> {
        TcpTransport::with_dial(me, handshake, options, Arc::new(Tcp))
    }

    /// Like [`TcpTransport::new`], with a custom dialer.
    pub fn with_dial(
        me: StoreId,
        handshake: Arc<dyn Handshake>,
        options: TcpOptions,
        dial: Arc<dyn Dial>,
    ) -> Arc<TcpTransport> {
        Arc::new(TcpTransport { me, handshake, options, dial, routes: RwLock::default() })
    }

    /// Ends every stream and its task. Outstanding calls fail, and so does every later one.
    pub fn shutdown(&self) {
        let lane_clients = {
            let mut routes = self.routes.write();
            routes.is_shut_down = true;
            std::mem::take(&mut routes.lane_clients)
        };
        for lane_client in lane_clients.into_values() {
            lane_client.shut_down();
        }
    }

    /// Returns a lane's client, creating it on first use. `None` after shutdown.
    fn lane_client(&self, to: StoreId, lane: Lane) -> Option<Arc<LaneClient>> {
        {
            let routes = self.routes.read();
            if routes.is_shut_down {
                return None;
            }
            if let Some(lane_client) = routes.lane_clients.get(&(to, lane)) {
                return Some(Arc::clone(lane_client));
            }
        }
        let mut routes = self.routes.write();
        if routes.is_shut_down {
            return None;
        }
        let mut client_of = |lane, companion| {
            let (handshake, dial) = (Arc::clone(&self.handshake), Arc::clone(&self.dial));
            let link = Link { to, options: self.options.clone(), handshake, dial };
            let new = || LaneClient::new(lane, link, companion);
            Arc::clone(routes.lane_clients.entry((to, lane)).or_insert_with(new))
        };
        // A new leader must not wait for a connection before it sends its first entry.
        let companion = (lane == Lane::Control).then(|| client_of(Lane::Append, None));
        Some(client_of(lane, companion))
    }
}

impl Transport for TcpTransport {
    /// Must be called within a tokio runtime, because the first call to a store spawns a task.
    ///
    /// A handshake failure on either side yields `Unreachable`, with the reason in its text. A request over
    /// `max_message_bytes` yields `Refused` and is not sent.
    fn call(
        &self,
        to: StoreId,
        lane: Lane,
        region: RegionId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
        if to == self.me {
            let error = Error::invalid(
                "to",
                format!("store {to} tried to send a request to itself over the network"),
            );
            return Box::pin(std::future::ready(Err(TransportError::Refused(error))));
        }
        match self.lane_client(to, lane) {
            Some(lane_client) => lane_client.call(region, request, timeout),
            None => Box::pin(std::future::ready(Err(TransportError::Unreachable {
                to,
                why: "this store is shutting down".to_owned(),
            }))),
        }
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        self.shutdown();
    }
}
