//! The client loop that runs every workload.
//!
//! A [`Workload`] chooses operations and records their results. Its [`Client`] paces them, picks stores, keys and
//! request ids, retries writes, checks deadlines and traces each call.
//!
//! Invariant: a client and its workload draw from one RNG. Adding, removing or reordering a draw, a sleep or a request
//! changes what every seed does, including the seeds in `caught-by`.

use crate::client_network::{CallError, ClientNetwork, Operation};
use crate::clock::EPOCH_MS;
use crate::invariants::{Findings, in_time};
use crate::trace::Trace;
use bytes::Bytes;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_types::StoreId;
use std::ops::{ControlFlow, Range};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Time limit for one call: the `request_timeout` of the simulated stores.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The operations of one client. `Net` is its connection to the stores.
pub(crate) trait Workload<Net = ClientNetwork> {
    /// Runs one operation and records its result.
    async fn step(&mut self, client: &mut Client<Net>);

    /// Returns the start time of the next operation, or `None` to stop. By default, operations follow each other with
    /// random pauses until the faults end.
    fn next_start(&mut self, client: &mut Client<Net>) -> Option<Instant> {
        (client.now_ms() < client.env.until_ms).then(|| {
            let pause_us = client.rng.random_range(0..=2 * client.pace.as_micros() as u64);
            Instant::now() + Duration::from_micros(pause_us)
        })
    }
}

/// The settings of a workload's clients.
pub(crate) struct Profile {
    /// The clients' name in the trace.
    pub(crate) name: &'static str,
    /// Keeps request ids distinct from those of other workloads.
    pub(crate) id_prefix: &'static str,
    /// Keeps RNG seeds distinct from those of other workloads.
    pub(crate) salt: u64,
    /// The number of keys in use at a time. The set changes, so that histories stay short enough to check.
    pub(crate) keys: u64,
    /// Time for which one set of keys is in use.
    pub(crate) era_ms: u64,
    /// Draws whether a write carries a request id.
    pub(crate) sends_id: fn(&mut Xoshiro256PlusPlus) -> bool,
    /// Time limit for retrying one write.
    pub(crate) retry_timeout: Duration,
    /// One in this many acknowledged writes with a request id is sent again.
    pub(crate) repeat_one_in: i32,
}

/// The parts of a run that its clients share.
#[derive(Clone)]
pub(crate) struct Environment<Net = ClientNetwork> {
    pub(crate) seed: u64,
    /// The simulated time at which the faults end.
    pub(crate) until_ms: u64,
    /// Whether some stores may lack the replica of a namespace.
    pub(crate) may_forward: bool,
    pub(crate) net: Net,
    pub(crate) findings: Findings,
    pub(crate) trace: Trace,
}

/// One client, which has at most one call in flight.
pub(crate) struct Client<Net = ClientNetwork> {
    /// Identifies the client in its workload's history.
    pub(crate) number: u64,
    pub(crate) env: Environment<Net>,
    pub(crate) rng: Xoshiro256PlusPlus,
    /// The mean pause between operations.
    pub(crate) pace: Duration,
    profile: &'static Profile,
    requests: u64,
}

/// The stores that receive the attempts of a call.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    /// A random store for each attempt.
    Any,
    /// The same store for all attempts.
    Store(StoreId),
}

/// The result of a write and its retries.
pub(crate) struct Written<T> {
    /// The response, if an attempt succeeded.
    pub(crate) response: Option<T>,
    /// Whether a failed attempt may have been applied.
    pub(crate) maybe_applied: bool,
    /// The simulated time at which the last attempt was sent.
    pub(crate) sent_ms: u64,
}

/// Returns the pace at which `clients` make `rate` operations per second in total, assuming zero latency.
pub(crate) fn pace(clients: u64, rate: u64) -> Duration {
    Duration::from_secs(clients) / rate.max(1) as u32
}

impl<Net: Clone> Environment<Net> {
    /// Creates client `number` of a workload.
    pub(crate) fn client(
        &self,
        profile: &'static Profile,
        number: u64,
        pace: Duration,
    ) -> Client<Net> {
        let rng = Xoshiro256PlusPlus::seed_from_u64(self.seed ^ number.wrapping_mul(profile.salt));
        Client { number, env: self.clone(), rng, pace, profile, requests: 0 }
    }
}

impl<Net> Client<Net> {
    /// Runs a workload to its end.
    pub(crate) async fn run(mut self, mut workload: impl Workload<Net>) {
        while let Some(start) = workload.next_start(&mut self) {
            sleep_until(start).await;
            workload.step(&mut self).await;
        }
    }

    /// Simulated milliseconds since the run began.
    pub(crate) fn now_ms(&self) -> u64 {
        self.env.trace.now_ms()
    }

    /// Sleeps for a random number of milliseconds in `range`.
    pub(crate) async fn sleep_ms(&mut self, range: Range<u64>) {
        sleep(Duration::from_millis(self.rng.random_range(range))).await;
    }

