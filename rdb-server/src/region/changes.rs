//! Keeps the store's [list of changed keys](ChangeList), from which it supplies the points of archives.

use super::Regions;
use rdb_region::archive::{ChangeList, Listed};
use rdb_region::state::region_row;
use rdb_runtime::error::Error;
use rdb_runtime::host::memory_limit_bytes;
use rdb_storage::{Committer, Durability, WriteBatch};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The list may take this fraction of the memory.
const MEMORY_SHARE: u64 = 64;
const MIN_BYTES: u64 = 8 << 20;
const MAX_BYTES: u64 = 1 << 30;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// Creates the list, which is off until its first mark.
pub(crate) fn list_changes(committer: &Committer) -> Arc<ChangeList> {
    let bytes = (memory_limit_bytes().unwrap_or(0) / MEMORY_SHARE).clamp(MIN_BYTES, MAX_BYTES);
    let list = Arc::new(ChangeList::new(bytes as usize));
    let observer = list.clone();
    committer.observe(Box::new(move |batch| observer.observe(batch)));
    list
}

impl Regions {
    /// Begins a slice of the list. A view that is taken afterwards has every write that the slice lacks.
    pub(crate) async fn mark_changes(&self, mark: u64, keep: Duration) -> Result<(), Error> {
        let context = self.context();
        if context.changes.mark(mark, Instant::now() + keep) {
            let list = context.changes.clone();
            context.tasks.spawn(async move {
                while list.expire(Instant::now()) {
                    sleep(EXPIRY_INTERVAL).await;
                }
            });
        }
        Ok(context.committer.commit(WriteBatch::new(), Durability::Written).await?)
    }

    /// Like [`Regions::mark_changes`], so that this store can take over from another source.
    pub(crate) async fn mark_and_label(&self, mark: u64, keep: Duration) -> Result<(), Error> {
        self.mark_changes(mark, keep).await?;
        let (context, mut applied) = (self.context(), BTreeMap::new());
        for region in self.data() {
            if region.leader() == Some(context.me) {
                // It starts a round, which gives the coming view a tight bound.
                region.peer.staleness();
            }
            let row = region_row(region.id(), context.engine.as_ref())?;
            applied.extend(row.applied.map(|it| (region.id(), it.index)));
        }
        context.changes.label(mark, applied);
        Ok(())
    }

    /// Copies the list. Take the view first.
    pub(crate) fn listed_changes(&self) -> Listed {
        self.context().changes.read()
    }

    /// Makes all earlier views durable.
    pub(crate) async fn sync_views(&self) -> Result<(), Error> {
        Ok(self.context().committer.commit(WriteBatch::new(), Durability::Synced).await?)
    }
}
