//! The connection, Batch streams and health of one endpoint.
//!
//! Invariants: at most one connection attempt runs at a time and all waiters share its result, so a
//! dead store costs each caller at most one connect timeout. A broken connection is never reused.

use crate::batch::Session;
use crate::cluster_id::{ClusterPin, PinnedChannel};
use crate::credentials::TokenFile;
use crate::dial::Dial;
use crate::error::Stage;
use crate::failure::Failure;
use crate::options::ClientOptions;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::transport::{Endpoint, Uri};
use tonic::{Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// After a failure, an endpoint is a last resort for this long.
const FAILURE_BACKOFF: Duration = Duration::from_millis(500);
/// An endpoint counts as stalled after responding to nobody for this long, or for four times its latency if that is
/// longer.
/// This exceeds the latency of a busy store, but is too short to be seen as an outage.
const MIN_SILENCE_TIMEOUT: Duration = Duration::from_millis(200);
/// A store that responded within this time is assumed to be alive.
const LIVENESS_WINDOW: Duration = Duration::from_secs(10);
/// The HTTP/2 keep-alive interval and timeout. While calls are in flight, a dead connection is detected within their
/// sum. A store that is merely slow to respond is not disconnected.
/// They are short if there is another store to fail over to. With a single store, waiting out a pause is better.
const KEEP_ALIVE_WITH_FAILOVER: (Duration, Duration) =
    (Duration::from_millis(300), Duration::from_millis(700));
const KEEP_ALIVE_WITHOUT_FAILOVER: (Duration, Duration) =
    (Duration::from_secs(2), Duration::from_secs(2));
/// HTTP/2 flow-control windows. A stream's window lets a scan page arrive without waiting for the reader. The shared
/// connection window is the maximum, so a paused reader blocks only its own stream.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

pub(crate) struct Node {
    address: String,
    endpoint: Endpoint,
    dial: Arc<dyn Dial>,
    cluster: ClusterPin,
    connecting: tokio::sync::Mutex<Option<(Instant, Failure)>>,
    channel: Mutex<Option<Connection>>,
    health: Mutex<Health>,
    /// The first half serves operations that a store answers locally, and the second half those that may wait for its
    /// peers. They are separate because a store stops reading a stream with many pending operations.
    sessions: Vec<Mutex<Option<Arc<Session>>>>,
    next_session: AtomicUsize,
    /// The version of the token file with which `sessions` were opened.
    token_version: AtomicU64,
    /// The message size limit that the store last reported, or `usize::MAX`. The limit can change at run time, so it
    /// decides only whether an operation is batched, never whether it is sent.
    max_message_bytes: AtomicUsize,
    /// The smoothed latency in microseconds, or 0 if unmeasured.
    smoothed_latency_us: AtomicU64,
}

/// A store that rejects a request which any eventual replica could serve ranks last for this long.
const UNFIT_PENALTY: Duration = Duration::from_secs(10);
/// The penalty is at least this multiple of the time for which a write hung. Only a write reveals a hanging disk, so
/// this keeps such writes to a small share of the time.
const UNFIT_PENALTY_FACTOR: u32 = 30;

/// The endpoint's health, as recent calls observed it.
#[derive(Clone, Copy, Default)]
struct Health {
    /// See [`UNFIT_PENALTY`].
    unfit_until: Option<Instant>,
    avoided_until: Option<Instant>,
    /// The store is joining, leaving or removed.
    out_of_service: bool,
    /// The time of the last response. `None` before the first one and after a failure.
    last_response_at: Option<Instant>,
}

/// A numbered connection. The number keeps a caller that saw it break from dropping a newer one.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) channel: PinnedChannel,
    number: u64,
}

impl Node {
    /// `address` must be a validated `host:port`.
    pub(crate) fn new(
        address: String,
        options: &ClientOptions,
        dial: Arc<dyn Dial>,
        cluster: ClusterPin,
    ) -> Result<Node, Failure> {
        let uri = format!("http://{address}")
            .parse::<Uri>()
            .map_err(|error| Failure::connect(&address, &error))?;
        let (interval, timeout) = if options.endpoints.len() > 1 {
            KEEP_ALIVE_WITH_FAILOVER
        } else {
            KEEP_ALIVE_WITHOUT_FAILOVER
        };
        let endpoint = Endpoint::from(uri)
            .connect_timeout(options.connect_timeout)
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout)
            // A late response to a cancelled call counts as an error, over the connection's lifetime.
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        Ok(Node {
            address,
            endpoint,
            dial,
            cluster,
            connecting: tokio::sync::Mutex::new(None),
            channel: Mutex::new(None),
            health: Mutex::default(),
            sessions: (0..2 * options.streams_per_endpoint.max(1))
                .map(|_| Mutex::new(None))
                .collect(),
            next_session: AtomicUsize::new(0),
            token_version: AtomicU64::new(0),
            max_message_bytes: AtomicUsize::new(usize::MAX),
            smoothed_latency_us: AtomicU64::new(0),
        })
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// The time until which other endpoints are preferred, or `None` if this one is healthy.
    pub(crate) fn avoided_until(&self, now: Instant) -> Option<Instant> {
        let health = self.health.lock();
        let until = health.out_of_service.then(|| now + UNFIT_PENALTY).or(health.avoided_until);
        until.filter(|until| *until > now)
    }