    /// Picks the number of a key that is currently in use.
    pub(crate) fn pick_key(&mut self) -> u64 {
        let Profile { keys, era_ms, .. } = *self.profile;
        self.now_ms() / era_ms * keys + self.rng.random_range(0..keys)
    }

    /// Returns the request id for a write, which is sometimes empty.
    pub(crate) fn pick_request_id(&mut self) -> Bytes {
        if (self.profile.sends_id)(&mut self.rng) { self.new_request_id() } else { Bytes::new() }
    }

    /// Like [`Client::pick_request_id`], for a write that may be eventual. A store forwards one only with a UUIDv7, so few
    /// ids are of another kind where that can happen.
    pub(crate) fn pick_eventual_id(&mut self) -> Bytes {
        let id = self.pick_request_id();
        if id.is_empty() || !self.env.may_forward || self.requests.is_multiple_of(16) {
            return id;
        }
        let mut unique = [0; 10];
        unique[0] = self.profile.id_prefix.as_bytes()[0];
        unique[1] = self.number as u8;
        unique[3..].copy_from_slice(&self.requests.to_be_bytes()[1..]);
        let id = uuid::Builder::from_unix_timestamp_millis(EPOCH_MS + self.now_ms(), &unique);
        Bytes::copy_from_slice(id.as_uuid().as_bytes())
    }

    /// Returns an unused request id.
    pub(crate) fn new_request_id(&mut self) -> Bytes {
        self.requests += 1;
        format!("{} {} request {}", self.profile.id_prefix, self.number, self.requests).into()
    }

    /// Draws whether to send an acknowledged write again, as a client does after a lost response.
    pub(crate) fn should_repeat(&mut self, id: &Bytes) -> bool {
        !id.is_empty() && self.rng.random_range(0..self.profile.repeat_one_in) == 0
    }

    /// Checks that a call which has just ended met its deadline.
    pub(crate) fn check_deadline(&self, what: &str, began: Instant, timeout: Duration) {
        let took_ms = began.elapsed().as_millis() as u64;
        let verdict = in_time::check(what, timeout.as_millis() as u64, took_ms);
        self.env.findings.check(in_time::NAME, verdict);
    }

    /// Adds a call to the trace, with the reason if it failed.
    pub(crate) fn trace_call(&self, what: impl std::fmt::Display, error: Option<&str>) {
        let (name, number, result) = (self.profile.name, self.number, error.unwrap_or("done"));
        self.env.trace.record(format_args!("{name} {number}: {what}: {result}"));
    }
}

impl Client {
    /// Picks a store, which may be down or isolated.
    pub(crate) fn pick_store(&mut self) -> StoreId {
        let stores = self.env.net.stores();
        stores[self.rng.random_range(0..stores.len())]
    }

    /// Calls a store once, and checks that it responds by its deadline.
    pub(crate) async fn call<T: Send + 'static>(
        &mut self,
        target: Target,
        what: &str,
        operation: Operation<T>,
    ) -> Result<T, CallError> {
        let store = match target {
            Target::Any => self.pick_store(),
            Target::Store(store) => store,
        };
        let began = Instant::now();
        // Wait longer than the store's deadline, so that a late response is detected.
        let result = self.env.net.call(store, CALL_TIMEOUT * 2, operation).await;
        let error = result.as_ref().err();
        // `timed_scan` checks each page instead.
        if !what.ends_with("scan") && !error.is_some_and(|error| error.disconnected) {
            self.check_deadline(what, began, CALL_TIMEOUT);
        }
        self.trace_call(format_args!("{what} at store {store}"), error.map(|error| &*error.reason));
        result
    }

    /// Retries a write until it succeeds, cannot be retried safely, or times out.
    ///
    /// `on_error` receives the error and the send time of each failed attempt, and may stop the retries.
    pub(crate) async fn write<T: Send + 'static>(
        &mut self,
        target: Target,
        what: &str,
        id: &Bytes,
        operation: impl Fn() -> Operation<T>,
        mut on_error: impl FnMut(&CallError, u64) -> ControlFlow<()>,
    ) -> Written<T> {
        let give_up = Instant::now() + self.profile.retry_timeout;
        let mut maybe_applied = false;
        loop {
            let sent_ms = self.now_ms();
            let error = match self.call(target, what, operation()).await {
                Ok(response) => {
                    return Written { response: Some(response), maybe_applied, sent_ms };
                }
                Err(error) => error,
            };
            maybe_applied |= error.maybe_applied;
            let may_apply_twice = maybe_applied && id.is_empty();
            if on_error(&error, sent_ms).is_break() || may_apply_twice || Instant::now() >= give_up
            {
                return Written { response: None, maybe_applied, sent_ms };
            }
            self.sleep_ms(5..100).await;
        }
    }
}
