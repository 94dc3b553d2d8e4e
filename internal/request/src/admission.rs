//! Admission limiter for a region's write queue and a store's reads. Counts operations and bytes.
//!
//! # Invariants
//!
//! - A request over the limit is rejected with `OVERLOADED`, except that one large request is admitted when nothing
//!   else is waiting, and that a namespace with little in the queue may use a reserve.
//! - The reserve is a quarter of the limit, on top of it. A namespace that fills the queue cannot use it.
//! - A queue and its reserve may each hold [`FREE_BYTES`] whatever the store's other queues hold. More needs the store's
//!   [`QueueBudget`].

use parking_lot::Mutex;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{NamespaceId, Reason};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum total size of the operations in one queue.
const QUEUE_BYTES: usize = 64 << 20;
/// The limit divided by this is the reserve for quiet namespaces.
const RESERVE_DIVISOR: usize = 4;

/// A queue below this size is not charged to the store's budget, so busy regions cannot starve a quiet one.
const FREE_BYTES: usize = 1 << 20;

/// The bytes that the queues of all of a store's regions may hold together. Clones share the count.
#[derive(Clone, Debug)]
pub struct QueueBudget {
    max_bytes: usize,
    bytes: Arc<AtomicUsize>,
}

impl QueueBudget {
    /// The size of the budget.
    pub fn max_bytes(&self) -> usize {
        self.max_bytes
    }
}

/// A store's queue budgets. They are separate so that clients cannot stop replication.
#[derive(Clone, Debug)]
pub struct QueueBudgets {
    /// For clients' writes in both modes, and those that a seal holds.
    pub writes: QueueBudget,
    /// For eventual writes from other stores.
    pub pushes: QueueBudget,
}

impl QueueBudgets {
    /// The budgets of a store that may use `memory_limit` bytes. All queues of one region fit into the smallest.
    pub fn new(memory_limit: Option<u64>) -> QueueBudgets {
        let max_bytes = (memory_limit.unwrap_or(0) / 8).clamp(256 << 20, 1 << 30) as usize;
        let budget = |max_bytes| QueueBudget { max_bytes, bytes: Arc::default() };
        QueueBudgets { writes: budget(max_bytes), pushes: budget(max_bytes / 2) }
    }
}

/// Limits queued operations and bytes. Clones share the counts.
#[derive(Clone)]
pub struct AdmissionLimiter {
    max_ops: usize,
    count: Arc<Count>,
}

#[derive(Default)]
struct Count {
    ops: AtomicUsize,
    bytes: AtomicUsize,
    shares: Mutex<Shares>,
    budget: Option<QueueBudget>,
}

/// The usage of each namespace, and of the reserve. `Count::ops` and `Count::bytes` leave out the reserve.
#[derive(Default)]
struct Shares {
    /// Only the namespaces that hold a permit.
    namespaces: BTreeMap<NamespaceId, Usage>,
    reserve: Usage,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Usage {
    ops: usize,
    bytes: usize,
}

impl Usage {
    fn plus(self, other: Usage) -> Usage {
        Usage { ops: self.ops + other.ops, bytes: self.bytes + other.bytes }
    }

    fn minus(self, other: Usage) -> Usage {
        Usage { ops: self.ops - other.ops, bytes: self.bytes - other.bytes }
    }
}

/// A permit for operations and bytes, released on drop.
pub struct AdmissionPermit {
    usage: Usage,
    namespace: Option<NamespaceId>,
    is_from_reserve: bool,
    is_charged: bool,
    count: Arc<Count>,
}

impl AdmissionPermit {
    /// Charges the store's budget, unless the queue is small. `queued_bytes` leaves this permit out.
    fn charge(&mut self, queued_bytes: usize) -> Result<(), Error> {
        let is_free = queued_bytes == 0 || queued_bytes + self.usage.bytes <= FREE_BYTES;
        let Some(budget) = self.count.budget.as_ref().filter(|_| !is_free) else {
            return Ok(());
        };
        self.is_charged = true;
        let bytes_before = budget.bytes.fetch_add(self.usage.bytes, Ordering::AcqRel);
        if bytes_before + self.usage.bytes <= budget.max_bytes {
            return Ok(());
        }
        let message = format!(
            "{bytes_before} bytes of writes are already queued in the regions of this store; slow down"
        );
        let error = Error::new(Reason::Overloaded, message).with("limit", budget.max_bytes);
        Err(error.outcome(Outcome::NotApplied))
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        if let Some(budget) = self.count.budget.as_ref().filter(|_| self.is_charged) {
            budget.bytes.fetch_sub(self.usage.bytes, Ordering::AcqRel);
        }
        if !self.is_from_reserve {
            self.count.ops.fetch_sub(self.usage.ops, Ordering::AcqRel);
            self.count.bytes.fetch_sub(self.usage.bytes, Ordering::AcqRel);
        }
        let Some(namespace) = self.namespace else {
            return;
        };
        let mut shares = self.count.shares.lock();
        if self.is_from_reserve {
            shares.reserve = shares.reserve.minus(self.usage);
        }
        if let Some(held) = shares.namespaces.get_mut(&namespace) {
            *held = held.minus(self.usage);
            if *held == Usage::default() {
                shares.namespaces.remove(&namespace);
            }
        }
    }
}

impl AdmissionLimiter {
    /// Creates a limiter for at most `max_ops` operations.
    pub fn new(max_ops: usize) -> AdmissionLimiter {
        AdmissionLimiter { max_ops, count: Arc::default() }
    }

