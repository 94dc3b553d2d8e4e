//! Writes the keys, runs a workload on them and records its latencies.
//!
//! Invariant: no call is in flight when [`Generator::preload`] or [`Generator::measure`] returns, even
//! after an error or a stop. A late write could otherwise recreate a namespace that was just deleted.

use crate::caller::Caller;
use crate::workload::{Operation, Operations, Workload, key};
use bytes::Bytes;
use hdrhistogram::Histogram;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde::Serialize;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// The highest latency that is recorded exactly: an hour.
const HIGHEST_US: u64 = 3_600_000_000;
/// The pause after a failed call, so that immediate failures do not spin.
const BACKOFF: Duration = Duration::from_millis(10);

/// The keys in one database, and the load on them.
pub struct Generator {
    keys: u64,
    value_bytes: usize,
    inserts: Mutex<Inserts>,
    stop: CancellationToken,
    /// Mirrors `stop`, whose check takes a lock.
    is_stopped: AtomicBool,
}

/// The keys that workloads D and E add.
struct Inserts {
    next: u64,
    unacknowledged: BTreeSet<u64>,
}

/// The parameters of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The operations.
    pub workload: Workload,
    /// The period during which new operations start.
    pub duration: Duration,
    /// Operations per second of an open loop, above 0. `None` runs a closed loop.
    pub rate: Option<f64>,
}

/// The result of a [`Load`]. Latencies are accurate to 1%. In an open loop they include about 1 ms of
/// timer delay.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Measurement {
    /// Operations that succeeded.
    pub operations: u64,
    /// Operations that failed.
    pub errors: u64,
    /// One of the errors.
    pub error: Option<String>,
    /// Operations of an open loop that were due but had found no free caller by the end. The
    /// latencies include how long they had waited.
    pub unsent: u64,
    /// Successful operations per second.
    pub per_second: f64,
    /// The median latency.
    pub p50_us: u64,
    /// The 99th percentile.
    pub p99_us: u64,
    /// The highest latency.
    pub max_us: u64,
}

impl Generator {
    /// A generator for `keys` keys (at least one) with incompressible values.
    pub fn new(keys: u64, value_bytes: usize) -> Arc<Generator> {
        let keys = keys.max(1);
        Arc::new(Generator {
            keys,
            value_bytes,
            inserts: Mutex::new(Inserts { next: keys, unacknowledged: BTreeSet::new() }),
            stop: CancellationToken::new(),
            is_stopped: AtomicBool::new(false),
        })
    }

