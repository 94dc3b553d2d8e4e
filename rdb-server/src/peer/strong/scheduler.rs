//! Decides which queued work goes into the next log entry or forwarded batch. Pure: the time is an argument.
//!
//! A log is applied in order, so a write waits for everything that is in flight. While several namespaces are active,
//! each therefore gets a window, and its backlog stays in the [`FairQueue`], where the others can pass it.
//!
//! # Invariants
//!
//! - The writes of one namespace leave in order, and so do the commands.
//! - A command is alone in its batch. It may pass queued writes, because apply checks a write's namespace and epoch,
//!   and a write gets its timestamp only when it is proposed.
//! - A namespace's window depends only on its own work. A lone namespace has no window.

use super::{PROPOSAL_SPACING, TARGET_IN_FLIGHT};
use crate::peer::fair_queue::FairQueue;
use rdb_types::NamespaceId;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The size limit of the operations in one log entry. A single work item may be larger.
const ENTRY_BYTES: usize = 1 << 20;
/// Each operation is charged this much on top of its size, because its work does not shrink with its value.
const OP_COST_BYTES: usize = 448;
/// The window between nearby stores. Each `PROPOSAL_SPACING` of round-trip time adds as much again.
const WINDOW_BYTES: usize = 256 << 10;
/// A namespace counts as active for this long after a write.
const ACTIVE_FOR: Duration = Duration::from_secs(10);

/// The properties of a work item that scheduling depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// [`NamespaceId::META`] for a command.
    pub(super) namespace: NamespaceId,
    pub(super) ops: usize,
    pub(super) bytes: usize,
    pub(super) is_command: bool,
}

impl Demand {
    fn cost(self) -> usize {
        self.bytes + self.ops * OP_COST_BYTES
    }
}

#[derive(Clone, Copy, Default)]
struct Load {
    items: usize,
    cost: usize,
}

/// The load of a batch by namespace. It counts against the windows until it is dropped.
#[derive(Default)]
pub(super) struct Flight(BTreeMap<NamespaceId, Load>);

impl Flight {
    fn of(&self, namespace: NamespaceId) -> Load {
        self.0.get(&namespace).copied().unwrap_or_default()
    }

    fn add(&mut self, namespace: NamespaceId, added: Load) {
        let load = self.0.entry(namespace).or_default();
        load.items += added.items;
        load.cost += added.cost;
    }
}

/// A region's queued work and its batches in flight.
pub(super) struct Scheduler<T> {
    /// The maximum number of operations in a batch of several items.
    max_ops: usize,
    queue: FairQueue<(Demand, T)>,
    flights: Vec<Weak<Flight>>,
    last_write: Option<(NamespaceId, Instant)>,
    /// The windows apply until this time.
    shared_until: Option<Instant>,
}

impl<T> Scheduler<T> {
    pub(super) fn new(max_ops: usize) -> Scheduler<T> {
        Scheduler {
            max_ops,
            queue: FairQueue::default(),
            flights: Vec::new(),
            last_write: None,
            shared_until: None,
        }
    }

    pub(super) fn push(&mut self, demand: Demand, item: T, now: Instant) {
        if !demand.is_command
            && let Some((namespace, at)) = self.last_write.replace((demand.namespace, now))
            && namespace != demand.namespace
        {
            self.shared_until = Some(at + ACTIVE_FOR);
        }
        self.queue.push_back(demand.namespace, (demand, item), demand.cost());
    }

