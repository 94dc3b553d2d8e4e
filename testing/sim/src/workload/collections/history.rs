//! Records the outcomes of the jobs in one namespace, and checks audits against them.

use super::{JobResult, WORK, numbers_of};
use crate::invariants::Findings;
use crate::invariants::collections::{ELEMENTS, ONCE, Outcomes, QUEUE, check_members, check_moves};
use parking_lot::Mutex;
use rdb_redis::reply::Reply;
use std::collections::BTreeSet;
use std::sync::Arc;

const AUDIT_SET: &str = "HMGET {j}written start end expires; SCARD {j}set; SMEMBERS {j}set";
const AUDIT_ALL: &str = "HMGET {j}written start end expires; SCARD {j}set; SMEMBERS {j}set; \
    LLEN {j}taken; LRANGE {j}taken 0 -1; LLEN {j}queue; LRANGE {j}queue 0 -1; \
    HLEN {j}counters; HKEYS {j}counters; HVALS {j}counters; HGET {j}totals all";

/// Counts of the acknowledged jobs in a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Items pushed.
    pub pushes: usize,
    /// Items moved.
    pub moves: usize,
    /// Increments.
    pub increments: usize,
    /// Sets whose removal needs a sweep.
    pub large_sets: usize,
    /// Audits that were checked.
    pub audits: usize,
}

/// The history of one namespace. Clones share state.
#[derive(Clone)]
pub(crate) struct History {
    pub(crate) namespace: &'static str,
    findings: Findings,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    pushes: Outcomes,
    increments: Outcomes,
    /// The items that moves have returned.
    received: BTreeSet<u64>,
    /// Moves that were acknowledged, are in flight or have an unknown outcome.
    possible_moves: usize,
    large_sets: usize,
    audits: usize,
}

/// A read in one job, and the acknowledged ids that it must find.
#[derive(Default)]
pub(crate) struct Audit {
    reads_all: bool,
    pushes: BTreeSet<u64>,
    increments: BTreeSet<u64>,
    received: BTreeSet<u64>,
}

impl Audit {
    pub(crate) fn job(&self) -> &'static str {
        if self.reads_all { AUDIT_ALL } else { AUDIT_SET }
    }
}

impl History {
    pub(crate) fn new(namespace: &'static str, findings: Findings) -> History {
        History { namespace, findings, shared: Arc::default() }
    }

    pub(crate) fn counts(&self) -> Counts {
        let shared = self.shared.lock();
        Counts {
            pushes: shared.pushes.acknowledged.len(),
            moves: shared.received.len(),
            increments: shared.increments.acknowledged.len(),
            large_sets: shared.large_sets,
            audits: shared.audits,
        }
    }

    pub(super) fn pushed(&self, id: u64, result: &JobResult) {
        record(&mut self.shared.lock().pushes, id, result);
    }

    pub(super) fn incremented(&self, id: u64, result: &JobResult) {
        record(&mut self.shared.lock().increments, id, result);
        if let Ok(replies) = result
            && replies.first().is_none_or(|value| *value != [1])
        {
            self.verdict(ONCE, Err(format!("increment {id} of a new field returned {replies:?}")));
        }
    }

    pub(super) fn move_began(&self) {
        self.shared.lock().possible_moves += 1;
    }

    pub(super) fn moved(&self, result: &JobResult) {
        let mut shared = self.shared.lock();
        match result.as_ref().map(|replies| replies.iter().flatten().next()) {
            Ok(Some(item)) if shared.received.insert(*item) => {}
            Ok(Some(item)) => self.verdict(QUEUE, Err(format!("item {item} was moved twice"))),
            Err(error) if error.maybe_applied => {}
            Ok(None) | Err(_) => shared.possible_moves -= 1,
        }
    }

    pub(super) fn replaced(&self, is_large: bool) {
        self.shared.lock().large_sets += usize::from(is_large);
    }

    pub(super) fn audit_set(&self) -> Audit {
        Audit::default()
    }

    /// Begins an audit of every key. A read of a namespace that switches modes may be stale, unless `is_settled`.
    pub(crate) fn audit_all(&self, is_settled: bool) -> Audit {
        if self.namespace != WORK && !is_settled {
            return Audit { reads_all: true, ..Audit::default() };
        }
        let shared = self.shared.lock();
        Audit {
            reads_all: true,
            pushes: shared.pushes.acknowledged.clone(),
            increments: shared.increments.acknowledged.clone(),
            received: shared.received.clone(),
        }
    }

    /// Checks the replies to [`Audit::job`].
    pub(crate) fn check(&self, audit: &Audit, replies: &[Vec<u64>]) {
        let mut shared = self.shared.lock();
        shared.audits += 1;
        match replies {
            [written, count, members] if !audit.reads_all => {
                self.check_set(written, count, members)
            }
            [written, count, members, taken_count, taken, queued_count, queued, counters @ ..] => {
                self.check_set(written, count, members);
                self.check_count("taken", taken_count, taken);
                self.check_count("queue", queued_count, queued);
                let items = [&taken[..], &queued[..]].concat();
                self.verdict(ONCE, shared.pushes.check("push", &audit.pushes, &items));
                self.verdict(QUEUE, shared.pushes.check_order(&items));
                self.verdict(QUEUE, check_moves(taken, &audit.received, shared.possible_moves));
                self.check_counters(&shared.increments, audit, counters);
            }
            _ => self.verdict(ONCE, Err(format!("an audit got {} replies", replies.len()))),
        }
    }

    fn check_set(&self, written: &[u64], count: &[u64], members: &[u64]) {
        self.check_count("set", count, members);
        // In an eventual period, concurrent replacements merge, and the hash replicates apart from the set.
        if self.namespace != WORK {
            return;
        }
        let written = match *written {
            [_, _, 1] if members.is_empty() => 0..0,
            [start, end, _] => start..end,
            _ => 0..0,
        };
        self.verdict(ELEMENTS, check_members(members, written));
    }

    fn check_counters(&self, increments: &Outcomes, audit: &Audit, replies: &[Vec<u64>]) {
        let [count, ids, values, total] = replies else {
            return self.verdict(ONCE, Err("an audit lacks replies".to_owned()));
        };
        self.check_count("counters", count, ids);
        self.verdict(ONCE, increments.check("increment", &audit.increments, ids));
        let (sum, total): (u64, u64) = (values.iter().sum(), total.iter().sum());
        if sum != ids.len() as u64 || total != sum {
            let why = format!("{} increments add up to {sum}, and the total is {total}", ids.len());
            self.verdict(ONCE, Err(why));
        }
    }

    fn check_count(&self, key: &str, count: &[u64], elements: &[u64]) {
        if count != [elements.len() as u64] {
            let why = format!("{key} has {} elements, but counts {count:?}", elements.len());
            self.verdict(ELEMENTS, Err(why));
        }
    }

    /// Extracts the numbers from each reply. Anything else, such as a command's error, is a violation.
    pub(crate) fn numbers(&self, replies: &[Reply]) -> Vec<Vec<u64>> {
        numbers_of(replies).unwrap_or_else(|why| {
            self.verdict(ELEMENTS, Err(why));
            Vec::new()
        })
    }

    fn verdict(&self, invariant: &'static str, verdict: Result<(), String>) {
        self.findings.check(invariant, verdict.map_err(|why| format!("{}: {why}", self.namespace)));
    }
}

fn record(outcomes: &mut Outcomes, id: u64, result: &JobResult) {
    match result {
        Ok(_) => outcomes.acknowledged.insert(id),
        Err(error) => !error.maybe_applied && outcomes.rejected.insert(id),
    };
}