    /// Records whether the member list shows its store as serving.
    pub(crate) fn set_serving(&self, serves: bool) {
        self.health.lock().out_of_service = !serves;
    }

    /// Records a failed call, after which the endpoint is avoided for a while.
    pub(crate) fn mark_failed(&self, now: Instant) {
        let mut health = self.health.lock();
        (health.avoided_until, health.last_response_at) = (Some(now + FAILURE_BACKOFF), None);
    }

    /// Records an error response, which shows that the store is alive.
    pub(crate) fn record_rejection(&self, now: Instant) {
        self.health.lock().last_response_at = Some(now);
    }

    /// Records a successful response.
    pub(crate) fn record_success(&self, now: Instant) {
        let mut health = self.health.lock();
        (health.avoided_until, health.last_response_at) = (None, Some(now));
    }

    /// Records that the store did not respond, or rejected an eventual write for a local reason (its clock, disk or
    /// data). `waited` is the time that the caller waited.
    pub(crate) fn mark_unfit(&self, now: Instant, waited: Duration) {
        let until = now + UNFIT_PENALTY.max(UNFIT_PENALTY_FACTOR * waited);
        let mut health = self.health.lock();
        health.unfit_until = health.unfit_until.max(Some(until));
    }

    /// Whether calls that any store can serve should go elsewhere.
    pub(crate) fn is_unfit(&self, now: Instant) -> bool {
        self.health.lock().unfit_until > Some(now)
    }

    /// The latency by which the endpoint ranks for calls that any store can serve. `None` if it is unmeasured or unfit.
    pub(crate) fn distance(&self, now: Instant) -> Option<Duration> {
        self.smoothed_latency().filter(|_| !self.is_unfit(now))
    }

    /// How long the endpoint may be silent before calls that can safely fail over do so.
    pub(crate) fn silence_timeout(&self) -> Duration {
        MIN_SILENCE_TIMEOUT.max(4 * self.smoothed_latency().unwrap_or_default())
    }

    /// Runs a health check, unless the store has responded recently and is still connected.
    ///
    /// # Errors
    /// The store is unreachable, or does not respond by `until`. Nothing that could be applied was sent.
    pub(crate) async fn ensure_alive(&self, now: Instant, until: Instant) -> Result<(), Failure> {
        let last_response_at = self.health.lock().last_response_at;
        let is_recent = last_response_at
            .is_some_and(|last_response_at| now.duration_since(last_response_at) < LIVENESS_WINDOW);
        if is_recent && self.channel.lock().is_some() {
            return Ok(());
        }
        match timeout_at(until, self.check_health()).await {
            Ok(answer) => answer,
            Err(_) => Err(Failure::silent(&self.address, until.duration_since(now))),
        }
    }

