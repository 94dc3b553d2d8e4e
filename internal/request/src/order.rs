//! The order of the writes on one replica. Every write takes a [`Ticket`] here, whatever its protocol and mode.
//!
//! A Redis job reads a snapshot, and its commit fails if a key has changed since. A job therefore starts once the earlier
//! writes of its keys are applied, and the later ones wait for its commit. Writes that read nothing never wait for each other.
//!
//! ```text
//! INCR n  ├─ in the log ─┤
//! batch      ├─ waits ───┼─ reads n, commits ─┤
//! SET n         ├─ waits ─────────────────────┼─ in the log ─┤
//! SET m         ├─ in the log ─┤
//! ```
//!
//! # Invariants
//!
//! - A ticket waits only for earlier ones, so those of one role cannot deadlock or starve.
//! - A batch never waits for a job that runs alone, not even through a write. That job may be waiting for one of the batch's.
//! - Tickets only avoid conflicts. A commit still compares what it has read, so a write that stops waiting changes no result.

use bytes::Bytes;
use parking_lot::Mutex;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_region::sharding::overlap;
use rdb_storage::KeyRange;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// The holder of a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A write that has read nothing, from its submission until it is applied.
    Write,
    /// A job, from its arrival until its batch has ended.
    Job,
    /// Jobs that are evaluated and committed together. The shard's owner orders its batches itself.
    Batch,
    /// A job that is evaluated and committed by itself, and may take long.
    Alone,
}

impl Role {
    fn waits_for(self) -> &'static [Role] {
        match self {
            Role::Write => &[Role::Batch, Role::Alone],
            Role::Job => &[Role::Alone],
            Role::Batch => &[Role::Write],
            Role::Alone => &[Role::Write, Role::Job, Role::Batch, Role::Alone],
        }
    }

    /// Of two roles that can wait for each other, at least one has its keys sorted. The frequent ones save that work.
    fn is_sorted(self) -> bool {
        matches!(self, Role::Batch | Role::Alone)
    }
}

/// The keys that a ticket covers.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// Single keys, in any order.
    pub keys: Vec<Bytes>,
    /// Ranges that are listed or deleted.
    pub ranges: Vec<KeyRange>,
    /// The longest that a [`Role::Write`] waits for this ticket, because unrelated writes may travel with it.
    pub max_delay: Duration,
}

impl Scope {
    /// Only these keys.
    pub fn of(keys: impl IntoIterator<Item = Bytes>) -> Scope {
        Scope { keys: Vec::from_iter(keys), ..Scope::default() }
    }

    /// The keys of `self` must be sorted.
    fn overlaps(&self, other: &Scope) -> bool {
        let has_key = |key: &Bytes| {
            self.keys.binary_search(key).is_ok() || self.ranges.iter().any(|it| it.contains(key))
        };
        let meets = |range: &KeyRange| {
            let first = self.keys.get(self.keys.partition_point(|key| *key < range.start));
            first.is_some_and(|key| range.contains(key))
                || self.ranges.iter().any(|it| !overlap(it, range).is_empty())
        };
        other.keys.iter().any(has_key) || other.ranges.iter().any(meets)
    }
}

/// The tickets of a replica. Clones share them.
#[derive(Clone, Default)]
pub struct WriteOrder(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    /// By role, and then by number.
    entries: [BTreeMap<u64, Entry>; 4],
    last_number: u64,
}

struct Entry {
    namespace: u32,
    role: Role,
    scope: Scope,
    is_behind_alone: bool,
    /// Created by the first waiter. Most tickets have none.
    ended: OnceCell<CancellationToken>,
}

impl Entry {
    fn waits_for(&self, earlier: &Entry) -> bool {
        let (sorted, other) = match (self.role.is_sorted(), earlier.role.is_sorted()) {
            (true, true) if self.scope.keys.len() < earlier.scope.keys.len() => (earlier, self),
            (true, _) => (self, earlier),
            (false, _) => (earlier, self),
        };
        debug_assert!(sorted.role.is_sorted());
        self.namespace == earlier.namespace
            && !(self.role == Role::Batch && earlier.is_behind_alone)
            && sorted.scope.overlaps(&other.scope)
    }
}

/// A place in the order, which is given up when it is dropped. The default waits for nothing, and nothing waits for it.
#[derive(Default)]
pub struct Ticket {
    place: Option<(WriteOrder, Role, u64)>,
    /// The tickets that it waits for, and the time at which it stops that.
    earlier: Vec<(CancellationToken, Option<Instant>)>,
}

