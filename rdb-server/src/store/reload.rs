//! Reloads the configuration of a running store.
//!
//! Reads the new configuration, compares it with the active one, applies the reloadable settings, notifies waiters
//! and logs the changes. The host process supplies the configuration source and the logger, whose level can also be
//! set separately.

use crate::config::{Config, KeyChange, LiveConfig};
use crate::security::Security;
use crate::telemetry::logging::LogLevel;
use parking_lot::Mutex;
use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::sync::{Arc, OnceLock};
use tokio::sync::Notify;

/// Reads the configuration again from where it came. What is wrong with it comes as lines.
pub type ReadConfig = Box<dyn Fn() -> Result<NewConfig, Vec<String>> + Send + Sync>;

/// A configuration that was read again.
pub struct NewConfig {
    /// Checked.
    pub config: Config,
    /// Lines for the log: legal, but probably not meant.
    pub warnings: Vec<String>,
}

/// What a new configuration changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reloaded {
    /// In force now.
    pub changed: Vec<KeyChange>,
    /// In force after a restart.
    pub waiting: Vec<KeyChange>,
    /// Legal, but probably not meant.
    pub warnings: Vec<String>,
}

/// Reloads the configuration. It is separate from the store so that holding it does not keep the database open.
pub struct Reloader {
    config: LiveConfig,
    /// Held while it is read and taken up: of two that come at once the later one counts.
    read: Mutex<Option<ReadConfig>>,
    taken_up: Notify,
    log_level: OnceLock<Arc<LogLevel>>,
    security: OnceLock<Arc<Security>>,
}

impl Reloader {
    /// Changes this configuration.
    pub fn new(config: LiveConfig) -> Arc<Reloader> {
        Arc::new(Reloader {
            config,
            read: Mutex::new(None),
            taken_up: Notify::new(),
            log_level: OnceLock::new(),
            security: OnceLock::new(),
        })
    }

    /// Says where a new configuration is read from.
    pub fn reads(&self, read: ReadConfig) {
        *self.read.lock() = Some(read);
    }

    /// Says where the level of the log is changed. Once.
    pub fn logs_at(&self, level: Arc<LogLevel>) {
        // A second call would change nothing.
        let _ = self.log_level.set(level);
    }

    /// Makes a reload include the certificates.
    pub(crate) fn also_reloads(&self, security: Arc<Security>) {
        self.security.get_or_init(|| security);
    }

    /// Changes what is logged, until the next change or reload; of an empty text only says what is. Gives what was
    /// in force before, and what is now.
    ///
    /// # Errors
    /// It is no level, or the log is not this store's.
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

    /// Resolves once a configuration was taken up since the last time. For one who waits.
    pub async fn taken_up(&self) {
        self.taken_up.notified().await;
    }

    /// Reads the configuration again. What is wrong with it changes nothing.
    ///
    /// # Errors
    /// It cannot be read, or is not legal: in one text, all that is wrong.
    pub fn reload(&self) -> Result<Reloaded, Error> {
        let read = self.read.lock();
        let Some(read) = read.as_ref() else {
            let text = "this store is embedded and configured by its host process, so it has no configuration to reload";
            return Err(Error::new(Reason::Refused, text));
        };
        let new = read().map_err(|errors| {
            for error in &errors {
                tracing::error!(%error, "the new configuration was rejected");
            }
            let text = format!("the new configuration was rejected: {}", errors.join("; "));
            Error::invalid("config", text)
        })?;
        let (mut changed, mut waiting) = self.take_up(&new.config);
        let mut warnings = new.warnings;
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

    /// Puts into force what may change while the store runs: the changes that are in force now, and those
    /// that wait for a restart.
    fn take_up(&self, new: &Config) -> (Vec<KeyChange>, Vec<KeyChange>) {
        let old = self.config.load();
        let changes = old.diff_reloadable(new);
        self.config.store(Arc::new(old.reloaded(new)));
        self.taken_up.notify_one();
        changes
    }
}
