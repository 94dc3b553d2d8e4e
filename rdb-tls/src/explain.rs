//! Describes TLS failures by their cause and remedy.

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error};
use std::io;
use std::time::{Duration, UNIX_EPOCH};

/// Replaces the text of an I/O error that comes from rustls.
pub(crate) fn io_error(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(inner) => io::Error::new(
            error.kind(),
            format!("TLS: {}", failure(inner, "its certificate")),
        ),
        None => error,
    }
}

/// `subject` names the certificate that this side checked.
pub(crate) fn failure(error: &Error, subject: &str) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("{subject} {}", defect(error)),
        Error::AlertReceived(alert) => {
            let why = match alert {
                AlertDescription::CertificateExpired => "it has expired or is not valid yet",
                AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                    "it is signed by an unknown CA"
                }
                AlertDescription::BadCertificate
                | AlertDescription::CertificateUnknown
                | AlertDescription::UnsupportedCertificate => "it has the wrong name or usage",
                AlertDescription::NoApplicationProtocol => {
                    return "this port serves another protocol: gRPC is on the port of --addr, and HTTP on that of --http-addr".to_owned();
                }
                _ => return error.to_string(),
            };
            format!("the other side rejected this side's certificate: {why}")
        }
        Error::InvalidMessage(_) => {
            "the other side speaks plaintext, not TLS: use TLS on both sides or on neither"
                .to_owned()
        }
        _ => error.to_string(),
    }
}

fn defect(error: &CertificateError) -> String {
    let time = |at: &UnixTime| {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(at.as_secs()))
    };
    match error {
        CertificateError::ExpiredContext { not_after, .. } => format!("expired at {}: renew it", time(not_after)),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid until {}: check the clocks", time(not_before))
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is signed by an unknown CA: check --tls-ca, and that intermediate certificates follow the leaf".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => format!(
            "has the wrong name: it is for {}, not {}; connect by one of its names, or reissue it with that host",
            if presented.is_empty() { "no host".to_owned() } else { presented.iter().map(|name| name.split_once('(').map_or(&name[..], |(_, name)| name.trim_matches(['"', ')']))).collect::<Vec<_>>().join(", ") },
            expected.to_str()
        ),
        _ => format!("is invalid: {error}"),
    }
}
