//! Describes TLS failures by their cause and remedy.
//!
//! Invariant: no text of rustls is passed on, because most of it is debug output.

use crate::trust::ExpiredCa;
use rustls::{AlertDescription, CertificateError, Error, OtherError, PeerIncompatible};
use std::io;
use std::time::{Duration, UNIX_EPOCH};
use x509_parser::der_parser::asn1_rs::{FromDer, Oid};

pub(crate) const SUPPORTED_KEYS: &str =
    "RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519";
pub(crate) const REJECTED: &str = "the other side rejected this side's certificate";

/// Replaces the text of an I/O error that comes from rustls.
pub(crate) fn io_error(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(inner) => of_peer(inner),
        None => error,
    }
}

/// The error of a connection that this side rejects.
pub(crate) fn of_peer(error: &Error) -> io::Error {
    tls_error(&failure(error, "its certificate"))
}

pub(crate) fn tls_error(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, ConnectionError(why.to_owned()))
}

#[derive(Debug, thiserror::Error)]
#[error("TLS: {0}")]
struct ConnectionError(String);

/// Whether `error` or one of its sources is the TLS failure of a [`crate::Stream`].
pub fn is_tls_failure(error: &(dyn std::error::Error + 'static)) -> bool {
    // `io::Error::source` skips the error that it wraps.
    std::iter::successors(Some(error), |error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>()?.get_ref())
        .any(|inner| inner.is::<ConnectionError>())
}

/// `subject` names the certificate that this side checked.
pub(crate) fn failure(error: &Error, subject: &str) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("{subject} {}", defect(error)),
        Error::AlertReceived(alert) => rejection(*alert),
        Error::InvalidMessage(_) => {
            "the other side speaks plaintext, not TLS: use TLS on both sides or on neither"
                .to_owned()
        }
        Error::NoApplicationProtocol => rejection(AlertDescription::NoApplicationProtocol),
        Error::PeerIncompatible(
            PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::SupportedVersionsExtensionRequired
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled,
        ) => rejection(AlertDescription::ProtocolVersion),
        Error::PeerIncompatible(_) => rejection(AlertDescription::HandshakeFailure),
        _ => "the other side violated the TLS protocol, or the data was damaged in transit"
            .to_owned(),
    }
}

fn rejection(alert: AlertDescription) -> String {
    let why = match alert {
        AlertDescription::CertificateExpired => "it has expired or is not valid yet",
        AlertDescription::UnknownCA => "it is signed by an unknown CA",
        AlertDescription::DecryptError => {
            "it is signed by an unknown CA, or with an unsupported algorithm"
        }
        AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnsupportedCertificate => "it has the wrong name or usage",
        AlertDescription::CertificateRevoked => "it is revoked",
        AlertDescription::CertificateRequired => {
            return "the other side requires a certificate: give --tls-cert and --tls-key"
                .to_owned();
        }
        AlertDescription::NoApplicationProtocol => {
            return "this port serves another protocol: gRPC is on the port of --addr, and HTTP on that of --http-addr".to_owned();
        }
        AlertDescription::ProtocolVersion => {
            return "the other side supports neither TLS 1.2 nor TLS 1.3".to_owned();
        }
        AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity => {
            return format!(
                "the two sides have no cipher or key type in common: a certificate's key must be {SUPPORTED_KEYS}"
            );
        }
        _ => {
            return format!(
                "the other side ended the connection with TLS alert {}: see its log",
                u8::from(alert)
            );
        }
    };
    format!("{REJECTED}: {why}")
}

fn time(unix_seconds: u64) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(unix_seconds))
}

const MALFORMED: &str = "is malformed: reissue it";

