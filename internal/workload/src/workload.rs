//! Concurrent clients that record every call for the checkers in `rdb-check`.
//!
//! A [`Workload`] mixes two kinds of calls. Reads, writes, deletes and compare-and-swaps on a few
//! *registers* produce a history that must be linearizable. Puts of *unique keys* produce a set from
//! which no acknowledged key may be missing. The caller injects faults in the meantime.
//!
//! Invariants:
//! - Every value is written once, so a compare-and-swap by version is also one by value.
//! - A failed write counts as not applied only if the client says so. Otherwise it is unknown.

pub mod acks;
pub mod bank;
mod history;
pub mod registers;
mod worker;

pub use worker::ERROR_BACKOFF;

use crate::Error;
use crate::wait::{ensure, eventually};
use acks::Acks;
use parking_lot::{Mutex, MutexGuard};
use rdb_check::{Recorder, set};
use registers::{CallError, NOT_A_NUMBER, Registers};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How long a workload may take to make progress. An idle machine needs under a second.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(40);

/// The shape of a workload.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// Clients that fail over between stores.
    pub clients: usize,
    /// Further clients that each use a single store.
    pub pinned: usize,
    /// Registers in use at a time. With 0, clients only put unique keys.
    pub keys: u64,
    /// Pause between one client's calls. It keeps the history short enough to check.
    pub pace: Duration,
    /// Timeout of one call, including retries.
    pub timeout: Duration,
    /// The namespace of all keys.
    pub namespace: String,
    /// The prefix of all keys. Workloads in the same namespace need different ones.
    pub prefix: &'static str,
    /// Seeds the clients' choices.
    pub seed: u64,
}

impl Default for WorkloadOptions {
    fn default() -> WorkloadOptions {
        WorkloadOptions {
            clients: 6,
            pinned: 0,
            keys: 5,
            pace: Duration::from_millis(3),
            timeout: Duration::from_secs(5),
            namespace: "default".into(),
            prefix: "",
            seed: 0,
        }
    }
}

impl WorkloadOptions {
    /// The prefix of the unique keys.
    pub fn unique_prefix(&self) -> String {
        format!("{}unique/", self.prefix)
    }

    /// The key of a register.
    pub fn register(&self, key: u64) -> String {
        format!("{}register/{key:06}", self.prefix)
    }
}

/// The clients' observations, apart from the register calls.
#[derive(Debug, Default)]
pub struct Observed {
    /// The outcome of each unique key.
    pub unique: set::Writes,
    /// The times of acknowledged writes.
    pub acks: Acks,
    /// The results of transfers, if the workload has any.
    pub ledger: rdb_check::bank::Ledger,
    /// Failed calls by reason.
    pub errors: BTreeMap<String, u64>,
    /// Successful calls by client number.
    reads: BTreeMap<u64, usize>,
    writes: BTreeMap<u64, usize>,
    /// The first read of a value that no client wrote.
    corruption: Option<String>,
}

/// Everything that a workload has recorded.
#[derive(Default)]
pub struct History {
    /// The options that the workload was started with.
    pub options: WorkloadOptions,
    /// The calls on registers.
    pub recorder: Recorder,
    observed: Mutex<Observed>,
    rotations: AtomicU64,
    stopping: AtomicBool,
}

impl History {
    /// Locks the observations. Clients block until the guard is dropped.
    pub fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock()
    }

    /// Failed calls by reason.
    pub fn errors(&self) -> BTreeMap<String, u64> {
        self.observed().errors.clone()
    }

    fn count_error(&self, error: CallError) {
        let mut observed = self.observed();
        if error.reason == NOT_A_NUMBER {
            observed.corruption.get_or_insert(error.text);
        }
        *observed.errors.entry(error.reason).or_default() += 1;
    }
}

/// A running workload. Dropping it aborts the clients.
pub struct Workload {
    history: Arc<History>,
    clients: JoinSet<()>,
}

impl Deref for Workload {
    type Target = History;

    fn deref(&self) -> &History {
        &self.history
    }
}

impl Workload {
    /// Starts one task for each of the given clients, numbered from 0.
    pub fn start<R: Registers>(clients: Vec<R>, options: WorkloadOptions) -> Workload {
        let history = Arc::new(History { options, ..History::default() });
        let clients = (0..)
            .zip(clients)
            .map(|(number, client)| worker::run(number, client, history.clone()))
            .collect();
        Workload { history, clients }
    }

    /// Waits for `count` more acknowledged writes.
    pub async fn more(&self, count: usize) -> Result<(), Error> {
        self.progress("writes", count, |it| it.acks.count()).await
    }

    /// Waits for `count` more successful reads by one client.
    pub async fn more_reads_of(&self, client: u64, count: usize) -> Result<(), Error> {
        let reads = |it: &Observed| *it.reads.get(&client).unwrap_or(&0);
        self.progress(&format!("reads by client {client}"), count, reads).await
    }

    /// Waits for `count` more acknowledged writes by one client.
    pub async fn more_writes_of(&self, client: u64, count: usize) -> Result<(), Error> {
        let writes = |it: &Observed| *it.writes.get(&client).unwrap_or(&0);
        self.progress(&format!("writes by client {client}"), count, writes).await
    }

    async fn progress(
        &self,
        what: &str,
        count: usize,
        counter: impl Fn(&Observed) -> usize,
    ) -> Result<(), Error> {
        let (what, goal) = (format!("{count} more {what}"), counter(&self.observed()) + count);
        eventually(PROGRESS_TIMEOUT, &what, async || {
            let now = counter(&self.observed());
            let errors = self.errors();
            ensure(now >= goal, format!("{now} of {goal}; errors {errors:?}"))
        })
        .await
    }

    /// Moves the clients to fresh registers, which bounds the history of each key in a long run.
    pub fn rotate_keys(&self) {
        self.rotations.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits for the [`Acks::outage`] that began at `since` to end. Fails if it exceeds `limit`.
    pub async fn writes_again(
        &self,
        since: Instant,
        limit: Duration,
        after: &str,
    ) -> Result<Duration, Error> {
        let what = format!("writes resume within {limit:?} after {after}");
        eventually(limit.saturating_sub(since.elapsed()), &what, async || {
            let outage = self.observed().acks.outage(since);
            match outage {
                Some(outage) if outage <= limit => Ok(outage),
                Some(outage) => Err(format!("they took {outage:.1?}")),
                None => Err(format!("errors {:?}", self.errors())),
            }
        })
        .await
    }

    /// Stops the clients once their in-flight calls have completed.
    pub async fn stop(mut self) -> Result<Arc<History>, Error> {
        self.stopping.store(true, Ordering::Relaxed);
        while let Some(result) = self.clients.join_next().await {
            result.map_err(|error| Error::because("a client panicked", error))?;
        }
        Ok(self.history)
    }
}
