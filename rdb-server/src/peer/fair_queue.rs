//! A queue that shares bytes equally between namespaces, by deficit round robin.
//!
//! Each namespace has a FIFO queue, whose first item earns one byte of credit per round and is due when the credit
//! covers its size. Rounds in which nothing is due are skipped. The caller bounds the queue; see [`rdb_request::admission`].
//!
//! # Invariants
//!
//! - The items of one namespace leave in order.
//! - A namespace saves no credit while it is idle or passed over.
//! - An item that is passed over keeps its turn. It cannot starve if each batch begins with an unlimited budget.

use rdb_types::NamespaceId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Per-namespace FIFO queues that are served fairly by size.
pub struct FairQueue<T> {
    /// Only the namespaces that have items.
    lanes: BTreeMap<NamespaceId, Lane<T>>,
    /// The `due` round of each lane, earliest first.
    turns: BTreeSet<(u128, NamespaceId)>,
    round: u128,
}

struct Lane<T> {
    /// The items and their sizes in bytes.
    items: VecDeque<(T, usize)>,
    /// The round in which the first item is due.
    due: u128,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue { lanes: BTreeMap::new(), turns: BTreeSet::new(), round: 0 }
    }
}

impl<T> FairQueue<T> {
    /// Appends an item of `bytes` to its namespace's queue.
    pub fn push_back(&mut self, namespace: NamespaceId, item: T, bytes: usize) {
        self.lane(namespace, bytes).items.push_back((item, bytes));
    }

    /// Returns an item to the front of its namespace's queue, for a retry.
    pub fn push_front(&mut self, namespace: NamespaceId, item: T, bytes: usize) {
        self.lane(namespace, bytes).items.push_front((item, bytes));
    }

    /// Removes the next item of at most `budget` bytes, and returns it with its size.
    pub fn pop(&mut self, budget: usize) -> Option<(T, usize)> {
        self.pop_if(|_, _, bytes| bytes <= budget)
    }

    /// Offers the first item of each namespace to `accept`, with its size, in the order of their turns. Removes the
    /// first one that it accepts, and returns it with its size.
    pub fn pop_if(
        &mut self,
        mut accept: impl FnMut(NamespaceId, &T, usize) -> bool,
    ) -> Option<(T, usize)> {
        let (due, namespace) = self.turns.iter().copied().find(|(_, namespace)| {
            let first = self.lanes.get(namespace).and_then(|lane| lane.items.front());
            first.is_some_and(|(item, bytes)| accept(*namespace, item, *bytes))
        })?;
        self.turns.remove(&(due, namespace));
        self.round = self.round.max(due);
        let lane = self.lanes.get_mut(&namespace)?;
        let popped = lane.items.pop_front();
        if let Some(&(_, bytes)) = lane.items.front() {
            lane.due = due_round(self.round, bytes);
            self.turns.insert((lane.due, namespace));
        } else {
            self.lanes.remove(&namespace);
        }
        popped
    }

    /// Drops the items for which `keep` is false.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.extract(|item| !keep(item));
    }

    /// Removes and returns the items that `matches` selects, ordered by namespace and then by position.
    pub fn extract(&mut self, mut matches: impl FnMut(&T) -> bool) -> Vec<T> {
        let mut extracted = Vec::new();
        self.lanes.retain(|namespace, lane| {
            let mut index = 0;
            while let Some((item, _)) = lane.items.get(index) {
                if matches(item) {
                    extracted.extend(lane.items.remove(index).map(|(item, _)| item));
                } else {
                    index += 1;
                }
            }
            if lane.items.is_empty() {
                self.turns.remove(&(lane.due, *namespace));
            }
            !lane.items.is_empty()
        });
        extracted
    }

    /// Removes and returns all items, ordered by namespace and then by position.
    pub fn drain(&mut self) -> Vec<T> {
        self.extract(|_| true)
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        self.lanes.values().map(|lane| lane.items.len()).sum()
    }

    /// Whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    /// The namespaces that have items, by id.
    pub fn namespaces(&self) -> impl ExactSizeIterator<Item = NamespaceId> {
        self.lanes.keys().copied()
    }

    /// Returns the lane of `namespace`. A new one is scheduled for a first item of `bytes`.
    fn lane(&mut self, namespace: NamespaceId, bytes: usize) -> &mut Lane<T> {
        let (due, turns) = (due_round(self.round, bytes), &mut self.turns);
        self.lanes.entry(namespace).or_insert_with(|| {
            turns.insert((due, namespace));
            Lane { items: VecDeque::new(), due }
        })
    }
}

