//! The history of the clients of strong namespaces. It passes each result to the relevant invariant.

use crate::invariants::{Findings, answered_once, freshness, nothing_lost, truthful_errors};
use crate::trace::Trace;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_check::{Call, Outcome, Recorder};
use rdb_proto::kv;
use rdb_region::session::SessionToken;
use rdb_types::RegionId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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
    /// By namespace, because those that a region has split off keep its id in receipts.
    freshness: BTreeMap<u32, freshness::Freshness>,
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
        let verdict = truthful_errors::check(&shared.refused_puts, found);
        self.findings.check(truthful_errors::NAME, verdict);
        self.findings.check(nothing_lost::NAME, shared.puts.check(found));
    }

    /// The write-once keys that have been acknowledged.
    pub(crate) fn acknowledged_puts(&self) -> BTreeSet<u64> {
        self.shared.lock().puts.acknowledged.clone()
    }

    /// Counts an acknowledged bank transfer.
    pub(crate) fn transferred(&self) {
        self.shared.lock().tally.transfers += 1;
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
            shared.freshness.entry(receipt.namespace_id).or_default().acknowledged(
                region,
                receipt.revision,
                now_ms,
            );
        }
    }

    /// Checks the freshness of a read that started at `started_ms` with this session.
    pub(crate) fn answered(&self, receipt: Option<&kv::Receipt>, started_ms: u64, session: &Bytes) {
        let mut shared = self.shared.lock();
        shared.tally.read += 1;
        let Some(receipt) = receipt else { return };
        let region = RegionId(receipt.region_id);
        let known = SessionToken::decode(session)
            .filter(|token| {
                token.region() == region
                    && SessionToken::decode(&receipt.session)
                        .is_some_and(|it| it.namespace() == token.namespace())
            })
            .map_or(0, |token| token.revision());
        let verdict = shared.freshness.entry(receipt.namespace_id).or_default().answered(
            region,
            receipt.revision,
            started_ms,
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

    /// Returns the outcome of a write that got no successful response, and counts it if it is unknown.
    pub(crate) fn failed_write(&self, maybe_applied: bool) -> Outcome {
        self.shared.lock().tally.unknown += u64::from(maybe_applied);
        if maybe_applied { Outcome::Unknown } else { Outcome::NotApplied }
    }

    /// Records the outcome of a put to a write-once key.
    pub(crate) fn put_once(&self, key: u64, outcome: &Outcome) {
        let mut shared = self.shared.lock();
        match outcome {
            Outcome::NotApplied => shared.refused_puts.insert(key),
            Outcome::Unknown => shared.puts.unknown.insert(key),
            _ => shared.puts.acknowledged.insert(key),
        };
    }

    /// Checks that a write and its repeat got the same response.
    pub(crate) fn answered_once(&self, id: &Bytes, responses: [String; 2]) {
        for response in responses {
            let verdict = self.shared.lock().answers.record(id, response);
            self.findings.check(answered_once::NAME, verdict);
        }
    }
}
