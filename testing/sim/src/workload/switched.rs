//! The workload and history for a namespace that switches modes during a run.
//!
//! Clients put, delete, compare-and-swap, read and write with TTLs at every store, regardless of the current mode.
//! They retry a request only at the same store. The mode and epoch in the receipt determine which invariant checks
//! a call.
//!
//! Every written value is a unique number.

use super::requests::{delete, get, number, put, swap, value_of};
use crate::client::{Client, Profile, Target, Workload};
use crate::client_network::{CallError, Operation};
use crate::invariants::kept::{NamespacedKey, Write, WriteOutcome, Writes};
use crate::invariants::sealed_linearizable::Served;
use crate::invariants::survives_seals::Acked;
use crate::invariants::{Findings, answered_once};
use crate::trace::Trace;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngExt;
use rdb_check::{Call, Op, Outcome};
use rdb_proto::convert;
use rdb_proto::kv::{self, compare_and_swap_request::Change};
use rdb_types::{Mode, Reason, RegionId, StoreId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

/// The namespace that switches modes.
pub const SWITCHED: &str = "switched";

pub(crate) const PROFILE: Profile = Profile {
    name: "switched client",
    id_prefix: "switched",
    salt: 0x5e17,
    keys: 6,
    era_ms: 6_000,
    sends_id: |rng| !rng.random_bool(0.4),
    retry_timeout: Duration::from_secs(2),
    repeat_one_in: 8,
};

/// The history of all clients of the switched namespace. Clones share state.
#[derive(Clone)]
pub struct SwitchedLedger {
    findings: Findings,
    trace: Trace,
    shared: Arc<Mutex<Shared>>,
}

/// A receipt's region and epoch, its mode, whether it is for a write, and the store that issued it.
pub type Receipt = ((RegionId, u64), Mode, bool, StoreId);

#[derive(Default)]
struct Shared {
    writes: Writes,
    acked: Vec<Acked>,
    calls: Vec<Served>,
    receipts: BTreeSet<(u64, u64, bool, bool, StoreId)>,
    answers: answered_once::Answers,
    /// Whether a switch was ever allowed to leave a store out.
    left_out: bool,
    /// Values that a write and its repeat may both have written, each with its own version.
    rewritten: BTreeSet<u64>,

    next_value: u64,
}

impl Shared {
    /// Drops lost swaps that say nothing about a register's value. A swap compares versions, so if a value was written
    /// twice, the swap can lose to the very value that it expected.
    fn drop_ambiguous_swaps(&mut self) {
        let rewritten = &self.rewritten;
        self.calls.retain(|served| match served.call.op {
            Op::Cas { from: Some(from), .. } => {
                served.call.outcome != Outcome::CasLost || !rewritten.contains(&from)
            }
            _ => true,
        });
    }

    /// Records the repeat of a write that may have been quarantined, and so may be applied again.
    fn record_repeat(
        &mut self,
        (key, op): (&Bytes, Op),
        (process, invoked_ns, returned_ns): (u64, u64, Option<u64>),
    ) {
        let value = match op {
            Op::Read => return,
            Op::Delete => None,
            Op::Write(value) | Op::Cas { to: value, .. } => Some(value),
        };
        let again = Write { began_ms: invoked_ns / 1_000_000, ..write(value, 0) };
        self.writes.began((SWITCHED, key.clone()), again);
        self.rewritten.extend(value);
        let call = Call { process, key: 0, op, invoked_ns, returned_ns, outcome: Outcome::Unknown };
        self.calls.push(Served { key: key.clone(), call, scope: None });
    }
}

impl SwitchedLedger {
    /// Creates an empty history.
    pub fn new(findings: Findings, trace: Trace) -> SwitchedLedger {
        SwitchedLedger { findings, trace, shared: Arc::default() }
    }

    /// Records that a switch may leave a store out, so writes that only that store holds may be quarantined.
    pub fn may_leave_out(&self) {
        self.shared.lock().left_out = true;
    }

    /// Records that a write is quarantined, or that only a removed store holds it.
    pub fn left_out(&self, key: Bytes, timestamp: Timestamp) {
        let (mut shared, at) = (self.shared.lock(), (SWITCHED, key));
        let verdict = crate::invariants::kept::may_be_left_out(&at, timestamp, shared.left_out);
        self.findings.check(crate::invariants::kept::NAME, verdict);
        shared.writes.left_out(&at, timestamp);
    }

    /// Records that a store's clock jumped or drifted.
    pub fn record_clock_fault(&self) {
        self.shared.lock().writes.record_clock_fault();
    }

    /// Runs a check against the history of all clients.
    pub fn with<T>(&self, check: impl FnOnce(&[Acked], &Writes, &[Served]) -> T) -> T {
        let mut shared = self.shared.lock();
        shared.drop_ambiguous_swaps();
        check(&shared.acked, &shared.writes, &shared.calls)
    }

    /// Returns the distinct receipts.
    pub fn receipts(&self) -> Vec<Receipt> {
        let shared = self.shared.lock();
        let receipts = shared.receipts.iter();
        receipts
            .map(|(region, epoch, strong, wrote, store)| {
                let mode = if *strong { Mode::Strong } else { Mode::Eventual };
                ((RegionId(*region), *epoch), mode, *wrote, *store)
            })
            .collect()
    }

    /// Returns the regions and epochs in which a call was served as strong.
    pub fn strong_periods(&self) -> BTreeSet<(RegionId, u64)> {
        let shared = self.shared.lock();
        shared.calls.iter().filter_map(|call| call.scope).collect()
    }

    /// Counts the acknowledged writes: (strong, eventual).
    pub fn acknowledged(&self) -> (usize, usize) {
        let shared = self.shared.lock();
        let strong = shared.acked.iter().filter(|ack| ack.mode == Mode::Strong);
        let strong = strong.count();
        (strong, shared.acked.len() - strong)
    }
}

/// A store has not given up on an attempt sooner than this.
const STORE_RETRIES_AFTER_MS: u64 = 300;

/// The state of one client.
pub(crate) struct Switched {
    ledger: SwitchedLedger,
    /// Every second client sends the highest epoch that it has seen.
    sends_epoch: bool,
    /// Whether it swaps. The history assumes that an eventual namespace rejects swaps.
    swaps: bool,
    /// The last known version and value of each key.
    known: BTreeMap<Bytes, (u64, Option<u64>)>,
    /// The highest epoch seen for each key. Shards differ.
    seen_epochs: BTreeMap<Bytes, u64>,
}

/// A store's response to a write.
struct WriteResponse {
    version: u64,
    /// Whether the write was a compare-and-swap that lost.
    lost: bool,
    receipt: kv::Receipt,
}

impl From<kv::PutResponse> for WriteResponse {
    fn from(response: kv::PutResponse) -> WriteResponse {
        let receipt = response.receipt.unwrap_or_default();
        WriteResponse { version: response.version, lost: false, receipt }
    }
}

impl From<kv::DeleteResponse> for WriteResponse {
    fn from(response: kv::DeleteResponse) -> WriteResponse {
        let receipt = response.receipt.unwrap_or_default();
        WriteResponse { version: response.version, lost: false, receipt }
    }
}

impl From<kv::CompareAndSwapResponse> for WriteResponse {
    fn from(response: kv::CompareAndSwapResponse) -> WriteResponse {
        let receipt = response.receipt.unwrap_or_default();
        WriteResponse { version: response.new_version, lost: !response.success, receipt }
    }
}

impl Workload for Switched {
    async fn step(&mut self, client: &mut Client) {
        match client.rng.random_range(0..100) {
            0..38 => self.read(client).await,
            38..68 => self.put(client, 0).await,
            68..80 => self.delete(client).await,
            80..88 if self.swaps => self.swap(client).await,
            _ => {
                let ttl_ms = client.rng.random_range(200..6_000);
                self.put(client, ttl_ms).await;
            }
        }
    }
}

impl Switched {
    pub(crate) fn new(client: &Client, ledger: SwitchedLedger, swaps: bool) -> Switched {
        let sends_epoch = client.number.is_multiple_of(2);
        Switched {
            ledger,
            sends_epoch,
            swaps,
            known: BTreeMap::new(),
            seen_epochs: BTreeMap::new(),
        }
    }

    fn value(&self) -> u64 {
        let mut shared = self.ledger.shared.lock();
        shared.next_value += 1;
        shared.next_value
    }

    fn now_ns(&self) -> u64 {
        self.ledger.trace.now().as_nanos() as u64
    }

    fn seen_epoch(&self, key: &Bytes) -> u64 {
        if self.sends_epoch { self.seen_epochs.get(key).copied().unwrap_or(0) } else { 0 }
    }

    /// Records a receipt, and returns its region, epoch and mode.
    fn receipt(
        &mut self,
        key: &Bytes,
        receipt: &kv::Receipt,
        wrote: bool,
    ) -> ((RegionId, u64), Mode) {
        let region = RegionId(receipt.region_id);
        let mode = convert::mode(receipt.mode).unwrap_or_default();
        let seen_epochs = self.seen_epochs.entry(key.clone()).or_default();
        *seen_epochs = receipt.epoch.max(*seen_epochs);
        if let Some(store) = StoreId::new(u64::from(receipt.store_id)) {
            let strong = mode == Mode::Strong;
            let entry = (region.0, receipt.epoch, strong, wrote, store);
            self.ledger.shared.lock().receipts.insert(entry);
        }
        ((region, receipt.epoch), mode)
    }

    async fn read(&mut self, client: &mut Client) {
        let (store, key) = (client.pick_store(), pick_key(client, false));
        let message = kv::GetRequest {
            namespace: SWITCHED.to_owned(),
            key: key.clone(),
            read: Some(kv::ReadOptions { seen_epoch: self.seen_epoch(&key), ..Default::default() }),
        };
        let invoked_ns = self.now_ns();
        let Ok(answer) = client.call(Target::Store(store), "read", get(message)).await else {
            return;
        };
        let value = value_of(&answer);
        self.known.insert(key.clone(), (answer.version, value));
        let receipt = answer.receipt.unwrap_or_default();
        let (scope, mode) = self.receipt(&key, &receipt, false);
        if mode == Mode::Strong {
            let call = Call {
                process: client.number,
                key: 0,
                op: Op::Read,
                invoked_ns,
                returned_ns: Some(self.now_ns()),
                outcome: Outcome::Read(value),
            };
            let scope = Some(scope);
            self.ledger.shared.lock().calls.push(Served { key, call, scope });
        }
    }

    async fn put(&mut self, client: &mut Client, ttl_ms: u64) {
        let (key, id, value) =
            (pick_key(client, ttl_ms > 0), client.pick_eventual_id(), self.value());
        let message = kv::PutRequest {
            namespace: SWITCHED.to_owned(),
            key: key.clone(),
            value: number(value),
            ttl_ms: ttl_ms as i64,
            request_id: id.clone(),
            seen_epoch: self.seen_epoch(&key),
            only_epoch: 0,
            after_version: 0,
        };
        let write = write(Some(value), ttl_ms);
        let version = self
            .send_write(client, (&key, write, Op::Write(value)), &id, || put(message.clone()))
            .await;
        if let Some(version) = version {
            self.known.insert(key, (version, Some(value)));
        }
    }

    async fn delete(&mut self, client: &mut Client) {
        let (key, id) = (pick_key(client, false), client.pick_eventual_id());
        let message = kv::DeleteRequest {
            namespace: SWITCHED.to_owned(),
            key: key.clone(),
            request_id: id.clone(),
            seen_epoch: self.seen_epoch(&key),
            only_epoch: 0,
            after_version: 0,
        };
        let deleted = self
            .send_write(client, (&key, write(None, 0), Op::Delete), &id, || delete(message.clone()))
            .await;
        if deleted.is_some() {
            self.known.insert(key, (0, None));
        }
    }

    async fn swap(&mut self, client: &mut Client) {
        let (key, id, value) = (pick_key(client, false), client.pick_eventual_id(), self.value());
        let (expected, from) = self.known.get(&key).copied().unwrap_or((0, None));
        let message = kv::CompareAndSwapRequest {
            namespace: SWITCHED.to_owned(),
            key: key.clone(),
            expected_version: expected,
            change: Some(Change::Value(number(value))),
            request_id: id.clone(),
            seen_epoch: self.seen_epoch(&key),
            ..Default::default()
        };
        let op = Op::Cas { from, to: value };
        let version = self
            .send_write(client, (&key, write(Some(value), 0), op), &id, || swap(message.clone()))
            .await;
        match version {
            Some(version) => drop(self.known.insert(key, (version, Some(value)))),
            None => drop(self.known.remove(&key)),
        }
    }

    /// Sends a write to one store, with retries, and records the outcome. Returns its version.
    async fn send_write<T: Into<WriteResponse> + Send + 'static>(
        &mut self,
        client: &mut Client,
        (key, write, op): (&Bytes, Write, Op),
        id: &Bytes,
        operation: impl Fn() -> Operation<T>,
    ) -> Option<u64> {
        let store = client.pick_store();
        let what = match op {
            Op::Read | Op::Write(_) => "put",
            Op::Delete => "delete",
            Op::Cas { .. } => "swap",
        };
        let (at, expires): (NamespacedKey, bool) = ((SWITCHED, key.clone()), write.ttl_ms > 0);
        let invoked_ns = self.now_ns();
        let write = Write { began_ms: invoked_ns / 1_000_000, ..write };
        let writes = self.ledger.shared.lock().writes.began(at.clone(), write);
        // An eventual namespace would reject a swap again.
        let on_error = |error: &CallError, _| match error.reason == Reason::WrongMode.as_str() {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        };
        let begun = BTreeSet::from_iter(
            self.ledger.shared.lock().receipts.iter().map(|it| (RegionId(it.0), it.1)),
        );
        let written = client.write(Target::Store(store), what, id, &operation, on_error).await;
        let (answer, maybe_applied) = (written.response.map(T::into), written.maybe_applied);
        let call = |outcome| Call {
            process: client.number,
            key: 0,
            op,
            invoked_ns,
            returned_ns: Some(self.now_ns()),
            outcome,
        };
        let Some(answer) = answer else {
            let mut shared = self.ledger.shared.lock();
            if !maybe_applied {
                shared.writes.ended(&at, writes, WriteOutcome::Refused);
            } else if !expires {
                let (key, call) = (key.clone(), call(Outcome::Unknown));
                shared.calls.push(Served { key, call, scope: None });
            }
            return None;
        };
        let outcome = if answer.lost { Outcome::CasLost } else { Outcome::Done };
        let call = call(outcome);
        let (scope, mode) = self.receipt(key, &answer.receipt, !answer.lost);
        let at_ms = client.now_ms();
        // The store may have retried by itself, after an attempt that was applied in an earlier epoch.
        let is_slow = at_ms >= invoked_ns / 1_000_000 + STORE_RETRIES_AFTER_MS;
        let maybe_applied = maybe_applied || (is_slow && !begun.contains(&scope));
        {
            let mut shared = self.ledger.shared.lock();
            let timestamp = Timestamp(answer.version);
            let ended = if answer.lost {
                WriteOutcome::Refused
            } else {
                WriteOutcome::Acknowledged { timestamp, at_ms }
            };
            shared.writes.ended(&at, writes, ended);
            if !answer.lost && !maybe_applied && answer.version > 0 {
                shared.acked.push(Acked {
                    key: key.clone(),
                    timestamp,
                    store: timestamp.store().unwrap_or(store),
                    region: scope.0,
                    mode,
                    epoch: scope.1,
                });
            }
            // A retry can get a response from before a mode change together with a receipt from after it.
            let served = mode == Mode::Strong && !maybe_applied;
            if !expires && (served || maybe_applied) {
                shared.calls.push(Served {
                    key: key.clone(),
                    call,
                    scope: served.then_some(scope),
                });
            }
        }
        if client.should_repeat(id) {
            let first = (store, answer.version, mode == Mode::Eventual || maybe_applied);
            self.repeat(client, (&at.1, op), first, id, operation).await;
        }
        (!answer.lost).then_some(answer.version)
    }

    /// Repeats an acknowledged write, as a client does after a lost response, and checks that the response is the same
    /// in any mode.
    ///
    /// A quarantined write loses its stored response, so its repeat is a new write.
    async fn repeat<T: Into<WriteResponse> + Send + 'static>(
        &mut self,
        client: &mut Client,
        (key, op): (&Bytes, Op),
        (store, version, may_be_eventual): (StoreId, u64, bool),
        id: &Bytes,
        operation: impl Fn() -> Operation<T>,
    ) {
        client.sleep_ms(1..1_500).await;
        let invoked_ns = self.now_ns();
        let answer = client.call(Target::Store(store), "write again", operation()).await;
        let (again, returned_ns) = (answer.ok().map(|it| it.into().version), Some(self.now_ns()));
        let mut shared = self.ledger.shared.lock();
        if shared.left_out
            || (may_be_eventual && answered_once::may_have_changed_replica(store, version, again))
        {
            shared.record_repeat((key, op), (client.number, invoked_ns, returned_ns));
            return;
        }
        let Some(again) = again else { return };
        for version in [version, again] {
            let verdict = shared.answers.record(id, format!("version {version}"));
            self.ledger.findings.check(answered_once::NAME, verdict);
        }
    }
}

fn write(value: Option<u64>, ttl_ms: u64) -> Write {
    Write { value, ttl_ms, relaxed: false, ended: WriteOutcome::Unknown, began_ms: 0 }
}

/// Picks a key. Writes with a TTL use separate keys, because only keys without one are checked for linearizability.
fn pick_key(client: &mut Client, expires: bool) -> Bytes {
    let number = client.pick_key();
    let prefix = if number.is_multiple_of(2) { 'b' } else { 'y' };
    let kind = if expires { "t" } else { "" };
    format!("{prefix}{kind}{number}").into()
}