    /// Like [`AdmissionLimiter::new`], for one of the queues that share a store's budget.
    pub fn within(max_ops: usize, budget: &QueueBudget) -> AdmissionLimiter {
        let count = Count { budget: Some(budget.clone()), ..Count::default() };
        AdmissionLimiter { max_ops, count: Arc::new(count) }
    }

    /// Admits writes of one namespace. If the queue is full, a namespace may still hold as much as is free in the
    /// reserve. Its allowance shrinks as the reserve fills, so several busy namespaces leave space for a quiet one.
    ///
    /// # Errors
    /// The queue is full, and the namespace has used its allowance.
    pub fn take_for(
        &self,
        namespace: NamespaceId,
        ops: usize,
        bytes: usize,
    ) -> Result<AdmissionPermit, Error> {
        let usage = Usage { ops, bytes };
        let admitted = self.take(ops, bytes);
        let mut shares = self.count.shares.lock();
        let held = shares.namespaces.get(&namespace).copied().unwrap_or_default().plus(usage);
        let mut permit = match admitted {
            Ok(permit) => permit,
            Err(error) => {
                let needed = shares.reserve.plus(held);
                if needed.ops > self.reserve_ops() || needed.bytes > QUEUE_BYTES / RESERVE_DIVISOR {
                    return Err(error);
                }
                // Without a namespace, a rejected permit is dropped without the lock.
                let mut permit = self.permit(usage, true);
                permit.charge(shares.reserve.bytes)?;
                shares.reserve = shares.reserve.plus(usage);
                permit
            }
        };
        permit.namespace = Some(namespace);
        shares.namespaces.insert(namespace, held);
        Ok(permit)
    }

    fn permit(&self, usage: Usage, is_from_reserve: bool) -> AdmissionPermit {
        let count = self.count.clone();
        AdmissionPermit { usage, namespace: None, is_from_reserve, is_charged: false, count }
    }

    /// The most permits that can be held at once, if each is for at least one operation.
    pub fn max_permits(&self) -> usize {
        self.max_ops + self.reserve_ops()
    }

    fn reserve_ops(&self) -> usize {
        self.max_ops.div_ceil(RESERVE_DIVISOR)
    }

    /// Admits work that belongs to no single namespace.
    ///
    /// # Errors
    /// The queue is full.
    pub fn take(&self, ops: usize, bytes: usize) -> Result<AdmissionPermit, Error> {
        let (mut permit, bytes_before) = self.try_acquire(ops, bytes).map_err(|(ops_before, bytes_before)| {
            let message = format!(
                "{ops_before} writes of {bytes_before} bytes are already queued in this region; slow down, or raise limits.max_inflight ({})",
                self.max_ops
            );
            self.overloaded_error(message).outcome(Outcome::NotApplied)
        })?;
        permit.charge(bytes_before)?;
        Ok(permit)
    }

    /// Admits reads, counting only their keys. Response sizes are limited where the reads are answered.
    ///
    /// # Errors
    /// Too many reads are in flight.
    pub fn take_reads(&self, reads: usize, key_bytes: usize) -> Result<AdmissionPermit, Error> {
        self.try_acquire(reads, key_bytes).map(|(permit, _)| permit).map_err(|(ops_before, _)| {
            self.overloaded_error(format!(
                "{ops_before} reads are already in flight on this store; slow down, or raise limits.max_inflight ({})",
                self.max_ops
            ))
            .of_this_store()
        })
    }

    fn overloaded_error(&self, message: String) -> Error {
        Error::new(Reason::Overloaded, message).with("limit", self.max_ops)
    }

    /// Acquires a permit, and returns it with the bytes before it. Over the limit, returns the operations and bytes already admitted.
    fn try_acquire(
        &self,
        ops: usize,
        bytes: usize,
    ) -> Result<(AdmissionPermit, usize), (usize, usize)> {
        let ops_before = self.count.ops.fetch_add(ops, Ordering::AcqRel);
        let bytes_before = self.count.bytes.fetch_add(bytes, Ordering::AcqRel);
        let permit = self.permit(Usage { ops, bytes }, false);
        // A request larger than the whole limit is admitted once the queue is half empty.
        let ops = match ops > self.max_ops {
            true => self.max_ops / 2,
            false => ops,
        };
        // The largest writes are as large as the queue, and would otherwise wait for a moment without any other.
        let bytes = bytes.min(QUEUE_BYTES / 2);
        if ops_before > 0 && (ops_before + ops > self.max_ops || bytes_before + bytes > QUEUE_BYTES)
        {
            return Err((ops_before, bytes_before));
        }
        Ok((permit, bytes_before))
    }

