//! The workload for strong namespaces.
//!
//! Clients read, write, compare-and-swap and delete shared registers. They also put write-once keys and scan them.
//! Every attempt goes to a random store.

use super::ledger::Ledger;
use super::registers::{
    PUTS_NAMESPACE, REGISTER_NAMESPACE, Registers, WriteResult, put_summary, swap_summary,
};
use super::requests::{delete, get, key, number, put, scan_of, swap, timed_scan};
use crate::client::{Client, Profile, Target, Workload};
use crate::client_network::{CallError, Operation};
use crate::invariants::nothing_lost;
use bytes::Bytes;
use rand::RngExt;
use rdb_check::Op;
use rdb_proto::kv::{self, Consistency, compare_and_swap_request::Change};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const PROFILE: Profile = Profile {
    name: "client",
    id_prefix: "client",
    salt: 0xc11e,
    keys: 8,
    era_ms: 8_000,
    sends_id: |rng| rng.random_bool(0.7),
    retry_timeout: Duration::from_secs(5),
    repeat_one_in: 10,
};

/// A mix of all operations.
pub(crate) struct Strong {
    registers: Registers,
}

impl Workload for Strong {
    async fn step(&mut self, client: &mut Client) {
        match client.rng.random_range(0..100) {
            0..30 => self.read(client).await,
            30..50 => self.write(client).await,
            50..64 => self.swap(client).await,
            64..70 => self.delete(client).await,
            70..82 => self.put_once(client).await,
            82..97 => self.read_stale(client).await,
            _ => self.scan(client).await,
        }
    }
}

/// Puts of new keys at a fixed rate, starting at a random offset.
pub(crate) struct SteadyWrites {
    strong: Strong,
    due: Instant,
    until: Instant,
}

impl SteadyWrites {
    pub(crate) fn new(client: &mut Client, ledger: Ledger, until: Instant) -> SteadyWrites {
        let due = Instant::now() + client.pace.mul_f64(client.rng.random());
        SteadyWrites { strong: Strong::new(ledger), due, until }
    }
}

impl Workload for SteadyWrites {
    async fn step(&mut self, client: &mut Client) {
        self.strong.put_once(client).await;
        self.due += client.pace;
        if self.due >= self.until {
            // The linearizability check rejects a history without reads.
            for _ in 0..PROFILE.keys {
                self.strong.write(client).await;
                self.strong.read(client).await;
            }
        }
    }

    fn next_start(&mut self, _: &mut Client) -> Option<Instant> {
        (self.due < self.until).then_some(self.due)
    }
}

/// Calls a random store, and counts an error in the ledger.
pub(super) async fn call<T: Send + 'static>(
    client: &mut Client,
    ledger: &Ledger,
    what: &str,
    operation: Operation<T>,
) -> Result<T, CallError> {
    let result = client.call(Target::Any, what, operation).await;
    result.inspect_err(|error| ledger.refused(&error.reason))
}

/// Retries a write at random stores, and counts its errors in the ledger.
pub(super) async fn write<T: Send + 'static>(
    client: &mut Client,
    ledger: &Ledger,
    what: &str,
    id: &Bytes,
    operation: impl Fn() -> Operation<T>,
) -> WriteResult<T> {
    let count = |error: &CallError, _| {
        ledger.refused(&error.reason);
        ControlFlow::Continue(())
    };
    let written = client.write(Target::Any, what, id, operation, count).await;
    written.response.ok_or_else(|| ledger.failed_write(written.maybe_applied))
}

impl Strong {
    pub(crate) fn new(ledger: Ledger) -> Strong {
        Strong { registers: Registers::new(ledger) }
    }

    fn ledger(&self) -> &Ledger {
        &self.registers.ledger
    }

