//! A store's certificates.
//!
//! Who may do what is decided in `api::access`.

use crate::cluster::roster::is_wildcard;
use crate::config::{Config, Host, ThisHost};
use crate::users::Declarations;
use parking_lot::Mutex;
use rdb_proto::raft::{Member, SecurityStatus, TlsFailure};
use rdb_request::context::hash;
use rdb_tls::{Files, Tls};
use std::net::SocketAddr;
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
    let failed = |why: &str| format!("cannot use the root token file {}: {why}", path.display());
    let bytes = crate::inputs::read(path).map_err(|error| failed(&error.to_string()))?;
    let text = String::from_utf8(bytes).map_err(|_| failed("it is not text: save it as UTF-8"))?;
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

/// Loads the configured certificates, and checks the root token file, the declared users and the peers.
pub(crate) fn load(config: &Config) -> Result<Option<Arc<Tls>>, String> {
    check_users(config)?;
    check_peers(config, &[])?;
    let files = match (config.tls.ca.clone(), config.tls.cert.clone(), config.tls.key.clone()) {
        (Some(ca), Some(cert), Some(key)) => Files { ca, identity: Some((cert, key)) },
        (None, None, None) if config.auth.root_token_file.is_none() => return Ok(None),
        _ => {
            return Err(
                "TLS needs all of tls.ca, tls.cert and tls.key, and auth needs TLS".to_owned()
            );
        }
    };
    let mut paths = [&config.tls.ca, &config.tls.cert, &config.tls.key].into_iter().flatten();
    if let Some(path) = paths.find(|it| crate::inputs::is_stream(it)) {
        return Err(format!(
            "cannot use TLS: {} must be a regular file, because the store reads it again for renewals",
            path.display()
        ));
    }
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

/// Whether the configuration makes every caller log in. Users that cannot be read count too, since they stop the start.
pub(crate) fn declares_login(config: &Config) -> bool {
    config.auth.root_token_file.is_some()
        || Declarations::load(&config.auth).ok().is_none_or(|it| it.close_default())
}

/// Whether other machines may be served without a password or token.
pub(crate) fn is_exposed(config: &Config) -> bool {
    let own = [config.store.addr, config.store.http_addr].into_iter();
    let redis = config.resp.ports().into_iter().map(|(_, (addr, ..))| addr);
    let redis = redis.chain(config.resp.directives.more_addrs.iter().map(|it| it.0));
    own.filter(|_| config.auth.insecure)
        .chain(redis.filter(|_| !config.protects_redis_ports()))
        .any(|addr| !is_loopback(&addr))
}

fn is_loopback(addr: &SocketAddr) -> bool {
    addr.ip().to_canonical().is_loopback()
}

/// Checks that the other stores could be admitted. `stored` has the members that the data directory lists, which count
/// only if the configuration names none.
pub(crate) fn check_peers(config: &Config, stored: &[Member]) -> Result<(), String> {
    if config.auth.insecure || config.tls.cert.is_some() {
        return Ok(());
    }
    let (me, cluster) = (config.store.id, &config.cluster);
    let peers = cluster.peers.iter().filter(|(id, _)| **id != me).map(|(_, address)| address);
    let mut addresses = Vec::from_iter(peers.chain(&cluster.join).cloned());
    if addresses.is_empty() {
        let others = stored.iter().filter(|it| it.store_id != u32::from(me));
        addresses.extend(others.map(|it| it.address.clone()));
    }
    // A store that dials this one at another address also arrives from there.
    let own = Some(config.advertised_addr()).filter(|it| !addresses.is_empty() && !is_wildcard(it));
    let is_local = |address: &String| {
        let is_local = |it: &SocketAddr| is_loopback(it) || it.ip().is_unspecified();
        ThisHost.resolve(address).is_ok_and(|addrs| addrs.iter().any(is_local))
    };
    match addresses.into_iter().chain(own).find(|it| !is_local(it)) {
        Some(address) => Err(format!(
            "{address} is not a loopback address, and stores without TLS accept each other only there: give every store --tls-ca, --tls-cert and --tls-key (see `flaredb cert --help`), or open them to everyone with --insecure"
        )),
        None => Ok(()),
    }
}

/// The security state of a running store.
#[derive(Default)]
pub(crate) struct Security {
    pub(crate) tls: OnceLock<Arc<Tls>>,
    /// The advertised address, which a renewed certificate must still cover.
    pub(crate) address: OnceLock<String>,
    /// The revision of the auth state that would survive a crash.
    pub(crate) synced_revision: AtomicU64,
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
