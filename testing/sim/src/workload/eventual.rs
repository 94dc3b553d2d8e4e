//! The workload and history for eventual namespaces.
//!
//! Clients put, delete, write with TTLs, and read and scan in sessions that move between stores. They retry a
//! request at the same store. They contact every store, including isolated ones and those in a minority, and pass
//! each result to the relevant invariant.
//!
//! Every written value is a unique number.

use super::requests::{delete, get, key, number, put, timed_scan};
use crate::client::{Client, Profile, Target, Workload};
use crate::client_network::{CallError, Operation};
use crate::clock::{ANY_TIME_MS, EPOCH_MS};
use crate::invariants::kept::{self, NamespacedKey, Write, WriteOutcome, Writes};
use crate::invariants::{Findings, accepted, answered_once, sessions};
use crate::trace::Trace;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngExt;
use rdb_proto::kv;
use rdb_region::session::SessionToken;
use rdb_types::{StoreId, Timestamp};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

/// The namespace that acknowledges before the sync.
pub const RELAXED: &str = "loose";
/// The namespace that acknowledges after the sync.
pub const SYNCED: &str = "open";

pub(crate) const PROFILE: Profile = Profile {
    name: "eventual client",
    id_prefix: "eventual",
    salt: 0xe7e7,
    keys: 10,
    era_ms: 9_000,
    sends_id: |rng| rng.random_bool(0.7),
    retry_timeout: Duration::from_secs(2),
    repeat_one_in: 10,
};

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
    /// Whether a store may have no replica, and so depend on others.
    may_forward: bool,
    /// Whether a removal was allowed to leave a store out.
    may_leave_out: bool,
}

impl EventualLedger {
    /// Creates an empty history.
    pub fn new(findings: Findings, trace: Trace) -> EventualLedger {
        EventualLedger { findings, trace, shared: Arc::default() }
    }

    /// Records that a store's clock jumped or drifted.
    pub fn record_clock_fault(&self) {
        self.shared.lock().writes.record_clock_fault();
    }

    /// Records that a store crashed and lost unsynced writes.
    pub fn crashed(&self, store: StoreId) {
        let at_ms = self.trace.now_ms();
        self.shared.lock().writes.crashed(store, at_ms);
    }

