//! Tracks the entries of other replicas that do not fit on this disk.
//!
//! Such an entry holds back all later writes of its origin, although the disk's level may be normal. So the status names it.

use super::{Eventual, Shared};
use rdb_proto::raft::OriginRun;
use rdb_types::{NamespaceId, StoreId, VersionVector};

impl Eventual {
    /// Whether all entries fit. Records the first one that does not.
    pub(in crate::peer) fn fits(&self, runs: &[OriginRun]) -> bool {
        self.0.fits(runs)
    }
}

impl Shared {
    pub(super) fn fits(&self, runs: &[OriginRun]) -> bool {
        let unfit = runs.iter().find_map(|run| {
            let stream = (NamespaceId(run.namespace_id), StoreId::new(run.origin.into())?);
            Some((stream, self.core.disk_levels.first_unfit(run)?))
        });
        let Some((stream, sequence)) = unfit else { return true };
        self.unfit.lock().insert(stream, sequence);
        false
    }

    /// Whether a replica with this vector still lacks an entry that did not fit.
    pub(super) fn lacks_space(&self, namespace: NamespaceId, vector: &VersionVector) -> bool {
        let unfit = self.unfit.lock();
        unfit.iter().any(|((id, origin), last)| *id == namespace && vector.get(*origin) < *last)
    }
}
