//! The large commands that this replica is applying in steps.
//!
//! While one runs, Redis commands wait for its keys, other writes wait for its source, and its namespace collects no garbage.
//! A switch waits for it too, because a seal would leave it applied in part.

use bytes::Bytes;
use parking_lot::Mutex;
use rdb_request::claims::{Claim, Claims, Scope};
use rdb_request::context::MAX_TIMEOUT;
use rdb_types::NamespaceId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long after such a report a seal may begin.
const SEAL_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Steps {
    targets: Claims,
    /// The keys that the last steps will delete.
    pub(in crate::peer) sources: Claims,
    /// When a leader last heard that a namespace had none running.
    reported_idle: Mutex<BTreeMap<NamespaceId, Instant>>,
}

impl Steps {
    /// Records a command until the result is dropped.
    pub(crate) fn begin(
        &self,
        namespace: NamespaceId,
        target: Bytes,
        source: Option<Bytes>,
    ) -> [Claim; 2] {
        [(&self.targets, Some(target)), (&self.sources, source)].map(|(claims, key)| {
            let keys = Scope { max_delay: MAX_TIMEOUT, ..Scope::of(key.into_iter().collect()) };
            claims.add(namespace.0, keys, true)
        })
    }

    /// Tells a leader that prepares a seal whether a command is running.
    pub(super) fn report_running(&self, namespace: NamespaceId) -> bool {
        let (is_running, mut idle) = (!self.keys(namespace).is_empty(), self.reported_idle.lock());
        idle.retain(|_, at| at.elapsed() < SEAL_DELAY);
        idle.extend((!is_running).then(|| (namespace, Instant::now())));
        is_running
    }

    /// The time until which a seal may begin without regard to a new command.
    pub(crate) fn seal_due_by(&self, namespace: NamespaceId) -> Option<Instant> {
        self.reported_idle.lock().get(&namespace).map(|at| *at + SEAL_DELAY)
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
