//! [`Client`] and the state that its clones share. Other modules add its operations.

use crate::address::parse;
use crate::cache::ModeCache;
use crate::cluster_id::ClusterPin;
use crate::credentials::Credentials;
use crate::dial::Dial;
use crate::discovery_schedule::DiscoverySchedule;
use crate::endpoints::Endpoints;
use crate::error::ClientError;
use crate::failure::Failure;
use crate::node::Node;
use crate::options::{ClientOptions, ReadOptions};
use crate::session::{Scope, SessionState};
use rdb_proto::kv;
use std::fmt;
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, Weak};
use tokio::time::Instant;
use tonic::Request;
use tonic::codegen::http::HeaderValue;
use uuid::Uuid;

/// A client for one cluster. Clones are cheap and share connections, streams and routing
/// information.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    pinned: Option<usize>,
    session: Option<Arc<SessionState>>,
}

struct Inner {
    options: ClientOptions,
    endpoints: Endpoints,
    dial: Arc<dyn Dial>,
    cluster: ClusterPin,
    discovery: DiscoverySchedule,
    cache: ModeCache,
    /// Added to the time in request ids, once a store has rejected a new one for its time.
    id_offset_ms: AtomicI64,
}

/// A handle that does not keep the client alive.
pub(crate) struct WeakClient(Weak<Inner>);

