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
//! Jobs take a second ticket, which keeps the short ones away from the keys of a long one.
//!
//! # Invariants
//!
//! - A ticket waits only for earlier ones, so none starves.
//! - A job takes its ticket among the jobs before that among the writes, so the two orders cannot deadlock.
//! - A batch does not wait for a write that waits for a long job, because it has jobs on other keys.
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
    /// Short jobs, while they are evaluated and committed together. The shard's owner orders its batches itself.
    Batch,
    /// The same for a long job that has had a conflict.
    Repeat,
    /// A short job among the jobs, from its arrival until its answer.
    Job,
    /// The same for a job that runs alone, and may be long.
    Alone,
}

impl Role {
    fn waits_for(self) -> &'static [Role] {
        match self {
            Role::Write => &[Role::Batch, Role::Repeat],
            Role::Batch | Role::Repeat => &[Role::Write],
            Role::Job => &[Role::Alone],
            Role::Alone => &[Role::Job, Role::Alone],
        }
    }

    /// Of two roles that can wait for each other, at least one has its keys sorted. The frequent ones save that work.
    fn is_sorted(self) -> bool {
        !matches!(self, Role::Write | Role::Job)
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
    entries: [BTreeMap<u64, Entry>; 5],
    last_number: u64,
}

struct Entry {
    namespace: u32,
    role: Role,
    scope: Scope,
    /// Whether it is a write that waits for a long job.
    is_late: bool,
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
            && !(self.role == Role::Batch && earlier.is_late)
            && sorted.scope.overlaps(&other.scope)
    }
}

impl Table {
    /// The newest ticket of these roles that is older than `number`, and that `entry` waits for.
    fn newest_before(&self, number: u64, roles: &[Role], entry: &Entry) -> Option<(&u64, &Entry)> {
        let newest = |role: &Role| {
            self.entries[*role as usize].range(..number).rfind(|(_, it)| entry.waits_for(it))
        };
        roles.iter().filter_map(newest).max_by_key(|(number, _)| **number)
    }
}

/// A place in the order, which is given up when it is dropped. The default waits for nothing, and nothing waits for it.
#[derive(Default)]
pub struct Ticket {
    place: Option<(WriteOrder, Role, u64)>,
    /// `None` if it was due when it was taken.
    waits_since: Option<Instant>,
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
        let mut entry = Entry { namespace, role, scope, is_late: false, ended: OnceCell::new() };
        let table = &mut *self.0.lock();
        table.last_number += 1;
        let number = table.last_number;
        let waits = table.newest_before(number, role.waits_for(), &entry).is_some();
        entry.is_late = waits
            && role == Role::Write
            && table.newest_before(number, &[Role::Repeat], &entry).is_some();
        table.entries[role as usize].insert(number, entry);
        Ticket { place: Some((self.clone(), role, number)), waits_since: waits.then(Instant::now) }
    }
}

impl Ticket {
    /// The newest ticket before `limit` that it waits for: its number, its end, and the time at which a write stops waiting.
    /// A list of them all would take quadratic memory on a hot key.
    fn awaited(&self, limit: u64) -> Option<(u64, CancellationToken, Option<Instant>)> {
        let (since, (order, role, number)) = (self.waits_since?, self.place.as_ref()?);
        let table = order.0.lock();
        let entry = &table.entries[*role as usize][number];
        let (number, earlier) = table.newest_before(limit.min(*number), role.waits_for(), entry)?;
        let until = (*role == Role::Write).then(|| since + earlier.scope.max_delay);
        Some((*number, earlier.ended.get_or_init(CancellationToken::new).clone(), until))
    }

    /// Whether the tickets that it waits for have ended.
    pub fn is_due(&self) -> bool {
        self.awaited(u64::MAX).is_none()
    }

    /// Takes the tickets of writes that can only go ahead together. If one waits for a long job, or with `is_late`,
    /// batches pass them all. Returns whether they do.
    pub fn join(tickets: &[Ticket], is_late: bool) -> bool {
        let is_behind = |it: &Ticket| it.with_entry(|it| it.is_late) == Some(true);
        let is_late = is_late || tickets.iter().any(is_behind);
        tickets.iter().for_each(|it| _ = it.with_entry(|it| it.is_late = is_late));
        is_late
    }

    fn with_entry<T>(&self, visit: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let (order, role, number) = self.place.as_ref()?;
        order.0.lock().entries[*role as usize].get_mut(number).map(visit)
    }

    /// Waits for the earlier tickets. Returns false if it gives up, which it does at `deadline`.
    pub async fn wait(&self, deadline: Instant) -> bool {
        let (mut limit, mut is_due) = (u64::MAX, true);
        while let Some((number, ended, until)) = self.awaited(limit) {
            let until = until.map_or(deadline, |it| it.min(deadline));
            // Most tickets wait for nothing, and their holders' futures stay small.
            let ended = Box::pin(timeout_at(until, ended.cancelled())).during(Phase::Queue);
            (limit, is_due) = (number, ended.await.is_ok() && is_due);
            if !is_due && until == deadline {
                break;
            }
        }
        is_due
    }

    /// Waits for at most half of the time until `deadline`. The holder then goes ahead, and a job may have to run again.
    pub async fn pass(&self, deadline: Instant) {
        if self.waits_since.is_some() {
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
    use super::Role::{Alone, Batch, Job, Repeat, Write};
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
            (Write, [false, true, true, false, false]),
            (Batch, [true, false, false, false, false]),
            (Repeat, [true, false, false, false, false]),
            (Job, [false, false, false, false, true]),
            (Alone, [false, false, false, true, true]),
        ];
        for (later, waits) in rows {
            for (earlier, waits) in [Write, Batch, Repeat, Job, Alone].into_iter().zip(waits) {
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
        let tickets = [Repeat, Write, Batch, Repeat].map(|role| order.enter(1, role, scope("k")));
        assert_eq!(tickets.each_ref().map(Ticket::is_due), [true, false, true, false]);
    }

    #[test]
    fn a_batch_passes_the_writes_that_travel_with_those() {
        let order = WriteOrder::default();
        let _long = order.enter(1, Repeat, scope("k"));
        let push = [1, 2].map(|namespace| order.enter(namespace, Write, scope("k")));
        let next = [order.enter(2, Write, scope("l"))];
        assert!(Ticket::join(&next, Ticket::join(&push, false)));
        assert!(order.enter(2, Batch, scope("k l")).is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn a_ticket_keeps_waiting_when_the_one_before_it_gives_up() {
        let order = WriteOrder::default();
        let [first, second, third] = [Alone; 3].map(|role| order.enter(1, role, scope("k")));
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let earlier = async {
            assert!(!second.wait(start + ms(10)).await);
            drop(second);
            tokio::time::sleep(ms(20)).await;
            drop(first);
        };
        let later = async { (third.wait(start + ms(900)).await, start.elapsed()) };
        assert_eq!(tokio::join!(earlier, later).1, (true, ms(30)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_waits_for_the_delay_of_a_job_or_for_half_of_its_own_time() {
        let order = WriteOrder::default();
        let _long = [Alone, Repeat].map(|role| order.enter(1, role, scope("k")));
        for (role, timeout_ms, waited_ms) in [(Write, 5000, 250), (Write, 100, 50), (Job, 900, 450)]
        {
            let (ticket, start) = (order.enter(1, role, scope("k")), Instant::now());
            ticket.pass(start + Duration::from_millis(timeout_ms)).await;
            assert_eq!(start.elapsed().as_millis(), waited_ms);
        }
    }
}
