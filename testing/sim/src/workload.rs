//! Client workload and history for strong namespaces.
//!
//! Clients read, write, compare-and-swap and delete shared registers. They also use write-once keys, scans,
//! sessions and retries, and pass each result to the relevant invariant.
//!
//! Every written value is a unique number. A version therefore identifies one value, and a version mismatch means
//! that the register held a different value.

mod bank;
pub mod eventual;
pub mod switched;

use crate::client_network::{CallError, ClientNetwork, Operation};
use crate::invariants::{
    Findings, answered_once, freshness, in_time, nothing_lost, truthful_errors,
};
use crate::trace::Trace;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_check::{Call, Op, Outcome, Recorder};
use rdb_proto::kv::{self, Consistency, compare_and_swap_request::Change};
use rdb_region::session::SessionToken;
use rdb_server::api::{Caller, RequestContext};
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The number of registers in use at a time. The set changes, so that histories stay short enough to check.
const REGISTERS: u64 = 8;
/// Time for which one set of registers is in use.
const ERA_MS: u64 = 8_000;
/// Time limit for retrying one operation.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for one call: the `request_timeout` of the simulated stores.
pub const ATTEMPT: Duration = Duration::from_secs(3);
/// The namespace of registers.
pub const REGISTER_NAMESPACE: &str = "registers";
/// The namespace of write-once keys.
pub const PUTS_NAMESPACE: &str = "puts";

/// The history of all strong clients in a run. Clones share state.
#[derive(Clone)]
pub struct Ledger {
    /// The violations found.
    pub findings: Findings,
    /// The event trace.
    pub trace: Trace,
    pub(crate) recorder: Recorder,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    puts: nothing_lost::Puts,
    /// Keys for which every put was rejected as not applied.
    refused_puts: BTreeSet<u64>,
    freshness: freshness::Freshness,
    answers: answered_once::Answers,
    tally: Tally,
    next_value: u64,
}

/// Counts of call outcomes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Writes whose outcome is not known.
    pub unknown: u64,
    /// Bank transfers that were acknowledged.
    pub transfers: u64,
    /// Reads that were answered.
    pub read: u64,
    /// Failed calls, by reason.
    pub refused: BTreeMap<String, u64>,
    /// Writes that were acknowledged in each simulated second.
    pub by_second: BTreeMap<u64, u64>,
}

impl Ledger {
    /// Creates an empty history.
    pub fn new(findings: Findings, trace: Trace) -> Ledger {
        let time = trace.clone();
        let clock = move || time.now().as_nanos() as u64;
        Ledger { findings, trace, recorder: Recorder::with_clock(clock), shared: Arc::default() }
    }

    /// The calls on registers.
    pub fn calls(&self) -> Vec<Call> {
        self.recorder.calls()
    }

    /// Returns the counts of call outcomes.
    pub fn tally(&self) -> Tally {
        self.shared.lock().tally.clone()
    }

    /// Checks a linearizable scan of the write-once keys.
    pub fn check_puts(&self, found: &BTreeSet<u64>) {
        let shared = self.shared.lock();
        let honest = truthful_errors::check(&shared.refused_puts, found);
        self.findings.check(truthful_errors::NAME, honest);
        self.findings.check(nothing_lost::NAME, shared.puts.check(found));
    }

    /// Returns a new unique value.
    pub(crate) fn value(&self) -> u64 {
        let mut shared = self.shared.lock();
        shared.next_value += 1;
        shared.next_value
    }

    /// Records an acknowledged write.
    pub(crate) fn acknowledged(&self, receipt: Option<&kv::Receipt>) {
        let now_ms = self.trace.now_ms();
        let mut shared = self.shared.lock();
        shared.tally.acknowledged += 1;
        *shared.tally.by_second.entry(now_ms / 1_000).or_default() += 1;
        if let Some(receipt) = receipt {
            let region = RegionId(receipt.region_id);
            shared.freshness.acknowledged(region, receipt.revision, now_ms);
        }
    }

