//! [`Client`] and its single-key operations.
//!
//! This module builds requests and decodes responses. The retry loop is in `call`.

use crate::batch::{MAX_ANSWER_BYTES, encoded_bytes};
use crate::cache::{ModeCache, SessionState};
use crate::call::{AttemptParams, Call};
use crate::cluster_id::{ClusterPin, PinnedChannel};
use crate::credentials::Credentials;
use crate::dial::{Dial, Tcp};
use crate::discovery::Discovery;
use crate::endpoints::{Endpoints, parse};
use crate::error::ClientError;
use crate::failure::Failure;
use crate::node::{Connection, Node};
use crate::options::{Change, ClientOptions, PutOptions, ReadOptions, WriteOptions};
use crate::retry::Idempotency;
use bytes::Bytes;
use futures::future::BoxFuture;
use rdb_proto::kv::{
    self, batch_request::Op, batch_response::Result as Answer, kv_client::KvClient,
};
use rdb_types::{Reason, SessionToken};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::codegen::http::HeaderValue;
use tonic::{Request, Response, Status};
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
    discovery: Discovery,
    cache: ModeCache,
    /// Set once the cluster rejects a new request id as expired. Later ids carry no timestamp.
    untimestamped_ids: AtomicBool,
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
        Client::with_dial(options, Arc::new(Tcp))
    }

    /// Like [`Client::new`], with a custom way to open connections.
    pub fn with_dial(options: ClientOptions, dial: Arc<dyn Dial>) -> Result<Client, ClientError> {
        Client::build(options, dial, &Credentials::default())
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
        let discovery = Discovery::new(options.discover, addresses.len());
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
            untimestamped_ids: AtomicBool::new(false),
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
    /// A scan over several regions has these guarantees only in the region that last served the
    /// session. A token in [`ReadOptions::session`] overrides the session's token.
    pub fn session(&self) -> Client {
        Client { session: Some(Arc::default()), ..self.clone() }
    }

    /// Reads a key. A missing key is not an error: `found` is false.
    pub async fn get(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        read: ReadOptions,
    ) -> Result<kv::GetResponse, ClientError> {
        let key = key.into();
        let mut options = self.in_session(namespace, &read, None);
        loop {
            let request = kv::GetRequest {
                namespace: namespace.to_owned(),
                key: key.clone(),
                read: Some(options.clone()),
            };
            let call = Call::read("get", namespace, read.timeout);
            let answer = self.operation(call, Op::Get(request), |answer| match answer {
                Answer::Get(response) => Some(response),
                _ => None,
            });
            let answer = answer.await;
            let answer = self.handle_session_lost(namespace, &options, answer)?;
            // Only the response reveals the key's region. The session may have seen more of that region than the
            // response reflects.
            let region = answer.receipt.as_ref().map(|receipt| receipt.region_id);
            let wanted = self.in_session(namespace, &read, region);
            if self.satisfies_session(answer.receipt.as_ref(), &options, &wanted) {
                self.note_read(namespace, answer.receipt.as_ref(), &options);
                self.saw(namespace, answer.version);
                return Ok(answer);
            }
            options = wanted;
        }
    }

    /// Encodes read options, with the session's token for `region`, or by default for the region that responded last.
    pub(crate) fn in_session(
        &self,
        namespace: &str,
        read: &ReadOptions,
        region: Option<u64>,
    ) -> kv::ReadOptions {
        let mut wire = read.to_wire();
        if wire.session.is_empty()
            && let Some(session) = &self.session
        {
            wire.session = session.token(namespace, region);
        }
        wire
    }

    /// Whether the read was served with the session's token for its region.
    fn satisfies_session(
        &self,
        receipt: Option<&kv::Receipt>,
        asked: &kv::ReadOptions,
        wanted: &kv::ReadOptions,
    ) -> bool {
        let region = |token: &[u8]| SessionToken::decode(token).map(|token| token.region().0);
        // Any token for the responding region is enough.
        wanted.session.is_empty()
            || wanted.session == asked.session
            || receipt.is_none_or(|receipt| region(&asked.session) == Some(receipt.region_id))
    }

    /// Records a version that was read or written.
    pub(crate) fn saw(&self, namespace: &str, version: u64) {
        if let Some(session) = &self.session {
            session.saw(namespace, version);
        }
    }

    /// The version that this session's next write must exceed. 0 unless the namespace may be eventual.
    fn newest(&self, namespace: &str) -> u64 {
        let eventual = self.inner.cache.may_be_eventual(namespace);
        let session = self.session.as_ref().filter(|_| eventual);
        session.map_or(0, |session| session.newest(namespace))
    }

    /// Records the receipt of a write. A write does not check the session's earlier dependencies.
    pub(crate) fn note(&self, namespace: &str, receipt: Option<&kv::Receipt>) {
        self.note_read(namespace, receipt, &kv::ReadOptions::default());
    }

    /// Records the receipt of a read that was sent with the options `asked`.
    pub(crate) fn note_read(
        &self,
        namespace: &str,
        receipt: Option<&kv::Receipt>,
        asked: &kv::ReadOptions,
    ) {
        let Some(receipt) = receipt else { return };
        self.inner.cache.note(namespace, receipt);
        if let Some(session) = &self.session {
            session.note(namespace, receipt, &asked.session);
            session.saw(namespace, receipt.hidden_version);
        }
    }

    /// Returns `answer` unchanged. On `SESSION_LOST`, it first moves the session to the fresh token, so that the next
    /// read succeeds.
    pub(crate) fn handle_session_lost<T>(
        &self,
        namespace: &str,
        asked: &kv::ReadOptions,
        answer: Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        answer.inspect_err(|error| {
            if let (Some(session), Some(fresh)) = (&self.session, error.fresh_session()) {
                session.lost(namespace, &asked.session, &fresh);
            }
        })
    }

    /// Writes a key.
    pub async fn put(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<kv::PutResponse, ClientError> {
        let call = self.identified("put", namespace, options.write_options());
        let request = kv::PutRequest {
            namespace: namespace.to_owned(),
            key: key.into(),
            value: value.into(),
            ttl_ms: ttl_ms("put", options.ttl)?,
            after_version: self.newest(namespace),
            // Each attempt fills in the latest known epoch.
            ..Default::default()
        };
        let answer = self.operation(call, Op::Put(request), |answer| match answer {
            Answer::Put(response) => Some(response),
            _ => None,
        });
        let answer = answer.await?;
        self.note(namespace, answer.receipt.as_ref());
        self.saw(namespace, answer.version);
        Ok(answer)
    }

    /// Deletes a key. A missing key is not an error: `existed` is false.
    pub async fn delete(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<kv::DeleteResponse, ClientError> {
        let call = self.identified("delete", namespace, options);
        let request = kv::DeleteRequest {
            namespace: namespace.to_owned(),
            key: key.into(),
            after_version: self.newest(namespace),
            // Each attempt fills in the latest known epoch.
            ..Default::default()
        };
        let answer = self.operation(call, Op::Delete(request), |answer| match answer {
            Answer::Delete(response) => Some(response),
            _ => None,
        });
        let answer = answer.await?;
        self.note(namespace, answer.receipt.as_ref());
        self.saw(namespace, answer.version);
        Ok(answer)
    }

    /// Changes a key only if its version is `expected_version`, where 0 means that it must not
    /// exist. A mismatch is not an error: `success` is false.
    pub async fn compare_and_swap(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        expected_version: u64,
        change: Change,
        options: PutOptions,
    ) -> Result<kv::CompareAndSwapResponse, ClientError> {
        let call = self.identified("compare-and-swap", namespace, options.write_options());
        let request = kv::CompareAndSwapRequest {
            namespace: namespace.to_owned(),
            key: key.into(),
            expected_version,
            change: Some(match change {
                Change::Put(value) => kv::compare_and_swap_request::Change::Value(value),
                Change::Delete => kv::compare_and_swap_request::Change::Delete(true),
            }),
            ttl_ms: ttl_ms("compare-and-swap", options.ttl)?,
            // Each attempt fills in the latest known epoch.
            ..Default::default()
        };
        let answer = self.operation(call, Op::CompareAndSwap(request), |answer| match answer {
            Answer::CompareAndSwap(response) => Some(response),
            _ => None,
        });
        let answer = answer.await?;
        self.note(namespace, answer.receipt.as_ref());
        Ok(answer)
    }

    /// Describes a write with the caller's request id, a generated one, or none if the options say so.
    pub(crate) fn identified<'a>(
        &self,
        operation: &'static str,
        namespace: &'a str,
        options: WriteOptions,
    ) -> Call<'a> {
        let given = options.request_id.filter(|id| !id.is_empty());
        let may_be_repeat = given.is_some() && !options.request_id_is_new;
        let aged = !self.inner.untimestamped_ids.load(Ordering::Relaxed);
        let request_id =
            (!options.no_request_id).then(|| given.unwrap_or_else(|| fresh_id(aged, false)));
        Call {
            idempotency: match request_id {
                Some(_) => Idempotency::Identified,
                None => Idempotency::Anonymous,
            },
            request_id,
            may_be_repeat,
            timeout: options.timeout,
            ..Call::anonymous(operation, namespace)
        }
    }

    async fn operation<T: Send>(
        &self,
        call: Call<'_>,
        op: Op,
        read: fn(Answer) -> Option<T>,
    ) -> Result<T, ClientError> {
        let call = Call { short: true, ..call };
        self.with_usable_id(call, |call| {
            let mut op = op.clone();
            name(&mut op, &call.request_id.clone().unwrap_or_default());
            async move { self.operate(call, &op, read).await }
        })
        .await
    }

    /// Makes a call, and retries it with an untimestamped id if the cluster rejects its new id as expired.
    pub(crate) async fn with_usable_id<'a, T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        mut call: Call<'a>,
        make: impl Fn(Call<'a>) -> F,
    ) -> Result<T, ClientError> {
        let began = Instant::now();
        let answer = make(call.clone()).await;
        let (Err(error), Some(id)) = (&answer, &call.request_id) else {
            return answer;
        };
        // A new id can be expired only if the client's or the store's clock is wrong. After a single attempt, the write
        // is known not to be applied.
        if call.may_be_repeat
            || error.attempts > 1
            || error.reason != Some(Reason::RequestIdExpired)
        {
            return answer;
        }
        self.inner.untimestamped_ids.store(true, Ordering::Relaxed);
        call.request_id = Some(fresh_id(false, id.len() != 16));
        let timeout = call.timeout.unwrap_or(self.inner.options.request_timeout);
        call.timeout = Some(timeout.saturating_sub(began.elapsed()));
        make(call).await
    }

    /// Runs an operation through the retry loop, batched if possible.
    async fn operate<T: Send>(
        &self,
        call: Call<'_>,
        op: &Op,
        read: fn(Answer) -> Option<T>,
    ) -> Result<T, ClientError> {
        let options = &self.inner.options;
        let encoded_bytes = encoded_bytes(op);
        let namespace = call.namespace;
        // Also set when a message is rejected as too large, because this operation may be the cause.
        let alone = &AtomicBool::new(!options.batch);
        self.run(call, |node, deadline, params| {
            let mut op = op.clone();
            self.set_epoch(namespace, &mut op, params);
            // An operation too large for a batch is sent alone, so that its rejection affects no other.
            let batched =
                !alone.load(Ordering::Relaxed) && encoded_bytes <= node.max_batch_bytes(options);
            let waits = self.may_wait_for_others(namespace, &op);
            async move {
                let answer = if batched {
                    let session = node.session(options, waits, deadline).await?;
                    session.call(op, deadline).await.inspect_err(|failure| {
                        alone.fetch_or(failure.oversized.is_some(), Ordering::Relaxed);
                    })?
                } else {
                    unary(&node, op, deadline).await?
                };
                read(answer).ok_or_else(|| {
                    Failure::bad_response(node.address(), "with the wrong response type")
                })
            }
        })
        .await
    }

    /// Whether the store may have to wait for its peers before it responds.
    fn may_wait_for_others(&self, namespace: &str, op: &Op) -> bool {
        let is_stale = |read: &kv::ReadOptions| read.consistency == kv::Consistency::Stale as i32;
        match op {
            Op::Get(get) if get.read.as_ref().is_some_and(is_stale) => false,
            Op::CompareAndSwap(_) => true,
            _ => !self.inner.cache.is_eventual(namespace),
        }
    }

    /// Fills in the latest known epoch of the namespace.
    fn set_epoch(&self, namespace: &str, op: &mut Op, params: AttemptParams) {
        let cache = &self.inner.cache;
        let seen = match op {
            Op::Get(get) => &mut get.read.get_or_insert_default().seen_epoch,
            Op::Put(put) => {
                put.only_epoch = params.only_epoch;
                &mut put.seen_epoch
            }
            Op::Delete(delete) => {
                delete.only_epoch = params.only_epoch;
                &mut delete.seen_epoch
            }
            Op::CompareAndSwap(swap) => &mut swap.seen_epoch,
        };
        *seen = cache.seen_epoch(namespace).max(*seen);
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

    pub(crate) fn discovery(&self) -> &Discovery {
        &self.inner.discovery
    }

    pub(crate) fn cache(&self) -> &ModeCache {
        &self.inner.cache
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

    pub(crate) fn has_other_than(&self, tried: &[usize], now: Instant) -> bool {
        !self.is_pinned() && self.inner.endpoints.other_than(tried, now)
    }
}

/// Generates a request id, as raw bytes or as text. With `aged`, it contains its creation time.
fn fresh_id(aged: bool, as_text: bool) -> Bytes {
    let id = if aged { Uuid::now_v7() } else { Uuid::new_v4() };
    match as_text {
        true => id.to_string().into(),
        false => Bytes::copy_from_slice(id.as_bytes()),
    }
}

/// Sets the request id of a write.
fn name(op: &mut Op, id: &Bytes) {
    match op {
        Op::Get(_) => {}
        Op::Put(put) => put.request_id = id.clone(),
        Op::Delete(delete) => delete.request_id = id.clone(),
        Op::CompareAndSwap(swap) => swap.request_id = id.clone(),
    }
}

/// Converts a TTL to milliseconds. Less than a millisecond rounds up to 1.
fn ttl_ms(operation: &'static str, ttl: Option<Duration>) -> Result<i64, ClientError> {
    let Some(ttl) = ttl else { return Ok(0) };
    if ttl.is_zero() {
        return Err(ClientError::usage(
            operation,
            "the time to live must be more than 0; omit it, or delete the key",
        ));
    }
    i64::try_from(ttl.as_millis().max(1)).map_err(|_| {
        ClientError::usage(operation, format!("a time to live of {ttl:?} is too long"))
    })
}

/// Sends an operation as a unary call. See [`crate::call`] for why the future is boxed.
fn unary(node: &Arc<Node>, op: Op, deadline: Instant) -> BoxFuture<'_, Result<Answer, Failure>> {
    let answer = node.unary(deadline, async move |channel| {
        let mut client = KvClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
        Ok(match op {
            Op::Get(request) => {
                client.get(with_deadline(request, deadline)).await?.map(Answer::Get)
            }
            Op::Put(request) => {
                client.put(with_deadline(request, deadline)).await?.map(Answer::Put)
            }
            Op::Delete(request) => {
                client.delete(with_deadline(request, deadline)).await?.map(Answer::Delete)
            }
            Op::CompareAndSwap(request) => client
                .compare_and_swap(with_deadline(request, deadline))
                .await?
                .map(Answer::CompareAndSwap),
        })
    });
    Box::pin(answer)
}

/// Wraps a message in a request that carries the remaining timeout.
pub(crate) fn with_deadline<T>(message: T, deadline: Instant) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    request
}

impl Node {
    /// Makes one unary call on this endpoint's connection.
    pub(crate) async fn unary<T>(
        &self,
        deadline: Instant,
        call: impl AsyncFnOnce(PinnedChannel) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let connection: Connection = self.connection(deadline).await?;
        match timeout_at(deadline, call(connection.channel.clone())).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => {
                let failure = Failure::from_status(self.address(), &status);
                self.learn(&failure);
                if failure.is_network() {
                    self.forget(&connection);
                }
                Err(failure)
            }
            Err(_) => Err(Failure::deadline(self.address(), true)),
        }
    }
}