    /// Puts an item back at the front of its namespace's queue.
    pub(super) fn retry(&mut self, demand: Demand, item: T) {
        self.queue.push_front(demand.namespace, (demand, item), demand.cost());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Removes and returns the queued items that `matches` selects.
    pub(super) fn extract(&mut self, mut matches: impl FnMut(&T) -> bool) -> Vec<T> {
        let extracted = self.queue.extract(|(_, item)| matches(item));
        extracted.into_iter().map(|(_, item)| item).collect()
    }

    /// Takes the work for one log entry, or `None` if no queued work is within its window. `round_trip` estimates
    /// the network delay of a commit.
    pub(super) fn take_batch(
        &mut self,
        now: Instant,
        round_trip: impl FnOnce() -> Duration,
    ) -> Option<(Vec<T>, Arc<Flight>)> {
        let is_shared = self.shared_until.is_some_and(|until| now < until);
        let window = if is_shared { window_bytes(round_trip()) } else { usize::MAX };
        let earlier = self.in_flight();
        let (mut batch, mut flight) = (Vec::new(), Flight::default());
        let (mut ops, mut bytes) = (0, 0);
        while let Some(((demand, item), cost)) = self.queue.pop_if(|namespace, (next, _), cost| {
            let fits_entry = !next.is_command
                && ops + next.ops <= self.max_ops
                && bytes + next.bytes <= ENTRY_BYTES;
            let fits_window = is_within(window, earlier.of(namespace), flight.of(namespace), cost);
            (batch.is_empty() || fits_entry) && fits_window
        }) {
            ops += demand.ops;
            bytes += demand.bytes;
            flight.add(demand.namespace, Load { items: 1, cost });
            batch.push(item);
            if demand.is_command {
                break;
            }
        }
        if batch.is_empty() {
            return None;
        }
        let flight = Arc::new(flight);
        self.flights.push(Arc::downgrade(&flight));
        Some((batch, flight))
    }

    /// Sums the batches in flight, and removes those that have ended.
    fn in_flight(&mut self) -> Flight {
        self.flights.retain(|flight| flight.strong_count() > 0);
        let mut total = Flight::default();
        for flight in self.flights.iter().filter_map(Weak::upgrade) {
            for (namespace, load) in &flight.0 {
                total.add(*namespace, *load);
            }
        }
        total
    }
}

/// A namespace's window. Work that is crossing a slow link delays nobody, so the window grows with the round trip.
fn window_bytes(round_trip: Duration) -> usize {
    let spacings = round_trip.as_millis() / PROPOSAL_SPACING.as_millis();
    WINDOW_BYTES.saturating_mul(usize::try_from(spacings + 1).unwrap_or(usize::MAX))
}

/// Whether a namespace with the load `earlier` in flight and `batched` in the current batch may add an item of `cost`.
/// The window is spread over `TARGET_IN_FLIGHT` entries, and admits that many items of any size, so that one entry can
/// sync while another is applied.
fn is_within(window: usize, earlier: Load, batched: Load, cost: usize) -> bool {
    let has_window = earlier.cost + batched.cost + cost <= window;
    match batched.items {
        0 => has_window || earlier.items < TARGET_IN_FLIGHT,
        _ => has_window && batched.cost + cost <= window / TARGET_IN_FLIGHT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOODED: NamespaceId = NamespaceId(1);
    const QUIET: NamespaceId = NamespaceId(2);
    const COMMAND: Demand =
        Demand { namespace: NamespaceId::META, ops: 1, bytes: 20, is_command: true };
    const NEARBY: Duration = Duration::from_millis(1);

    fn writes(namespace: NamespaceId, ops: usize, op_bytes: usize) -> Demand {
        Demand { namespace, ops, bytes: ops * op_bytes, is_command: false }
    }

    /// Takes batches until none may start.
    fn take_all(
        scheduler: &mut Scheduler<usize>,
        now: Instant,
        round_trip: Duration,
    ) -> (Vec<Vec<usize>>, Vec<Arc<Flight>>) {
        std::iter::from_fn(|| scheduler.take_batch(now, || round_trip)).unzip()
    }

    /// A scheduler that has served a quiet write, and then received the items `0..count` from another namespace.
    fn flooded(demand: Demand, count: usize, now: Instant) -> Scheduler<usize> {
        let mut scheduler = Scheduler::new(512);
        scheduler.push(writes(QUIET, 1, 200), 0, now);
        take_all(&mut scheduler, now, NEARBY);
        (0..count).for_each(|item| scheduler.push(demand, item, now));
        scheduler
    }

    #[test]
    fn quiet_write_waits_for_a_tenth_of_a_flood_at_most() {
        for (ops, op_bytes, count) in [(1, 200, 4096), (100, 200, 50), (1, 1 << 20, 32)] {
            let now = Instant::now();
            let mut scheduler = flooded(writes(FLOODED, ops, op_bytes), count, now);
            let (batches, flights) = take_all(&mut scheduler, now, NEARBY);
            let mut order = batches.concat();
            assert!(batches.len() >= 2 && order.len() * 10 <= count, "{batches:?}");
            scheduler.push(writes(QUIET, 1, 200), count, now);
            scheduler.push(writes(QUIET, 1, 200), count + 1, now);
            assert_eq!(take_all(&mut scheduler, now, NEARBY).0, [[count, count + 1]]);

            drop(flights);
            for _ in 0..count {
                order.extend(take_all(&mut scheduler, now, NEARBY).0.concat());
            }
            assert_eq!(order, Vec::from_iter(0..count), "the flood completes in order");
        }
    }

    #[test]
    fn lone_namespace_fills_whole_entries_without_a_window() {
        let now = Instant::now();
        let mut scheduler = flooded(writes(FLOODED, 1, 200), 4096, now);
        let later = now + ACTIVE_FOR;
        scheduler.push(COMMAND, 0, later);
        let (batches, _flights) = take_all(&mut scheduler, later, NEARBY);
        assert_eq!(
            Vec::from_iter(batches.iter().map(Vec::len)),
            [1, 512, 512, 512, 512, 512, 512, 512, 512]
        );
    }

    #[test]
    fn window_covers_a_slow_link() {
        let now = Instant::now();
        let mut scheduler = flooded(writes(FLOODED, 1, 200), 4096, now);
        let (_, _flights) = take_all(&mut scheduler, now, Duration::from_millis(80));
        assert!(scheduler.is_empty());
    }

    #[test]
    fn commands_go_alone_and_in_order_while_a_window_is_full() {
        let now = Instant::now();
        let mut scheduler = flooded(writes(FLOODED, 1, 1 << 20), 8, now);
        let (_, _flights) = take_all(&mut scheduler, now, NEARBY);
        scheduler.push(COMMAND, 11, now);
        scheduler.push(writes(QUIET, 1, 200), 20, now);
        scheduler.retry(COMMAND, 10);
        assert_eq!(take_all(&mut scheduler, now, NEARBY).0, [[10], [20], [11]]);
        assert_eq!(scheduler.extract(|_| true), [2, 3, 4, 5, 6, 7]);
    }
}
