//! Limits the total size of large gRPC and HTTP requests, from their first byte until they are answered.
//!
//! Most requests are small, and never touch the shared counter.
//!
//! Invariant: a request releases its bytes however it ends.

use super::SMALL_BYTES;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The bytes of all large requests. Clones share the counter.
#[derive(Clone, Debug)]
pub struct ReceiveBudget {
    total: Arc<AtomicUsize>,
    limit: usize,
}

impl ReceiveBudget {
    /// Allows `limit` bytes at a time, or one request of any size.
    pub fn new(limit: usize) -> ReceiveBudget {
        ReceiveBudget { total: Arc::default(), limit }
    }

    /// Starts counting a request.
    pub fn open(&self) -> Received {
        Received { budget: self.clone(), bytes: AtomicUsize::new(0) }
    }
}

/// The memory of one request.
#[derive(Debug)]
pub struct Received {
    budget: ReceiveBudget,
    bytes: AtomicUsize,
}

impl Received {
    /// Changes the number of bytes. After an error, the request must be rejected and counts no more.
    pub fn resize(&self, bytes: usize) -> Result<(), Error> {
        let ReceiveBudget { total, limit } = &self.budget;
        let bytes = if bytes > SMALL_BYTES { bytes } else { 0 };
        let before = self.bytes.swap(bytes, Ordering::Relaxed);
        if bytes < before {
            total.fetch_sub(before - bytes, Ordering::Relaxed);
        } else if bytes > before {
            let others = total.fetch_add(bytes - before, Ordering::Relaxed) - before;
            if others > 0 && others + bytes > *limit {
                self.release();
                let text = format!(
                    "clients are sending this store more than {limit} bytes at once; nothing of this message was applied: send it again later, or to another store"
                );
                let error = Error::new(Reason::Overloaded, text).with("limit", limit);
                return Err(error.of_this_store().outcome(Outcome::NotApplied));
            }
        }
        Ok(())
    }

    fn release(&self) {
        if let bytes @ 1.. = self.bytes.swap(0, Ordering::Relaxed) {
            self.budget.total.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn over_the_limit_only_small_requests_and_a_single_large_one_are_admitted() {
        let budget = ReceiveBudget::new(4 * SMALL_BYTES);
        let (large, other) = (budget.open(), budget.open());
        large.resize(5 * SMALL_BYTES).unwrap();
        other.resize(SMALL_BYTES).unwrap();
        let error = other.resize(SMALL_BYTES + 1).unwrap_err();
        assert_eq!(error.reason, Reason::Overloaded);
        assert!(error.retry_after(false).is_some());
        large.resize(6 * SMALL_BYTES).unwrap();
        large.resize(2 * SMALL_BYTES).unwrap();
        other.resize(2 * SMALL_BYTES).unwrap();
        drop((large, other));
        assert_eq!(budget.total.load(Ordering::Relaxed), 0);
    }
}
