//! Creates a CA, and certificates for stores and clients. Keys are ECDSA P-256.

use crate::material::{certificates, invalid, private_key, read, unsupported_key};
use crate::{Error, Identity};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType,
};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use std::path::Path;
use std::time::{Duration, SystemTime};
use x509_parser::prelude::{FromDer, X509Certificate};

/// A certificate is valid from this long before its creation, for clocks that are behind.
const BACKDATE: Duration = Duration::from_secs(3600);

/// A certificate and its private key, as PEM.
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// The key.
    pub key: String,
}

/// Creates a self-signed CA.
pub fn authority(expires: SystemTime) -> Result<Issued, Error> {
    let key = KeyPair::generate()?;
    // CAs in one bundle need different names.
    let unique: String = hex::encode(Vec::from_iter(key.der_bytes().iter().copied().rev().take(4)));
    let mut params = params(&format!("FlareDB CA {unique}"), expires);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(Issued { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

/// Creates a certificate signed by `ca.key` in `dir`. Its `ca.crt` may be a bundle.
pub fn certificate(
    dir: &Path,
    identity: &Identity,
    hosts: &[String],
    expires: SystemTime,
) -> Result<Issued, Error> {
    let (ca_path, key_path) = (dir.join("ca.crt"), dir.join("ca.key"));
    let bundle = certificates(&ca_path, &read(&ca_path)?)?;
    let ca_key = match private_key(&key_path, &read(&key_path)?)? {
        key @ PrivateKeyDer::Pkcs8(_) => {
            KeyPair::try_from(&key).map_err(|_| unsupported_key(&key_path))?
        }
        _ => {
            return Err(invalid(&key_path, "signing needs a PKCS#8 key (BEGIN PRIVATE KEY)"));
        }
    };
    let ca = bundle.iter().find(|der| {
        X509Certificate::from_der(der)
            .is_ok_and(|(_, it)| *it.public_key().subject_public_key.data == *ca_key.der_bytes())
    });
    let ca = ca.ok_or_else(|| invalid(&key_path, "the key matches no certificate in ca.crt"))?;
    let issuer = Issuer::from_ca_cert_der(ca, ca_key)?;

    let (name, usages) = match identity {
        Identity::Store(crate::ANY_STORE) => {
            ("FlareDB store".to_owned(), vec![ServerAuth, ClientAuth])
        }
        Identity::Store(id) => (format!("FlareDB store {id}"), vec![ServerAuth, ClientAuth]),
        Identity::Client(name) => (name.clone(), vec![ClientAuth]),
    };
    let mut params = params(&name, expires);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages;
    params.use_authority_key_identifier_extension = true;
    params.subject_alt_names =
        hosts.iter().map(|host| host_name(host)).collect::<Result<_, _>>()?;
    params.subject_alt_names.push(SanType::URI(identity.to_string().try_into()?));
    let key = KeyPair::generate()?;
    Ok(Issued { certificate: params.signed_by(&key, &issuer)?.pem(), key: key.serialize_pem() })
}

#[expect(clippy::disallowed_methods, reason = "TLS checks the real time")]
fn params(name: &str, expires: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (SystemTime::now().min(expires) - BACKDATE).into();
    params.not_after = expires.into();
    params
}

fn host_name(host: &str) -> Result<SanType, Error> {
    match ServerName::try_from(host.trim_matches(['[', ']']).trim_start_matches("*.")) {
        Ok(ServerName::IpAddress(ip)) => Ok(SanType::IpAddress(ip.into())),
        Ok(_) => Ok(SanType::DnsName(host.try_into()?)),
        Err(_) => Err(Error(format!(
            "{host:?} is not a host name or an IP address; leave out any scheme and port"
        ))),
    }
}

impl From<rcgen::Error> for Error {
    fn from(error: rcgen::Error) -> Error {
        Error(format!("cannot create the certificate: {error}"))
    }
}
