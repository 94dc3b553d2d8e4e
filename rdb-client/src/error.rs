//! [`ClientError`] and its messages.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rdb_types::Reason;
use std::collections::BTreeMap;
use std::fmt;
use tonic::Code;

/// Whether a failed request took effect, considering all its attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No attempt of the write was applied.
    NotApplied,
    /// The write may have been applied, or may still be applied later.
    Unknown,
    /// There was no write to apply.
    NotAWrite,
}

/// The stage at which a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The arguments or options are invalid. Nothing was sent.
    Usage,
    /// No connection could be made.
    Connect,
    /// The connection broke before the response arrived.
    Broken,
    /// The deadline passed before the response arrived.
    Deadline,
    /// A store rejected the request.
    Refused,
}

/// A failed call. Its `Display` text gives the operation, the cause and the remedy.
#[derive(Clone, Debug, thiserror::Error)]
pub struct ClientError {
    /// The machine-readable reason, if there is one.
    pub reason: Option<Reason>,
    /// The gRPC code.
    pub code: Code,
    /// The error message from the store or the network.
    pub message: String,
    /// Details that depend on the reason, such as the region, leader or limit.
    pub metadata: BTreeMap<String, String>,
    /// Whether a write took effect.
    pub outcome: Outcome,
    /// The number of attempts made.
    pub attempts: u32,
    /// The stage at which the call failed.
    pub kind: ErrorKind,
    /// The operation, such as `put` or `scan`.
    pub operation: &'static str,
    /// The write's request id, to reuse in a retry. See [`ClientError::is_repeatable`].
    pub request_id: Option<Bytes>,
}

/// The metadata key that marks a write of unknown outcome as belonging to an eventual namespace.
pub(crate) const MODE: &str = "mode";

/// The metadata keys with which the client marks a transport failure. [`ClientError`] is released and cannot gain a
/// field.
pub(crate) const TLS_FAILURE: &str = "tls_failure";
pub(crate) const NOT_GRPC: &str = "not_grpc";

impl ClientError {
    pub(crate) fn usage(operation: &'static str, message: impl Into<String>) -> ClientError {
        ClientError {
            reason: Some(Reason::InvalidArgument),
            code: Code::InvalidArgument,
            message: message.into(),
            metadata: BTreeMap::new(),
            outcome: Outcome::NotAWrite,
            attempts: 0,
            kind: ErrorKind::Usage,
            operation,
            request_id: None,
        }
    }

    /// Whether the token is missing or invalid, or lacks a grant. [`ClientError::code`] says which, and there is no `reason`.
    pub fn is_denied(&self) -> bool {
        matches!(self.code, Code::Unauthenticated | Code::PermissionDenied)
    }

    /// Whether the namespace's `max_rate` was exceeded. It refills within a second.
    pub fn is_rate_limited(&self) -> bool {
        self.metadata.get("quota").is_some_and(|quota| quota == "max_rate")
    }

    /// Whether the key holds another type than the operation needs. The metadata `type` names it.
    pub fn is_wrong_type(&self) -> bool {
        self.metadata.contains_key("wrong_type")
    }

    /// Whether TLS failed, which retrying will not change.
    pub fn is_tls_failure(&self) -> bool {
        self.kind == ErrorKind::Connect && self.metadata.contains_key(TLS_FAILURE)
    }

    /// Whether the endpoint's response was not gRPC, as from an HTTP port.
    pub fn is_not_grpc(&self) -> bool {
        self.metadata.contains_key(NOT_GRPC)
    }

