//! Admission limiter for a region's write queue and a store's reads. Counts operations and bytes.
//!
//! Invariant: a request over the limit is rejected with `OVERLOADED`, except that one large request is admitted
//! when nothing else is waiting.

use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum total size of the operations in one queue.
const QUEUE_BYTES: usize = 64 << 20;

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
}

/// A permit for operations and bytes, released on drop.
pub struct AdmissionPermit {
    ops: usize,
    bytes: usize,
    count: Arc<Count>,
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        self.count.ops.fetch_sub(self.ops, Ordering::AcqRel);
        self.count.bytes.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

impl AdmissionLimiter {
    /// Creates a limiter for at most `max_ops` operations.
    pub fn new(max_ops: usize) -> AdmissionLimiter {
        AdmissionLimiter { max_ops, count: Arc::default() }
    }

    /// Admits writes.
    ///
    /// # Errors
    /// The queue is full.
    pub fn take(&self, ops: usize, bytes: usize) -> Result<AdmissionPermit, Error> {
        self.try_acquire(ops, bytes).map_err(|(ops_before, bytes_before)| {
            let message = format!(
                "{ops_before} writes of {bytes_before} bytes are already queued in this region; slow down, or raise limits.max_inflight ({})",
                self.max_ops
            );
            self.overloaded_error(message).outcome(Outcome::NotApplied)
        })
    }

    /// Admits reads, counting only their keys. Response sizes are limited where the reads are answered.
    ///
    /// # Errors
    /// Too many reads are in flight.
    pub(crate) fn take_reads(
        &self,
        reads: usize,
        key_bytes: usize,
    ) -> Result<AdmissionPermit, Error> {
        self.try_acquire(reads, key_bytes).map_err(|(ops_before, _)| {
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

    /// Acquires a permit. Over the limit, returns the operations and bytes already admitted.
    fn try_acquire(&self, ops: usize, bytes: usize) -> Result<AdmissionPermit, (usize, usize)> {
        let ops_before = self.count.ops.fetch_add(ops, Ordering::AcqRel);
        let bytes_before = self.count.bytes.fetch_add(bytes, Ordering::AcqRel);
        let permit = AdmissionPermit { ops, bytes, count: self.count.clone() };
        // A request larger than the whole limit is admitted once the queue is half empty.
        let ops = match ops > self.max_ops {
            true => self.max_ops / 2,
            false => ops,
        };
        if ops_before > 0 && (ops_before + ops > self.max_ops || bytes_before + bytes > QUEUE_BYTES)
        {
            return Err((ops_before, bytes_before));
        }
        Ok(permit)
    }

    /// The number of operations currently admitted.
    pub fn waiting(&self) -> usize {
        self.count.ops.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_over_the_limit_and_frees_capacity_on_drop() {
        let limiter = AdmissionLimiter::new(3);
        let first = limiter.take(2, 10).unwrap();
        assert_eq!(limiter.take(2, 10).err().unwrap().reason, Reason::Overloaded);
        assert!(limiter.take(1, QUEUE_BYTES).is_err());
        assert_eq!(limiter.waiting(), 2);
        drop(first);
        assert!(limiter.take(9, 2 * QUEUE_BYTES).is_ok(), "alone, it is let in");
        assert_eq!(limiter.waiting(), 0);
        let _reads = limiter.take_reads(3, 10).unwrap();
        let refused = limiter.take_reads(1, 10).err().unwrap();
        assert_eq!(refused.reason, Reason::Overloaded);
        assert_eq!(refused.outcome, None, "nothing was to be applied");
    }
}
