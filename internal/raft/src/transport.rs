//! The traits for communication between stores, implemented over TCP and by simulated networks.

pub mod faults;
pub mod tcp;

use futures::future::BoxFuture;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_runtime::error::Error;
use rdb_types::{RegionId, StoreId};
use std::sync::Arc;
use std::time::Duration;

/// One of the streams between two stores. Requests on one lane to one store arrive in the order of their
/// [`Transport::call`]s. A large message delays only its own lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Votes, heartbeats, read indexes and status: small messages that elections depend on.
    Control,
    /// Log entries.
    Append,
    /// Writes that a follower forwards to the leader.
    Forward,
    /// Eventual writes, and reports of which store has applied them.
    Origins,
    /// Snapshots and anti-entropy syncs.
    Bulk,
}

impl Lane {
    /// Every lane.
    pub const ALL: [Lane; 5] =
        [Lane::Control, Lane::Append, Lane::Forward, Lane::Origins, Lane::Bulk];
}

/// The most requests that may wait for a watch's next event on one store. They use [`Lane::Forward`].
pub const MAX_LONG_POLLS: usize = 8192;

/// Why a call got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The request was not sent, because there is no connection.
    #[error("store {to} cannot be reached: {why}")]
    Unreachable {
        /// The destination store.
        to: StoreId,
        /// The cause.
        why: String,
    },
    /// The request may have arrived: the connection broke, or no answer came in time.
    #[error("no answer from store {to}: {why}")]
    NoAnswer {
        /// The destination store.
        to: StoreId,
        /// The cause.
        why: String,
    },
    /// The remote store returned an error, or the request exceeded the message size limit and was not sent.
    #[error(transparent)]
    Refused(Error),
}

/// Sends a request to a store and returns the response.
pub trait Transport: Send + Sync + 'static {
    /// Queues the request before returning, which fixes its order within the lane. The future resolves with the
    /// response, or with an error within `timeout`. Dropping the future discards the response but does not cancel the
    /// request.
    fn call(
        &self,
        to: StoreId,
        lane: Lane,
        region: RegionId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>>;
}

/// Serves the requests that other stores send over a [`Transport`].
pub trait PeerHandler: Send + Sync + 'static {
    /// Queues the request for its region before returning, which preserves the sender's order. The future resolves with
    /// the response. `RegionId(0)` addresses the store itself.
    ///
    /// The future is dropped if the caller disconnects or `timeout` passes, so required work must not depend on it
    /// being polled.
    fn handle(
        &self,
        from: StoreId,
        region: RegionId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, Error>>;
}

/// The response to a caller's `Hello`.
#[derive(Clone, Debug, Default)]
pub struct Greeting {
    /// This store's half of the handshake.
    pub reply: rdb_proto::raft::HelloReply,
    /// Whether the caller's requests are served. If not, the stream ends after the reply.
    pub served: bool,
}

/// Verifies store identities at the start of each stream. The decision holds for the stream's
/// lifetime.
pub trait Handshake: Send + Sync + 'static {
    /// The `Hello` that this store sends when it dials `to`.
    fn hello(&self, to: StoreId) -> rdb_proto::raft::Hello;
    /// Verifies a caller's `Hello`.
    ///
    /// # Errors
    /// The caller is rejected. It receives only the error.
    fn accept(&self, hello: &rdb_proto::raft::Hello) -> Result<Greeting, Error>;
    /// Like [`Handshake::accept`], but may first ask other stores about the caller.
    fn admit<'a>(
        &'a self,
        hello: &'a rdb_proto::raft::Hello,
    ) -> BoxFuture<'a, Result<Greeting, Error>> {
        Box::pin(std::future::ready(self.accept(hello)))
    }
    /// Verifies the reply of the dialled store. Requests may follow if it succeeds.
    ///
    /// # Errors
    /// The store is rejected, or, if the error is transient, the handshake cannot complete yet.
    fn check_reply(&self, to: StoreId, reply: &rdb_proto::raft::HelloReply) -> Result<(), Error>;
    /// A store's `host:port`, or `None` if it is not a member.
    fn address_of(&self, store: StoreId) -> Option<String>;

    /// The former store whose certificate a rebuilt member may present.
    fn inherited_certificate(&self, _store: StoreId) -> Option<u32> {
        None
    }

    /// No stream to `store` could be opened at `address`, so another of its addresses may be worth trying.
    fn dial_failed(&self, _store: StoreId, _address: &str) {}
}

/// A reference-counted transport.
pub type SharedTransport = Arc<dyn Transport>;