    /// See [`crate::call`] for why the future is boxed.
    fn check_health(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            let connection = self.connect().await?;
            let request = HealthCheckRequest::default();
            // Any response, even an error, shows that the store is alive.
            let answer = HealthClient::new(connection.channel.clone()).check(request).await;
            match answer.map_err(|status| Failure::from_status(&self.address, &status)) {
                Err(failure) if failure.is_network() => {
                    self.drop_connection(&connection);
                    Err(match failure.stage {
                        Stage::Connect => failure,
                        _ => Failure::connect(&self.address, &failure.message),
                    })
                }
                _ => {
                    self.health.lock().last_response_at = Some(Instant::now());
                    Ok(())
                }
            }
        })
    }

    /// Resolves once the endpoint has responded to nobody for `silence_timeout`, counting from `since` at the earliest.
    pub(crate) async fn wait_for_silence(&self, since: Instant, silence_timeout: Duration) {
        loop {
            let last_response_at = self.health.lock().last_response_at;
            let silent_at = last_response_at
                .map_or(since, |last_response_at| last_response_at.max(since))
                + silence_timeout;
            if Instant::now() >= silent_at {
                return;
            }
            sleep_until(silent_at).await;
        }
    }

    /// The smoothed latency, or `None` if unmeasured.
    pub(crate) fn smoothed_latency(&self) -> Option<Duration> {
        match self.smoothed_latency_us.load(Ordering::Relaxed) {
            0 => None,
            us => Some(Duration::from_micros(us)),
        }
    }

    /// Records the latency of a request that costs the store almost nothing.
    pub(crate) fn record_latency(&self, sample: Duration) {
        let sample = u64::try_from(sample.as_micros()).unwrap_or(u64::MAX).max(1);
        let smoothed = match self.smoothed_latency_us.load(Ordering::Relaxed) {
            0 => sample,
            // A new sample has a weight of 1/4, so that one slow response does not move calls.
            known => (known / 4 * 3).saturating_add(sample / 4).max(1),
        };
        self.smoothed_latency_us.store(smoothed, Ordering::Relaxed);
    }

    /// Records the message size limit that a rejection reports.
    fn record_size_limit(&self, failure: &Failure) {
        if let Some(limit) = failure.oversized.and_then(|it| it.limit_bytes) {
            self.max_message_bytes.store(limit, Ordering::Relaxed);
        }
    }

    /// The size limit of a batch message.
    pub(crate) fn max_batch_bytes(&self, options: &ClientOptions) -> usize {
        let known = self.max_message_bytes.load(Ordering::Relaxed);
        options.max_batch_bytes.min(known)
    }

    /// Returns the connection, opening one if necessary.
    pub(crate) async fn connection(&self, deadline: Instant) -> Result<Connection, Failure> {
        if let Some(connection) = self.channel.lock().clone() {
            return Ok(connection);
        }
        timeout_at(deadline, self.connecting())
            .await
            .unwrap_or_else(|_| Err(Failure::deadline(&self.address, false)))
    }

    /// See [`crate::call`] for why the future is boxed.
    fn connecting(&self) -> BoxFuture<'_, Result<Connection, Failure>> {
        Box::pin(self.connect())
    }

    async fn connect(&self) -> Result<Connection, Failure> {
        let requested_at = Instant::now();
        let mut last_failure = self.connecting.lock().await;
        if let Some(connection) = self.channel.lock().clone() {
            return Ok(connection);
        }
        if let Some((at, failure)) = &*last_failure
            && *at >= requested_at
        {
            return Err(failure.clone());
        }
        let (dial, address) = (self.dial.clone(), self.address.clone());
        let connector =
            tower::service_fn(move |_: Uri| dial.dial(&address).map(|io| io.map(TokioIo::new)));
        match self.endpoint.connect_with_connector(connector).await {
            Ok(channel) => {
                static NUMBERS: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
                let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
                let channel = self.cluster.wrap(channel);
                let connection = Connection { channel, number };
                *self.channel.lock() = Some(connection.clone());
                tracing::debug!(endpoint = self.address, "connected");
                Ok(connection)
            }
            Err(error) => {
                let failure =
                    Failure::connect_with_source(&self.address, &root_cause(&error), &error);
                tracing::debug!(endpoint = self.address, error = failure.message, "cannot connect");
                *last_failure = Some((Instant::now(), failure.clone()));
                Err(failure)
            }
        }
    }

    /// Makes one unary call on this endpoint's connection.
    pub(crate) async fn unary<T>(
        &self,
        deadline: Instant,
        call: impl AsyncFnOnce(PinnedChannel) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let connection = self.connection(deadline).await?;
        match timeout_at(deadline, call(connection.channel.clone())).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => {
                let failure = Failure::from_status(self.address(), &status);
                self.record_failure(&connection, &failure);
                Err(failure)
            }
            Err(_) => Err(Failure::deadline(self.address(), true)),
        }
    }

    /// Records the failure of a call or stream on `connection`.
    fn record_failure(&self, connection: &Connection, failure: &Failure) {
        self.record_size_limit(failure);
        if failure.is_network() {
            self.drop_connection(connection);
        }
    }

    /// Drops a broken connection, unless it has already been replaced.
    fn drop_connection(&self, broken: &Connection) {
        let mut channel = self.channel.lock();
        if channel.as_ref().is_some_and(|current| current.number == broken.number) {
            *channel = None;
        }
    }

    /// Returns an open Batch stream, opening one if necessary. `waits` selects the streams for operations that may wait
    /// for other stores.
    pub(crate) async fn session(
        self: &Arc<Self>,
        options: &ClientOptions,
        waits: bool,
        deadline: Instant,
    ) -> Result<Arc<Session>, Failure> {
        // A stream keeps the token that opened it. Without new callers, it ends after its last response.
        if let Some(version) = self.cluster.token_file().map(TokenFile::version)
            && self.token_version.fetch_max(version, Ordering::Relaxed) < version
        {
            self.sessions.iter().for_each(|slot| *slot.lock() = None);
        }
        let streams_per_kind = self.sessions.len() / 2;
        let next = self.next_session.fetch_add(1, Ordering::Relaxed) % streams_per_kind;
        let at = next + usize::from(waits) * streams_per_kind;
        if let Some(session) = self.sessions[at].lock().as_ref().filter(|session| session.is_open())
        {
            return Ok(session.clone());
        }
        let connection = self.connection(deadline).await?;
        let mut slot = self.sessions[at].lock();
        if let Some(session) = slot.as_ref().filter(|session| session.is_open()) {
            return Ok(session.clone());
        }
        let (node, channel) = (Arc::downgrade(self), connection.channel.clone());
        let on_end = move |failure: &Failure| {
            if let Some(node) = node.upgrade() {
                node.record_failure(&connection, failure);
            }
        };
        let session = Arc::new(Session::open(
            &self.address,
            channel,
            options,
            self.max_batch_bytes(options),
            on_end,
        ));
        *slot = Some(session.clone());
        Ok(session)
    }
}

/// Returns the innermost error, which names the cause ("connection refused"). The outer ones only say "transport".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}
