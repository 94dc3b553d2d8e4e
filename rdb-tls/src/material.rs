//! Reads PEM files and builds rustls configurations from them.

use crate::{Error, Identity, explain};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, InconsistentKeys, RootCertStore, ServerConfig};
use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate};

const MAX_FILE_BYTES: u64 = 4 << 20;

/// The paths of PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// The trusted CA certificates.
    pub ca: PathBuf,
    /// This side's certificate chain, leaf first, and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// Unix times in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiry {
    /// The earliest expiry in the certificate chain.
    pub certificate: u64,
    /// The expiry of the CA that issued the chain.
    pub ca: u64,
}

/// The contents of [`Files`].
#[derive(PartialEq, Eq)]
pub(crate) struct Pem {
    ca: Vec<u8>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl Pem {
    pub(crate) fn read(files: &Files) -> Result<Pem, Error> {
        let identity = files
            .identity
            .as_ref()
            .map(|(cert, key)| Ok::<_, Error>((read(cert)?, read(key)?)));
        Ok(Pem {
            ca: read(&files.ca)?,
            identity: identity.transpose()?,
        })
    }
}

pub(crate) struct Material {
    pub(crate) pem: Pem,
    pub(crate) client: Arc<ClientConfig>,
    /// One for each protocol. A client has none.
    pub(crate) servers: Option<[Arc<ServerConfig>; 3]>,
    verifier: Arc<dyn ClientCertVerifier>,
    leaf: Option<CertificateDer<'static>>,
    pub(crate) expiry: Expiry,
}

impl Material {
    pub(crate) fn parse(files: &Files, pem: Pem, store_id: Option<u16>) -> Result<Material, Error> {
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but aws-lc takes minutes to compile"
        )]
        let provider = Arc::new(ring::default_provider());
        let authorities = certificates(&files.ca, &pem.ca)?;
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots
                .add(authority.clone())
                .map_err(|error| invalid(&files.ca, error))?;
        }
        let roots = Arc::new(roots);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let verifier = verifier
            .allow_unauthenticated()
            .build()
            .map_err(|error| invalid(&files.ca, error))?;
        let own = files.identity.as_ref().zip(pem.identity.as_ref());
        let own = own
            .map(|(paths, pem)| certified_key(paths, pem, &provider))
            .transpose()?;

        let unsupported = |error: rustls::Error| Error(error.to_string());
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions();
        let client = client
            .map_err(unsupported)?
            .with_root_certificates(roots.clone());
        let mut client = match &own {
            Some(own) => {
                client.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.clone())))
            }
            None => client.with_no_client_auth(),
        };
        client.alpn_protocols = vec![b"h2".to_vec()];
        let mut material = Material {
            pem,
            client: Arc::new(client),
            servers: None,
            verifier,
            leaf: own.as_ref().map(|own| own.cert[0].clone()),
            expiry: Expiry::default(),
        };
        let Some(store_id) = store_id else {
            return Ok(material);
        };
        let (Some(own), Some((path, _))) = (own, &files.identity) else {
            return Err(Error("a store needs a certificate and a key".to_owned()));
        };
        let (leaf, algorithms) = (&own.cert[0], provider.signature_verification_algorithms.all);
        let expected = Identity::Store(store_id);
        if Identity::of(leaf).as_ref() != Some(&expected) {
            let found = Identity::of(leaf)
                .map_or("it has none".to_owned(), |found| format!("it has {found}"));
            let why = format!(
                "store {store_id} needs a certificate with the URI SAN {expected}, and {found}"
            );
            return Err(invalid(path, why));
        }
        ParsedCertificate::try_from(leaf)
            .and_then(|leaf| {
                verify_server_cert_signed_by_trust_anchor(
                    &leaf,
                    &roots,
                    &own.cert[1..],
                    UnixTime::now(),
                    algorithms,
                )
            })
            .and_then(|()| material.verify_caller(&own.cert))
            .map_err(|error| invalid(path, explain::failure(&error, "the certificate")))?;
        material.expiry = expiry(&own.cert, &authorities);
        let server =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let server = server
            .map_err(unsupported)?
            .with_client_cert_verifier(material.verifier.clone());
        let server = server.with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        material.servers = Some(
            [&["h2"][..], &["http/1.1", "http/1.0"], &[]].map(|protocols| {
                let mut server = server.clone();
                server.alpn_protocols = protocols
                    .iter()
                    .map(|name| name.as_bytes().to_vec())
                    .collect();
                Arc::new(server)
            }),
        );
        Ok(material)
    }

    pub(crate) fn covers(&self, address: &str) -> bool {
        let leaf = self
            .leaf
            .as_ref()
            .and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        leaf.zip(host_of(address).ok())
            .is_some_and(|(leaf, host)| verify_server_name(&leaf, &host).is_ok())
    }

    /// Checks the chain of a caller. An empty one is valid.
    pub(crate) fn verify_caller(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        match chain.split_first() {
            Some((leaf, others)) => self
                .verifier
                .verify_client_cert(leaf, others, UnixTime::now())
                .map(drop),
            None => Ok(()),
        }
    }
}

