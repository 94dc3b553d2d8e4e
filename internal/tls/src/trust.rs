//! The trusted CAs, and the check of a certificate chain against them.
//!
//! rustls checks a chain once, in the handshake, and ignores the expiry of a CA. This check includes that, and says when
//! it must be repeated.

use crate::material::{certificates, invalid};
use crate::{Error, Expiry, explain};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, OtherError, RootCertStore};
use std::path::Path;
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The side of a connection that presents a chain.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Client,
    Server,
}

/// A chain's CA expired at this Unix time in seconds.
#[derive(Debug, thiserror::Error)]
#[error("the CA has expired")]
pub(crate) struct ExpiredCa(pub(crate) u64);

pub(crate) struct Trust {
    authorities: Vec<Authority>,
    /// One for each of `authorities`, in the same order.
    pub(crate) roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

struct Authority {
    der: CertificateDer<'static>,
    not_after: u64,
}

impl Trust {
    pub(crate) fn parse(
        path: &Path,
        pem: &[u8],
        provider: Arc<CryptoProvider>,
    ) -> Result<Trust, Error> {
        let (mut authorities, mut roots) = (Vec::new(), RootCertStore::empty());
        for der in certificates(path, pem)? {
            roots
                .add(der.clone())
                .map_err(|error| invalid(path, explain::failure(&error, "a CA certificate")))?;
            let not_after = not_after(&der);
            authorities.push(Authority { der, not_after });
        }
        Ok(Trust { authorities, roots: Arc::new(roots), provider })
    }

    /// Whether every trusted CA is one of `others`.
    pub(crate) fn is_within(&self, others: &[CertificateDer<'_>]) -> bool {
        self.authorities.iter().all(|it| others.contains(&it.der))
    }

    /// The verifier for handshakes, which also accepts callers without a certificate.
    pub(crate) fn client_verifier(
        &self,
        roots: Arc<RootCertStore>,
    ) -> Result<Arc<dyn ClientCertVerifier>, rustls::Error> {
        WebPkiClientVerifier::builder_with_provider(roots, self.provider.clone())
            .allow_unauthenticated()
            .build()
            // It fails only without roots.
            .map_err(|_| CertificateError::UnknownIssuer.into())
    }

    /// Checks a chain, and returns the last second for which the result holds. An empty chain is valid.
    pub(crate) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<u64, rustls::Error> {
        let Some((leaf, others)) = chain.split_first() else {
            return Ok(u64::MAX);
        };
        let verify = |roots: Arc<RootCertStore>| match role {
            Role::Client => {
                self.client_verifier(roots)?.verify_client_cert(leaf, others, now).map(drop)
            }
            Role::Server => verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(leaf)?,
                &roots,
                others,
                now,
                self.provider.signature_verification_algorithms.all,
            ),
        };
        let unexpired = self.authorities.iter().zip(&self.roots.roots);
        let unexpired = unexpired.filter(|(authority, _)| authority.not_after >= now.as_secs());
        if verify(Arc::new(unexpired.map(|(_, root)| root.clone()).collect())).is_err() {
            verify(self.roots.clone())?;
            let expired = Arc::new(ExpiredCa(self.expiry(chain).ca));
            return Err(CertificateError::Other(OtherError(expired)).into());
        }
        let ends = chain.iter().map(not_after);
        let ends = ends.chain(self.authorities.iter().map(|it| it.not_after));
        Ok(ends.filter(|end| *end >= now.as_secs()).min().unwrap_or(u64::MAX))
    }

    pub(crate) fn expiry(&self, chain: &[CertificateDer<'_>]) -> Expiry {
        let parsed: Vec<_> = chain.iter().filter_map(parse).collect();
        let issuers = self.authorities.iter().filter(|authority| {
            parse(&authority.der)
                .is_some_and(|ca| parsed.iter().any(|it| it.issuer() == ca.subject()))
        });
        Expiry {
            certificate: chain.iter().map(not_after).min().unwrap_or(0),
            ca: issuers.map(|it| it.not_after).max().unwrap_or(0),
        }
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    Some(X509Certificate::from_der(der).ok()?.1)
}

/// The last second of a certificate's validity, or 0 if it cannot be parsed.
fn not_after(der: &CertificateDer<'_>) -> u64 {
    parse(der).and_then(|it| u64::try_from(it.validity().not_after.timestamp()).ok()).unwrap_or(0)
}
