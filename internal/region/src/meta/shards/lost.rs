//! The marks of the shards that a recovery has emptied. A restore fills only those.

use super::super::{MetaState, Rows};
use rdb_proto::raft::NamespaceRow;
use rdb_types::NamespaceId;

impl MetaState {
    /// The marked shards of a namespace.
    pub fn lost_shards(&self, namespace: &str) -> impl Iterator<Item = &NamespaceRow> {
        let all = self.namespace(namespace).into_iter().flat_map(|root| self.shards_of(root));
        all.filter(|row| super::is_lost(row))
    }

    /// Removes the marks of flushed shards.
    pub(crate) fn forget_loss(&mut self, shard_ids: &[u32]) -> Rows {
        let mut rows = Rows::new();
        for id in shard_ids {
            if let Some(mut row) =
                self.row(NamespaceId(*id)).filter(|it| !it.deleted && super::is_lost(it)).cloned()
            {
                row.shard.iter_mut().for_each(|it| it.is_lost = false);
                self.put_namespace(&mut rows, row);
            }
        }
        rows
    }
}
