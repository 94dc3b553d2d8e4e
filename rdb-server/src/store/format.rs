//! Raises the format of the data directory, as late as possible so that a partial upgrade can be rolled back.
//!
//! | Format | Once |
//! |---|---|
//! | 3 | a replica holds a collection, which an older release would report as corruption, or placement is enabled |
//! | 4 | every member has run a version with the journal, and the disk has space |
//!
//! Invariant: `STORE` has format 4 before the journal starts. Both steps are idempotent, and every start repeats them.

use super::{StartError, StoreCore};
use rdb_proto::WIRE_MINOR_COLLECTIONS;
use rdb_runtime::disk_space::Level;
use rdb_runtime::tasks::blocking;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl StoreCore {
    /// Spawns a task that raises the format, and ends when the journal has started.
    pub(super) fn upgrade_format(self: &Arc<Self>) {
        if !self.has_data_dir() {
            return;
        }
        let core = self.clone();
        self.tasks.spawn_vital(async move {
            let mut has_warned = false;
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let starts_journal = core.may_start_journal();
                if !starts_journal && !core.needs_format_3() {
                    continue;
                }
                let core = core.clone();
                // The runtime is shutting down.
                let Ok(raised) = blocking(move || core.raise_format(starts_journal)).await else {
                    return;
                };
                match raised {
                    Ok(()) if starts_journal => return,
                    Err(error) if !has_warned => {
                        has_warned = true;
                        tracing::warn!(%error, "cannot raise the data directory's format yet; retrying");
                    }
                    _ => {}
                }
            }
        });
    }

    fn needs_format_3(&self) -> bool {
        self.namespaces.tables().placement().is_some()
            || self.manager.data_peers().iter().any(|peer| peer.has_any_rows())
    }

    fn may_start_journal(&self) -> bool {
        let tables = self.namespaces.tables();
        // The tables are empty until the metadata has been applied here.
        tables.stores.contains_key(&self.me)
            && tables.require_wire_minor(WIRE_MINOR_COLLECTIONS, "start the journal").is_ok()
            // On a full disk, deletes need the space that the first segment would take.
            && self.manager.context().disk_levels.local() == Level::Normal
    }

    /// Blocks on the disk.
    fn raise_format(&self, starts_journal: bool) -> Result<(), StartError> {
        let Some(data_dir) = &self.data_dir else {
            return Ok(());
        };
        let from = data_dir.identity().format_version;
        match starts_journal {
            true => data_dir.mark_journal()?,
            false => data_dir.mark_collections()?,
        }
        let to = data_dir.identity().format_version;
        if to != from {
            tracing::info!(
                from,
                to,
                "raised the data directory's format; older releases reject it"
            );
        }
        if starts_journal {
            self.engine.start_journal()?;
        }
        Ok(())
    }
}