impl WriteOrder {
    /// Takes the next place for some keys of a namespace.
    pub fn enter(&self, namespace: u32, role: Role, mut scope: Scope) -> Ticket {
        if scope.keys.is_empty() && scope.ranges.is_empty() {
            return Ticket::default();
        }
        if role.is_sorted() {
            scope.keys.sort_unstable();
        }
        let mut entry =
            Entry { namespace, role, scope, is_behind_alone: false, ended: OnceCell::new() };
        let (table, mut earlier) = (&mut *self.0.lock(), Vec::new());
        for other in role.waits_for().iter().flat_map(|it| table.entries[*it as usize].values()) {
            if entry.waits_for(other) {
                entry.is_behind_alone |= other.role == Role::Alone;
                let until = (role == Role::Write).then(|| Instant::now() + other.scope.max_delay);
                earlier.push((other.ended.get_or_init(CancellationToken::new).clone(), until));
            }
        }
        table.last_number += 1;
        table.entries[role as usize].insert(table.last_number, entry);
        Ticket { place: Some((self.clone(), role, table.last_number)), earlier }
    }
}

impl Ticket {
    /// Whether the tickets that it waits for have ended.
    pub fn is_due(&self) -> bool {
        self.earlier.iter().all(|(ended, _)| ended.is_cancelled())
    }

    /// Waits for the earlier tickets. Returns false if it gives up, which it does at `deadline`.
    pub async fn wait(&self, deadline: Instant) -> bool {
        for (ended, until) in &self.earlier {
            let until = until.map_or(deadline, |it| it.min(deadline));
            // Most tickets wait for nothing, and their holders' futures stay small.
            let ended = Box::pin(timeout_at(until, ended.cancelled()));
            let _ = ended.during(Phase::Queue).await;
        }
        self.is_due()
    }

    /// Waits for at most half of the time until `deadline`. The holder then goes ahead, and a job may have to run again.
    pub async fn pass(&self, deadline: Instant) {
        if !self.is_due() {
            self.wait(deadline - deadline.saturating_duration_since(Instant::now()) / 2).await;
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let Some((order, role, number)) = &self.place else { return };
        let entry = order.0.lock().entries[*role as usize].remove(number);
        if let Some(ended) = entry.and_then(|entry| entry.ended.into_inner()) {
            ended.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Role::{Alone, Batch, Job, Write};
    use super::*;

    /// A word that ends with `*` is a prefix.
    fn scope(words: &'static str) -> Scope {
        let (prefixes, keys): (Vec<_>, Vec<_>) = words.split(' ').partition(|it| it.ends_with('*'));
        let range = |it: &str| KeyRange::prefix(it.trim_end_matches('*').as_bytes());
        let ranges = prefixes.into_iter().map(range).collect();
        let max_delay = Duration::from_millis(250);
        Scope { ranges, max_delay, ..Scope::of(keys.into_iter().map(Bytes::from)) }
    }

    #[test]
    fn a_ticket_waits_only_for_earlier_ones_that_could_make_a_job_run_again() {
        let rows = [
            (Write, [false, false, true, true]),
            (Job, [false, false, false, true]),
            (Batch, [true, false, false, false]),
            (Alone, [true, true, true, true]),
        ];
        for (later, waits) in rows {
            for (earlier, waits) in [Write, Job, Batch, Alone].into_iter().zip(waits) {
                let order = WriteOrder::default();
                let first = order.enter(1, earlier, scope("z k a"));
                assert!(order.enter(2, later, scope("k")).is_due(), "another namespace");
                assert!(order.enter(1, later, scope("b l")).is_due(), "other keys");
                let second = order.enter(1, later, scope("y x w z"));
                assert_eq!((first.is_due(), second.is_due()), (true, !waits), "{later:?}");
                drop(first);
                assert!(second.is_due());
                drop(second);
                assert!(order.0.lock().entries.iter().all(BTreeMap::is_empty));
            }
        }
    }

    #[test]
    fn ranges_overlap_the_keys_and_ranges_in_them() {
        for (one, other, overlaps) in
            [("k*", "a key", true), ("k*", "ke*", true), ("k*", "j l l*", false), ("*", "a", true)]
        {
            for (read, written) in [(one, other), (other, one)] {
                let order = WriteOrder::default();
                let _batch = order.enter(1, Batch, scope(read));
                assert_eq!(order.enter(1, Write, scope(written)).is_due(), !overlaps, "{read}");
            }
        }
    }

    #[test]
    fn a_batch_passes_the_writes_that_wait_for_a_long_job() {
        let order = WriteOrder::default();
        let [_job, long, write, batch] =
            [Job, Alone, Write, Batch].map(|role| order.enter(1, role, scope("k")));
        assert_eq!([long, write, batch].each_ref().map(Ticket::is_due), [false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_waits_for_the_delay_of_a_job_or_for_half_of_its_own_time() {
        let order = WriteOrder::default();
        let _long = order.enter(1, Alone, scope("k"));
        for (role, timeout_ms, waited_ms) in [(Write, 5000, 250), (Write, 100, 50), (Job, 900, 450)]
        {
            let (ticket, start) = (order.enter(1, role, scope("k")), Instant::now());
            ticket.pass(start + Duration::from_millis(timeout_ms)).await;
            assert_eq!(start.elapsed().as_millis(), waited_ms);
        }
    }
}