    fn get(&self, register: u64, consistency: Consistency) -> Operation<kv::GetResponse> {
        let session = self.registers.session.clone();
        get(kv::GetRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            read: Some(kv::ReadOptions { consistency: consistency as i32, session, seen_epoch: 0 }),
        })
    }

    async fn read(&mut self, client: &mut Client) {
        let register = client.pick_key();
        let pending = self.registers.begin(client.number, register, Op::Read);
        let get = self.get(register, Consistency::Linearizable);
        let result = call(client, self.ledger(), "read", get).await;
        self.registers.end_read(pending, result.map_err(|error| error.reason));
    }

    async fn read_stale(&mut self, client: &mut Client) {
        let (get, began_ms) = (self.get(client.pick_key(), Consistency::Stale), client.now_ms());
        if let Ok(response) = call(client, self.ledger(), "stale read", get).await {
            self.registers.check_freshness(began_ms, response);
        }
    }

    async fn write(&mut self, client: &mut Client) {
        let (register, value, id) =
            (client.pick_key(), self.ledger().value(), client.pick_request_id());
        let message = put_request(REGISTER_NAMESPACE, register, value, &id);
        let pending = self.registers.begin(client.number, register, Op::Write(value));
        let result = write(client, self.ledger(), "write", &id, || put(message.clone())).await;
        self.registers.end_write(pending, value, &result);
        if let Ok(first) = result {
            self.repeat(client, "write again", &id, first, put(message), put_summary).await;
        }
    }

    async fn swap(&mut self, client: &mut Client) {
        let (register, value, id) =
            (client.pick_key(), self.ledger().value(), client.pick_request_id());
        let (expected_version, from) = self.registers.expected(register);
        let message = kv::CompareAndSwapRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            expected_version,
            change: Some(Change::Value(number(value))),
            request_id: id.clone(),
            ..Default::default()
        };
        let pending = self.registers.begin(client.number, register, Op::Cas { from, to: value });
        let result = write(client, self.ledger(), "swap", &id, || swap(message.clone())).await;
        self.registers.end_swap(pending, value, &result);
        if let Ok(first) = result {
            self.repeat(client, "swap again", &id, first, swap(message), swap_summary).await;
        }
    }

    async fn delete(&mut self, client: &mut Client) {
        let (register, id) = (client.pick_key(), client.pick_request_id());
        let message = kv::DeleteRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            request_id: id.clone(),
            ..Default::default()
        };
        let pending = self.registers.begin(client.number, register, Op::Delete);
        let result = write(client, self.ledger(), "delete", &id, || delete(message.clone())).await;
        self.registers.end_delete(pending, &result);
    }

    async fn put_once(&mut self, client: &mut Client) {
        let (value, id) = (self.ledger().value(), client.pick_request_id());
        let message = put_request(PUTS_NAMESPACE, value, value, &id);
        let result = write(client, self.ledger(), "put", &id, || put(message.clone())).await;
        self.registers.end_put_once(value, &result);
    }

    async fn scan(&self, client: &mut Client) {
        let (ledger, began_ms) = (self.ledger(), client.now_ms());
        let mut message = scan_of(PUTS_NAMESPACE);
        // Scan only a part. The final check reads everything.
        message.start = key(client.rng.random_range(0..10_000));
        message.limit = 50;
        message.reverse = client.rng.random_bool(0.3);
        let acknowledged = ledger.acknowledged_puts();
        let scan = timed_scan(message.clone(), ledger.findings.clone());
        if let Ok(pages) = call(client, ledger, "scan", scan).await {
            ledger
                .findings
                .check(nothing_lost::NAME, nothing_missing(&message, &pages, &acknowledged));
            for page in pages {
                ledger.answered(page.receipt.as_ref(), began_ms, &Bytes::new());
            }
        }
    }

    /// Occasionally repeats an acknowledged write, and checks that the response is the same.
    async fn repeat<T: Send + 'static>(
        &self,
        client: &mut Client,
        what: &str,
        id: &Bytes,
        first: T,
        operation: Operation<T>,
        summary: fn(&T) -> String,
    ) {
        if client.should_repeat(id)
            && let Ok(again) = call(client, self.ledger(), what, operation).await
        {
            self.ledger().answered_once(id, [summary(&first), summary(&again)]);
        }
    }
}

fn put_request(namespace: &str, key_number: u64, value: u64, id: &Bytes) -> kv::PutRequest {
    kv::PutRequest {
        namespace: namespace.to_owned(),
        key: key(key_number),
        value: number(value),
        request_id: id.clone(),
        ..Default::default()
    }
}

/// Checks that a scan of write-once keys found, within the range that it covered, every key acknowledged before it
/// began.
fn nothing_missing(
    request: &kv::ScanRequest,
    pages: &[kv::ScanResponse],
    acknowledged: &BTreeSet<u64>,
) -> Result<(), String> {
    let entries = pages.iter().flat_map(|page| &page.entries);
    let found: BTreeSet<Bytes> = entries.map(|entry| entry.key.clone()).collect();
    let is_whole = found.len() < request.limit as usize;
    let is_covered = |key: &Bytes| match (is_whole, request.reverse) {
        (true, _) => true,
        (false, false) => found.last().is_some_and(|last| key <= last),
        (false, true) => found.first().is_some_and(|last| key >= last),
    };
    let keys = acknowledged.iter().map(|number| key(*number));
    let mut missing =
        keys.filter(|key| *key >= request.start && is_covered(key) && !found.contains(key));
    match missing.next() {
        None => Ok(()),
        Some(key) => Err(format!(
            "a scan from {} missed {}, which was acknowledged before the scan started",
            request.start.escape_ascii(),
            key.escape_ascii()
        )),
    }
}
