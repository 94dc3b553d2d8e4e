//! The large commands that this replica is applying in steps.
//!
//! While one runs, Redis commands wait for its keys, other writes wait for its source, and its namespace collects no garbage.

use bytes::Bytes;
use rdb_request::claims::{Claim, Claims, Scope};
use rdb_request::context::MAX_TIMEOUT;
use rdb_types::NamespaceId;

#[derive(Default)]
pub(crate) struct Steps {
    targets: Claims,
    /// The keys that the last steps will delete.
    pub(in crate::peer) sources: Claims,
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

    /// The keys that are being written.
    pub(crate) fn keys(&self, namespace: NamespaceId) -> Vec<Bytes> {
        let mut keys = self.targets.exclusive_keys(namespace.0);
        if !keys.is_empty() {
            keys.extend(self.sources.exclusive_keys(namespace.0));
        }
        keys
    }
}
