//! Keeps two files outside the database up to date: the store's [inventory](rdb_region::inventory), and the corruption that it
//! has found. Only [`crate::server`] runs this.

use super::StoreCore;
use crate::side_files::{self, known_corruption, update_corruption};
use rdb_proto::raft::Inventory;
use rdb_region::inventory;
use rdb_runtime::tasks::blocking;
use rdb_storage::{JournalMark, SideFile};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a save is at least this many times as long as the save.
const PAUSE_FACTOR: u32 = 20;

/// What the files were last written from.
#[derive(Default)]
pub(crate) struct Saved {
    mark: Option<JournalMark>,
    corruption: Option<BTreeMap<u64, String>>,
}

impl StoreCore {
    /// Never returns.
    pub(crate) async fn keep_inventory(self: Arc<Self>) {
        let mut saved = Saved::default();
        loop {
            let (core, began) = (self.clone(), Instant::now());
            saved = blocking(move || core.save_inventory(saved)).await.unwrap_or_default();
            sleep((began.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, 10 * INTERVAL)).await;
        }
    }

    /// Writes the files that have changed. Blocks. After a failure the earlier file remains valid, and the next call retries.
    pub(crate) fn save_inventory(&self, mut saved: Saved) -> Saved {
        let Some(path) = self.data_dir.as_ref().map(|it| it.path()) else { return saved };
        let (open, corruption) = (self.manager.peers(), self.manager.corruption());
        let known = saved.corruption.get_or_insert_with(|| known_corruption(path).regions);
        // The marks of replicas that are not open stay.
        let mut marks = known.clone();
        marks.retain(|id, _| !open.iter().any(|peer| peer.id().0 == *id));
        marks.extend(corruption);
        if marks != *known && update_corruption(path, |it| it.regions.clone_from(&marks)).is_ok() {
            if marks.is_empty() {
                self.engine.resume_maintenance();
            }
            *known = marks;
        }
        if let Some(mark) = self.engine.journal_mark().filter(|mark| saved.mark != Some(*mark))
            && let Some(inventory) = self.take_inventory(mark)
            && side_files::save(SideFile::INVENTORY, path, &inventory).is_ok()
        {
            saved.mark = Some(mark);
        }
        saved
    }

    fn take_inventory(&self, mark: JournalMark) -> Option<Inventory> {
        inventory::take(
            self.engine.snapshot_without_logs().as_ref(),
            self.manager.facts().member.clone(),
            mark,
        )
        .ok()
    }
}