    /// Records that a store may have no replica.
    pub fn may_forward(&self) {
        self.shared.lock().may_forward = true;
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
    pub fn left_out(&self, at: NamespacedKey, timestamp: Timestamp) {
        let mut shared = self.shared.lock();
        let verdict = kept::may_be_left_out(&at, timestamp, shared.may_leave_out);
        self.findings.check(kept::NAME, verdict);
        shared.writes.left_out(&at, timestamp);
    }

    /// Records whether a store's disk is full from now on.
    pub fn set_full(&self, store: StoreId, full: bool) {
        let now_ms = self.trace.now_ms();
        let mut shared = self.shared.lock();
        let until_ms = shared.full_until_ms.entry(store).or_default();
        *until_ms = if full { u64::MAX } else { now_ms.min(*until_ms) };
    }

    /// Checks that a store had a valid reason to fail a write that was sent at `sent_ms`.
    fn check_rejection(&self, store: StoreId, at: &NamespacedKey, error: &CallError, sent_ms: u64) {
        let shared = self.shared.lock();
        let served = !shared.may_forward && shared.served.contains(&(store, at.0, at.1[0]));
        let was_full = shared.full_until_ms.get(&store) > Some(&sent_ms);
        let is_fenced = error.reason == "NO_QUORUM" && shared.may_fence;
        let verdict = accepted::check(store, &error.reason, served && !is_fenced, was_full)
            .and(accepted::despite_clock(store, &error.reason, shared.writes.clocks_are_right()));
        self.findings.check(accepted::NAME, verdict);
    }

    /// Runs a check against the history of all writes.
    pub fn with_writes<T>(&self, check: impl FnOnce(&Writes) -> T) -> T {
        check(&self.shared.lock().writes)
    }

    /// Checks the keys that sessions did not find against the complete history.
    ///
    /// `most_clocks_correct` means that a majority of the clocks was never wrong. Otherwise any record with a TTL may have expired.
    pub fn check_absences(&self, most_clocks_correct: bool) {
        let shared = self.shared.lock();
        for absence in &shared.absences {
            let mut absence = absence.clone();
            if !most_clocks_correct {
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

/// The state of one client.
pub(crate) struct Eventual {
    ledger: EventualLedger,
    /// Every second client has a session. In a partition, session reads block on writes seen elsewhere, so the other
    /// clients keep all stores busy.
    has_session: bool,
    session: sessions::Session,
    is_sharded: bool,
    /// Session tokens by [`Eventual::scope`].
    tokens: BTreeMap<NamespacedKey, SessionToken>,
    /// The newest version that the session has seen: its next write is newer.
    newest: u64,
}

impl Workload for Eventual {
    async fn step(&mut self, client: &mut Client) {
        match client.rng.random_range(0..100) {
            0..35 => self.read(client).await,
            35..65 => self.write(client, 0).await,
            65..85 => self.delete(client).await,
            85..95 => {
                let ttl_ms = client.rng.random_range(200..8_000);
                self.write(client, ttl_ms).await;
            }
            // The token of a sharded scan is a cursor.
            _ if self.is_sharded => self.read(client).await,
            _ => self.scan(client).await,
        }
    }
}

impl Eventual {
    pub(crate) fn new(client: &Client, ledger: EventualLedger, is_sharded: bool) -> Eventual {
        Eventual {
            is_sharded,
            ledger,
            has_session: client.number.is_multiple_of(2),
            session: sessions::Session::default(),
            tokens: BTreeMap::new(),
            newest: 0,
        }
    }

    async fn call<T: Send + 'static>(
        &mut self,
        client: &mut Client,
        store: StoreId,
        what: &str,
        operation: Operation<T>,
    ) -> Result<T, CallError> {
        let result = client.call(Target::Store(store), what, operation).await;
        result.inspect_err(|error| self.check_session_lost(store, error))
    }

    /// If the error says that the session is lost, checks that this is possible and starts a new session.
    fn check_session_lost(&mut self, store: StoreId, error: &CallError) {
        if error.reason == "SESSION_LOST" {
            let shared = self.ledger.shared.lock();
            // A session is also lost if it saw a relaxed write that a crash discarded before the next fence.
            if !shared.may_leave_out && !shared.writes.any_crashed() {
                let why = format!("store {store} returned SESSION_LOST, but no store was left out");
                self.ledger.findings.report(sessions::NAME, why);
            }
            (self.session, self.tokens) = Default::default();
        }
    }

    /// Sends a write to one store, with retries, and records the outcome.
    async fn send_write<T: Send + 'static>(
        &mut self,
        client: &mut Client,
        (at, write): (&NamespacedKey, Write),
        id: &Bytes,
        operation: impl Fn() -> Operation<T>,
        version_and_receipt: impl Fn(T) -> (u64, Option<kv::Receipt>),
    ) {
        let (store, what) =
            (client.pick_store(), if write.value.is_some() { "put" } else { "delete" });
        let (again, is_deletion) = (write.clone(), write.value.is_none());
        let number = self.ledger.shared.lock().writes.began(at.clone(), write);
        let on_error = |error: &CallError, sent_ms| {
            self.check_session_lost(store, error);
            self.ledger.check_rejection(store, at, error, sent_ms);
            ControlFlow::Continue(())
        };
        let written = client.write(Target::Store(store), what, id, &operation, on_error).await;
        let Some(answer) = written.response else {
            if !written.maybe_applied {
                self.ledger.shared.lock().writes.ended(at, number, WriteOutcome::Refused);
            }
            return;
        };
        // The history uses the send time, because a crash before the response arrives can already lose the write.
        let (sent_ms, at_ms) = (written.sent_ms, client.now_ms());
        let (version, receipt) = version_and_receipt(answer);
        let timestamp = Timestamp(version);
        let verdict = sessions::wrote(timestamp, Timestamp(self.after()));
        self.ledger.findings.check(sessions::NAME, verdict);
        self.newest = self.newest.max(version);
        {
            let mut shared = self.ledger.shared.lock();
            let ended = WriteOutcome::Acknowledged { timestamp, at_ms: sent_ms };
            shared.writes.ended(at, number, ended);
            shared.served.insert((store, at.0, at.1[0]));
            *shared.by_second.entry((store, at_ms / 1_000)).or_default() += 1;
        }
        self.session.record_version(at.clone(), timestamp, is_deletion, at_ms);
        self.merge_token(at, receipt);
        if client.should_repeat(id) {
            self.repeat(
                client,
                (at, again),
                (store, sent_ms, version),
                id,
                operation,
                version_and_receipt,
            )
            .await;
        }
    }

    /// Repeats an acknowledged write, as a client does after a lost response, and checks that the response is the same.
    async fn repeat<T: Send + 'static>(
        &mut self,
        client: &mut Client,
        (at, write): (&NamespacedKey, Write),
        (store, at_ms, version): (StoreId, u64, u64),
        id: &Bytes,
        operation: impl Fn() -> Operation<T>,
        version_and_receipt: impl Fn(T) -> (u64, Option<kv::Receipt>),
    ) {
        client.sleep_ms(1..800).await;
        let again = self.call(client, store, "write again", operation()).await;
        let again = again.ok().map(|it| version_and_receipt(it).0);
        let mut shared = self.ledger.shared.lock();
        // A crash may have lost a relaxed write together with its request id, so the repeat is a new write. The same
        // holds for a quarantined write.
        if shared.may_leave_out
            || answered_once::may_have_changed_replica(store, version, again)
            || (write.relaxed
                && shared.writes.crashed_since(Timestamp(version).store().unwrap_or(store), at_ms))
        {
            shared.writes.began(at.clone(), write);
            return;
        }
        let Some(again) = again else { return };
        for version in [version, again] {
            let verdict = shared.answers.record(id, format!("version {version}"));
            self.ledger.findings.check(answered_once::NAME, verdict);
        }
    }

    async fn write(&mut self, client: &mut Client, ttl_ms: u64) {
        let (at, id) = (pick_key(client), client.pick_eventual_id());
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
            ended: WriteOutcome::Unknown,
            began_ms: client.now_ms(),
        };
        self.send_write(
            client,
            (&at, write),
            &id,
            || put(message.clone()),
            |answer| (answer.version, answer.receipt),
        )
        .await;
    }

    async fn delete(&mut self, client: &mut Client) {
        let (at, id) = (pick_key(client), client.pick_eventual_id());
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
            ended: WriteOutcome::Unknown,
            began_ms: client.now_ms(),
        };
        self.send_write(
            client,
            (&at, write),
            &id,
            || delete(message.clone()),
            |answer| (answer.version, answer.receipt),
        )
        .await;
    }

