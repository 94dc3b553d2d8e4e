//! TLS for stores and clients, on rustls.
//!
//! [`Tls`] holds the certificates that were last loaded from [`Files`], and makes a [`Stream`] of any connection.
//! A certificate's [`Identity`] comes from its URI SAN.
//!
//! # Invariants
//!
//! - Files that fail to load never replace the certificates in use.
//! - An [`Origin`] has an identity only if its certificate was verified against the CA.

mod explain;
mod identity;
pub mod issue;
mod material;
mod stream;

pub use identity::Identity;
pub use material::{Expiry, Files};
pub use stream::{Origin, Protocol, Stream};

use arc_swap::ArcSwap;
use material::{Material, Pem};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Instant;

/// Why certificates cannot be loaded or created. The text names the file and the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// Certificates that can be reloaded while they are in use.
pub struct Tls {
    files: Files,
    store_id: Option<u16>,
    current: ArcSwap<Material>,
    /// When a failed handshake was last logged.
    warned_at: Mutex<Option<Instant>>,
}

impl Tls {
    /// Loads a client's files.
    pub fn for_client(files: Files) -> Result<Arc<Tls>, Error> {
        Tls::load(files, None)
    }

    /// Loads a store's files, and checks that other stores and clients would accept its certificate.
    pub fn for_store(files: Files, store_id: u16) -> Result<Arc<Tls>, Error> {
        Tls::load(files, Some(store_id))
    }

    fn load(files: Files, store_id: Option<u16>) -> Result<Arc<Tls>, Error> {
        let material = Material::parse(&files, Pem::read(&files)?, store_id)?;
        Ok(Arc::new(Tls {
            files,
            store_id,
            current: ArcSwap::from_pointee(material),
            warned_at: Mutex::new(None),
        }))
    }

    /// Whether this side's certificate is valid for the host of `host:port`.
    pub fn covers(&self, address: &str) -> bool {
        self.current.load().covers(address)
    }

    /// Reads the files again, and returns whether they changed. A certificate that covers `address` is not replaced
    /// by one that does not.
    pub fn reload(&self, address: Option<&str>) -> Result<bool, Error> {
        let pem = Pem::read(&self.files)?;
        if pem == self.current.load().pem {
            return Ok(false);
        }
        let material = Material::parse(&self.files, pem, self.store_id)?;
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

    /// When a store's certificates expire.
    pub fn expiry(&self) -> Expiry {
        self.current.load().expiry
    }
}