impl WeakClient {
    pub(crate) fn upgrade(&self) -> Option<Client> {
        Some(Client { inner: self.0.upgrade()?, pinned: None, session: None })
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints = &self.inner.options.endpoints;
        f.debug_struct("Client")
            .field("endpoints", endpoints)
            .field("pinned", &self.pinned)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client and validates the syntax of its endpoints. It connects on the first call.
    pub fn new(options: ClientOptions) -> Result<Client, ClientError> {
        Client::with_credentials(options, &Credentials::default())
    }

    /// Like [`Client::new`], with a custom way to open connections. With a `token`, `dial` must encrypt them.
    pub fn with_dial(
        options: ClientOptions,
        dial: Arc<dyn Dial>,
        token: Option<&str>,
    ) -> Result<Client, ClientError> {
        let credentials = token.map(|secret| Credentials::default().with_token(secret));
        Client::build(options, dial, &credentials.unwrap_or_default())
    }

    /// Like [`Client::new`], with TLS and a token. It reads the TLS files now.
    pub fn with_credentials(
        options: ClientOptions,
        credentials: &Credentials,
    ) -> Result<Client, ClientError> {
        Client::build(options, credentials.dial()?, credentials)
    }

    fn build(
        options: ClientOptions,
        dial: Arc<dyn Dial>,
        credentials: &Credentials,
    ) -> Result<Client, ClientError> {
        if options.endpoints.is_empty() {
            return Err(ClientError::usage(
                "connecting",
                "no endpoint was given; name at least one store as host:port",
            ));
        }
        let mut addresses: Vec<String> = Vec::new();
        for endpoint in &options.endpoints {
            let bare = endpoint.trim().strip_prefix("https://").filter(|_| credentials.has_tls());
            let address = parse(bare.unwrap_or(endpoint))?;
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        let discovery = DiscoverySchedule::new(options.discover, addresses.len());
        let cluster = ClusterPin::new(credentials.authorization()?);
        let nodes = addresses
            .into_iter()
            .map(|address| {
                Node::new(address, &options, dial.clone(), cluster.clone()).map(Arc::new)
            })
            .collect::<Result<_, _>>()
            .map_err(|failure: Failure| ClientError::usage("connecting", failure.message))?;
        let inner = Inner {
            options,
            endpoints: Endpoints::new(nodes),
            dial,
            cluster,
            discovery,
            cache: ModeCache::default(),
            id_offset_ms: AtomicI64::new(0),
        };
        Ok(Client { inner: Arc::new(inner), pinned: None, session: None })
    }

    /// Restricts this client and its clones to the cluster with this id, as `flaredb status` shows
    /// it. Otherwise a client pins the first cluster that responds.
    ///
    /// # Errors
    /// `cluster_id` is not a UUID, or the client is already pinned to another cluster.
    pub fn pin_cluster(&self, cluster_id: &str) -> Result<(), ClientError> {
        let usage = |text| ClientError::usage("pinning a cluster", text);
        let id = Uuid::parse_str(cluster_id.trim()).ok();
        let id = id.and_then(|id| HeaderValue::try_from(id.to_string()).ok());
        let id = id.ok_or_else(|| {
            usage(format!("{cluster_id:?} is not a cluster id; `flaredb status` shows it"))
        })?;
        if self.inner.cluster.set(&id) {
            return Ok(());
        }
        let pinned = self.cluster_id().unwrap_or_default();
        Err(usage(format!("the client is already pinned to cluster {pinned}")))
    }

    /// The cluster that this client is pinned to, or `None` before the first response.
    pub fn cluster_id(&self) -> Option<&str> {
        self.inner.cluster.get()
    }

    /// Returns a client that uses only the endpoint at `position` in [`ClientOptions::endpoints`],
    /// not counting duplicates.
    ///
    /// # Panics
    /// If `position` is out of range.
    pub fn on_endpoint(&self, position: usize) -> Client {
        let count = self.inner.endpoints.len();
        assert!(position < count, "there is no endpoint {position}: the client has {count}");
        Client { pinned: Some(position), ..self.clone() }
    }

    /// Returns a client with a new session, which guarantees read-your-writes, monotonic reads and
    /// monotonic writes across stores. A store that is behind the session waits to catch up, or the
    /// read moves to another store. Clones share the session. Other clients are not affected.
    ///
    /// If a mode switch quarantined writes that the session has seen, one read fails with
    /// `SESSION_LOST`. The session then continues without them.
    ///
    /// A scan over several regions of a namespace that is not sharded has these guarantees only in the
    /// region that last served the session. A token in [`ReadOptions::session`] overrides the session's token.
    pub fn session(&self) -> Client {
        Client { session: Some(Arc::default()), ..self.clone() }
    }

    /// Encodes read options, with the session's token for `scope`.
    pub(crate) fn read_options_with_session(
        &self,
        namespace: &str,
        read: &ReadOptions,
        scope: Scope<'_>,
    ) -> kv::ReadOptions {
        let mut wire = read.to_wire();
        if wire.session.is_empty()
            && let Some(session) = &self.session
        {
            wire.session = session.token(namespace, scope);
        }
        wire
    }

    /// Records a version that was read or written.
    pub(crate) fn record_version(&self, namespace: &str, version: u64) {
        if let Some(session) = &self.session {
            session.record_version(namespace, version);
        }
    }

    /// The version that this session's next write must exceed. 0 unless the namespace may be eventual.
    pub(crate) fn newest_version(&self, namespace: &str) -> u64 {
        let eventual = self.inner.cache.may_be_eventual(namespace);
        let session = self.session.as_ref().filter(|_| eventual);
        session.map_or(0, |session| session.newest_version(namespace))
    }

    /// Records the receipt of a write. A write does not check the session's earlier dependencies.
    pub(crate) fn record_write_receipt(&self, namespace: &str, receipt: Option<&kv::Receipt>) {
        self.record_read_receipt(namespace, receipt, &kv::ReadOptions::default());
    }

    /// Records the receipt of a read that was sent with the options `sent_options`.
    pub(crate) fn record_read_receipt(
        &self,
        namespace: &str,
        receipt: Option<&kv::Receipt>,
        sent_options: &kv::ReadOptions,
    ) {
        let Some(receipt) = receipt else { return };
        self.inner.cache.record_receipt(namespace, receipt);
        if let Some(session) = &self.session {
            session.record_receipt(namespace, receipt, &sent_options.session);
            session.record_version(namespace, receipt.hidden_version);
        }
    }

    /// Returns `answer` unchanged. On `SESSION_LOST`, it first moves the session to the fresh token, so that the next
    /// read succeeds.
    pub(crate) fn handle_session_lost<T>(
        &self,
        namespace: &str,
        sent_options: &kv::ReadOptions,
        answer: Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        answer.inspect_err(|error| {
            if let (Some(session), Some(fresh)) = (&self.session, error.fresh_session()) {
                session.replace_lost_token(namespace, &sent_options.session, &fresh);
            }
        })
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.inner.options
    }

    pub(crate) fn endpoints(&self) -> &Endpoints {
        &self.inner.endpoints
    }

    pub(crate) fn cluster_pin(&self) -> &ClusterPin {
        &self.inner.cluster
    }

    /// A node for a discovered address.
    pub(crate) fn new_node(&self, address: String) -> Result<Node, Failure> {
        let inner = &self.inner;
        Node::new(address, &inner.options, inner.dial.clone(), inner.cluster.clone())
    }

    pub(crate) fn downgrade(&self) -> WeakClient {
        WeakClient(Arc::downgrade(&self.inner))
    }

    pub(crate) fn discovery(&self) -> &DiscoverySchedule {
        &self.inner.discovery
    }

    pub(crate) fn cache(&self) -> &ModeCache {
        &self.inner.cache
    }

    pub(crate) fn id_offset_ms(&self) -> &AtomicI64 {
        &self.inner.id_offset_ms
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.pinned.is_some()
    }

    /// The endpoint for the next attempt.
    pub(crate) fn route(
        &self,
        namespace: &str,
        tried: &[usize],
        now: Instant,
    ) -> (usize, Arc<Node>) {
        let pinned =
            self.pinned.and_then(|at| self.inner.endpoints.node(at).map(|node| (at, node)));
        let nearest = self.inner.cache.is_eventual(namespace);
        pinned.unwrap_or_else(|| self.inner.endpoints.pick(namespace, nearest, tried, now))
    }

    /// Whether this client can use only one store.
    pub(crate) fn has_single_endpoint(&self) -> bool {
        self.is_pinned() || self.inner.endpoints.len() < 2
    }

    pub(crate) fn has_untried_endpoint(&self, tried: &[usize], now: Instant) -> bool {
        !self.is_pinned() && self.inner.endpoints.has_untried(tried, now)
    }
}

/// Wraps a message in a request that carries the remaining timeout.
pub(crate) fn with_deadline<T>(message: T, deadline: Instant) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    request
}