    /// Whether the error is transient, so that the same call may succeed later.
    pub fn is_unavailable(&self) -> bool {
        matches!(self.code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
            || self.reason == Some(Reason::Overloaded)
    }

    /// Whether this is a write of unknown outcome that is safe and useful to retry with its request
    /// id. False for permanent errors, and in an eventual namespace, where other stores may not
    /// know the id.
    pub fn is_repeatable(&self) -> bool {
        // In an eventual namespace, other stores do not know the id.
        if self.metadata.contains_key(MODE) {
            return false;
        }
        let is_transient = self.is_unavailable() || matches!(self.kind, ErrorKind::Broken);
        self.outcome == Outcome::Unknown && self.request_id.is_some() && is_transient
    }

    /// After `SESSION_LOST`, the token to continue with. Only callers that manage their own tokens
    /// need it.
    pub fn fresh_session(&self) -> Option<Bytes> {
        let fresh = self.metadata.get("session")?;
        let fresh =
            (self.reason == Some(Reason::SessionLost)).then(|| BASE64_STANDARD.decode(fresh));
        fresh?.ok().map(Bytes::from)
    }

    /// The hint for an endpoint that may be a store's non-gRPC port. FlareDB gives a reason with every error, whereas
    /// an HTTP server returns 404 or closes the connection.
    const OTHER_PORT: &str = "if every call to this endpoint fails, it may be the --http-addr or --resp-addr port: clients need the \
     --addr port (50051 by default)";

    fn next_step(&self) -> Option<&'static str> {
        if self.outcome == Outcome::Unknown {
            return Some(match self.request_id {
                Some(_) if self.is_repeatable() => {
                    "the write may have been applied; repeat it with the same request id, or read before deciding"
                }
                _ if self.metadata.contains_key(MODE) => {
                    "the write may have been applied at that store, and no other knows its request id yet; read before deciding"
                }
                _ => "the write may have been applied; read before deciding",
            });
        }
        // These have a reason that `Reason` cannot name.
        let is_named = ["access", "wrong_type"].iter().any(|key| self.metadata.contains_key(*key));
        if is_named || self.is_tls_failure() {
            return None;
        }
        if self.code == Code::Unimplemented && self.reason.is_none() {
            return Some(Self::OTHER_PORT);
        }
        // Stores give a reason with every error, so this one came from something else.
        if self.kind == ErrorKind::Refused && self.reason.is_none() && !self.is_unavailable() {
            return Some(
                "the error has no FlareDB reason, so it may come from a proxy: check its log and the store's",
            );
        }
        // A store's error already includes the remedy.
        match self.kind {
            ErrorKind::Connect if self.reason == Some(Reason::Refused) => {
                Some("check the endpoints with `flaredb status`")
            }
            ErrorKind::Connect => Some("is a store running there?"),
            ErrorKind::Deadline => Some("try again, or allow a longer timeout"),
            // No attempt got a response. Otherwise the error would be that response.
            ErrorKind::Broken => Some(Self::OTHER_PORT),
            ErrorKind::Usage | ErrorKind::Refused => None,
        }
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} failed", self.operation)?;
        if self.attempts > 1 {
            write!(f, " after {} attempts", self.attempts)?;
        }
        f.write_str(": ")?;
        match self.reason {
            Some(reason) if self.kind != ErrorKind::Usage => write!(f, "{reason}: ")?,
            _ => {}
        }
        if let Some(denial) = self.metadata.get("access") {
            write!(f, "{denial}: ")?;
        }
        f.write_str(&self.message)?;
        match self.next_step() {
            Some(next) => write!(f, "; {next}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_has_operation_cause_and_remedy() {
        let error = ClientError {
            reason: Some(Reason::NoQuorum),
            code: Code::Unavailable,
            message: "region 2 reaches 1 of 3 replicas; see `flaredb status`".into(),
            metadata: BTreeMap::new(),
            outcome: Outcome::NotApplied,
            attempts: 4,
            kind: ErrorKind::Refused,
            operation: "put",
            request_id: None,
        };
        let text = error.to_string();
        assert!(
            text.starts_with("put failed after 4 attempts: NO_QUORUM: region 2 reaches 1 of 3")
        );
        assert!(text.contains("flaredb status"), "{text}");
        let unknown = ClientError { outcome: Outcome::Unknown, ..error };
        assert!(unknown.to_string().contains("may have been applied"));
    }

    #[test]
    fn wrong_port_errors_get_a_hint() {
        // The errors that tonic reports for an HTTP 404 and for a closed connection.
        for (code, kind) in
            [(Code::Unimplemented, ErrorKind::Refused), (Code::Unavailable, ErrorKind::Broken)]
        {
            let error = ClientError {
                reason: None,
                code,
                kind,
                outcome: Outcome::NotAWrite,
                ..ClientError::usage("get", "mapped from HTTP status code 404")
            };
            assert!(error.to_string().contains("--http-addr"), "{error}");
        }
    }

    #[test]
    fn an_error_stays_small() {
        // Results carry the error by value, and clippy's limit for that is 128 bytes.
        assert!(size_of::<ClientError>() <= 128, "{}", size_of::<ClientError>());
    }
}
