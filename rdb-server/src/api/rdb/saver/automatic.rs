//! Saves by the rules of `save`, and when the store stops. Every write is durable anyway: the file is for the jobs that copy it,
//! and for a return to Redis.
//!
//! Invariant: an automatic save replaces only a file that a store in its directory has loaded or written. Any other may be there
//! to be restored.

use super::super::first_load::is_replaceable;
use super::super::known_files::{expect, fingerprint, fingerprint_of, settle};
use super::{Saver, on_disk};
use crate::config::EngineKind;
use rdb_redis_server::store::{Download, Save};
use rdb_region::meta::members::refused;
use rdb_request::context::{Caller, RequestContext};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::NamespaceId;
use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a failed save, as in Redis.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What the store's file holds.
pub(super) struct Saved {
    at: Instant,
    /// The result of [`Saver::writes`] before the save. It is 0 after a start, because the file may be older than the store.
    writes: u64,
    /// Whether `SHUTDOWN` has made it.
    is_for_exit: bool,
}

impl Default for Saved {
    fn default() -> Saved {
        Saved { at: Instant::now(), writes: 0, is_for_exit: false }
    }
}

impl Saver {
    fn databases(&self) -> Option<BTreeMap<u32, String>> {
        let me = self.router.regions().context().me;
        crate::namespace::databases(&self.gate.config(), me, &self.namespaces.tables())
    }

    /// A count that grows with each write to a database, and with those to other namespaces of its region. It is `None` if this
    /// store lacks a replica.
    pub(super) fn writes(&self) -> Option<u64> {
        let (tables, mut regions, mut writes) = (self.namespaces.tables(), BTreeMap::new(), 0);
        for root in self.databases()?.values().filter_map(|name| tables.namespace(name)) {
            writes += tables.libraries_of(&root.name).len() as u64;
            for shard in tables.shards_of(root) {
                let region = self.router.regions().of_namespace(shard)?;
                regions.insert(region.id(), region.revision());
                writes += region.eventual_writes(NamespaceId(shard.id));
            }
        }
        Some(writes + regions.values().sum::<u64>())
    }

    /// The number of writes that the file may lack, if this store can count them.
    pub(in crate::api) fn unsaved(&self) -> Option<u64> {
        self.writes().map(|writes| writes.abs_diff(self.saved.lock().writes))
    }

    /// Records that the file has the writes up to this result of [`Saver::writes`].
    pub(super) fn note_saved(&self, writes: Option<u64>) {
        *self.saved.lock() =
            Saved { at: Instant::now(), writes: writes.unwrap_or(0), is_for_exit: false };
    }

    /// Records that the store has just loaded its file.
    pub(in crate::api) fn note_loaded(&self) {
        self.note_saved(self.writes());
    }

    /// Never returns.
    pub(in crate::api) async fn follow_rules(self: Arc<Self>) {
        self.settle(None).await;
        loop {
            sleep(CHECK_INTERVAL).await;
            let (config, age) = (self.gate.config(), self.saved.lock().at.elapsed());
            let rules = config.resp.directives.save.0.iter();
            let least = rules.filter(|rule| age >= rule.after).map(|rule| rule.writes.max(1)).min();
            if least.is_some_and(|least| self.unsaved().is_none_or(|it| it >= least))
                && !self.is_loading()
                && self.saves().running_since.is_none()
                && let Err(error) = self.save_automatically().await
            {
                tracing::warn!(%error, "a rule of `save` is due, but the RDB file was not saved");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Saves before the store stops. Without a choice, it does so if `save` has rules.
    pub(in crate::api) async fn save_at_exit(self: &Arc<Self>, choice: Option<bool>) {
        self.settle(None).await;
        if !choice.unwrap_or_else(|| !self.gate.config().resp.directives.save.0.is_empty()) {
            return;
        }
        let saved = async {
            if !self.saved.lock().is_for_exit || self.unsaved() != Some(0) {
                self.save_before_exit().await?;
            }
            // Loading this file would change nothing, so the next start need not wonder who has touched it.
            let path = self.gate.config().rdb_file();
            self.expect(on_disk(move || fingerprint(&path)).await?).await
        };
        match saved.await {
            Ok(()) => tracing::info!("saved the RDB file"),
            Err(error) => {
                tracing::error!(%error, "the RDB file lacks the latest writes, which the data directory has");
            }
        }
    }

    pub(super) async fn save_before_exit(self: &Arc<Self>) -> Result<(), Error> {
        while self.saves().running_since.is_some() {
            sleep(CHECK_INTERVAL).await;
        }
        self.save_automatically().await.map(|()| self.saved.lock().is_for_exit = true)
    }

    async fn save_automatically(self: &Arc<Self>) -> Result<(), Error> {
        let config = self.gate.config();
        let path = config.rdb_file();
        if !on_disk(move || Ok(is_replaceable(&config))).await? {
            self.saves.lock().last_attempt = Some((Duration::ZERO, true));
            return Err(refused(format!(
                "{} is not this store's own file: move it away, or replace it with SAVE",
                path.display()
            )));
        }
        let databases = self.databases().ok_or_else(Error::joining)?;
        self.start_save(&RequestContext::new(Caller::Local, None), databases, Save::Now)
            .await
            .map(drop)
    }

    async fn expect(&self, fingerprint: String) -> Result<(), Error> {
        let config = self.gate.config();
        if config.store.engine != EngineKind::Rocksdb {
            return Ok(());
        }
        on_disk(move || expect(&config.store.data_dir, &fingerprint)).await
    }

    /// A client may write the file that it fetches in the place of the store's own. It has done so when its connection ends, so a
    /// copy that appears later is there to be restored.
    pub(super) async fn expect_download(self: &Arc<Self>, file: File) -> Result<Download, Error> {
        let (fingerprint, file) = on_disk(move || Ok((fingerprint_of(&file)?, file))).await?;
        let (ended, saver, expected) =
            (CancellationToken::new(), self.clone(), fingerprint.clone());
        let download = Download { file, on_end: Some(ended.clone().drop_guard()) };
        let (report, is_expected) = tokio::sync::oneshot::channel();
        // The task outlives a caller that is cancelled.
        tasks::spawn(async move {
            let _ = report.send(saver.expect(expected).await);
            ended.cancelled().await;
            saver.settle(Some(fingerprint)).await;
        });
        is_expected.await.map_err(|_| refused("the store is stopping".to_owned()))??;
        Ok(download)
    }

    async fn settle(&self, only: Option<String>) {
        let config = self.gate.config();
        let settle = move || settle(&config.store.data_dir, &config.rdb_file(), only.as_deref());
        if let Err(error) = on_disk(settle).await {
            tracing::warn!(%error, "cannot record that the RDB file is this store's own");
        }
    }
}
