//! Simulated network between stores, with delay, loss, duplication, reordering and one-way partitions.
//!
//! It replaces the TCP transport, including the handshake. A [`Tap`] can inspect or alter messages.
//!
//! Invariants:
//! - Messages on one lane between two stores arrive in order, unless [`Weather`] enables reordering.
//! - A partition silently drops the messages in flight on its links.
//! - A forwarded write may be lost but is never duplicated. Writes without a request id depend on this. Raft
//!   messages may be duplicated.
//! - A handler runs among the tasks of the receiving store, and stops with them.

pub mod sockets;

use crate::trace::Trace;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_proto::raft::{peer_request, peer_response};
use rdb_raft::transport::{Handshake, Lane, PeerHandler, Transport, TransportError};
use rdb_runtime::error::Error;
use rdb_runtime::tasks::Tasks;
use rdb_server::cluster::Cluster;
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

/// A store's response, or a transport error.
pub type Answer = Result<peer_response::Body, TransportError>;

/// Network conditions on links that are not partitioned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weather {
    /// Minimum latency, in microseconds.
    pub fastest_us: u64,
    /// Maximum latency, in microseconds.
    pub slowest_us: u64,
    /// Messages lost per thousand.
    pub lost_permille: u32,
    /// Requests duplicated per thousand.
    pub repeated_permille: u32,
    /// Messages per thousand that may overtake others on their lane.
    pub overtaking_permille: u32,
}

impl Weather {
    /// A quiet local network.
    pub const HEALTHY: Weather = Weather {
        fastest_us: 200,
        slowest_us: 1_500,
        lost_permille: 0,
        repeated_permille: 0,
        overtaking_permille: 0,
    };
}

/// An in-flight request.
#[derive(Clone, Debug)]
pub struct Envelope {
    /// The sender.
    pub from: StoreId,
    /// The receiver.
    pub to: StoreId,
    /// The stream that carries it.
    pub lane: Lane,
    /// The region that it concerns.
    pub region: RegionId,
    /// The request.
    pub body: peer_request::Body,
}

/// Inspects messages in transit, and may alter them.
pub trait Tap: Send + Sync {
    /// Called when a request is sent.
    fn leaves(&self, _envelope: &Envelope) {}
    /// Called after that. Return `Some` to answer the request without sending it.
    fn intercept(&self, _envelope: &Envelope) -> Option<Answer> {
        None
    }
    /// Extra latency for a request.
    fn delay(&self, _envelope: &Envelope) -> Duration {
        Duration::ZERO
    }
    /// Called when a request arrives. Return `Some` to answer it instead of delivering it.
    fn request(&self, envelope: &mut Envelope) -> Option<Answer>;
    /// Called when the receiver sends its response. `envelope` is the request.
    fn answer(&self, envelope: &Envelope, answer: &mut Answer);
}

/// The network of one cluster. Clones share state.
#[derive(Clone)]
pub struct Network(Arc<Shared>);

struct Shared {
    trace: Trace,
    taps: Vec<Arc<dyn Tap>>,
    wakeup: Notify,
    state: Mutex<State>,
}

struct State {
    rng: Xoshiro256PlusPlus,
    weather: Weather,
    cut: BTreeSet<(StoreId, StoreId)>,
    /// Whether answers pass a cut link, as they do if it only prevents new connections.
    spares_answers: bool,
    listeners: BTreeMap<String, sockets::Listener>,
    /// Extra latency by sender and lane.
    clogged: BTreeMap<(StoreId, Lane), Duration>,
    stores: BTreeMap<StoreId, Endpoint>,
    /// The incarnations of each pair (caller, callee) at its last handshake.
    handshakes: BTreeMap<(StoreId, StoreId), (u64, u64)>,
    /// Arrival time of the last message on each lane. The next must not arrive earlier.
    last: BTreeMap<(StoreId, StoreId, Lane, bool), Instant>,
    in_flight: BTreeMap<(Instant, u64), Event>,
    next_sequence: u64,
}

impl State {
    fn drops(&self, (from, to): (StoreId, StoreId), is_answer: bool) -> bool {
        let is_spared = is_answer && self.spares_answers && !self.cut.contains(&(to, from));
        self.cut.contains(&(from, to)) && !is_spared
    }
}

/// A running store, as the network sees it.
#[derive(Clone)]
pub struct Endpoint {
    /// Increases with each start of the store.
    pub incarnation: u64,
    /// Handles peer requests.
    pub handler: Arc<dyn PeerHandler>,
    /// Validates handshakes.
    pub cluster: Arc<Cluster>,
    /// The task set that runs its handlers.
    pub tasks: Tasks,
}