    /// Checks the freshness of a read that started at `asked_ms` with this session.
    pub(crate) fn answered(&self, receipt: Option<&kv::Receipt>, asked_ms: u64, session: &Bytes) {
        let mut shared = self.shared.lock();
        shared.tally.read += 1;
        let Some(receipt) = receipt else { return };
        let region = RegionId(receipt.region_id);
        let known = SessionToken::decode(session)
            .filter(|token| token.region() == region)
            .map_or(0, |token| token.revision());
        let verdict = shared.freshness.answered(
            region,
            receipt.revision,
            asked_ms,
            receipt.staleness_bound_ms,
            known,
        );
        self.findings.check(freshness::NAME, verdict);
    }

    /// Counts a call that was rejected or got no response.
    pub(crate) fn refused(&self, reason: &str) {
        let mut shared = self.shared.lock();
        *shared.tally.refused.entry(reason.to_owned()).or_default() += 1;
    }

    /// Counts a write with an unknown outcome.
    pub(crate) fn unknown(&self) {
        self.shared.lock().tally.unknown += 1;
    }

    /// Records the outcome of a put to a write-once key.
    pub(crate) fn put_once(&self, key: u64, fate: &Outcome) {
        let mut shared = self.shared.lock();
        match fate {
            Outcome::NotApplied => shared.refused_puts.insert(key),
            Outcome::Unknown => shared.puts.unknown.insert(key),
            _ => shared.puts.acknowledged.insert(key),
        };
    }

    /// Checks that all responses to this request id are the same.
    pub(crate) fn answered_once(&self, id: &Bytes, answer: String) {
        let verdict = self.shared.lock().answers.seen(id, answer);
        self.findings.check(answered_once::NAME, verdict);
    }
}

/// One client.
pub struct Client {
    number: u64,
    client_net: ClientNetwork,
    ledger: Ledger,
    rng: Xoshiro256PlusPlus,
    /// The last known version and value of each register.
    known: BTreeMap<u64, (u64, Option<u64>)>,
    session: Bytes,
    requests: u64,
}

/// The outcome of a write, as seen by its caller.
enum Ended<T> {
    Answered(T),
    NotApplied,
    Unknown,
}

impl<T> Ended<T> {
    fn outcome(&self, of_answer: impl FnOnce(&T) -> Outcome) -> Outcome {
        match self {
            Ended::Answered(answer) => of_answer(answer),
            Ended::NotApplied => Outcome::NotApplied,
            Ended::Unknown => Outcome::Unknown,
        }
    }
}

