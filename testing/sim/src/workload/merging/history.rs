//! Records the writes to the counters and collections of one namespace, and checks final reads against them.

use crate::invariants::Findings;
use crate::invariants::merging::{
    COUNTERS, Call, ELEMENTS, Elements, Faults, Removal, check_counter,
};
use crate::workload::jobs::numbers_of;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use rdb_redis::reply::Reply;
use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Counts of the acknowledged writes in a namespace, and of its checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Increments.
    pub increments: usize,
    /// Elements added.
    pub added: usize,
    /// Elements that a removal or a delete saw.
    pub removed: usize,
    /// Final reads of a counter or a collection.
    pub checked: usize,
}

/// The history of one namespace. Clones share state.
#[derive(Clone)]
pub(crate) struct History {
    pub(crate) namespace: &'static str,
    findings: Findings,
    shared: Arc<Mutex<Shared>>,
}

/// A counter or a collection is identified by the command that reads it.
#[derive(Default)]
struct Shared {
    counters: BTreeMap<String, Vec<(Call, u64)>>,
    collections: BTreeMap<String, Elements>,
    counts: Counts,
}

impl History {
    pub(crate) fn new(namespace: &'static str, findings: Findings) -> History {
        History { namespace, findings, shared: Arc::default() }
    }

    pub(crate) fn counts(&self) -> Counts {
        self.shared.lock().counts
    }

    pub(super) fn incremented(&self, read: String, call: Call, amount: u64) {
        let mut shared = self.shared.lock();
        shared.counts.increments += usize::from(call.acknowledged_ms.is_some());
        shared.counters.entry(read).or_default().push((call, amount));
    }

    pub(super) fn added(&self, read: String, call: Call, elements: Range<u64>) {
        let mut shared = self.shared.lock();
        if call.acknowledged_ms.is_some() {
            shared.counts.added += (elements.end - elements.start) as usize;
        }
        let added = &mut shared.collections.entry(read).or_default().added;
        added.extend(elements.map(|element| (element, call)));
    }

    pub(super) fn removed(&self, read: String, removal: Removal) {
        let mut shared = self.shared.lock();
        shared.counts.removed += removal.seen.len();
        shared.collections.entry(read).or_default().removals.push(removal);
    }

    /// Picks an element that may have been added to a collection.
    pub(super) fn pick_element(&self, read: &str, rng: &mut Xoshiro256PlusPlus) -> Option<u64> {
        let shared = self.shared.lock();
        let added = &shared.collections.get(read)?.added;
        added.keys().nth(rng.random_range(0..added.len().max(1))).copied()
    }

    pub(super) fn check_count(&self, key: &str, count: &[u64], elements: &[u64]) {
        if count != [elements.len() as u64] {
            let why = format!("{key} has {} elements, but counts {count:?}", elements.len());
            self.findings.report(ELEMENTS, format!("{}: {why}", self.namespace));
        }
    }

    /// The commands that read every counter and collection.
    pub(crate) fn reads(&self) -> Vec<String> {
        let shared = self.shared.lock();
        shared.counters.keys().chain(shared.collections.keys()).cloned().collect()
    }

    /// Checks a store's reply to one of [`History::reads`]. The clients must have stopped, and the replicas converged.
    pub(crate) fn check(&self, store: StoreId, read: &str, found: &[u64], faults: Faults<'_>) {
        let mut shared = self.shared.lock();
        shared.counts.checked += 1;
        let place = |why: String| format!("{read} in {} at store {store}: {why}", self.namespace);
        if let Some(increments) = shared.counters.get(read) {
            let value = found.first().copied().unwrap_or(0);
            self.findings.check(COUNTERS, check_counter(increments, value, faults).map_err(place));
        }
        if let Some(elements) = shared.collections.get(read) {
            self.findings.check(ELEMENTS, elements.check(found, faults).map_err(place));
        }
    }

    /// Extracts the numbers from each reply. Anything else, such as a command's error, is a violation.
    pub(crate) fn numbers(&self, replies: &[Reply]) -> Vec<Vec<u64>> {
        numbers_of(replies).unwrap_or_else(|why| {
            self.findings.report(ELEMENTS, format!("{}: {why}", self.namespace));
            Vec::new()
        })
    }
}
