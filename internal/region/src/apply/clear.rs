//! Deletes all keys of a namespace or shard with a range delete.
//!
//! Invariant: watches get no event for these keys, so no watch passes the clear. [`crate::history`] ends them.

use super::Applier;
use crate::layout;
use rdb_proto::raft::WriteOp;
use rdb_proto::raft::write_result::Applied;
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::{Family, KeyRange};
use rdb_types::{Digest, NamespaceId, Reason, Timestamp};

impl Applier<'_> {
    pub(super) fn clear_all(
        &mut self,
        op: &WriteOp,
        timestamp: Timestamp,
    ) -> Result<Applied, Error> {
        let (region, namespace) = (self.state.home(), NamespaceId(op.namespace_id));
        // The copy for a split follows only writes of single keys.
        let Some(state) =
            self.state.namespaces.get_mut(&namespace).filter(|it| it.pending_split.is_none())
        else {
            return Err(Error::new(Reason::Refused, "the shard is being split")
                .outcome(Outcome::NotApplied));
        };
        let revision = self.state.revision + 1;
        (self.state.revision, self.state.last_timestamp, self.nth) =
            (revision, timestamp, self.nth + 1);
        (state.digest, state.keys, state.bytes) = (Digest::default(), 0, 0);
        state.collections = state.collections.map(|_| 0);
        state.changed = Some((self.state.applied.map_or(0, |id| id.index), self.nth));
        (state.removed_in, state.cleared_revision) = (state.epoch, revision);
        self.touched.insert(namespace);

        self.drop_deferred(namespace, |_| true);
        let keys = layout::intersect(
            &self.state.descriptor,
            &layout::global_range(namespace, &KeyRange::all()),
        );
        self.fresh.retain(|key, _| key.namespace() != namespace);
        self.fresh_rows.retain(|key, _| !keys.contains(key));
        self.cleared.push(keys.clone());
        let expiring = layout::expiring_through(region, namespace, u64::MAX);
        let indexes =
            [expiring, layout::all_dates(region, namespace)].map(|it| (Family::Expiry, it));
        layout::ranges::delete(&mut self.batch, [(Family::Data, keys)].into_iter().chain(indexes));
        Ok(Applied { version: timestamp.0, revision, epoch: op.epoch, ..Applied::default() })
    }

    /// Whether the view's record of a global key has been cleared in this batch.
    pub(super) fn is_cleared(&self, key: &[u8]) -> bool {
        self.cleared.iter().any(|keys| keys.contains(key))
    }
}
