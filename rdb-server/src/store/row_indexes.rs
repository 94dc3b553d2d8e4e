//! Builds the [indexes of collections](rdb_region::row_index) that readers request.

use crate::peer::PeerContext;
use rdb_runtime::tasks;
use rdb_storage::{Durability, WriteBatch};
use std::sync::Arc;

/// Builds one index at a time, until the committer closes.
pub(super) fn build(context: &PeerContext) -> impl Future<Output = ()> + use<> {
    let (indexes, committer) = (context.row_indexes.clone(), context.committer.clone());
    let (engine, observer) = (context.engine.clone(), indexes.clone());
    committer.observe(Box::new(move |batch| observer.observe(batch)));
    async move {
        // Dropped when the store stops, which ends a build in progress.
        let running = Arc::new(());
        loop {
            let target = indexes.register_next().await;
            // The snapshot must have the batches that were observed before the registration.
            if committer.commit(WriteBatch::new(), Durability::Written).await.is_err() {
                return;
            }
            let (indexes, view) = (indexes.clone(), engine.snapshot_without_logs());
            let running = Arc::downgrade(&running);
            let work = move || indexes.build(&target, &*view, &|| running.strong_count() == 0);
            if let Err(error) = tasks::blocking(work).await {
                tracing::warn!(%error, "could not index a collection");
            }
        }
    }
}
