//! Moves the evaluation of a snapshot off the async workers once it has read a few hundred rows.
//!
//! The cost of a command is not known in advance, and most are cheaper than a thread switch. An evaluation therefore starts
//! on the caller's task with a budget. If it exceeds that, its result is discarded and it runs again on the bounded pool.

use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::{host, tasks};
use rdb_types::Reason;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed};
use tokio::time::Instant;

/// The rows that an evaluation may read on a worker, including deleted and expired ones.
const INLINE_ROWS: i64 = 400;
/// This many bytes count as another row.
const BYTES_PER_ROW: usize = 512;

/// The memory that allows one more evaluation than there are cores. One that sorts long members holds four copies of the largest.
const BYTES_PER_SLOT: u64 = 512 << 20;

/// The evaluations that may run outside the pool. One that reads a file gives up its worker, so that the next can start, and
/// nothing limits the size of the row that it is reading.
static INLINE_SLOTS: LazyLock<usize> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let waiting = host::memory_limit_bytes().map_or(64, |it| it / BYTES_PER_SLOT);
    cores + waiting as usize
});
static TAKEN_SLOTS: AtomicUsize = AtomicUsize::new(0);

/// One of [`INLINE_SLOTS`]. A semaphore would take a lock for every read.
struct Slot;

impl Slot {
    fn take() -> Option<Slot> {
        // A slot beyond the limit is dropped, and so given back.
        (TAKEN_SLOTS.fetch_add(1, Relaxed) < *INLINE_SLOTS).then_some(Slot)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        TAKEN_SLOTS.fetch_sub(1, Relaxed);
    }
}

/// The rows that may still be read from a snapshot. It is unlimited outside [`try_within_budget`].
pub struct ReadBudget(AtomicI64);

impl Default for ReadBudget {
    fn default() -> ReadBudget {
        ReadBudget(i64::MAX.into())
    }
}

impl ReadBudget {
    /// Counts a row of this size.
    pub fn spend(&self, bytes: usize) -> Result<(), Error> {
        // One thread uses a snapshot at a time.
        self.0.store(self.0.load(Relaxed) - 1 - (bytes / BYTES_PER_ROW) as i64, Relaxed);
        match self.is_exceeded() {
            true => Err(Error::new(Reason::Overloaded, "the read budget is exceeded")),
            false => Ok(()),
        }
    }

    /// Fails if the evaluation holds more memory than it could have read. A command can repeat or pad its values.
    pub fn check_held(&self, bytes: usize) -> Result<(), Error> {
        let is_limited = self.0.load(Relaxed) <= INLINE_ROWS;
        if is_limited && bytes / BYTES_PER_ROW > INLINE_ROWS as usize {
            self.spend(bytes)
        } else {
            Ok(())
        }
    }

    /// Whether the evaluation must stop.
    pub fn is_exceeded(&self) -> bool {
        self.0.load(Relaxed) < 0
    }
}

/// Calls `evaluate` on this task. `None` if it must run again on a thread, which also turns a panic into an error.
pub fn try_within_budget<S: AsRef<ReadBudget>, T>(
    snapshot: &mut S,
    evaluate: impl FnOnce(&mut S) -> T,
) -> Option<T> {
    let _slot = Slot::take()?;
    snapshot.as_ref().0.store(tasks::threshold(INLINE_ROWS as usize).max(4) as i64, Relaxed);
    let result = catch_unwind(AssertUnwindSafe(|| evaluate(snapshot))).ok();
    let left = snapshot.as_ref().0.swap(i64::MAX, Relaxed);
    result.filter(|_| left >= 0)
}

/// Calls `evaluate`, which must have no side effects, and returns the snapshot with its result.
pub async fn evaluate_within_budget<S, T>(
    mut snapshot: S,
    deadline: Instant,
    evaluate: impl Fn(&S) -> T + Send + 'static,
) -> Result<(S, T), Error>
where
    S: AsRef<ReadBudget> + Send + 'static,
    T: Send + 'static,
{
    if let Some(result) = try_within_budget(&mut snapshot, |it| evaluate(it)) {
        return Ok((snapshot, result));
    }
    let work = tasks::costly(deadline, move || {
        let result = evaluate(&snapshot);
        (snapshot, result)
    });
    Box::pin(work.during(Phase::Execution)).await.map_err(|it| it.outcome(Outcome::NotApplied))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;

    #[test]
    fn a_panic_does_not_reach_the_caller_or_leave_a_limit() {
        let mut budget = std::sync::Arc::<ReadBudget>::default();
        assert_eq!(try_within_budget(&mut budget, |_| -> u8 { panic!("a bug") }), None);
        assert!(budget.spend(1 << 30).is_ok());
    }

    #[tokio::test]
    async fn only_a_costly_evaluation_leaves_its_thread_and_its_result_is_whole() {
        for (rows, bytes, stays) in [(300, 100, true), (5000, 0, false), (1, 1 << 20, false)] {
            let read = move |budget: &std::sync::Arc<ReadBudget>| {
                ((0..rows).filter(|_| budget.spend(bytes).is_ok()).count(), thread::current().id())
            };
            let deadline = Instant::now() + std::time::Duration::from_secs(60);
            let evaluated = evaluate_within_budget(Default::default(), deadline, read).await;
            let (count, ran_on) = evaluated.unwrap().1;
            assert_eq!((count, ran_on == thread::current().id()), (rows, stays));
        }
    }
}
