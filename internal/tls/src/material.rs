//! Reads PEM files and builds rustls configurations from them.
//!
//! Sessions are never resumed: a resumed session keeps the certificates of its first handshake, even after they expire.

use crate::trust::{Role, Trust};
use crate::{Error, Identity, explain};
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, InconsistentKeys, ServerConfig};
use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileTypeExt;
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

/// A certificate chain and its key.
type PemPair = (Vec<u8>, Vec<u8>);

/// The contents of [`Files`].
#[derive(PartialEq, Eq)]
pub(crate) struct Pem {
    pub(crate) ca: Vec<u8>,
    pub(crate) identity: Option<PemPair>,
}

impl Pem {
    pub(crate) fn read(files: &Files) -> Result<Pem, Error> {
        let identity =
            files.identity.as_ref().map(|(cert, key)| Ok::<_, Error>((read(cert)?, read(key)?)));
        Ok(Pem { ca: read(&files.ca)?, identity: identity.transpose()? })
    }

    /// Reads the certificate and key again.
    pub(crate) fn reread_identity(&self, files: &Files) -> Result<Option<PemPair>, Error> {
        let both = files.identity.as_ref().zip(self.identity.as_ref());
        both.map(|(paths, old)| Ok((reread(&paths.0, &old.0)?, reread(&paths.1, &old.1)?)))
            .transpose()
    }
}

pub(crate) struct Material {
    pub(crate) pem: Pem,
    pub(crate) client: Arc<ClientConfig>,
    /// One for each protocol. A client has none.
    pub(crate) servers: Option<[Arc<ServerConfig>; 3]>,
    pub(crate) trust: Trust,
    /// This side's chain, which is empty for a client without a certificate.
    chain: Vec<CertificateDer<'static>>,
    pub(crate) expiry: Expiry,
}

impl Material {
    pub(crate) fn parse(files: &Files, pem: Pem, store_ids: &[u16]) -> Result<Material, Error> {
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but aws-lc takes minutes to compile"
        )]
        let provider = Arc::new(ring::default_provider());
        let trust = Trust::parse(&files.ca, &pem.ca, provider.clone())?;
        let local = files.identity.as_ref().zip(pem.identity.as_ref());
        let local = local.map(|(paths, pem)| certified_key(paths, pem, &provider)).transpose()?;

        let unsupported = |error: rustls::Error| Error(error.to_string());
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions();
        let client = client.map_err(unsupported)?.with_root_certificates(trust.roots.clone());
        let mut client = match &local {
            Some(local) => {
                client.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(local.clone())))
            }
            None => client.with_no_client_auth(),
        };
        client.alpn_protocols = vec![b"h2".to_vec()];
        client.resumption = Resumption::disabled();
        let mut material = Material {
            pem,
            client: Arc::new(client),
            servers: None,
            trust,
            chain: local.as_ref().map_or(Vec::new(), |local| local.cert.clone()),
            expiry: Expiry::default(),
        };
        let Some(&store_id) = store_ids.first() else {
            return Ok(material);
        };
        let (Some(local), Some((path, _))) = (local, &files.identity) else {
            return Err(Error("a store needs a certificate and a key".to_owned()));
        };
        let leaf = &local.cert[0];
        let expected = Identity::Store(store_id);
        if !Identity::of(leaf)
            .is_some_and(|found| store_ids.iter().any(|id| found.is_store((*id).into())))
        {
            let found = Identity::of(leaf)
                .map_or("it has none".to_owned(), |found| format!("it has {found}"));
            let store = match store_id {
                crate::ANY_STORE => "a store without an id".to_owned(),
                id => format!("store {id}"),
            };
            let why =
                format!("{store} needs a certificate with the URI SAN {expected}, and {found}");
            return Err(invalid(path, why));
        }
        let trust = &material.trust;
        for role in [Role::Server, Role::Client] {
            trust
                .verify(&local.cert, role, UnixTime::now())
                .map_err(|error| invalid(path, explain::failure(&error, "the certificate")))?;
        }
        material.expiry = trust.expiry(&local.cert);
        let verifier = trust.client_verifier(trust.roots.clone());
        let server =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let server =
            server.map_err(unsupported)?.with_client_cert_verifier(verifier.map_err(unsupported)?);
        let mut server = server.with_cert_resolver(Arc::new(SingleCertAndKey::from(local)));
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        material.servers = Some([&["h2"][..], &["http/1.1", "http/1.0"], &[]].map(|protocols| {
            let mut server = server.clone();
            server.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
            Arc::new(server)
        }));
        Ok(material)
    }

    pub(crate) fn covers(&self, address: &str) -> bool {
        let leaf = self.chain.first().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        leaf.zip(host_of(address).ok())
            .is_some_and(|(leaf, host)| verify_server_name(&leaf, &host).is_ok())
    }

    /// Why a server would reject this side's certificate. A server may trust other CAs, so the issuer is no defect.
    pub(crate) fn own_defect(&self) -> Option<String> {
        match self.trust.verify(&self.chain, Role::Client, UnixTime::now()) {
            Ok(_) | Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => None,
            Err(error) => Some(explain::failure(&error, "it")),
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
        ..=MAX_FILE_BYTES => Ok(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes).to_vec()),
        _ => Err(invalid(path, "a PEM file may have at most 4 MiB")),
    }
}

/// Reads a file again. A pipe can be read only once, so it keeps its `old` contents.
pub(crate) fn reread(path: &Path, old: &[u8]) -> Result<Vec<u8>, Error> {
    match path.metadata() {
        Ok(metadata) if metadata.file_type().is_fifo() => Ok(old.to_vec()),
        _ => read(path),
    }
}

/// Returns at least one certificate. Errors do not quote the file, which may hold a key.
pub(crate) fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => {
            Err(invalid(path, "it holds no PEM certificate (BEGIN CERTIFICATE)"))
        }
        Ok(found) if found.iter().all(|der| X509Certificate::from_der(der).is_ok()) => Ok(found),
        _ => Err(invalid(path, "it holds an incomplete or damaged PEM certificate")),
    }
}

pub(crate) fn private_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    if pem.windows(10).any(|text| text == b"ENCRYPTED " || text == b",ENCRYPTED") {
        return Err(invalid(path, "the private key is encrypted: remove its passphrase"));
    }
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| invalid(path, "it holds no complete PEM private key (PKCS#8, PKCS#1 or SEC1)"))
}

fn certified_key(
    (cert_path, key_path): &(PathBuf, PathBuf),
    (cert, key): &PemPair,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, Error> {
    let (chain, key) = (certificates(cert_path, cert)?, private_key(key_path, key)?);
    let local = CertifiedKey::from_der(chain, key, provider).map_err(|error| match error {
        rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => invalid(
            key_path,
            format!("the key does not match the first certificate in {}", cert_path.display()),
        ),
        rustls::Error::InvalidCertificate(_) => {
            invalid(cert_path, explain::failure(&error, "the certificate"))
        }
        _ => unsupported_key(key_path),
    })?;
    Ok(Arc::new(local))
}

pub(crate) fn unsupported_key(path: &Path) -> Error {
    let supported = explain::SUPPORTED_KEYS;
    invalid(
        path,
        format!("unsupported key: use {supported}. P-521 and PSS-only RSA keys do not work"),
    )
}