enum Event {
    Request { envelope: Envelope, deadline: Instant, reply: Option<oneshot::Sender<Answer>> },
    Answer { envelope: Envelope, answer: Box<Answer>, reply: Option<oneshot::Sender<Answer>> },
}

impl Network {
    /// Creates a network with no stores. `taps` see each message in the given order.
    pub fn new(seed: u64, trace: Trace, taps: Vec<Arc<dyn Tap>>) -> Network {
        Network(Arc::new(Shared {
            trace,
            taps,
            wakeup: Notify::new(),
            state: Mutex::new(State {
                rng: Xoshiro256PlusPlus::seed_from_u64(seed),
                weather: Weather::HEALTHY,
                cut: BTreeSet::new(),
                spares_answers: false,
                listeners: BTreeMap::new(),
                clogged: BTreeMap::new(),
                stores: BTreeMap::new(),
                handshakes: BTreeMap::new(),
                last: BTreeMap::new(),
                in_flight: BTreeMap::new(),
                next_sequence: 0,
            }),
        }))
    }

    /// Connects a store to the network.
    pub fn plug(&self, store: StoreId, endpoint: Endpoint) {
        self.0.state.lock().stores.insert(store, endpoint);
    }

    /// Disconnects a store from the network.
    pub fn unplug(&self, store: StoreId) {
        self.0.state.lock().stores.remove(&store);
    }

    /// Makes a one-way partition stop only the requests in its direction. One store then cannot call the other, but still answers it.
    pub fn spare_answers(&self) {
        self.0.state.lock().spares_answers = true;
    }

    /// Partitions these links, in the given direction only, and heals all others.
    pub fn set_cuts(&self, cut: BTreeSet<(StoreId, StoreId)>) {
        self.0.state.lock().cut = cut;
    }

    /// Adds latency to the messages that `store` sends on `lane`. Lanes are independent streams, so the others are
    /// unaffected.
    pub fn clog(&self, store: StoreId, lane: Lane, by: Duration) {
        self.0.state.lock().clogged.insert((store, lane), by);
    }

    /// Removes the extra latency from all lanes.
    pub fn unclog(&self) {
        self.0.state.lock().clogged.clear();
    }

    /// Sets the network conditions.
    pub fn set_weather(&self, weather: Weather) {
        self.0.state.lock().weather = weather;
    }

    /// Delivers a copy of an earlier request, whose sender no longer waits for the response.
    pub(crate) fn replay(&self, envelope: Envelope) {
        let (from, to, lane) = (envelope.from, envelope.to, envelope.lane);
        let deadline = Instant::now() + Duration::from_secs(1);
        self.post(Event::Request { envelope, deadline, reply: None }, from, to, lane, false);
    }

    /// Returns the peer transport for store `me`.
    pub fn transport(&self, me: StoreId) -> Arc<SimTransport> {
        Arc::new(SimTransport { me, network: self.clone() })
    }

    /// Shows the taps a request that travels over sockets. They cannot answer it.
    pub(crate) fn show(&self, envelope: &mut Envelope) {
        for tap in &self.0.taps {
            tap.leaves(envelope);
            tap.request(envelope);
        }
        self.trace_message("request", envelope, 0);
    }

    /// Delivers messages. Never returns.
    pub async fn run(self) {
        loop {
            let next = {
                let state = self.0.state.lock();
                state.in_flight.keys().next().copied()
            };
            match next {
                None => self.0.wakeup.notified().await,
                Some((at, _)) if at > Instant::now() => {
                    tokio::select! {
                        biased;
                        () = self.0.wakeup.notified() => {}
                        () = sleep_until(at) => {}
                    }
                }
                Some(key) => {
                    let event = self.0.state.lock().in_flight.remove(&key);
                    if let Some(event) = event {
                        self.arrive(event);
                    }
                }
            }
        }
    }

