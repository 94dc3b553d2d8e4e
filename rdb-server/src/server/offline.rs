//! Opens the data directory of a stopped store, to recover a cluster from it or to export from it.

use super::StartError;
use super::disk::{Purpose, open_disk};
use super::recover::lost_names;
use crate::config::{Config, StorageConfig};
use crate::store::recovery::{Holdings, Recovery, Survivor};
use crate::store::store_id;
use rdb_storage::DataDir;
use rdb_types::{Mode, Timestamp};
use std::fmt::Write;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// A locked data directory.
pub struct StoppedStore {
    /// Its contents.
    pub disk: Survivor,
    pub(super) data_dir: DataDir,
}

impl StoppedStore {
    /// Opens a directory, whichever store it belongs to. Fails if that store is running.
    pub fn open(path: &Path) -> Result<StoppedStore, StartError> {
        StoppedStore::open_with(path, Config::default().storage)
    }

    /// Like [`StoppedStore::open`], with the given memory budget and disk reserve.
    pub fn open_with(path: &Path, storage: StorageConfig) -> Result<StoppedStore, StartError> {
        let no_store =
            || StartError::Disk(format!("{} is not the data directory of a store", path.display()));
        let mut config = Config { storage, ..Config::default() };
        path.clone_into(&mut config.store.data_dir);
        let owner = DataDir::owner(path)?.and_then(|id| u16::try_from(id).ok());
        config.store.id = owner.ok_or_else(no_store)?;
        let disk = open_disk(&config, &Purpose::Offline, Box::new(|_| ()))?;
        Ok(StoppedStore {
            data_dir: disk.data_dir.ok_or_else(no_store)?,
            disk: Survivor {
                me: store_id(&config)?,
                engine: disk.engine,
                committer: disk.committer,
                spool: disk.spool,
            },
        })
    }

    /// Describes what the store holds, and what a recovery from it may lose.
    pub async fn report(&self) -> Result<String, StartError> {
        let Holdings {
            cluster_id,
            others,
            rejected,
            unapplied_entries,
            log_ends,
            last_write,
            namespaces,
        } = self.disk.holdings().await?;
        let mut text = format!("Store {} of cluster {cluster_id} holds:\n", self.disk.me);
        for (name, (mode, keys)) in &namespaces {
            let _ = writeln!(text, "  {name}: {keys} keys ({mode})");
        }
        let alone = self.disk.plan(vec![self.disk.describe().await?])?;
        // With more regions, no single position says how recent the store is.
        for (term, index) in log_ends.into_iter().filter(|_| alone.tables.plans.len() <= 2) {
            let _ = writeln!(text, "  log of strong writes: term {term}, index {index}");
        }
        let newest = match last_write {
            Timestamp::ZERO => "none".to_owned(),
            timestamp => humantime::format_rfc3339_millis(
                UNIX_EPOCH + Duration::from_millis(timestamp.unix_ms()),
            )
            .to_string(),
        };
        let _ = writeln!(
            text,
            "  newest eventual write: {newest}\n  unapplied log entries: {unapplied_entries}"
        );
        if let Some(why) = rejected {
            let _ = writeln!(text, "This directory cannot start as it is: {why}");
        }
        text.push_str(
            "What may be lost:\n  Strong writes that the other stores committed without this one. \
             Unapplied entries will be applied, even if their writes timed out.\n",
        );
        if namespaces.values().any(|(mode, _)| *mode == Mode::Eventual) {
            text.push_str("  Eventual writes that other stores accepted and had not replicated to this one.\n");
        }
        if !alone.plan.lost.is_empty() {
            let names = lost_names(&alone);
            let _ =
                writeln!(text, "  All of these namespaces, which have no replica here: {names}");
        }
        let others: Vec<String> = others.iter().map(u32::to_string).collect();
        if !others.is_empty() {
            let _ = writeln!(
                text,
                "The other members ({}) can never rejoin. If several stores survive, recover them together with --survivors. The others exit once they reach this store, and accept writes until then, so keep them stopped; `flaredb member unreplicated` lists their eventual writes.",
                others.join(", ")
            );
        }
        Ok(text)
    }

    pub(super) async fn carry_out(
        &self,
        recovery: &Recovery,
        id: uuid::Uuid,
        begun_unix_ms: u64,
        interrupted: &str,
    ) -> Result<(), StartError> {
        if self.interruption()?.is_none() {
            self.data_dir.keep_staged_checkpoint()?;
        }
        let record = || Ok(self.data_dir.replace_cluster_id(id)?);
        self.disk.recover(recovery, id.to_string(), begun_unix_ms, interrupted, record).await
    }
}

impl Drop for StoppedStore {
    fn drop(&mut self) {
        self.disk.committer.shutdown();
        self.data_dir.discard_staged_checkpoint();
    }
}
