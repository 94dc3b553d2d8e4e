//! Raises the format of the data directory, as late as possible so that a partial upgrade can be rolled back.
//!
//! | Format | Once |
//! |---|---|
//! | 3 | a replica holds a collection, which an older release would report as corruption, or placement is enabled |
//! | 4 | every member has run a version with the journal, and the disk has space |
//! | 5 | the same holds for a version that folds long keys |
//!
//! Invariant: `STORE` has format 4 before the journal starts, and 5 before a key is folded. All steps are idempotent, and every start repeats them.

use super::{StartError, StoreCore};
use rdb_proto::{WIRE_MINOR_COLLECTIONS, WIRE_MINOR_LONG_KEYS};
use rdb_runtime::disk_space::Level;
use rdb_runtime::tasks::blocking;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Format {
    Collections,
    Journal,
    LongKeys,
}

impl StoreCore {
    /// Spawns a task that raises the format, and ends at the newest.
    pub(super) fn upgrade_format(self: &Arc<Self>) {
        if !self.has_data_dir() {
            return;
        }
        let core = self.clone();
        self.tasks.spawn_vital(async move {
            let (mut has_warned, mut reached) = (false, None);
            while reached != Some(Format::LongKeys) {
                tokio::time::sleep(POLL_INTERVAL).await;
                let Some(format) = core.due_format().filter(|it| Some(*it) > reached) else {
                    continue;
                };
                let core = core.clone();
                // The runtime is shutting down.
                let Ok(raised) = blocking(move || core.raise_format(format)).await else {
                    return;
                };
                match raised {
                    Ok(()) => reached = Some(format),
                    Err(error) if !has_warned => {
                        has_warned = true;
                        tracing::warn!(%error, "cannot raise the data directory's format yet; retrying");
                    }
                    _ => {}
                }
            }
        });
    }

    fn due_format(&self) -> Option<Format> {
        if self.may_use(WIRE_MINOR_LONG_KEYS) {
            Some(Format::LongKeys)
        } else if self.may_use(WIRE_MINOR_COLLECTIONS) {
            Some(Format::Journal)
        } else {
            self.needs_format_3().then_some(Format::Collections)
        }
    }

    fn needs_format_3(&self) -> bool {
        self.namespaces.tables().placement().is_some()
            || self.manager.data_peers().iter().any(|peer| peer.has_any_rows())
    }

    fn may_use(&self, wire_minor: u32) -> bool {
        let tables = self.namespaces.tables();
        // The tables are empty until the metadata has been applied here.
        tables.stores.contains_key(&self.me)
            && tables.require_wire_minor(wire_minor, "raise the format").is_ok()
            // On a full disk, deletes need the space that the first segment would take.
            && self.manager.context().disk_levels.local() == Level::Normal
    }

    /// Blocks on the disk.
    fn raise_format(&self, format: Format) -> Result<(), StartError> {
        let Some(data_dir) = &self.data_dir else {
            return Ok(());
        };
        let from = data_dir.identity().format_version;
        match format {
            Format::LongKeys => data_dir.mark_long_keys()?,
            Format::Journal => data_dir.mark_journal()?,
            Format::Collections => data_dir.mark_collections()?,
        }
        let to = data_dir.identity().format_version;
        if to != from {
            tracing::info!(
                from,
                to,
                "raised the data directory's format; older releases reject it"
            );
        }
        if format >= Format::LongKeys {
            self.engine.fold_long_keys();
        }
        if format >= Format::Journal {
            self.engine.start_journal()?;
        }
        Ok(())
    }
}