    /// Schedules a message for delivery, or drops it.
    fn post(&self, event: Event, from: StoreId, to: StoreId, lane: Lane, is_answer: bool) {
        let mut state = self.0.state.lock();
        let state = &mut *state;
        let weather = state.weather;
        // Draw the same random numbers for every message, so that the outcome of one does not affect the next.
        let (loss, overtakes, repeats) = (
            state.rng.random_range(0..1000),
            state.rng.random_range(0..1000),
            state.rng.random_range(0..1000),
        );
        let span = weather.fastest_us..=weather.slowest_us.max(weather.fastest_us);
        let (delay, second_delay) =
            (state.rng.random_range(span.clone()), state.rng.random_range(span));
        if loss < weather.lost_permille || state.drops((from, to), is_answer) {
            return;
        }
        let now = Instant::now();
        let clogged = state.clogged.get(&(from, lane)).copied();
        let mut arrives = now + Duration::from_micros(delay) + clogged.unwrap_or_default();
        if let Event::Request { envelope, .. } = &event {
            arrives += self.0.taps.iter().map(|tap| tap.delay(envelope)).sum();
        }
        if overtakes >= weather.overtaking_permille {
            let last = state.last.entry((from, to, lane, is_answer)).or_insert(arrives);
            arrives = arrives.max(*last);
            *last = arrives;
        }
        let repeated = match &event {
            Event::Request { envelope, deadline, .. }
                if repeats < weather.repeated_permille && envelope.lane != Lane::Forward =>
            {
                Some(Event::Request {
                    envelope: envelope.clone(),
                    deadline: *deadline,
                    reply: None,
                })
            }
            _ => None,
        };
        let mut put = |at: Instant, event: Event| {
            state.next_sequence += 1;
            state.in_flight.insert((at, state.next_sequence), event);
        };
        put(arrives, event);
        if let Some(event) = repeated {
            put(arrives + Duration::from_micros(second_delay), event);
        }
        self.0.wakeup.notify_one();
    }

    fn arrive(&self, event: Event) {
        match event {
            Event::Request { envelope, deadline, reply } => {
                self.arrive_request(envelope, deadline, reply)
            }
            Event::Answer { envelope, answer, reply } => {
                if self.0.state.lock().drops((envelope.to, envelope.from), true) {
                    return;
                }
                self.trace_message("answer", &envelope, answer_size(&answer));
                if let Some(reply) = reply {
                    // The caller may have timed out.
                    let _ = reply.send(*answer);
                }
            }
        }
    }

