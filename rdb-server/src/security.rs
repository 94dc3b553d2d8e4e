//! A store's certificates.
//!
//! Who may do what is decided in `api::access`.

use crate::config::Config;
use crate::users::Declarations;
use parking_lot::Mutex;
use rdb_proto::raft::{SecurityStatus, TlsFailure};
use rdb_request::context::hash;
use rdb_tls::{Files, Tls};
use std::io::Read;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Hashes a secret that a user chose.
pub(crate) fn hash_chosen(secret: &str) -> Result<[u8; 32], &'static str> {
    match (32..=512).contains(&secret.len()) && secret.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(hash(secret.as_bytes())),
        false => Err("a secret has 32 to 512 visible ASCII characters, and should be random"),
    }
}

/// The hash of the secret in `auth.root_token_file`.
pub(crate) fn read_root_token(path: &Path) -> Result<[u8; 32], String> {
    let mut text = String::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(4096).read_to_string(&mut text));
    let failed = |why: &str| format!("cannot use the root token file {}: {why}", path.display());
    read.map_err(|error| failed(&error.to_string()))?;
    hash_chosen(text.trim_start_matches('\u{feff}').trim()).map_err(failed)
}

/// Checks the declared users, and that no caller could avoid their passwords by posing as a store.
pub(crate) fn check_users(config: &Config) -> Result<Declarations, String> {
    let declared = Declarations::load(&config.auth)?;
    let is_alone = config.members().len() == 1 && config.cluster.join.is_empty();
    match declared.restrict_default() && !is_alone && config.tls.cert.is_none() {
        true => Err("in a cluster, passwords need TLS between the stores, or anyone could pose as one: add --tls-ca, --tls-cert and --tls-key, and --resp-plaintext for Redis clients without TLS".to_owned()),
        false => Ok(declared),
    }
}

/// Loads the configured certificates, and checks the root token file and the declared users.
pub(crate) fn load(config: &Config) -> Result<Option<Arc<Tls>>, String> {
    check_users(config)?;
    let files = match (config.tls.ca.clone(), config.tls.cert.clone(), config.tls.key.clone()) {
        (Some(ca), Some(cert), Some(key)) => Files { ca, identity: Some((cert, key)) },
        (None, None, None) if config.auth.root_token_file.is_none() => return Ok(None),
        _ => {
            return Err(
                "TLS needs all of tls.ca, tls.cert and tls.key, and auth needs TLS".to_owned()
            );
        }
    };
    config.auth.root_token_file.as_deref().map(read_root_token).transpose()?;
    let tls = Tls::for_store(
        files,
        config.store.id,
        &crate::side_files::former_ids(&config.store.data_dir),
    );
    tls.map(Some).map_err(|error| format!("cannot use TLS: {error}"))
}

/// Warns of a certificate that clients and other stores would reject at the advertised address.
pub(crate) fn name_warning(tls: &Tls, address: &str) -> Option<String> {
    (!tls.covers(address)).then(|| {
        format!("the certificate does not cover this store's address {address}, so connections to it will fail: reissue it with that --host, or set --advertise-addr")
    })
}

/// Whether other machines may be able to reach a port.
pub(crate) fn is_exposed(config: &Config) -> bool {
    [config.store.addr, config.store.http_addr]
        .into_iter()
        .chain(
            config
                .resp
                .ports()
                .into_iter()
                .map(|(_, (addr, ..))| addr)
                .chain(config.resp.directives.more_addrs.iter().map(|it| it.0))
                .filter(|_| !config.resp.protected_mode),
        )
        .any(|addr| !addr.ip().to_canonical().is_loopback())
}

/// The security state of a running store.
#[derive(Default)]
pub(crate) struct Security {
    pub(crate) tls: OnceLock<Arc<Tls>>,
    /// The advertised address, which a renewed certificate must still cover.
    pub(crate) address: OnceLock<String>,
    /// The revision of the auth state that would survive a crash.
    pub(crate) synced_revision: AtomicU64,
    /// The logins on the Redis ports whose passwords nothing has checked.
    pub(crate) unchecked_passwords: AtomicU64,
    /// Until it is done, callers are not admitted.
    pub(crate) startup: crate::startup::Startup,
    reload_error: Mutex<Option<String>>,
}

impl Security {
    /// Reloads the certificate files, and logs any change. Returns why they cannot be used.
    pub(crate) fn reload(&self) -> Option<String> {
        let tls = self.tls.get()?;
        let mut last_error = self.reload_error.lock();
        let reloaded = tls.reload(self.address.get().map(String::as_str));
        if reloaded == Ok(true) {
            tracing::info!("reloaded the TLS certificates");
        }
        let error = reloaded.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != *last_error) {
            tracing::warn!(
                error,
                "cannot reload the TLS certificates; the previous ones stay in use"
            );
        }
        last_error.clone_from(&error);
        error
    }

    pub(crate) fn status(&self, config: &Config, auth_enabled: bool) -> SecurityStatus {
        let tls = self.tls.get();
        let expiry = tls.map(|tls| tls.expiry());
        let failures = tls.into_iter().flat_map(|tls| tls.dial_failures());
        // The lock is held while files are read.
        let reload_error = self.reload_error.try_lock().and_then(|error| error.clone());
        SecurityStatus {
            tls: expiry.is_some(),
            exposed: is_exposed(config),
            auth_enabled,
            unchecked_passwords: self.unchecked_passwords.load(Ordering::Relaxed),
            auth_revision: self.synced_revision.load(Ordering::Acquire),
            certificate_expires_at_ms: expiry.map_or(0, |it| it.certificate * 1000),
            ca_expires_at_ms: expiry.map_or(0, |it| it.ca * 1000),
            reload_error: reload_error.unwrap_or_default(),
            trusts_removed_ca: tls.is_some_and(|tls| tls.trusts_removed_ca()),
            tls_failures: failures
                .map(|(store_id, error)| TlsFailure { store_id: store_id.into(), error })
                .collect(),
        }
    }
}
