//! The connection, Batch streams and health of one endpoint.
//!
//! Invariants: at most one connection attempt runs at a time and all waiters share its result, so a
//! dead store costs each caller at most one connect timeout. A broken connection is never reused.

use crate::batch::Session;
use crate::cluster_id::{ClusterPin, PinnedChannel};
use crate::credentials::TokenFile;
use crate::dial::Dial;
use crate::error::ErrorKind;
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
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// For how long an endpoint that failed is asked only when no other is left.
const AVOID: Duration = Duration::from_millis(500);
/// So long an endpoint may answer nobody, or four times as long as it takes to answer, before it counts as one that
/// stands still: longer than an answer takes on a busy store, and short enough that nobody calls it an outage.
const SILENCE: Duration = Duration::from_millis(200);
/// A store that answered something so long ago is taken to be there still.
const LATELY: Duration = Duration::from_secs(10);
/// A store that says nothing at all, not even on the connection, is noticed after the sum of these two,
/// at most, while calls are under way; one that is only slow with its answer is not cut off by them.
/// Where there is another store to ask: soon. Where there is none: a pause is better waited out.
const KEEP_ALIVE_OF_SEVERAL: (Duration, Duration) =
    (Duration::from_millis(300), Duration::from_millis(700));
const KEEP_ALIVE_OF_ONE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(2));
/// Flow-control windows. A page of a scan comes without waiting for the reader, and a reader that pauses holds up its own
/// stream alone: the connection's window, which all share, is the largest that there is.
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
    /// First those for what a store answers by itself, then as many for what may have to wait for others: a store reads no more
    /// of a stream on which much waits.
    sessions: Vec<Mutex<Option<Arc<Session>>>>,
    next_session: AtomicUsize,
    /// The version of the token file with which `sessions` were opened.
    token_version: AtomicU64,
    /// The largest message it takes, as far as it has said so: `usize::MAX` until then. A store may be
    /// told another limit while it runs, so this decides how operations travel, never whether.
    max_message_bytes: AtomicUsize,
    /// Smoothed, in microseconds; 0: not measured.
    answer_us: AtomicU64,
}

/// For how long a store that refused what every store of an eventual namespace may take counts as far away.
const UNFIT: Duration = Duration::from_secs(10);
/// Or so many times as long as a write hung there: only a write tells that a disk hangs, and trying takes a small part of the time.
const UNFIT_PER_LOST: u32 = 30;

/// What calls have seen of it lately.
#[derive(Clone, Copy, Default)]
struct Health {
    /// See [`UNFIT`].
    unfit_until: Option<Instant>,
    avoided_until: Option<Instant>,
    /// Its store is joining, leaving or removed.
    out_of_service: bool,
    /// When it last answered a call; `None`: never.
    answered: Option<Instant>,
}

/// A connection and its number: only who saw it break takes it away.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) channel: PinnedChannel,
    number: u64,
}