    fn arrive_request(
        &self,
        mut envelope: Envelope,
        deadline: Instant,
        reply: Option<oneshot::Sender<Answer>>,
    ) {
        let endpoint = {
            let state = self.0.state.lock();
            if state.cut.contains(&(envelope.from, envelope.to)) {
                return;
            }
            state.stores.get(&envelope.to).cloned()
        };
        self.trace_message("request", &envelope, request_size(&envelope.body));
        let Some(endpoint) = endpoint else {
            let why = "nobody listens there".to_owned();
            let to = envelope.to;
            return self.send_answer(envelope, Err(TransportError::Unreachable { to, why }), reply);
        };
        if let Err(error) = self.handshake(&envelope, &endpoint) {
            return self.send_answer(envelope, Err(error), reply);
        }
        for tap in &self.0.taps {
            if let Some(answer) = tap.request(&mut envelope) {
                return self.send_answer(envelope, answer, reply);
            }
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        let handled = endpoint.handler.handle(
            envelope.from,
            envelope.region,
            envelope.body.clone(),
            remaining,
        );
        let network = self.clone();
        endpoint.tasks.spawn(async move {
            // Drop the handler's future at the deadline, as the real transport does.
            let Ok(answer) = timeout_at(deadline, handled).await else {
                return;
            };
            let mut answer = answer.map_err(TransportError::Refused);
            for tap in &network.0.taps {
                tap.answer(&envelope, &mut answer);
            }
            network.send_answer(envelope, answer, reply);
        });
    }

    fn send_answer(
        &self,
        envelope: Envelope,
        answer: Answer,
        reply: Option<oneshot::Sender<Answer>>,
    ) {
        let (from, to, lane) = (envelope.to, envelope.from, envelope.lane);
        let event = Event::Answer { envelope, answer: Box::new(answer), reply };
        self.post(event, from, to, lane, true);
    }

    /// Performs the handshake that opens a new stream.
    fn handshake(&self, envelope: &Envelope, called: &Endpoint) -> Result<(), TransportError> {
        let (from, to) = (envelope.from, envelope.to);
        let caller = {
            let state = self.0.state.lock();
            let Some(caller) = state.stores.get(&from).cloned() else {
                // The caller has stopped. Its earlier messages are delivered if a handshake had taken place.
                return state
                    .handshakes
                    .contains_key(&(from, to))
                    .then_some(())
                    .ok_or_else(|| unreachable_store(to, "the caller is gone"));
            };
            let now = (caller.incarnation, called.incarnation);
            if state.handshakes.get(&(from, to)) == Some(&now) {
                return Ok(());
            }
            caller
        };
        let refused = |error: Error| TransportError::Unreachable { to, why: error.to_string() };
        let greeting = called.cluster.accept(&caller.cluster.hello(to)).map_err(refused)?;
        caller.cluster.check_reply(to, &greeting.reply).map_err(refused)?;
        if !greeting.served {
            return Err(unreachable_store(to, "it closed the stream"));
        }
        self.0.state.lock().handshakes.insert((from, to), (caller.incarnation, called.incarnation));
        Ok(())
    }

    fn trace_message(&self, what: &str, envelope: &Envelope, bytes: usize) {
        let Envelope { from, to, region, .. } = envelope;
        let kind = kind(&envelope.body);
        self.0.trace.record(format_args!("{what} {from}>{to} region {region} {kind} {bytes} B"));
    }
}

fn unreachable_store(to: StoreId, why: &str) -> TransportError {
    TransportError::Unreachable { to, why: why.to_owned() }
}

fn request_size(body: &peer_request::Body) -> usize {
    body.encoded_len()
}

fn answer_size(answer: &Answer) -> usize {
    answer.as_ref().map_or(0, peer_response::Body::encoded_len)
}

/// The name of a request's kind.
pub fn kind(body: &peer_request::Body) -> &'static str {
    use peer_request::Body;
    match body {
        Body::Hello(_) => "hello",
        Body::Append(append) if append.entries.is_empty() => "heartbeat",
        Body::Append(_) => "append",
        Body::Vote(_) => "vote",
        Body::PreVote(_) => "pre-vote",
        Body::TransferLeader(_) => "transfer-leader",
        Body::SnapshotChunk(_) => "snapshot-chunk",
        Body::ReadIndex(_) => "read-index",
        Body::Write(_) => "write",
        Body::Propose(_) => "propose",
        Body::RunJobs(_) => "run-jobs",
        Body::SyncWaiters(_) => "sync-waiters",
        Body::Status(_) => "status",
        Body::Scrub(_) => "scrub",
        Body::SyncEvents(_) => "sync-events",
        Body::LogLevel(_) => "log_level",
        Body::Relay(_) => "relay",
        Body::ListClients(_) => "list-clients",
        Body::SlowLog(_) => "slow-log",
        Body::StoreReport(_) => "store-report",
        Body::CacheReads(_) => "cache-reads",
        Body::SyncSettings(_) => "sync-settings",
        Body::ShareCaches(_) => "share-caches",
        Body::ProbeFitness(_) => "probe-fitness",
        Body::PushOrigins(_) => "push-origins",
        Body::Reports(_) => "reports",
        Body::CompareRange(_) => "compare-range",
        Body::ReadConflicts(_) => "read-conflicts",
        Body::ClockReading(_) => "clock-reading",
        Body::RemoveConflicts(_) => "remove-conflicts",
        Body::AskSealing(ask) if ask.promise => "promise",
        Body::AskSealing(_) => "ask-sealing",
        Body::FetchOrigins(_) => "fetch-origins",
        Body::ReadRegion(_) => "read-region",
        Body::ReadRequestIds(_) => "read-request-ids",
        Body::HoldWrites(_) => "hold-writes",
        Body::Backup(_) => "backup",
        Body::Load(_) => "load",
        Body::Forward(_) => "forward",
        Body::NextPiece(_) => "next-piece",
        Body::MoveLeader(_) => "move-leader",
        Body::Salvage(_) => "salvage",
        Body::StoreHeartbeat(_) => "store-heartbeat",
    }
}

/// One store's peer transport over the simulated network.
pub struct SimTransport {
    me: StoreId,
    network: Network,
}

impl Transport for SimTransport {
    fn call(
        &self,
        to: StoreId,
        lane: Lane,
        region: RegionId,
        body: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Answer> {
        let deadline = Instant::now() + timeout.min(Duration::from_secs(3600));
        let (reply, answer) = oneshot::channel();
        let envelope = Envelope { from: self.me, to, lane, region, body };
        for tap in &self.network.0.taps {
            tap.leaves(&envelope);
        }
        if let Some(answer) = self.network.0.taps.iter().find_map(|tap| tap.intercept(&envelope)) {
            return Box::pin(std::future::ready(answer));
        }
        let event = Event::Request { envelope, deadline, reply: Some(reply) };
        self.network.post(event, self.me, to, lane, false);
        Box::pin(async move {
            if let Ok(Ok(answer)) = timeout_at(deadline, answer).await {
                return answer;
            }
            // The message was lost, so the caller waits until its deadline.
            sleep_until(deadline).await;
            let why = format!("none within {} ms", timeout.as_millis());
            Err(TransportError::NoAnswer { to, why })
        })
    }
}