impl Client {
    /// Creates client `number`.
    pub fn new(number: u64, seed: u64, client_net: ClientNetwork, ledger: Ledger) -> Client {
        Client {
            number,
            client_net,
            ledger,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed ^ number.wrapping_mul(0xc11e)),
            known: BTreeMap::new(),
            session: Bytes::new(),
            requests: 0,
        }
    }

    /// Runs operations in sequence until `until`, with pauses of `pace` on average.
    pub async fn run(mut self, until: Instant, pace: Duration) {
        while Instant::now() < until {
            let pause = self.rng.random_range(0..=2 * pace.as_micros() as u64);
            sleep(Duration::from_micros(pause)).await;
            match self.rng.random_range(0..100) {
                0..30 => self.read().await,
                30..50 => self.write().await,
                50..64 => self.swap().await,
                64..70 => self.delete().await,
                70..82 => self.put_once().await,
                82..97 => self.read_stale().await,
                _ => self.scan().await,
            }
        }
    }

    /// Puts a new key every `pace` until `until`, starting at a random offset.
    pub async fn only_write(mut self, until: Instant, pace: Duration) {
        let mut due = Instant::now() + pace.mul_f64(self.rng.random());
        while due < until {
            sleep_until(due).await;
            self.put_once().await;
            due += pace;
        }
        // The linearizability check rejects a history without reads.
        for _ in 0..REGISTERS {
            self.write().await;
            self.read().await;
        }
    }

    fn register(&mut self) -> u64 {
        let era = self.ledger.trace.now_ms() / ERA_MS;
        era * REGISTERS + self.rng.random_range(0..REGISTERS)
    }

    fn store(&mut self) -> StoreId {
        let stores = self.client_net.stores();
        stores[self.rng.random_range(0..stores.len())]
    }

    fn request_id(&mut self) -> Bytes {
        self.requests += 1;
        format!("client {} request {}", self.number, self.requests).into()
    }

    /// Calls a random store, and checks that it responds by its deadline.
    async fn attempt<T: Send + 'static>(
        &mut self,
        what: &str,
        operation: Operation<T>,
    ) -> Result<T, CallError> {
        let store = self.store();
        let began = Instant::now();
        // Wait longer than the store's deadline, so that a late response is detected.
        let answer = self.client_net.call(store, ATTEMPT * 2, operation).await;
        let took_ms = began.elapsed().as_millis() as u64;
        let silent =
            matches!(&answer, Err(error) if !error.said && error.reason != "no answer in time");
        if !silent {
            let verdict = in_time::check(what, ATTEMPT.as_millis() as u64, took_ms);
            self.ledger.findings.check(in_time::NAME, verdict);
        }
        let (number, ended) = (self.number, answer.as_ref().err().map(|r| r.reason.as_str()));
        self.ledger.trace.note(format_args!(
            "client {number}: {what} at store {store}: {}",
            ended.unwrap_or("done")
        ));
        if let Err(error) = &answer {
            self.ledger.refused(&error.reason);
        }
        answer
    }

    /// Retries a write until it succeeds, cannot be retried safely, or times out.
    async fn persist<T: Send + 'static>(
        &mut self,
        what: &str,
        repeatable: bool,
        operation: impl Fn() -> Operation<T>,
    ) -> Ended<T> {
        let give_up = Instant::now() + RETRY_TIMEOUT;
        let mut maybe_applied = false;
        loop {
            match self.attempt(what, operation()).await {
                Ok(answer) => return Ended::Answered(answer),
                Err(error) => maybe_applied |= error.maybe_applied,
            }
            if Instant::now() >= give_up || (maybe_applied && !repeatable) {
                break;
            }
            sleep(Duration::from_millis(self.rng.random_range(5..100))).await;
        }
        if maybe_applied {
            self.ledger.unknown();
            Ended::Unknown
        } else {
            Ended::NotApplied
        }
    }

    /// Occasionally repeats an acknowledged write, as a client does after a lost response, and checks that the response
    /// is the same.
    async fn answered_once<T: Send + 'static>(
        &mut self,
        what: &str,
        id: &Bytes,
        first: String,
        operation: Operation<T>,
        show: impl Fn(&T) -> String,
    ) {
        self.ledger.answered_once(id, first);
        if self.rng.random_range(0..10) == 0
            && let Ok(again) = self.attempt(what, operation).await
        {
            self.ledger.answered_once(id, show(&again));
        }
    }

    async fn read(&mut self) {
        let register = self.register();
        let (asked_ms, session) = (self.ledger.trace.now_ms(), self.session.clone());
        let read = kv::ReadOptions {
            consistency: Consistency::Linearizable as i32,
            session: session.clone(),
            seen_epoch: 0,
        };
        let message = kv::GetRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            read: Some(read),
        };
        let token = self.ledger.recorder.invoke(self.number, register, Op::Read);
        match self.attempt("read", get(message)).await {
            Ok(answer) => {
                let value = value_of(&answer);
                self.ledger.recorder.complete(token, Outcome::Read(value));
                self.known.insert(register, (answer.version, value));
                self.ledger.answered(answer.receipt.as_ref(), asked_ms, &session);
                self.remember(answer.receipt);
            }
            // A namespace that does not exist yet reads as empty.
            Err(error) if error.reason == "NAMESPACE_NOT_FOUND" => {
                self.ledger.recorder.complete(token, Outcome::Read(None));
            }
            Err(_) => drop(token),
        }
    }

    async fn read_stale(&mut self) {
        let register = self.register();
        let (asked_ms, session) = (self.ledger.trace.now_ms(), self.session.clone());
        let message = kv::GetRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            read: Some(kv::ReadOptions {
                consistency: Consistency::Stale as i32,
                session: session.clone(),
                seen_epoch: 0,
            }),
        };
        if let Ok(answer) = self.attempt("stale read", get(message)).await {
            self.ledger.answered(answer.receipt.as_ref(), asked_ms, &session);
            self.remember(answer.receipt);
        }
    }

    async fn write(&mut self) {
        let (register, value) = (self.register(), self.ledger.value());
        let id = self.sometimes_id();
        let message = kv::PutRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            value: number(value),
            request_id: id.clone(),
            ..Default::default()
        };
        let token = self.ledger.recorder.invoke(self.number, register, Op::Write(value));
        let ended = self.persist("write", !id.is_empty(), || put(message.clone())).await;
        self.ledger.recorder.complete(token, ended.outcome(|_| Outcome::Done));
        let Ended::Answered(answer) = ended else {
            return;
        };
        self.known.insert(register, (answer.version, Some(value)));
        self.ledger.acknowledged(answer.receipt.as_ref());
        self.remember(answer.receipt);
        if !id.is_empty() {
            let show = |answer: &kv::PutResponse| format!("version {}", answer.version);
            let first = format!("version {}", answer.version);
            self.answered_once("write again", &id, first, put(message), show).await;
        }
    }

    async fn swap(&mut self) {
        let (register, value) = (self.register(), self.ledger.value());
        let (expected, from) = self.known.get(&register).copied().unwrap_or((0, None));
        let id = self.sometimes_id();
        let message = kv::CompareAndSwapRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            expected_version: expected,
            change: Some(Change::Value(number(value))),
            request_id: id.clone(),
            ..Default::default()
        };
        let op = Op::Cas { from, to: value };
        let token = self.ledger.recorder.invoke(self.number, register, op);
        let ended = self.persist("swap", !id.is_empty(), || swap(message.clone())).await;
        let outcome =
            ended.outcome(|answer| if answer.success { Outcome::Done } else { Outcome::CasLost });
        self.ledger.recorder.complete(token, outcome);
        let Ended::Answered(answer) = ended else {
            return;
        };
        if answer.success {
            self.known.insert(register, (answer.new_version, Some(value)));
            self.ledger.acknowledged(answer.receipt.as_ref());
        } else {
            self.known.remove(&register);
        }
        self.remember(answer.receipt.clone());
        if !id.is_empty() {
            let show = |answer: &kv::CompareAndSwapResponse| {
                format!("{} {}", answer.success, answer.new_version)
            };
            let first = show(&answer);
            self.answered_once("swap again", &id, first, swap(message), show).await;
        }
    }

    async fn delete(&mut self) {
        let register = self.register();
        let id = self.sometimes_id();
        let message = kv::DeleteRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            request_id: id.clone(),
            ..Default::default()
        };
        let token = self.ledger.recorder.invoke(self.number, register, Op::Delete);
        let ended = self.persist("delete", !id.is_empty(), || delete(message.clone())).await;
        self.ledger.recorder.complete(token, ended.outcome(|_| Outcome::Done));
        if let Ended::Answered(answer) = ended {
            self.known.insert(register, (0, None));
            self.ledger.acknowledged(answer.receipt.as_ref());
            self.remember(answer.receipt);
        }
    }

    async fn put_once(&mut self) {
        let value = self.ledger.value();
        let id = self.sometimes_id();
        let message = kv::PutRequest {
            namespace: PUTS_NAMESPACE.to_owned(),
            key: key(value),
            value: number(value),
            request_id: id.clone(),
            ..Default::default()
        };
        let ended = self.persist("put", !id.is_empty(), || put(message.clone())).await;
        self.ledger.put_once(value, &ended.outcome(|_| Outcome::Done));
        if let Ended::Answered(answer) = ended {
            self.ledger.acknowledged(answer.receipt.as_ref());
            self.remember(answer.receipt);
        }
    }

    async fn scan(&mut self) {
        let asked_ms = self.ledger.trace.now_ms();
        let mut message = scan_of(PUTS_NAMESPACE);
        // Scan only a part. The final check reads everything.
        message.start = key(self.rng.random_range(0..10_000));
        message.limit = 50;
        message.reverse = self.rng.random_bool(0.3);
        let asked = message.clone();
        let there = self.ledger.shared.lock().puts.acknowledged.clone();
        if let Ok(pages) = self.attempt("scan", scan(message)).await {
            let verdict = nothing_missing(&asked, &pages, &there);
            self.ledger.findings.check(nothing_lost::NAME, verdict);
            for page in pages {
                self.ledger.answered(page.receipt.as_ref(), asked_ms, &Bytes::new());
            }
        }
    }

    fn sometimes_id(&mut self) -> Bytes {
        if self.rng.random_bool(0.7) { self.request_id() } else { Bytes::new() }
    }

    fn remember(&mut self, receipt: Option<kv::Receipt>) {
        if let Some(receipt) = receipt {
            self.session = receipt.session;
        }
    }
}