    /// Starts no further operations, now or later.
    pub fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
        self.stop.cancel();
    }

    /// Writes every key once.
    ///
    /// # Errors
    /// A write failed. This stops the generator.
    pub async fn preload<C: Caller>(self: &Arc<Self>, callers: Vec<C>) -> Result<(), C::Error> {
        let next = Arc::new(AtomicU64::new(0));
        let mut tasks = JoinSet::new();
        for caller in callers {
            let (this, next) = (self.clone(), next.clone());
            tasks.spawn(async move {
                loop {
                    let number = next.fetch_add(1, Relaxed);
                    if number >= this.keys || this.is_stopped.load(Relaxed) {
                        return Ok(());
                    }
                    let put = caller.put(key(number), this.value()).await;
                    put.inspect_err(|_| this.stop())?;
                }
            });
        }
        tasks.join_all().await.into_iter().collect()
    }

    /// Runs `load` with one operation in flight per caller. Reads need preloaded keys.
    pub async fn measure<C: Caller>(self: &Arc<Self>, callers: Vec<C>, load: Load) -> Measurement {
        let schedule = Arc::new(Schedule { load, began: Instant::now(), taken: AtomicU64::new(0) });
        let mut tasks = JoinSet::new();
        for caller in callers {
            let (this, schedule) = (self.clone(), schedule.clone());
            tasks.spawn(async move { this.call_repeatedly(&caller, &schedule).await });
        }
        let tallies = tasks.join_all().await;
        let elapsed = schedule.began.elapsed().max(load.duration);
        let mut total = Tally::new();
        tallies.into_iter().for_each(|tally| total.add(tally));
        let operations = total.latencies_us.len();
        let unsent = schedule.record_unsent(&mut total);
        Measurement {
            operations,
            errors: total.errors,
            error: total.error,
            unsent,
            per_second: operations as f64 / elapsed.as_secs_f64(),
            p50_us: total.latencies_us.value_at_quantile(0.5),
            p99_us: total.latencies_us.value_at_quantile(0.99),
            max_us: total.latencies_us.max(),
        }
    }

    async fn call_repeatedly(&self, caller: &impl Caller, schedule: &Schedule) -> Tally {
        let mut tally = Tally::new();
        let random = rand::make_rng::<SmallRng>();
        let mut operations = Operations::new(schedule.load.workload, self.keys, random);
        while let Some(due) = schedule.take() {
            if schedule.load.rate.is_some() && due > Instant::now() {
                self.stop.run_until_cancelled(sleep_until(due)).await;
            }
            if self.is_stopped.load(Relaxed) {
                break;
            }
            let error = match self.call(caller, operations.next()).await {
                Ok(found) if found || caller.is_eventual() => {
                    tally.record(due.elapsed(), 1);
                    continue;
                }
                Ok(_) => "a key that was written is missing".to_owned(),
                Err(error) => error.to_string(),
            };
            tally.errors += 1;
            tally.error.get_or_insert(error);
            sleep(BACKOFF).await;
        }
        tally
    }

    /// Returns whether every key that it read was found.
    async fn call<C: Caller>(&self, caller: &C, operation: Operation) -> Result<bool, C::Error> {
        let put = async |number| caller.put(key(number), self.value()).await;
        match operation {
            Operation::Read(number) => caller.get(key(number)).await,
            Operation::ReadLatest(newer) => {
                let written = self.inserts().written();
                caller.get(key(written - 1 - newer)).await
            }
            Operation::Update(number) => put(number).await.map(|()| true),
            Operation::Insert => {
                let number = self.inserts().begin();
                put(number).await?;
                self.inserts().unacknowledged.remove(&number);
                Ok(true)
            }
            Operation::Scan { start, length } => caller.scan(key(start), key(start + length)).await,
            Operation::ReadModifyWrite(number) => {
                let found = caller.get(key(number)).await?;
                put(number).await.map(|()| found)
            }
        }
    }

    fn inserts(&self) -> MutexGuard<'_, Inserts> {
        self.inserts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn value(&self) -> Bytes {
        let mut value = vec![0; self.value_bytes];
        rand::make_rng::<SmallRng>().fill(&mut value[..]);
        value.into()
    }
}

impl Inserts {
    fn begin(&mut self) -> u64 {
        self.unacknowledged.insert(self.next);
        self.next += 1;
        self.next - 1
    }

    /// Every key below this number exists.
    fn written(&self) -> u64 {
        self.unacknowledged.first().copied().unwrap_or(self.next)
    }
}

/// Decides when operations are due. All callers share it.
struct Schedule {
    load: Load,
    began: Instant,
    taken: AtomicU64,
}

impl Schedule {
    /// Claims the next operation and returns when it is due, or `None` at the end.
    fn take(&self) -> Option<Instant> {
        let (now, end) = (Instant::now(), self.began + self.load.duration);
        if now >= end {
            return None;
        }
        let due = self.load.rate.map_or(now, |rate| {
            self.began + Duration::from_secs_f64(self.taken.fetch_add(1, Relaxed) as f64 / rate)
        });
        (due < end).then_some(due)
    }

    /// Records how long the unsent operations had waited at the end, and returns their number.
    fn record_unsent(&self, tally: &mut Tally) -> u64 {
        let Some(rate) = self.load.rate else {
            return 0;
        };
        let due = (rate * self.load.duration.as_secs_f64()) as u64;
        let unsent = due.saturating_sub(self.taken.load(Relaxed));
        // In at most 1,000 groups, because an unattainable rate leaves billions.
        let group = unsent.div_ceil(1000).max(1);
        for newer in (0..unsent).step_by(group as usize) {
            let waited = Duration::from_secs_f64((newer + 1) as f64 / rate);
            tally.record(waited, group.min(unsent - newer));
        }
        unsent
    }
}

struct Tally {
    latencies_us: Histogram<u64>,
    errors: u64,
    error: Option<String>,
}

impl Tally {
    fn new() -> Tally {
        let Ok(latencies_us) = Histogram::new_with_max(HIGHEST_US, 2) else {
            unreachable!("the histogram's bounds are valid");
        };
        Tally { latencies_us, errors: 0, error: None }
    }

    fn record(&mut self, latency: Duration, count: u64) {
        self.latencies_us.saturating_record_n(latency.as_micros() as u64, count);
    }

    fn add(&mut self, other: Tally) {
        self.latencies_us += other.latencies_us;
        self.errors += other.errors;
        self.error = self.error.take().or(other.error);
    }
}

#[cfg(test)]
mod tests;
