//! The state of `CLIENT PAUSE` on one store.
//!
//! Invariant: a connection counts its work before it checks for a pause, and a pause is set before it waits for that work. One
//! of them therefore sees the other.

use rdb_proto::raft::PauseClients;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// How long a pause waits for the commands that have started.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_secs(365 * 86_400);

#[derive(Default)]
pub(crate) struct Pause {
    /// Spares the commands a lock while nothing is paused.
    may_be_on: AtomicBool,
    /// When it ends for reads, and for writes.
    ends: watch::Sender<[Option<Instant>; 2]>,
}

impl Pause {
    /// A pause never shortens another.
    pub(super) fn set(&self, pause: PauseClients) {
        let end = Some(Instant::now() + Duration::from_millis(pause.timeout_ms).min(MAX_PAUSE));
        self.ends.send_modify(|ends| {
            let [reads, writes] = *ends;
            *ends = match (pause.ends, pause.only_writes) {
                (true, _) => [None; 2],
                (false, true) => [reads, writes.max(end)],
                (false, false) => [reads.max(end), writes.max(end)],
            };
            self.may_be_on.store(!pause.ends, SeqCst);
        });
    }

    /// When the pause of reads or of writes ends, if it is on.
    pub(crate) fn end(&self, of_writes: bool) -> Option<Instant> {
        let end = self.may_be_on.load(SeqCst).then(|| self.ends.borrow()[usize::from(of_writes)]);
        end.flatten().filter(|end| *end > Instant::now())
    }

    /// Waits until that pause has ended.
    pub(crate) async fn ended(&self, of_writes: bool) {
        let mut changes = self.ends.subscribe();
        while let Some(end) = self.end(of_writes) {
            let _ = timeout_at(end, changes.changed()).await; // either way, check again
        }
    }
}

/// The numbers of a connection's batches that have started, and that have ended.
#[derive(Default)]
pub(super) struct Activity([AtomicU64; 2]);

/// A batch of commands that is running.
pub(crate) struct Work(Arc<Activity>);

impl Activity {
    pub(super) fn start(self: &Arc<Self>) -> Work {
        self.0[0].fetch_add(1, SeqCst);
        Work(self.clone())
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.0.0[1].fetch_add(1, SeqCst);
    }
}

/// Waits for the batches that have started. Returns false if one takes too long.
pub(super) async fn settle(connections: Vec<Arc<Activity>>) -> bool {
    let mut waiting = Vec::from_iter(connections.into_iter().map(|it| (it.0[0].load(SeqCst), it)));
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        waiting.retain(|(started, it)| it.0[1].load(SeqCst) < *started);
        if waiting.is_empty() || Instant::now() >= deadline {
            return waiting.is_empty();
        }
        sleep(POLL_INTERVAL).await;
    }
}