/// Reads every register that was used, and all write-once keys, from `store`.
///
/// # Errors
/// A read still fails at `give_up`.
pub async fn read_all(
    client_net: &ClientNetwork,
    ledger: &Ledger,
    store: StoreId,
    give_up: Instant,
) -> Result<(), CallError> {
    let registers: BTreeSet<u64> = ledger.calls().iter().map(|call| call.key).collect();
    for register in registers {
        let message = kv::GetRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            read: None,
        };
        let process = 1_000 + u64::from(store.get());
        let token = ledger.recorder.invoke(process, register, Op::Read);
        let answer = call_with_retries(client_net, store, give_up, || get(message.clone())).await?;
        let read = Outcome::Read(value_of(&answer));
        ledger.recorder.complete(token, read);
    }
    let pages =
        call_with_retries(client_net, store, give_up, || scan(scan_of(PUTS_NAMESPACE))).await?;
    let entries = pages.iter().flat_map(|page| &page.entries);
    let found = entries.map(|entry| number_of(&entry.value)).collect();
    ledger.check_puts(&found);
    Ok(())
}

/// Retries a call until it succeeds or `give_up` has passed.
async fn call_with_retries<T: Send + 'static>(
    client_net: &ClientNetwork,
    store: StoreId,
    give_up: Instant,
    operation: impl Fn() -> Operation<T>,
) -> Result<T, CallError> {
    loop {
        match client_net.call(store, ATTEMPT, operation()).await {
            Err(_) if Instant::now() < give_up => sleep(Duration::from_millis(20)).await,
            answer => return answer,
        }
    }
}

