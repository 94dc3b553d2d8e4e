//! The background tasks of a store with TLS: reloading certificates and syncing token changes.

use super::{StartError, StoreCore};
use crate::security::{check_peers, is_exposed, name_warning};
use crate::users::Declarations;
use rdb_region::meta::MetaState;
use rdb_runtime::tasks;
use rdb_storage::{Durability, WriteBatch};
use rdb_tls::Tls;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(1);

impl StoreCore {
    /// Whether the stored tables have Redis users, or cannot be read. The ports open before those tables are in use.
    pub(crate) fn has_stored_users(&self) -> bool {
        let stored = self.has_data_dir().then(|| MetaState::load(self.engine.as_ref()));
        stored.is_some_and(|it| it.map_or(true, |it| it.auth.has_users()))
    }

    /// Sets the certificates. Call it before serving.
    ///
    /// # Errors
    /// There are none, but the cluster has auth or stores on other hosts: anyone could pose as a store.
    pub(crate) fn secure_with(&self, tls: Option<Arc<Tls>>) -> Result<(), StartError> {
        let Some(tls) = tls else {
            // Only a simulated store has stored metadata and no data directory.
            let stored = self.has_data_dir().then(|| MetaState::load(self.engine.as_ref()));
            let stored = stored.transpose()?.unwrap_or_default();
            let declared =
                Declarations::load(&self.config.load().auth).map_err(StartError::Disk)?;
            let (auth, is_alone) = (&stored.auth.row, stored.stores.len() <= 1);
            let has_auth = auth.enabled || declared.restrict_default();
            if has_auth && !(is_alone && auth.enabled == auth.is_by_default_user) {
                let text = "this cluster has auth enabled, which needs TLS: start the store with --tls-ca, --tls-cert and --tls-key";
                return Err(StartError::Disk(text.to_owned()));
            }
            let config = self.config.load();
            let members = Vec::from_iter(stored.stores.values().filter_map(|it| it.member.clone()));
            check_peers(&config, &members).map_err(StartError::Disk)?;
            self.cluster().shut_out_stores(has_auth || config.is_unwanted_port(config.store.addr));
            if !has_auth && is_exposed(&self.config.load()) {
                tracing::warn!(
                    "this store listens beyond loopback without TLS or auth: anyone who can reach it can read and change all data; see `flaredb cert --help`"
                );
            }
            return Ok(());
        };
        let security = self.manager.security().clone();
        let address = security.address.get_or_init(|| self.manager.facts().member.address.clone());
        if let Some(warning) = name_warning(&tls, address) {
            tracing::warn!("{warning}");
        }
        security.tls.get_or_init(|| tls);
        self.reloader.set_security(security.clone());
        self.tasks.spawn_vital(async move {
            loop {
                sleep(INTERVAL).await;
                let security = security.clone();
                let _ = tasks::blocking(move || security.reload()).await;
            }
        });
        Ok(())
    }

    /// Syncs each change of the auth state. Applied entries are otherwise not synced, so a store that crashed and
    /// restarted in a partition could serve with the previous state.
    pub(super) async fn sync_auth(&self) {
        let synced = &self.manager.security().synced_revision;
        loop {
            let applied_index = self.namespaces.applied_index();
            let revision = self.namespaces.tables().auth.row.revision;
            if revision > synced.load(Ordering::Acquire)
                && self.committer.commit(WriteBatch::new(), Durability::Synced).await.is_ok()
            {
                synced.store(revision, Ordering::Release);
            }
            self.namespaces.changed(applied_index, INTERVAL).await;
        }
    }
}
