//! The large commands that this replica is applying in steps.
//!
//! While one runs, Redis commands wait for its keys, other writes wait for its source, and its namespace collects no garbage.
//! A switch and a shutdown wait for it too, because they would leave it applied in part.

use bytes::Bytes;
use parking_lot::Mutex;
use rdb_request::claims::{Claim, Claims, Scope};
use rdb_request::context::MAX_TIMEOUT;
use rdb_types::NamespaceId;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::time::Instant;

/// How long after such a report a seal may begin.
const SEAL_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Steps {
    targets: Claims,
    /// The keys that the last steps will delete.
    pub(in crate::peer) sources: Claims,
    reports: Mutex<BTreeMap<NamespaceId, Reports>>,
    is_closed: AtomicBool,
}

/// When a leader last asked about a namespace, and when it last heard that no command was running.
type Reports = (Instant, Option<Instant>);

impl Steps {
    /// Records a command until the result is dropped. Returns `None` after [`Steps::close`].
    pub(crate) fn begin(
        &self,
        namespace: NamespaceId,
        target: Bytes,
        source: Option<Bytes>,
    ) -> Option<[Claim; 2]> {
        let claims =
            [(&self.targets, Some(target)), (&self.sources, source)].map(|(claims, key)| {
                let keys = Scope { max_delay: MAX_TIMEOUT, ..Scope::of(key.into_iter().collect()) };
                claims.add(namespace.0, keys, true)
            });
        (!self.is_closed.load(SeqCst)).then_some(claims)
    }

    /// Rejects new commands. The future waits for the running ones.
    pub(crate) fn close(&self) -> impl Future<Output = ()> {
        self.is_closed.store(true, SeqCst);
        self.targets.pass(|_, _| true)
    }

    /// Tells a leader that prepares a seal whether a command is running.
    pub(super) fn report_running(&self, namespace: NamespaceId) -> bool {
        let (mut reports, now) = (self.reports.lock(), Instant::now());
        let is_running = !self.keys(namespace).is_empty();
        reports.retain(|_, (asked, _)| now - *asked < SEAL_DELAY);
        let idle = if is_running { reports.get(&namespace).and_then(|it| it.1) } else { Some(now) };
        reports.insert(namespace, (now, idle));
        is_running
    }

    /// Whether a leader is preparing a seal.
    pub(in crate::peer) fn is_asked(&self, namespace: NamespaceId) -> bool {
        self.reports.lock().get(&namespace).is_some_and(|it| it.0.elapsed() < SEAL_DELAY)
    }

    /// Holds a new command back while a leader prepares a seal, which would otherwise never find a gap. A leader that has had
    /// its gap is waiting for something else.
    pub(crate) async fn give_way(&self, namespace: NamespaceId) {
        let mut idle_since = Instant::now();
        while self.is_asked(namespace) && idle_since.elapsed() < 2 * SEAL_DELAY {
            tokio::time::sleep(SEAL_DELAY / 20).await;
            if !self.keys(namespace).is_empty() {
                idle_since = Instant::now();
            }
        }
    }

    /// The time until which a seal may begin without regard to a new command.
    pub(crate) fn seal_due_by(&self, namespace: NamespaceId) -> Option<Instant> {
        Some(self.reports.lock().get(&namespace)?.1? + SEAL_DELAY)
    }

    /// The keys that are being written.
    pub(crate) fn keys(&self, namespace: NamespaceId) -> Vec<Bytes> {
        let mut keys = self.targets.exclusive_keys(namespace.0);
        if !keys.is_empty() {
            keys.extend(self.sources.exclusive_keys(namespace.0));
        }
        keys
    }
}
