//! Checks that every mode switch was either requested or declared in all stores' config files.
//!
//! The observer is read-only. It records the actual requests and file contents, independently of the cluster
//! tables, which hold only what the stores have reported.
//!
//! A request that got no response is matched to a switch by its target mode. An unrequested switch can therefore be
//! mistaken for a requested one, but a requested switch is never attributed to config votes.

use crate::invariants::{Findings, voted_by_all};
use crate::trace::Trace;
use crate::workload::switched::SWITCHED;
use parking_lot::Mutex;
use rdb_proto::convert;
use rdb_server::store::StoreCore;
use rdb_types::{Mode, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum time for a store to report its declared mode to the cluster, in milliseconds.
const REPORTED_WITHIN_MS: u64 = 10_000;

#[derive(Default)]
struct Observations {
    /// The modes that each file declared, with their start times, oldest first.
    files: BTreeMap<StoreId, Vec<(u64, Mode)>>,
    /// The target mode of each in-flight request. `None` is a cancellation.
    open: BTreeMap<u64, Option<Mode>>,
    /// The target modes of requests that will never get a response.
    lost: Vec<Option<Mode>>,
    last_number: u64,
    /// Attempts that were started by a request.
    requested: BTreeSet<u64>,
    attempt: u64,
    /// The time at which `attempt` was first seen.
    since_ms: u64,
    /// The mode in effect when `attempt` was first seen.
    mode: Mode,
    voted: u64,
}

/// Observes the config votes and switch requests of one cluster. Clones share state.
#[derive(Clone)]
pub struct VoteObserver {
    findings: Findings,
    trace: Trace,
    observations: Arc<Mutex<Observations>>,
}

/// An in-flight switch request.
pub struct PendingSwitch {
    votes: VoteObserver,
    number: u64,
}

impl PendingSwitch {
    /// Records that the request started `attempt`.
    pub fn answered(self, attempt: u64) {
        let mut observations = self.votes.observations.lock();
        observations.open.remove(&self.number);
        observations.requested.insert(attempt);
    }

    /// Records that the request was rejected as not applied.
    pub fn refused(self) {
        self.votes.observations.lock().open.remove(&self.number);
    }
}

impl Drop for PendingSwitch {
    fn drop(&mut self) {
        let mut observations = self.votes.observations.lock();
        if let Some(mode) = observations.open.remove(&self.number) {
            observations.lost.push(mode);
        }
    }
}

impl VoteObserver {
    /// Creates an observer. Initially all files declare the namespace strong.
    pub fn new(findings: Findings, trace: Trace, stores: &[StoreId]) -> VoteObserver {
        let files = stores.iter().map(|store| (*store, vec![(0, Mode::Strong)]));
        let observations =
            Observations { files: files.collect(), mode: Mode::Strong, ..Observations::default() };
        VoteObserver { findings, trace, observations: Arc::new(Mutex::new(observations)) }
    }

    /// Records that a store's file now declares `mode`.
    pub fn record_declaration(&self, store: StoreId, mode: Mode) {
        let now_ms = self.trace.now_ms();
        let mut observations = self.observations.lock();
        observations.files.entry(store).and_modify(|it| it.push((now_ms, mode)));
    }

    /// Records that a store may leave, after which its file has no say. Nor is that of a store that joined checked.
    pub fn may_leave(&self, store: StoreId) {
        self.observations.lock().files.remove(&store);
    }

    /// Records a request for a mode, or with `None` a cancellation.
    pub fn record_request(&self, mode: Option<Mode>) -> PendingSwitch {
        let mut observations = self.observations.lock();
        observations.last_number += 1;
        let number = observations.last_number;
        observations.open.insert(number, mode);
        PendingSwitch { votes: self.clone(), number }
    }

    /// The number of switches that config votes alone started.
    pub fn voted(&self) -> u64 {
        self.observations.lock().voted
    }

    /// Checks a store's cluster tables for a new switch attempt.
    pub fn observe(&self, core: &StoreCore) {
        let tables = core.namespaces().tables();
        let Some(row) = tables.namespace(SWITCHED) else {
            return;
        };
        let mut observations = self.observations.lock();
        let observations = &mut *observations;
        if row.attempt <= observations.attempt {
            return;
        }
        let (known, now_ms) = (observations.attempt, self.trace.now_ms());
        let (before, since_ms) = (observations.mode, observations.since_ms);
        (observations.attempt, observations.since_ms) = (row.attempt, now_ms);
        observations.mode = convert::mode(row.mode).unwrap_or_default();
        let Some(target) = convert::mode(row.target) else {
            return;
        };
        // An attempt back to the previous mode is an abort or a cancellation. Nothing can be concluded if several
        // attempts began since the last check.
        if row.attempt > known + 1
            || target == before
            || observations.requested.contains(&row.attempt)
        {
            return;
        }
        let may_match = |mode: &Option<Mode>| mode.is_none_or(|mode| mode == target);
        if observations.open.values().any(may_match) {
            return;
        }
        if let Some(at) = observations.lost.iter().position(may_match) {
            observations.lost.remove(at);
            return;
        }
        observations.voted += 1;
        let from_ms = since_ms.saturating_sub(REPORTED_WITHIN_MS);
        let verdict = voted_by_all::check(row.attempt, target, &observations.files, from_ms);
        self.findings.check(voted_by_all::NAME, verdict);
    }
}
