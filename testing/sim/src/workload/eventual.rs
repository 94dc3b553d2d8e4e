//! Client workload and history for eventual namespaces.
//!
//! Clients put, delete, write with TTLs, and read and scan in sessions that move between stores. They retry a
//! request at the same store. They contact every store, including isolated ones and those in a minority, and pass
//! each result to the relevant invariant.
//!
//! Every written value is a unique number.

use crate::client_network::{CallError, ClientNetwork, Operation};
use crate::clock::EPOCH_MS;
use crate::eventual_observer::ANY_TIME_MS;
use crate::invariants::kept::{self, At, Ended, Write, Writes};
use crate::invariants::{Findings, accepted, answered_once, in_time, sessions};
use crate::trace::Trace;
use crate::workload::{ATTEMPT, delete, get, number, number_of, put, scan};
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_proto::kv;
use rdb_region::session::SessionToken;
use rdb_types::{StoreId, Timestamp};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The namespace that acknowledges before the sync.
pub const RELAXED: &str = "loose";
/// The namespace that acknowledges after the sync.
pub const SYNCED: &str = "open";
/// The number of keys in use per namespace at a time, and how long each set stays in use.
const KEYS: u64 = 10;
const ERA_MS: u64 = 9_000;
/// Time limit for retrying one write.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

/// The history of all eventual clients in a run. Clones share state.
#[derive(Clone)]
pub struct EventualLedger {
    findings: Findings,
    trace: Trace,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    writes: Writes,
    absences: Vec<sessions::Absence>,
    answers: answered_once::Answers,
    /// The store, namespace and key prefix of every acknowledged write.
    served: BTreeSet<(StoreId, &'static str, u8)>,
    by_second: BTreeMap<(StoreId, u64), u64>,
    next_value: u64,
    /// The last time that each disk was full, or `u64::MAX` while it is.
    full_until_ms: BTreeMap<StoreId, u64>,
    /// Whether a removal was requested. Its seal pauses writes, and needs a quorum to end.
    may_fence: bool,
    /// Whether a removal was allowed to leave a store out.
    may_leave_out: bool,
}

impl EventualLedger {
    /// Creates an empty history.
    pub fn new(findings: Findings, trace: Trace) -> EventualLedger {
        EventualLedger { findings, trace, shared: Arc::default() }
    }

    /// Records that a store's clock jumped or drifted.
    pub fn clock_goes_wrong(&self) {
        self.shared.lock().writes.clock_goes_wrong();
    }

    /// Records that a store crashed and lost unsynced writes.
    pub fn crashed(&self, store: StoreId) {
        let at_ms = self.trace.now_ms();
        self.shared.lock().writes.crashed(store, at_ms);
    }

    /// Records that a removal was requested.
    pub fn may_fence(&self) {
        self.shared.lock().may_fence = true;
    }

    /// Records that a removal may leave a store out.
    pub fn may_leave_out(&self) {
        self.shared.lock().may_leave_out = true;
    }

    /// Records that a write is quarantined, or that only a removed store holds it.
    pub fn left_out(&self, at: At, stamp: Timestamp) {
        let mut shared = self.shared.lock();
        let verdict = kept::may_be_left_out(&at, stamp, shared.may_leave_out);
        self.findings.check(kept::NAME, verdict);
        shared.writes.left_out(&at, stamp);
    }

    /// Records whether a store's disk is full from now on.
    pub fn set_full(&self, store: StoreId, full: bool) {
        let now_ms = self.trace.now_ms();
        let mut shared = self.shared.lock();
        let until_ms = shared.full_until_ms.entry(store).or_default();
        *until_ms = if full { u64::MAX } else { now_ms.min(*until_ms) };
    }

    /// Whether the store's disk was full at any time after `since_ms`.
    fn was_full(&self, store: StoreId, since_ms: u64) -> bool {
        self.shared.lock().full_until_ms.get(&store) > Some(&since_ms)
    }

    /// Runs a check against the history of all writes.
    pub fn with_writes<T>(&self, check: impl FnOnce(&Writes) -> T) -> T {
        check(&self.shared.lock().writes)
    }

