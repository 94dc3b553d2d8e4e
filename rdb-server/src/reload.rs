//! Reloads the configuration of a running store.
//!
//! Reads the new configuration, compares it with the active one, applies the reloadable settings, notifies waiters
//! and logs the changes. The host process supplies the configuration source and the logger, whose level can also be
//! set separately.

use crate::config::{AUTO_STORE_ID, Config, KeyChange, LiveConfig};
use crate::security::Security;
use crate::telemetry::logging::LogLevel;
use parking_lot::Mutex;
use rdb_runtime::error::Error;
use rdb_runtime::watch;
use rdb_types::Reason;
use std::sync::{Arc, OnceLock};
use tokio::sync::Notify;

/// Rereads the configuration from its source. An error has one line per problem.
pub type ReadConfig = Box<dyn Fn() -> Result<NewConfig, Vec<String>> + Send + Sync>;

/// A reread configuration.
pub struct NewConfig {
    /// The validated configuration.
    pub config: Config,
    /// Warnings for the log, about settings that are valid but probably unintended.
    pub warnings: Vec<String>,
}

/// The result of a reload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reloaded {
    /// Changes that took effect.
    pub changed: Vec<KeyChange>,
    /// Changes that need a restart.
    pub waiting: Vec<KeyChange>,
    /// Warnings about settings that are valid but probably unintended.
    pub warnings: Vec<String>,
}

/// Reloads the configuration. It is separate from the store so that holding it does not keep the database open.
pub struct Reloader {
    config: LiveConfig,
    /// Locked for a whole reload, so the later of two concurrent reloads wins.
    source: Mutex<Option<ReadConfig>>,
    config_applied: Notify,
    count: watch::Sender<u64>,
    log_level: OnceLock<Arc<LogLevel>>,
    security: OnceLock<Arc<Security>>,
}

impl Reloader {
    /// Creates a reloader that updates `config`.
    pub fn new(config: LiveConfig) -> Arc<Reloader> {
        Arc::new(Reloader {
            config,
            source: Mutex::new(None),
            config_applied: Notify::new(),
            count: watch::channel(0).0,
            log_level: OnceLock::new(),
            security: OnceLock::new(),
        })
    }

    /// Sets the source of new configurations.
    pub fn reads(&self, read: ReadConfig) {
        *self.source.lock() = Some(read);
    }

    /// Sets the handle that changes the log level. Only the first call has an effect.
    pub fn logs_at(&self, level: Arc<LogLevel>) {
        let _ = self.log_level.set(level);
    }

    /// Makes a reload include the certificates.
    pub(crate) fn set_security(&self, security: Arc<Security>) {
        self.security.get_or_init(|| security);
    }

    /// Sets the log level until the next change or reload. An empty `level` only queries it. Returns the previous and
    /// the current level.
    ///
    /// # Errors
    /// The level is invalid, or the store does not own the logger.
    pub fn set_log_level(&self, level: &str) -> Result<(String, String), Error> {
        let Some(log) = self.log_level.get() else {
            let text =
                "this store is embedded in a process with its own logger: change the level there";
            return Err(Error::new(Reason::Refused, text));
        };
        if level.is_empty() {
            return Ok((log.get(), log.get()));
        }
        let before = log.set(level).map_err(|error| Error::invalid("level", error))?;
        Ok((before, log.get()))
    }

    /// Edits the configuration in force, until the next reload. An error changes nothing.
    pub(crate) fn change(
        &self,
        edit: impl FnOnce(&mut Config) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (_reloading, old) = (self.source.lock(), self.config.load_full());
        let mut new = Config::clone(&old);
        edit(&mut new)?;
        if new.log.level != old.log.level {
            self.set_log_level(&new.log.level)?;
        }
        self.config.store(Arc::new(new));
        Ok(())
    }

    /// The number of reloads that have succeeded.
    pub(crate) fn count(&self) -> u64 {
        *self.count.borrow()
    }

    /// Follows [`Reloader::count`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.count.subscribe()
    }

    /// Resolves once a configuration has been applied since the last call. Supports a single waiter.
    pub async fn config_applied(&self) {
        self.config_applied.notified().await;
    }

    /// Reloads the configuration. An invalid one changes nothing.
    ///
    /// # Errors
    /// The configuration is unreadable or invalid. The message lists all problems.
    pub fn reload(&self) -> Result<Reloaded, Error> {
        let read = self.source.lock();
        let Some(read) = read.as_ref() else {
            let text = "this store is embedded and configured by its host process, so it has no configuration to reload";
            return Err(Error::new(Reason::Refused, text));
        };
        let mut new = read().map_err(|errors| {
            for error in &errors {
                tracing::error!(%error, "the new configuration was rejected");
            }
            let text = format!("the new configuration was rejected: {}", errors.join("; "));
            Error::invalid("config", text)
        })?;
        if new.config.store.id == AUTO_STORE_ID {
            new.config.store.id = self.config.load().store.id;
        }
        let old = self.config.load_full();
        let next = old.reloaded(&new.config);
        let invalid_users = crate::security::check_users(&next).err();
        // An edit of only the ACL file must not hold back new certificates.
        if let Some(error) = invalid_users.as_ref().filter(|_| next.auth != old.auth) {
            tracing::error!(%error, "the new configuration was rejected");
            return Err(Error::invalid(
                "config",
                format!("the new configuration was rejected: {error}"),
            ));
        }
        let (mut changed, mut waiting) = self.apply_reloadable(&new.config);
        let mut warnings = new.warnings;
        warnings
            .extend(invalid_users.map(|error| format!("the previous users stay in use: {error}")));
        let error = self.security.get().and_then(|security| security.reload());
        warnings
            .extend(error.map(|error| format!("the previous certificates stay in use: {error}")));
        for changes in [&mut changed, &mut waiting] {
            for change in changes.extract_if(.., |change| change.only_for.is_some()) {
                let only_for = change.only_for.unwrap_or_default();
                warnings.push(format!("{change} changes nothing here: it is for {only_for}"));
            }
        }
        for warning in &warnings {
            tracing::warn!("{warning}");
        }
        for change in &changed {
            tracing::info!(%change, "configuration changed");
        }
        for change in &waiting {
            tracing::warn!(%change, "this change requires a restart");
        }
        tracing::info!(changed = changed.len(), waiting = waiting.len(), "configuration reloaded");
        Ok(Reloaded { changed, waiting, warnings })
    }

    /// Applies the reloadable settings. Returns the applied changes, and those that need a restart.
    fn apply_reloadable(&self, new: &Config) -> (Vec<KeyChange>, Vec<KeyChange>) {
        let old = self.config.load();
        let changes = old.diff_reloadable(new);
        self.config.store(Arc::new(old.reloaded(new)));
        self.count.send_if_modified(|count| {
            *count += 1;
            true
        });
        self.config_applied.notify_one();
        changes
    }
}
