//! TLS for stores and clients, on rustls.
//!
//! [`Tls`] holds the certificates that were last loaded from [`Files`], and makes a [`Stream`] of any connection.
//! A certificate's [`Identity`] comes from its URI SAN.
//!
//! # Invariants
//!
//! - Files that fail to load never replace the certificates in use.
//! - An [`Origin`] has an identity only if its certificate was verified against the CA.
//! - A [`Stream`] neither reads nor writes once the other side's certificate or its CA has expired, or that CA is no
//!   longer trusted.

mod explain;
mod identity;
pub mod issue;
mod material;
mod stream;
mod trust;

pub use explain::is_tls_failure;
pub use identity::{ANY_STORE, Identity};
pub use material::{Expiry, Files};
pub use stream::{Origin, Protocol, Stream};

use arc_swap::ArcSwap;
use material::{Material, Pem, certificates, reread};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// Why certificates cannot be loaded or created. The text names the file and the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// Certificates that can be reloaded while they are in use.
pub struct Tls {
    files: Files,
    /// A store's id, followed by its former ones. Empty for a client.
    store_ids: Vec<u16>,
    current: ArcSwap<Material>,
    trusts_removed_ca: AtomicBool,
    /// The time at which a client last read its files, in Unix seconds.
    refreshed_at: AtomicU64,
    /// The error of a client's last reload, if it failed.
    refresh_error: Mutex<Option<Error>>,
    /// The time at which a rejected connection was last logged.
    warned_at: Mutex<Option<Instant>>,
    dial_failures: Mutex<BTreeMap<u16, String>>,
}

impl Tls {
    /// Loads a client's files. Its streams reload them for each connection, and every second while they are in use.
    pub fn for_client(files: Files) -> Result<Arc<Tls>, Error> {
        Tls::load(files, Vec::new())
    }

    /// Loads a store's files, and checks that other stores and clients would accept its certificate.
    /// That may also name one of its `former` ids.
    pub fn for_store(files: Files, store_id: u16, former: &[u16]) -> Result<Arc<Tls>, Error> {
        Tls::load(files, [&[store_id], former].concat())
    }

    fn load(files: Files, store_ids: Vec<u16>) -> Result<Arc<Tls>, Error> {
        let material = Material::parse(&files, Pem::read(&files)?, &store_ids)?;
        Ok(Arc::new(Tls {
            files,
            store_ids,
            current: ArcSwap::from_pointee(material),
            trusts_removed_ca: AtomicBool::new(false),
            refreshed_at: AtomicU64::new(0),
            refresh_error: Mutex::default(),
            warned_at: Mutex::default(),
            dial_failures: Mutex::default(),
        }))
    }

    /// Whether this side's certificate is valid for the host of `host:port`.
    pub fn covers(&self, address: &str) -> bool {
        self.current.load().covers(address)
    }

    /// Reads the files again, and returns whether they changed. A certificate that covers `address` is not replaced
    /// by one that does not. If only the certificate or key is unusable, a change of the CAs still takes effect.
    pub fn reload(&self, address: Option<&str>) -> Result<bool, Error> {
        let old = self.current.load_full();
        let ca = reread(&self.files.ca, &old.pem.ca)?;
        let replace = |identity| self.replace(Pem { ca: ca.clone(), identity }, address);
        let reloaded = old.pem.reread_identity(&self.files).and_then(replace);
        let trusts_removed_ca = reloaded.is_err()
            && replace(old.pem.identity.clone()).is_err()
            && certificates(&self.files.ca, &ca).is_ok_and(|listed| !old.trust.is_within(&listed));
        self.trusts_removed_ca.store(trusts_removed_ca, Relaxed);
        reloaded
    }

    /// Reloads a client's files, and logs a new error. A store calls [`Tls::reload`] itself.
    fn refresh(&self) {
        if !self.store_ids.is_empty() {
            return;
        }
        let mut last_error = self.refresh_error.lock();
        let error = self.reload(None).err();
        if let Some(error) = error.as_ref().filter(|_| error != *last_error) {
            tracing::warn!(%error, "cannot reload the TLS files; the previous ones stay in use");
        }
        *last_error = error;
    }

    /// Like [`Tls::refresh`], at most once a second.
    fn refresh_if_due(&self, unix_seconds: u64) {
        if self.refreshed_at.load(Relaxed) != unix_seconds
            && self.refreshed_at.swap(unix_seconds, Relaxed) != unix_seconds
        {
            self.refresh();
        }
    }

    fn replace(&self, pem: Pem, address: Option<&str>) -> Result<bool, Error> {
        if pem == self.current.load().pem {
            return Ok(false);
        }
        let material = Material::parse(&self.files, pem, &self.store_ids)?;
        if let Some(address) =
            address.filter(|address| self.covers(address) && !material.covers(address))
        {
            return Err(Error(format!(
                "the new certificate has the wrong name: it does not cover this store's address {address}"
            )));
        }
        self.current.store(Arc::new(material));
        Ok(true)
    }

    /// The expiry times of a store's certificates.
    pub fn expiry(&self) -> Expiry {
        self.current.load().expiry
    }

    /// Whether a CA that its file no longer lists is still trusted, because the last reload failed.
    pub fn trusts_removed_ca(&self) -> bool {
        self.trusts_removed_ca.load(Relaxed)
    }

    /// Records how a connection attempt to a store ended. TLS failures have the kind `InvalidData`.
    pub fn record_dial(&self, store_id: u16, error: Option<&io::Error>) {
        let mut failures = self.dial_failures.lock();
        match error.filter(|error| error.kind() == io::ErrorKind::InvalidData) {
            Some(error) => failures.insert(store_id, error.to_string()),
            None => failures.remove(&store_id),
        };
    }

    /// The stores to which the last connection attempt failed because of TLS, with the cause.
    pub fn dial_failures(&self) -> BTreeMap<u16, String> {
        self.dial_failures.lock().clone()
    }
}