    /// The version that this client's next write must exceed.
    fn after(&self) -> u64 {
        if self.has_session { self.newest } else { 0 }
    }

    /// A prefix of the key whose keys are all in one region.
    fn scope(&self, at: &NamespacedKey) -> NamespacedKey {
        if self.is_sharded { at.clone() } else { (at.0, at.1.slice(..1)) }
    }

    fn options(&self, at: &NamespacedKey) -> kv::ReadOptions {
        let token = self.tokens.get(&self.scope(at));
        let token = token.filter(|_| self.has_session);
        kv::ReadOptions {
            session: token.map(SessionToken::encode).unwrap_or_default(),
            ..Default::default()
        }
    }

    async fn read(&mut self, client: &mut Client) {
        let at = pick_key(client);
        let store = client.pick_store();
        let message = kv::GetRequest {
            namespace: at.0.to_owned(),
            key: at.1.clone(),
            read: Some(self.options(&at)),
        };
        if let Ok(answer) = self.call(client, store, "session read", get(message)).await {
            let found = answer.found.then_some(Timestamp(answer.version));
            self.check_read(client, &at, found, store);
            self.merge_token(&at, answer.receipt);
        }
    }

    async fn scan(&mut self, client: &mut Client) {
        let (at, store) = (pick_key(client), client.pick_store());
        let message = kv::ScanRequest {
            namespace: at.0.to_owned(),
            start: at.1.clone(),
            end: Bytes::copy_from_slice(&[at.1[0] + 1]),
            limit: 20,
            read: Some(self.options(&at)),
            ..Default::default()
        };
        let scan = timed_scan(message, client.env.findings.clone());
        let Ok(pages) = self.call(client, store, "session scan", scan).await else {
            return;
        };
        for page in pages {
            for entry in &page.entries {
                let found = (at.0, entry.key.clone());
                self.check_read(client, &found, Some(Timestamp(entry.version)), store);
            }
            let first = page.entries.first().map(|entry| entry.key.clone());
            if first.as_ref() != Some(&at.1) {
                self.check_read(client, &at, None, store);
            }
            self.merge_token(&at, page.receipt);
        }
    }

    fn check_read(
        &mut self,
        client: &Client,
        at: &NamespacedKey,
        found: Option<Timestamp>,
        store: StoreId,
    ) {
        if !self.has_session {
            return;
        }
        self.newest = self.newest.max(found.map_or(0, |timestamp| timestamp.0));
        let at_ms = client.now_ms();
        let mut shared = self.ledger.shared.lock();
        let by = format!("client {}: store {store} at {at_ms} ms", client.number);
        let times = (at_ms, EPOCH_MS + at_ms);
        match self.session.read(at, found, times, &by, &shared.writes) {
            Ok(absence) => shared.absences.extend(absence),
            Err(why) => self.ledger.findings.report(sessions::NAME, why),
        }
    }

    /// Merges a response's token into the session's. A write's token does not include what the session saw before.
    fn merge_token(&mut self, at: &NamespacedKey, receipt: Option<kv::Receipt>) {
        let Some(receipt) = receipt else { return };
        let Some(token) = SessionToken::decode(&receipt.session) else {
            return;
        };
        match self.tokens.entry(self.scope(at)) {
            Entry::Occupied(mut known) => {
                // A shard begins with all that its parent had.
                if !known.get_mut().join(&token) && token.region() > known.get().region() {
                    known.insert(token);
                }
            }
            Entry::Vacant(entry) => drop(entry.insert(token)),
        }
    }
}

fn pick_key(client: &mut Client) -> NamespacedKey {
    let namespace = if client.rng.random_bool(0.5) { SYNCED } else { RELAXED };
    (namespace, key(client.pick_key()))
}