    /// Checks the keys that sessions did not find against the complete history.
    ///
    /// `sane` means that a majority of the clocks was never wrong. Otherwise any record with a TTL may have expired.
    pub fn check_absences(&self, sane: bool) {
        let shared = self.shared.lock();
        for absence in &shared.absences {
            let mut absence = absence.clone();
            if !sane {
                absence.now_ms = ANY_TIME_MS;
            }
            let verdict = sessions::explained(&absence, &shared.writes);
            self.findings.check(sessions::NAME, verdict);
        }
    }

    /// Writes that each store acknowledged in each simulated second.
    pub fn by_second(&self) -> BTreeMap<(StoreId, u64), u64> {
        self.shared.lock().by_second.clone()
    }
}

/// One client.
pub struct EventualClient {
    number: u64,
    client_net: ClientNetwork,
    ledger: EventualLedger,
    rng: Xoshiro256PlusPlus,
    session: sessions::Session,
    /// Session tokens by namespace and key prefix, which determine the region.
    tokens: BTreeMap<(&'static str, u8), SessionToken>,
    /// The newest version that the session has seen: its next write is newer.
    newest: u64,
    requests: u64,
}

impl EventualClient {
    /// Creates client `number`.
    pub fn new(
        number: u64,
        seed: u64,
        client_net: ClientNetwork,
        ledger: EventualLedger,
    ) -> EventualClient {
        EventualClient {
            number,
            client_net,
            ledger,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed ^ number.wrapping_mul(0xe7e7)),
            session: sessions::Session::default(),
            tokens: BTreeMap::new(),
            newest: 0,
            requests: 0,
        }
    }

    /// Runs operations in sequence until `until`, with pauses of `pace` on average.
    pub async fn run(mut self, until: Instant, pace: Duration) {
        while Instant::now() < until {
            let pause = self.rng.random_range(0..=2 * pace.as_micros() as u64);
            sleep(Duration::from_micros(pause)).await;
            match self.rng.random_range(0..100) {
                0..35 => self.read().await,
                35..65 => self.write(0).await,
                65..85 => self.delete().await,
                85..95 => {
                    let ttl_ms = self.rng.random_range(200..8_000);
                    self.write(ttl_ms).await;
                }
                _ => self.scan().await,
            }
        }
    }

    fn store(&mut self) -> StoreId {
        let stores = self.client_net.stores();
        stores[self.rng.random_range(0..stores.len())]
    }

    /// Every second client has a session. In a partition, session reads block on writes seen elsewhere, so the other
    /// clients keep all stores busy.
    fn has_session(&self) -> bool {
        self.number.is_multiple_of(2)
    }

    fn key(&mut self) -> At {
        let namespace = if self.rng.random_bool(0.5) { SYNCED } else { RELAXED };
        let era = self.ledger.trace.now_ms() / ERA_MS;
        let number = era * KEYS + self.rng.random_range(0..KEYS);
        let letter = if number.is_multiple_of(2) { 'b' } else { 'y' };
        (namespace, format!("{letter}{number}").into())
    }

    async fn attempt<T: Send + 'static>(
        &mut self,
        store: StoreId,
        what: &str,
        operation: Operation<T>,
    ) -> Result<T, CallError> {
        let began = Instant::now();
        let answer = self.client_net.call(store, ATTEMPT * 2, operation).await;
        let took_ms = began.elapsed().as_millis() as u64;
        let silent =
            matches!(&answer, Err(error) if !error.said && error.reason != "no answer in time");
        if !silent {
            let verdict = in_time::check(what, ATTEMPT.as_millis() as u64, took_ms);
            self.ledger.findings.check(in_time::NAME, verdict);
        }
        let ended = answer.as_ref().err().map(|r| r.reason.as_str());
        if ended == Some("SESSION_LOST") {
            let shared = self.ledger.shared.lock();
            // A relaxed write that a crash lost is beyond the next fence too.
            if !shared.may_leave_out && !shared.writes.any_crashed() {
                let why = format!("store {store} returned SESSION_LOST, but no store was left out");
                self.ledger.findings.report(sessions::NAME, why);
            }
            (self.session, self.tokens) = Default::default();
        }
        self.ledger.trace.note(format_args!(
            "eventual client {}: {what} at store {store}: {}",
            self.number,
            ended.unwrap_or("done")
        ));
        answer
    }

