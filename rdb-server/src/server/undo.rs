//! `rdb-server --recover --undo`, and the checkpoint that it goes back to.
//!
//! Two recovered clusters cannot be merged, because they reuse the same terms and ids for different things. A recovery is
//! therefore redone from the state before it.

use super::StartError;
use super::offline::StoppedStore;
use super::recover::refused;
use crate::config::StorageConfig;
use rdb_storage::DataDir;
use std::path::Path;

impl StoppedStore {
    /// Like [`StoppedStore::open_with`], so that a recovery can be undone. A disk without space for that can still be recovered.
    pub fn open_to_recover(
        path: &Path,
        storage: StorageConfig,
    ) -> Result<StoppedStore, StartError> {
        if let Some(owner) = DataDir::owner(path)?
            && let Err(error) = DataDir::open(path, owner)?.stage_checkpoint()
        {
            tracing::warn!(%error, "this recovery cannot be undone");
        }
        StoppedStore::open_with(path, storage).inspect_err(|_| {
            let owner = DataDir::owner(path).ok().flatten();
            let data_dir = owner.and_then(|owner| DataDir::open(path, owner).ok());
            data_dir.inspect(DataDir::discard_staged_checkpoint);
        })
    }

    /// A line about the checkpoint, if there is one.
    pub fn how_to_undo(&self) -> String {
        DataDir::last_checkpoint(self.data_dir.path()).map_or_else(String::new, |it| {
            format!(
                "{} keeps the earlier state for --recover --undo. Delete it once the new cluster is complete.\n",
                it.display()
            )
        })
    }

    /// Puts a directory back as it was before its last recovery. Returns what to do next.
    pub async fn undo(
        path: &Path,
        storage: StorageConfig,
        is_confirmed: bool,
    ) -> Result<String, StartError> {
        if !DataDir::is_undoing(path) {
            let store = StoppedStore::open_with(path, storage)?;
            let Some(checkpoint) = DataDir::last_checkpoint(path) else {
                return Err(refused(format!(
                    "{} has no checkpoint from before a recovery. To combine two clusters, back up one and restore its namespaces in the other",
                    path.display()
                )));
            };
            if !is_confirmed {
                return Err(refused(format!(
                    "pass --yes to go back to {}. The writes since then are kept in another directory, and are no longer served. A store that has run in the recovered cluster cannot rejoin it after that",
                    checkpoint.display()
                )));
            }
            if store.interruption()?.is_none() {
                store.disk.mark_undone().await?;
            }
        }
        Ok(format!(
            "The data directory is as it was before its last recovery, and can be recovered again, though not into a cluster in which it has run. What was written since is in the data directory {}. To export it, start a store there, on another address and with --separate-from and the id of the cluster that was recovered.\n",
            DataDir::undo(path)?.display()
        ))
    }
}