    /// The number of operations currently admitted.
    pub fn waiting(&self) -> usize {
        self.count.ops.load(Ordering::Acquire) + self.count.shares.lock().reserve.ops
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOODED: NamespaceId = NamespaceId(1);
    const QUIET: NamespaceId = NamespaceId(1000);

    /// Takes permits for one operation of `bytes` until the namespace is rejected.
    fn flood(limiter: &AdmissionLimiter, id: NamespaceId, bytes: usize) -> Vec<AdmissionPermit> {
        std::iter::from_fn(|| limiter.take_for(id, 1, bytes).ok()).collect()
    }

    #[test]
    fn namespace_that_fills_the_queue_is_rejected_and_a_quiet_one_is_admitted() {
        for (bytes, limit, allowance) in [(10, 128, 16), (1 << 20, 64, 8)] {
            let limiter = AdmissionLimiter::new(128);
            let flooded = flood(&limiter, FLOODED, bytes);
            assert_eq!(flooded.len(), limit, "alone, it gets the whole limit");
            let quiet = flood(&limiter, QUIET, bytes);
            assert_eq!(quiet.len(), allowance);
            assert_eq!(limiter.waiting(), limit + allowance);
            drop(quiet);
            let error = limiter.take_for(FLOODED, 1, bytes).err().unwrap();
            assert_eq!(error.reason, Reason::Overloaded);
            assert_eq!(error.outcome, Some(Outcome::NotApplied));
            drop(flooded);
            assert_eq!(limiter.waiting(), 0);
            assert!(limiter.count.shares.lock().namespaces.is_empty());
        }
    }

    #[test]
    fn several_floods_leave_space_and_the_total_is_bounded() {
        let limiter = AdmissionLimiter::new(1024);
        let floods = |ids: std::ops::Range<u32>| -> Vec<AdmissionPermit> {
            ids.flat_map(|id| flood(&limiter, NamespaceId(id), 10)).collect()
        };
        let _first = floods(1..6);
        assert!(limiter.take_for(QUIET, 8, 80).is_ok());
        let _rest = floods(6..500);
        assert_eq!(limiter.waiting(), limiter.max_permits());
        assert!(limiter.take_for(QUIET, 1, 10).is_err());
    }

    #[test]
    fn regions_share_the_stores_budget_and_a_quiet_one_is_admitted() {
        let budget = QueueBudgets::new(None).writes;
        let queues: Vec<_> = (0..10).map(|_| AdmissionLimiter::within(4096, &budget)).collect();
        let floods: Vec<_> = queues.iter().map(|queue| flood(queue, FLOODED, 1 << 20)).collect();
        let held: Vec<usize> = floods.iter().map(Vec::len).collect();
        assert_eq!(held, [64, 64, 64, 64, 6, 2, 2, 2, 2, 2]);
        assert!(queues[0].take_for(QUIET, 1, 1000).is_ok());
        let quiet = AdmissionLimiter::within(4096, &budget);
        assert!(flood(&quiet, QUIET, 1000).len() > 1000);
        let error = queues[9].take_for(FLOODED, 1, 1000).err().unwrap();
        assert_eq!((error.reason, error.outcome), (Reason::Overloaded, Some(Outcome::NotApplied)));
        drop(floods);
        assert_eq!(budget.bytes.load(Ordering::Relaxed), 0);
        assert_eq!(flood(&queues[9], FLOODED, 1 << 20).len(), 64);
    }

    #[test]
    fn rejects_over_the_limit_and_frees_capacity_on_drop() {
        let limiter = AdmissionLimiter::new(3);
        let first = limiter.take(2, 10).unwrap();
        assert_eq!(limiter.take(2, 10).err().unwrap().reason, Reason::Overloaded);
        assert!(limiter.take(1, QUEUE_BYTES).is_ok(), "the queue is less than half full");
        assert_eq!(limiter.waiting(), 2);
        drop(first);
        let half = limiter.take(1, QUEUE_BYTES / 2 + 1).unwrap();
        assert!(limiter.take(1, QUEUE_BYTES).is_err());
        drop(half);
        assert!(limiter.take(9, 2 * QUEUE_BYTES).is_ok(), "alone, it is let in");
        assert_eq!(limiter.waiting(), 0);
        let _reads = limiter.take_reads(3, 10).unwrap();
        let refused = limiter.take_reads(1, 10).err().unwrap();
        assert_eq!(refused.reason, Reason::Overloaded);
        assert_eq!(refused.outcome, None, "nothing was to be applied");
    }
}
