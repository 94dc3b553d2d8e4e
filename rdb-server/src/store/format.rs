//! Raises the data directory to format 5 once every member can fold long keys. Until then an upgrade can be rolled back.
//!
//! Invariant: `STORE` has format 5 before a key is folded.

use super::StoreCore;
use rdb_proto::WIRE_MINOR_LONG_KEYS;
use rdb_runtime::tasks::blocking;
use rdb_storage::DataDir;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl StoreCore {
    /// Spawns a task that ends once it has raised the format.
    pub(super) fn upgrade_format(self: &Arc<Self>) {
        if self.data_dir.as_ref().is_none_or(DataDir::may_fold_long_keys) {
            return;
        }
        let core = self.clone();
        self.tasks.spawn_vital(async move {
            let mut has_warned = false;
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let (tables, owner) = (core.namespaces.tables(), core.clone());
                // The tables are empty until the metadata has been applied here.
                if !tables.stores.contains_key(&core.me) || tables.require_wire_minor(WIRE_MINOR_LONG_KEYS, "raise the format").is_err() {
                    continue;
                }
                match blocking(move || owner.data_dir.iter().try_for_each(DataDir::mark_long_keys)).await {
                    Ok(Ok(())) => break,
                    Ok(Err(error)) if !std::mem::replace(&mut has_warned, true) => {
                        tracing::warn!(%error, "cannot raise the data directory's format yet; retrying");
                    }
                    _ => {}
                }
            }
            core.engine.fold_long_keys();
            tracing::info!(to = 5, "raised the data directory's format; older releases reject it");
        });
    }
}