/// Puts and deletes keys at `store`, to see whether it serves.
///
/// # Errors
/// A call fails.
pub async fn probe(
    client_net: &ClientNetwork,
    ledger: &Ledger,
    store: StoreId,
) -> Result<(), CallError> {
    for namespace in [REGISTER_NAMESPACE, PUTS_NAMESPACE] {
        // Use both ends of the key space, to reach every region.
        for at in [0, u64::MAX / 2] {
            let value = ledger.value();
            let register = at + (1 << 40) + u64::from(store.get());
            let message = kv::PutRequest {
                namespace: namespace.to_owned(),
                key: format!("{}{register}", if at == 0 { "a" } else { "z" }).into(),
                value: number(value),
                request_id: format!("probe {value}").into(),
                ..Default::default()
            };
            client_net.call(store, ATTEMPT, put(message.clone())).await?;
            let message = kv::DeleteRequest {
                namespace: namespace.to_owned(),
                key: message.key,
                ..Default::default()
            };
            client_net.call(store, ATTEMPT, delete(message)).await?;
        }
    }
    Ok(())
}

/// Deletes an unused key at each end of a namespace, to see whether `store` accepts writes in all its regions.
///
/// # Errors
/// A delete still fails at `give_up`.
pub async fn takes_writes(
    client_net: &ClientNetwork,
    store: StoreId,
    namespace: &str,
    give_up: Instant,
) -> Result<(), CallError> {
    for key in ["a", "z"] {
        let message = kv::DeleteRequest {
            namespace: namespace.to_owned(),
            key: key.into(),
            ..Default::default()
        };
        call_with_retries(client_net, store, give_up, || delete(message.clone())).await?;
    }
    Ok(())
}

