//! The newest synced entries of this store's own origin logs, kept in memory for the senders.
//!
//! All senders share one encoding of an entry. The tail is only a cache: a sender reads what it lacks from disk.
//!
//! # Invariants
//!
//! - A namespace's entries are consecutive, and belong to one eventual period. A seal, a quarantine and a snapshot
//!   resync all start a new period, in which the earlier entries are never returned.
//! - A read returns a prefix of the rows that the log holds for the run, or nothing.
//! - The tails that share a [`TailBudget`] hold at most its limit together.

use super::outbox::Run;
use bytes::Bytes;
use rdb_types::{Epoch, NamespaceId, StoreId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The limit for all regions of a store.
const STORE_BYTES: usize = 16 << 20;
/// The memory that an entry takes besides its encoding: its slot in a queue, and its reference count.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The bytes that the tails of one store may still take.
#[derive(Clone, Debug)]
pub struct TailBudget(Arc<AtomicUsize>);

impl Default for TailBudget {
    fn default() -> TailBudget {
        TailBudget::new(STORE_BYTES)
    }
}

impl TailBudget {
    fn new(bytes: usize) -> TailBudget {
        TailBudget(Arc::new(AtomicUsize::new(bytes)))
    }

    fn take(&self, bytes: usize) -> bool {
        let mut left = self.0.load(Ordering::Relaxed);
        while let Some(rest) = left.checked_sub(bytes) {
            match self.0.compare_exchange(left, rest, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return true,
                Err(current) => left = current,
            }
        }
        false
    }

    fn give_back(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// An entry of this store's origin log.
#[derive(Clone, Debug)]
pub struct OwnEntry {
    /// The namespace.
    pub namespace: NamespaceId,
    /// The seal that preceded the entry's eventual period.
    pub last_seal: Epoch,
    /// The sequence number of the entry before it. Only a filler covers more than one number.
    pub previous: u64,
    /// The sequence number.
    pub sequence: u64,
    /// The entry as it is stored and sent.
    pub encoded: Bytes,
}

impl OwnEntry {
    fn cost(&self) -> usize {
        self.encoded.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// The tail of one namespace's log.
#[derive(Debug, Default)]
struct Log {
    entries: VecDeque<OwnEntry>,
    /// The last sequence number that each other replica has acknowledged.
    acknowledged: BTreeMap<StoreId, u64>,
    /// The last sequence number at the previous [`Tail::expire`].
    aged_through: u64,
}

impl Log {
    /// Drops the entries up to `sequence`.
    fn release(&mut self, sequence: u64, budget: &TailBudget) {
        let count = self.entries.partition_point(|entry| entry.sequence <= sequence);
        budget.give_back(self.entries.drain(..count).map(|entry| entry.cost()).sum());
        // The budget does not count unused slots.
        if self.entries.capacity() > 4 * self.entries.len() {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }
}

/// The tails of one region's namespaces.
#[derive(Debug)]
pub struct Tail {
    logs: BTreeMap<NamespaceId, Log>,
    budget: TailBudget,
}

impl Tail {
    /// Creates an empty tail that takes its memory from `budget`.
    pub fn new(budget: TailBudget) -> Tail {
        Tail { logs: BTreeMap::new(), budget }
    }

    /// Adds entries that have just been synced, in log order. When the budget is used up, an entry displaces the oldest
    /// ones of its namespace, or is not kept.
    pub fn append(&mut self, entries: Vec<OwnEntry>) {
        for entry in entries {
            let log = self.logs.entry(entry.namespace).or_default();
            let end = log.entries.back().map(|last| (last.last_seal, last.sequence));
            if end.is_some_and(|end| end != (entry.last_seal, entry.previous)) {
                log.release(u64::MAX, &self.budget);
            }
            loop {
                if self.budget.take(entry.cost()) {
                    log.entries.push_back(entry);
                    break;
                }
                let Some(oldest) = log.entries.pop_front() else { break };
                self.budget.give_back(oldest.cost());
            }
        }
    }

    /// The sequence numbers and encodings from the start of a run of this store's log, in the eventual period after
    /// `last_seal`. Empty if the run's first entry is not in memory.
    pub fn read(&self, run: Run, last_seal: Epoch) -> impl Iterator<Item = (u64, Bytes)> {
        let entries = self.logs.get(&run.namespace).and_then(|log| {
            let start = log.entries.partition_point(|entry| entry.sequence < run.first);
            let first = log.entries.get(start)?;
            (first.last_seal == last_seal && first.previous < run.first)
                .then(|| log.entries.range(start..))
        });
        let in_run = entries.into_iter().flatten().take_while(move |it| it.sequence <= run.last);
        in_run.map(|entry| (entry.sequence, entry.encoded.clone()))
    }

    /// Records that `store` has this store's entries up to `sequence`, and drops those that all `others` have.
    pub fn acknowledged(
        &mut self,
        namespace: NamespaceId,
        (store, sequence): (StoreId, u64),
        others: &BTreeSet<StoreId>,
    ) {
        let Some(log) = self.logs.get_mut(&namespace) else {
            return;
        };
        log.acknowledged.insert(store, sequence);
        let positions = others.iter().map(|it| log.acknowledged.get(it).copied().unwrap_or(0));
        let everywhere = positions.min().unwrap_or(u64::MAX);
        log.release(everywhere, &self.budget);
    }

    /// Drops the entries that were already here at the previous call, and those of ended periods. `last_seal_of` gives
    /// the current period of a namespace that is served. Call it periodically, so that an absent replica holds no memory.
    pub fn expire(&mut self, last_seal_of: impl Fn(NamespaceId) -> Option<Epoch>) {
        let budget = &self.budget;
        self.logs.retain(|namespace, log| {
            let last_seal = log.entries.back().map(|entry| entry.last_seal);
            let is_current = last_seal == last_seal_of(*namespace);
            log.release(if is_current { log.aged_through } else { u64::MAX }, budget);
            log.aged_through = log.entries.back().map_or(0, |entry| entry.sequence);
            !log.entries.is_empty()
        });
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.expire(|_| None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::RangeInclusive;

    const NAMESPACE: NamespaceId = NamespaceId(3);
    const COST: usize = 4 + ENTRY_OVERHEAD_BYTES;

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    fn entries(last_seal: u64, sequences: RangeInclusive<u64>) -> Vec<OwnEntry> {
        let entry = |sequence: u64| OwnEntry {
            namespace: NAMESPACE,
            last_seal: Epoch(last_seal),
            previous: sequence - 1,
            sequence,
            encoded: Bytes::from_static(b"four"),
        };
        sequences.map(entry).collect()
    }

    fn read(tail: &Tail, last_seal: u64, first: u64) -> Vec<u64> {
        let run = Run { namespace: NAMESPACE, origin: store(1), first, last: u64::MAX };
        tail.read(run, Epoch(last_seal)).map(|(sequence, _)| sequence).collect()
    }

    fn left(budget: &TailBudget) -> usize {
        budget.0.load(Ordering::Relaxed)
    }

    #[test]
    fn a_read_never_spans_a_gap_or_a_seal() {
        let mut tail = Tail::new(TailBudget::default());
        tail.append(entries(0, 1..=2));
        assert_eq!(read(&tail, 0, 1), [1, 2]);
        assert!(read(&tail, 2, 1).is_empty(), "the seal may have quarantined them");
        tail.append(entries(0, 4..=5));
        assert!(read(&tail, 0, 1).is_empty() && read(&tail, 0, 3).is_empty());
        assert_eq!(read(&tail, 0, 4), [4, 5]);
        tail.append(entries(2, 6..=6));
        assert!(read(&tail, 0, 4).is_empty() && read(&tail, 2, 5).is_empty());
        assert_eq!(read(&tail, 2, 6), [6]);
    }

    #[test]
    fn entries_are_released_once_every_replica_has_them() {
        let budget = TailBudget::new(3 * COST);
        let (mut tail, others) = (Tail::new(budget.clone()), BTreeSet::from([store(2), store(3)]));
        tail.append(entries(0, 1..=3));
        tail.acknowledged(NAMESPACE, (store(2), 3), &others);
        assert_eq!(read(&tail, 0, 1), [1, 2, 3]);
        tail.acknowledged(NAMESPACE, (store(3), 2), &others);
        assert_eq!((read(&tail, 0, 3), left(&budget)), (vec![3], 2 * COST));
    }

    #[test]
    fn old_entries_and_ended_periods_expire() {
        let budget = TailBudget::new(3 * COST);
        let mut tail = Tail::new(budget.clone());
        tail.append(entries(0, 1..=2));
        tail.expire(|_| Some(Epoch(0)));
        tail.append(entries(0, 3..=3));
        assert_eq!(read(&tail, 0, 1), [1, 2, 3]);
        tail.expire(|_| Some(Epoch(0)));
        assert_eq!((read(&tail, 0, 3), left(&budget)), (vec![3], 2 * COST));
        // The namespace is idle, sealed or deleted.
        for current in [Some(Epoch(0)), Some(Epoch(2)), None] {
            tail.expire(|_| current);
            assert!(tail.logs.is_empty(), "{current:?}");
            assert_eq!(left(&budget), 3 * COST);
            tail.append(entries(0, 4..=4));
        }
    }

    #[test]
    fn regions_share_one_budget() {
        let budget = TailBudget::new(3 * COST);
        let (mut first, mut second) = (Tail::new(budget.clone()), Tail::new(budget.clone()));
        first.append(entries(0, 1..=5));
        second.append(entries(0, 1..=1));
        assert!(read(&first, 0, 2).is_empty() && read(&second, 0, 1).is_empty());
        assert_eq!(read(&first, 0, 3), [3, 4, 5]);
        drop(first);
        second.append(entries(0, 2..=2));
        assert_eq!((read(&second, 0, 2), left(&budget)), (vec![2], 2 * COST));
    }
}