impl Node {
    /// `address` is `host:port`, checked already.
    pub(crate) fn new(
        address: String,
        options: &ClientOptions,
        dial: Arc<dyn Dial>,
        cluster: ClusterPin,
    ) -> Result<Node, Failure> {
        let uri = format!("http://{address}")
            .parse::<Uri>()
            .map_err(|error| Failure::connect(&address, &error))?;
        let (interval, timeout) =
            if options.endpoints.len() > 1 { KEEP_ALIVE_OF_SEVERAL } else { KEEP_ALIVE_OF_ONE };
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
            answer_us: AtomicU64::new(0),
        })
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Until when other endpoints are better; `None`: nothing speaks against this one.
    pub(crate) fn avoided_until(&self, now: Instant) -> Option<Instant> {
        let health = self.health.lock();
        let until = health.out_of_service.then(|| now + UNFIT).or(health.avoided_until);
        until.filter(|until| *until > now)
    }

    /// Records whether the member list shows its store as serving.
    pub(crate) fn set_serving(&self, serves: bool) {
        self.health.lock().out_of_service = !serves;
    }

    /// This endpoint failed a call.
    pub(crate) fn failed(&self, now: Instant) {
        let mut health = self.health.lock();
        (health.avoided_until, health.answered) = (Some(now + AVOID), None);
    }

    /// This endpoint refused a call: somebody is there.
    pub(crate) fn refused(&self, now: Instant) {
        self.health.lock().answered = Some(now);
    }

    /// This endpoint answered.
    pub(crate) fn answered(&self, now: Instant) {
        let mut health = self.health.lock();
        (health.avoided_until, health.answered) = (None, Some(now));
    }

    /// It refused an eventual write for a reason of its own (its clock, its disk, its data), or gave no answer. `lost`: how long
    /// a caller waited to find that out.
    pub(crate) fn unfit(&self, now: Instant, lost: Duration) {
        let until = now + UNFIT.max(UNFIT_PER_LOST * lost);
        let mut health = self.health.lock();
        health.unfit_until = health.unfit_until.max(Some(until));
    }

    /// Whether calls that every store could take are better off at any other.
    pub(crate) fn is_unfit(&self, now: Instant) -> bool {
        self.health.lock().unfit_until > Some(now)
    }

    /// How near it is for calls that every store could take; `None`: not measured, or it takes none just now.
    pub(crate) fn distance(&self, now: Instant) -> Option<Duration> {
        self.answer_time().filter(|_| !self.is_unfit(now))
    }

    /// How long the endpoint may be silent before calls that can safely fail over do so.
    pub(crate) fn silence_timeout(&self) -> Duration {
        SILENCE.max(4 * self.answer_time().unwrap_or_default())
    }

    /// Makes sure that somebody is there: asks for the store's health, unless it has answered something lately on a
    /// connection that stands.
    ///
    /// # Errors
    /// It is silent until then, or cannot be reached; nothing was sent that could have been applied.
    pub(crate) async fn ensure_alive(&self, now: Instant, until: Instant) -> Result<(), Failure> {
        let heard = self.health.lock().answered;
        let lately = heard.is_some_and(|heard| now.duration_since(heard) < LATELY);
        if lately && self.channel.lock().is_some() {
            return Ok(());
        }
        match timeout_at(until, self.check_health()).await {
            Ok(answer) => answer,
            Err(_) => Err(Failure::silent(&self.address, until.duration_since(now))),
        }
    }

    /// Boxed: see [`crate::call`].
    fn check_health(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            let connection = self.connect().await?;
            let request = HealthCheckRequest::default();
            // Whatever it says, it speaks.
            let answer = HealthClient::new(connection.channel.clone()).check(request).await;
            match answer.map_err(|status| Failure::from_status(&self.address, &status)) {
                Err(failure) if failure.is_network() => {
                    self.forget(&connection);
                    Err(match failure.kind {
                        ErrorKind::Connect => failure,
                        _ => Failure::connect(&self.address, &failure.message),
                    })
                }
                _ => {
                    self.health.lock().answered = Some(Instant::now());
                    Ok(())
                }
            }
        })
    }

    /// Returns once this endpoint has answered nobody for so long, `since` or later.
    pub(crate) async fn falls_silent(&self, since: Instant, silence_timeout: Duration) {
        loop {
            let heard = self.health.lock().answered;
            let silent_at = heard.map_or(since, |heard| heard.max(since)) + silence_timeout;
            if Instant::now() >= silent_at {
                return;
            }
            sleep_until(silent_at).await;
        }
    }

    /// How long it takes to answer, smoothed; `None`: not measured.
    pub(crate) fn answer_time(&self) -> Option<Duration> {
        match self.answer_us.load(Ordering::Relaxed) {
            0 => None,
            us => Some(Duration::from_micros(us)),
        }
    }

    /// It took so long to answer something that costs a store next to nothing.
    pub(crate) fn measured(&self, took: Duration) {
        let took = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        let smoothed = match self.answer_us.load(Ordering::Relaxed) {
            0 => took,
            // A quarter of what is new: a single slow answer is no reason to leave.
            known => (known / 4 * 3).saturating_add(took / 4).max(1),
        };
        self.answer_us.store(smoothed, Ordering::Relaxed);
    }

    /// Takes note of a limit that a refusal names.
    pub(crate) fn learn(&self, failure: &Failure) {
        if let Some(limit) = failure.oversized.and_then(|it| it.limit_bytes) {
            self.max_message_bytes.store(limit, Ordering::Relaxed);
        }
    }

    /// How large a message of several operations may be.
    pub(crate) fn max_batch_bytes(&self, options: &ClientOptions) -> usize {
        let known = self.max_message_bytes.load(Ordering::Relaxed);
        options.max_batch_bytes.min(known)
    }

    /// The connection, made if there is none.
    pub(crate) async fn connection(&self, deadline: Instant) -> Result<Connection, Failure> {
        if let Some(connection) = self.channel.lock().clone() {
            return Ok(connection);
        }
        timeout_at(deadline, self.connecting())
            .await
            .unwrap_or_else(|_| Err(Failure::deadline(&self.address, false)))
    }

    /// Boxed: see [`crate::call`].
    fn connecting(&self) -> BoxFuture<'_, Result<Connection, Failure>> {
        Box::pin(self.connect())
    }

    async fn connect(&self) -> Result<Connection, Failure> {
        let asked_at = Instant::now();
        let mut last_failure = self.connecting.lock().await;
        if let Some(connection) = self.channel.lock().clone() {
            return Ok(connection);
        }
        if let Some((at, failure)) = &*last_failure
            && *at >= asked_at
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
                let failure = Failure::connect(&self.address, &root_cause(&error));
                tracing::debug!(endpoint = self.address, error = failure.message, "cannot connect");
                *last_failure = Some((Instant::now(), failure.clone()));
                Err(failure)
            }
        }
    }

    /// Gives a connection up that broke; a newer one stays.
    pub(crate) fn forget(&self, broken: &Connection) {
        let mut channel = self.channel.lock();
        if channel.as_ref().is_some_and(|current| current.number == broken.number) {
            *channel = None;
        }
    }

    /// A Batch stream that is open, opened if there is none; `waits`: for what may have to wait for other stores.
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
        let of_each = self.sessions.len() / 2;
        let next = self.next_session.fetch_add(1, Ordering::Relaxed) % of_each;
        let at = next + usize::from(waits) * of_each;
        if let Some(session) = self.sessions[at].lock().as_ref().filter(|session| session.is_open())
        {
            return Ok(session.clone());
        }
        let connection = self.connection(deadline).await?;
        let mut slot = self.sessions[at].lock();
        if let Some(session) = slot.as_ref().filter(|session| session.is_open()) {
            return Ok(session.clone());
        }
        let session = Arc::new(Session::open(
            Arc::downgrade(self),
            &self.address,
            connection,
            options,
            self.max_batch_bytes(options),
        ));
        *slot = Some(session.clone());
        Ok(session)
    }
}

/// The innermost error says what happened ("connection refused"); the outer ones say "transport".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}