/// The round in which an item is due if it starts to earn credit in `round`. Even an empty item takes a turn.
fn due_round(round: u128, bytes: usize) -> u128 {
    round + bytes.max(1) as u128
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NamespaceId = NamespaceId(1);
    const B: NamespaceId = NamespaceId(2);

    /// Queues the items `first..first + count`.
    fn fill(queue: &mut FairQueue<u32>, id: NamespaceId, first: u32, count: u32, bytes: usize) {
        (first..first + count).for_each(|item| queue.push_back(id, item, bytes));
    }

    fn pop_all(queue: &mut FairQueue<u32>, budget: usize) -> Vec<u32> {
        std::iter::from_fn(|| queue.pop(budget)).map(|(item, _)| item).collect()
    }

    #[test]
    fn namespaces_get_equal_bytes_and_keep_their_order() {
        let mut queue = FairQueue::default();
        fill(&mut queue, A, 0, 3, 300);
        fill(&mut queue, B, 10, 7, 100);
        assert_eq!((queue.len(), queue.namespaces().len()), (10, 2));
        assert_eq!(pop_all(&mut queue, usize::MAX), [10, 11, 0, 12, 13, 14, 1, 15, 16, 2]);
        assert!(queue.is_empty());
    }

    #[test]
    fn late_namespace_passes_a_backlog_but_has_saved_no_credit() {
        let mut queue = FairQueue::default();
        fill(&mut queue, A, 0, 103, 100);
        for item in 0..100 {
            assert_eq!(queue.pop(100), Some((item, 100)));
        }
        fill(&mut queue, B, 200, 3, 90);
        assert_eq!(pop_all(&mut queue, 100), [200, 100, 201, 101, 202, 102]);
    }

    #[test]
    fn item_over_the_budget_blocks_only_its_namespace_and_keeps_its_turn() {
        let mut queue = FairQueue::default();
        fill(&mut queue, A, 0, 1, 150);
        fill(&mut queue, A, 1, 1, 1);
        fill(&mut queue, B, 10, 3, 100);
        assert_eq!(pop_all(&mut queue, 100), [10, 11, 12]);
        fill(&mut queue, B, 13, 1, 100);
        assert_eq!(pop_all(&mut queue, usize::MAX), [0, 1, 13]);
    }

    #[test]
    fn retry_goes_first_in_its_namespace() {
        let mut queue = FairQueue::default();
        queue.push_front(A, 1, 0);
        queue.push_back(A, 2, 0);
        queue.push_front(A, 0, 0);
        assert_eq!(pop_all(&mut queue, 0), [0, 1, 2]);
    }

    #[test]
    fn removal_keeps_the_order_and_frees_emptied_namespaces() {
        let mut queue = FairQueue::default();
        fill(&mut queue, B, 10, 2, 1);
        fill(&mut queue, A, 0, 5, 1);
        assert_eq!(queue.extract(|item| item % 2 == 1), [1, 3, 11]);
        queue.retain(|item| *item < 10);
        assert_eq!(queue.namespaces().collect::<Vec<_>>(), [A]);
        assert_eq!(queue.pop(1), Some((0, 1)));
        assert_eq!(queue.drain(), [2, 4]);
        assert!(queue.is_empty() && queue.turns.is_empty());
    }
}