    /// Retries a write at one store until it succeeds, cannot be retried safely, or times out. Records the outcome.
    async fn persist<T: Send + 'static>(
        &mut self,
        (at, write): (&At, Write),
        id: &Bytes,
        operation: impl Fn() -> Operation<T>,
        seen: impl Fn(T) -> (u64, Option<kv::Receipt>),
    ) {
        let (store, what) = (self.store(), if write.value.is_some() { "put" } else { "delete" });
        let (again, is_deletion) = (write.clone(), write.value.is_none());
        let number = self.ledger.shared.lock().writes.began(at.clone(), write);
        let give_up = Instant::now() + RETRY_TIMEOUT;
        let mut maybe_applied = false;
        // Record the send time: a crash before the response arrives can already lose the write.
        let mut sent_ms;
        let answer = loop {
            sent_ms = self.ledger.trace.now_ms();
            match self.attempt(store, what, operation()).await {
                Ok(answer) => break Some(answer),
                Err(error) => {
                    maybe_applied |= error.maybe_applied;
                    let served = self.ledger.shared.lock().served.contains(&(store, at.0, at.1[0]));
                    let full = self.ledger.was_full(store, sent_ms);
                    let is_fenced =
                        error.reason == "NO_QUORUM" && self.ledger.shared.lock().may_fence;
                    let verdict = accepted::check(store, &error.reason, served && !is_fenced, full);
                    let right = self.ledger.with_writes(Writes::clocks_are_right);
                    let verdict = verdict.and(accepted::despite_clock(store, &error.reason, right));
                    self.ledger.findings.check(accepted::NAME, verdict);
                }
            }
            if Instant::now() >= give_up || (maybe_applied && id.is_empty()) {
                break None;
            }
            sleep(Duration::from_millis(self.rng.random_range(5..100))).await;
        };
        let at_ms = self.ledger.trace.now_ms();
        let Some(answer) = answer else {
            if !maybe_applied {
                let mut shared = self.ledger.shared.lock();
                shared.writes.ended(at, number, Ended::Refused);
            }
            return;
        };
        let (version, receipt) = seen(answer);
        let stamp = Timestamp(version);
        let verdict = sessions::wrote(stamp, Timestamp(self.after()));
        self.ledger.findings.check(sessions::NAME, verdict);
        self.newest = self.newest.max(version);
        {
            let mut shared = self.ledger.shared.lock();
            let ended = Ended::Acknowledged { stamp, at_ms: sent_ms };
            shared.writes.ended(at, number, ended);
            shared.served.insert((store, at.0, at.1[0]));
            *shared.by_second.entry((store, at_ms / 1_000)).or_default() += 1;
        }
        self.session.knows(at.clone(), stamp, is_deletion, at_ms);
        self.remember(at, receipt);
        if !id.is_empty() && self.rng.random_range(0..10) == 0 {
            self.repeat((at, again), (store, sent_ms), version, id, operation, seen).await;
        }
    }

    /// Repeats an acknowledged write, as a client does after a lost response, and checks that the response is the same.
    async fn repeat<T: Send + 'static>(
        &mut self,
        (at, write): (&At, Write),
        (store, at_ms): (StoreId, u64),
        version: u64,
        id: &Bytes,
        operation: impl Fn() -> Operation<T>,
        seen: impl Fn(T) -> (u64, Option<kv::Receipt>),
    ) {
        let pause = self.rng.random_range(1..800);
        sleep(Duration::from_millis(pause)).await;
        let again = self.attempt(store, "write again", operation()).await;
        let mut shared = self.ledger.shared.lock();
        // A crash may have lost a relaxed write together with its request id, so the repeat is a new write. The same
        // holds for a quarantined write.
        if shared.may_leave_out || (write.relaxed && shared.writes.crashed_since(store, at_ms)) {
            shared.writes.began(at.clone(), write);
            return;
        }
        let Ok(again) = again else { return };
        for version in [version, seen(again).0] {
            let verdict = shared.answers.seen(id, format!("version {version}"));
            self.ledger.findings.check(answered_once::NAME, verdict);
        }
    }

    async fn write(&mut self, ttl_ms: u64) {
        let (at, id) = (self.key(), self.sometimes_id());
        let value = {
            let mut shared = self.ledger.shared.lock();
            shared.next_value += 1;
            shared.next_value
        };
        let message = kv::PutRequest {
            namespace: at.0.to_owned(),
            key: at.1.clone(),
            value: number(value),
            ttl_ms: ttl_ms as i64,
            request_id: id.clone(),
            after_version: self.after(),
            ..Default::default()
        };
        let write = Write {
            value: Some(value),
            ttl_ms,
            relaxed: at.0 == RELAXED,
            ended: Ended::Unknown,
            began_ms: self.ledger.trace.now_ms(),
        };
        self.persist(
            (&at, write),
            &id,
            || put(message.clone()),
            |answer| (answer.version, answer.receipt),
        )
        .await;
    }

    async fn delete(&mut self) {
        let (at, id) = (self.key(), self.sometimes_id());
        let message = kv::DeleteRequest {
            namespace: at.0.to_owned(),
            key: at.1.clone(),
            request_id: id.clone(),
            after_version: self.after(),
            ..Default::default()
        };
        let write = Write {
            value: None,
            ttl_ms: 0,
            relaxed: at.0 == RELAXED,
            ended: Ended::Unknown,
            began_ms: self.ledger.trace.now_ms(),
        };
        self.persist(
            (&at, write),
            &id,
            || delete(message.clone()),
            |answer| (answer.version, answer.receipt),
        )
        .await;
    }

    /// The version that this client's next write must exceed.
    fn after(&self) -> u64 {
        if self.has_session() { self.newest } else { 0 }
    }

    fn options(&self, at: &At) -> kv::ReadOptions {
        let token = self.tokens.get(&(at.0, at.1[0]));
        let token = token.filter(|_| self.has_session());
        kv::ReadOptions {
            session: token.map(SessionToken::encode).unwrap_or_default(),
            ..Default::default()
        }
    }

    async fn read(&mut self) {
        let at = self.key();
        let store = self.store();
        let message = kv::GetRequest {
            namespace: at.0.to_owned(),
            key: at.1.clone(),
            read: Some(self.options(&at)),
        };
        if let Ok(answer) = self.attempt(store, "session read", get(message)).await {
            let found = answer.found.then_some(Timestamp(answer.version));
            self.saw(&at, found, store);
            self.remember(&at, answer.receipt);
        }
    }

    async fn scan(&mut self) {
        let (at, store) = (self.key(), self.store());
        let message = kv::ScanRequest {
            namespace: at.0.to_owned(),
            start: at.1.clone(),
            end: Bytes::copy_from_slice(&[at.1[0] + 1]),
            limit: 20,
            read: Some(self.options(&at)),
            ..Default::default()
        };
        let Ok(pages) = self.attempt(store, "session scan", scan(message)).await else {
            return;
        };
        for page in pages {
            for entry in &page.entries {
                let found = (at.0, entry.key.clone());
                self.saw(&found, Some(Timestamp(entry.version)), store);
            }
            let first = page.entries.first().map(|entry| entry.key.clone());
            if first.as_ref() != Some(&at.1) {
                self.saw(&at, None, store);
            }
            self.remember(&at, page.receipt);
        }
    }

    fn saw(&mut self, at: &At, found: Option<Timestamp>, store: StoreId) {
        if !self.has_session() {
            return;
        }
        self.newest = self.newest.max(found.map_or(0, |stamp| stamp.0));
        let at_ms = self.ledger.trace.now_ms();
        let mut shared = self.ledger.shared.lock();
        let by = format!("client {}: store {store} at {at_ms} ms", self.number);
        let times = (at_ms, EPOCH_MS + at_ms);
        match self.session.read(at, found, times, &by, &shared.writes) {
            Ok(absence) => shared.absences.extend(absence),
            Err(why) => self.ledger.findings.report(sessions::NAME, why),
        }
    }

    fn sometimes_id(&mut self) -> Bytes {
        if !self.rng.random_bool(0.7) {
            return Bytes::new();
        }
        self.requests += 1;
        format!("eventual {} request {}", self.number, self.requests).into()
    }

    /// Merges a response's token into the session's. A write's token does not include what the session saw before.
    fn remember(&mut self, at: &At, receipt: Option<kv::Receipt>) {
        let Some(receipt) = receipt else { return };
        let Some(token) = SessionToken::decode(&receipt.session) else {
            return;
        };
        match self.tokens.entry((at.0, at.1[0])) {
            Entry::Occupied(mut known) => {
                let of_one_region = known.get_mut().join(&token);
                debug_assert!(of_one_region);
            }
            Entry::Vacant(entry) => drop(entry.insert(token)),
        }
    }
}

/// Decodes a written value.
pub fn value_of(bytes: &[u8]) -> u64 {
    number_of(bytes)
}