fn defect(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired at {}: renew it", time(not_after.as_secs()))
        }
        CertificateError::Expired => "expires before it becomes valid: reissue it".to_owned(),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid until {}: check the clocks", time(not_before.as_secs()))
        }
        CertificateError::UnknownIssuer => {
            "is signed by an unknown CA: check --tls-ca, and that intermediate certificates follow the leaf".to_owned()
        }
        CertificateError::BadSignature => {
            "is signed by an unknown CA, or its chain has an RSA key of fewer than 2048 bits: check --tls-ca".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => format!(
            "has the wrong name: it is for {}, not {}; connect by one of its names, or reissue it with that host",
            hosts(presented),
            expected.to_str()
        ),
        CertificateError::UnsupportedSignatureAlgorithmContext { signature_algorithm_id, .. } => format!(
            "is signed with {}, which is not supported: have it signed with SHA-256 or SHA-384 by a CA whose key is {SUPPORTED_KEYS}",
            algorithm(signature_algorithm_id)
        ),
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { public_key_algorithm_id, .. } => format!(
            "has a key of type {} in its chain, which is not supported: use {SUPPORTED_KEYS}",
            algorithm(public_key_algorithm_id)
        ),
        CertificateError::InvalidPurposeContext { required, .. } => {
            format!("does not allow {required}: reissue it with that extended key usage")
        }
        CertificateError::Other(OtherError(error)) => match (error.downcast_ref(), error.downcast_ref()) {
            (Some(ExpiredCa(at)), _) => {
                format!("is signed by a CA that expired at {}: move to a new CA", time(*at))
            }
            (_, Some(error)) => chain_defect(error).to_owned(),
            _ => MALFORMED.to_owned(),
        },
        _ => MALFORMED.to_owned(),
    }
}

fn chain_defect(error: &webpki::Error) -> &'static str {
    use webpki::Error::*;
    match error {
        CaUsedAsEndEntity => {
            "is a CA certificate: use one that the CA has signed, with basicConstraints CA:FALSE"
        }
        EndEntityUsedAsCa => "is signed by a certificate that is not a CA",
        UnsupportedCertVersion => {
            "is not X.509 version 3: reissue it with a subject alternative name"
        }
        UnsupportedCriticalExtension => {
            "has a critical extension that is not supported: reissue it without that extension"
        }
        NameConstraintViolation | UnsupportedNameType => {
            "has a name that the name constraints of its CA do not allow, or that cannot be checked against them"
        }
        PathLenConstraintViolated | MaximumPathDepthExceeded => {
            "has more intermediate certificates than are allowed"
        }
        _ => MALFORMED,
    }
}

/// Lists the hosts among names such as `DnsName("db1")`.
fn hosts(presented: &[String]) -> String {
    let hosts = presented.iter().filter_map(|name| {
        let host = (name.strip_prefix("DnsName(")).or_else(|| name.strip_prefix("IpAddress("))?;
        Some(host.trim_matches(['"', ')']))
    });
    match hosts.collect::<Vec<_>>() {
        hosts if hosts.is_empty() => "no host".to_owned(),
        hosts => hosts.join(", "),
    }
}

/// Names the contents of an `AlgorithmIdentifier`. An elliptic curve is named by its parameter.
fn algorithm(der: &[u8]) -> String {
    const OID_TAG: u8 = 6;
    let Ok((parameters, id)) = Oid::from_der(der) else {
        return "an unknown algorithm".to_owned();
    };
    let id = match Oid::from_der(parameters) {
        // The parser does not check the tag.
        Ok((_, curve)) if parameters.starts_with(&[OID_TAG]) => curve,
        _ => id,
    };
    match &*id.to_id_string() {
        "1.2.840.113549.1.1.4" => "RSA and MD5",
        "1.2.840.113549.1.1.5" => "RSA and SHA-1",
        "1.2.840.113549.1.1.10" => {
            "RSA-PSS (with a PSS-only key, or a salt length other than the digest's)"
        }
        "1.2.840.10045.4.1" => "ECDSA and SHA-1",
        "1.2.840.10045.4.3.4" => "ECDSA and SHA-512 (usual for P-521)",
        "1.3.132.0.35" => "ECDSA P-521",
        "1.3.132.0.10" => "ECDSA secp256k1",
        "1.3.101.113" => "Ed448",
        other => return format!("algorithm {other}"),
    }
    .to_owned()
}