pub(crate) fn host_of(address: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
}

pub(crate) fn invalid(path: &Path, why: impl Display) -> Error {
    Error(format!("{}: {why}", path.display()))
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    match read.map_err(|error| Error(format!("cannot read {}: {error}", path.display())))? as u64 {
        ..=MAX_FILE_BYTES => Ok(bytes
            .strip_prefix(b"\xef\xbb\xbf")
            .unwrap_or(&bytes)
            .to_vec()),
        _ => Err(invalid(path, "a PEM file may have at most 4 MiB")),
    }
}

/// Returns at least one certificate. Errors do not quote the file, which may hold a key.
pub(crate) fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => Err(invalid(
            path,
            "it holds no PEM certificate (BEGIN CERTIFICATE)",
        )),
        Ok(found)
            if found
                .iter()
                .all(|der| X509Certificate::from_der(der).is_ok()) =>
        {
            Ok(found)
        }
        _ => Err(invalid(
            path,
            "it holds an incomplete or damaged PEM certificate",
        )),
    }
}

pub(crate) fn private_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    if pem
        .windows(10)
        .any(|text| text == b"ENCRYPTED " || text == b",ENCRYPTED")
    {
        return Err(invalid(
            path,
            "the private key is encrypted: remove its passphrase",
        ));
    }
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| {
        invalid(
            path,
            "it holds no complete PEM private key (PKCS#8, PKCS#1 or SEC1)",
        )
    })
}

fn certified_key(
    (cert_path, key_path): &(PathBuf, PathBuf),
    (cert, key): &(Vec<u8>, Vec<u8>),
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, Error> {
    let (chain, key) = (certificates(cert_path, cert)?, private_key(key_path, key)?);
    let own = CertifiedKey::from_der(chain, key, provider).map_err(|error| match error {
        rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => invalid(
            key_path,
            format!(
                "the key does not match the first certificate in {}",
                cert_path.display()
            ),
        ),
        rustls::Error::InvalidCertificate(_) => {
            invalid(cert_path, explain::failure(&error, "the certificate"))
        }
        _ => invalid(
            key_path,
            "unsupported key: use RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519",
        ),
    })?;
    Ok(Arc::new(own))
}

fn expiry(chain: &[CertificateDer<'_>], authorities: &[CertificateDer<'_>]) -> Expiry {
    fn parse<'a>(all: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
        all.iter()
            .filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1))
            .collect()
    }
    let not_after =
        |it: &X509Certificate<'_>| u64::try_from(it.validity().not_after.timestamp()).unwrap_or(0);
    let (chain, authorities) = (parse(chain), parse(authorities));
    let issuers = authorities
        .iter()
        .filter(|authority| chain.iter().any(|it| it.issuer() == authority.subject()));
    Expiry {
        certificate: chain.iter().map(not_after).min().unwrap_or(0),
        ca: issuers.map(not_after).max().unwrap_or(0),
    }
}