/// Returns the key of a register. Even and odd numbers get different prefixes, so they are in different regions if the
/// namespace is split.
pub(crate) fn key(number: u64) -> Bytes {
    let letter = if number.is_multiple_of(2) { 'b' } else { 'y' };
    format!("{letter}{number}").into()
}

pub(crate) fn number(value: u64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

pub(crate) fn number_of(value: &[u8]) -> u64 {
    value.try_into().map_or(u64::MAX, u64::from_be_bytes)
}

pub(crate) fn value_of(answer: &kv::GetResponse) -> Option<u64> {
    answer.found.then(|| number_of(&answer.value))
}

/// Checks that a scan of write-once keys found, within the range that it covered, every key acknowledged before it
/// began (`there`).
fn nothing_missing(
    asked: &kv::ScanRequest,
    pages: &[kv::ScanResponse],
    there: &BTreeSet<u64>,
) -> Result<(), String> {
    let entries = pages.iter().flat_map(|page| &page.entries);
    let found: BTreeSet<Bytes> = entries.map(|entry| entry.key.clone()).collect();
    let is_whole = found.len() < asked.limit as usize;
    let seen = |key: &Bytes| match (is_whole, asked.reverse) {
        (true, _) => true,
        (false, false) => found.last().is_some_and(|last| key <= last),
        (false, true) => found.first().is_some_and(|last| key >= last),
    };
    let keys = there.iter().map(|number| key(*number));
    let mut missing = keys.filter(|key| *key >= asked.start && seen(key) && !found.contains(key));
    match missing.next() {
        None => Ok(()),
        Some(key) => Err(format!(
            "a scan from {} missed {}, which was acknowledged before the scan started",
            asked.start.escape_ascii(),
            key.escape_ascii()
        )),
    }
}

fn scan_of(namespace: &str) -> kv::ScanRequest {
    kv::ScanRequest { namespace: namespace.to_owned(), ..Default::default() }
}

fn context() -> RequestContext {
    RequestContext::new(Caller::Local, None)
}

pub(crate) fn get(message: kv::GetRequest) -> Operation<kv::GetResponse> {
    Box::new(move |api| async move { api.get(&context(), message).await }.boxed())
}

pub(crate) fn put(message: kv::PutRequest) -> Operation<kv::PutResponse> {
    Box::new(move |api| async move { api.put(&context(), message).await }.boxed())
}

pub(crate) fn delete(message: kv::DeleteRequest) -> Operation<kv::DeleteResponse> {
    Box::new(move |api| async move { api.delete(&context(), message).await }.boxed())
}

pub(crate) fn swap(message: kv::CompareAndSwapRequest) -> Operation<kv::CompareAndSwapResponse> {
    Box::new(move |api| async move { api.compare_and_swap(&context(), message).await }.boxed())
}

pub(crate) fn scan(message: kv::ScanRequest) -> Operation<Vec<kv::ScanResponse>> {
    Box::new(move |api| {
        async move {
            let mut pages = api.scan(&context(), message, None).await?;
            let mut read = Vec::new();
            while let Some(page) = pages.next().await {
                read.push(page?);
            }
            Ok(read)
        }
        .boxed()
    })
}
