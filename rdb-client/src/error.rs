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
#[non_exhaustive]
pub enum Outcome {
    /// No attempt of the write was applied.
    NotApplied,
    /// The write may have been applied, or may still be applied later.
    Unknown,
    /// There was no write to apply.
    NotAWrite,
}

/// The stage at which a call failed, which decides about retries and the advice in the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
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
#[non_exhaustive]
pub struct ClientError {
    /// The cause. `None` if the error came from something other than FlareDB, such as a proxy.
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
    /// The operation, such as `put` or `scan`.
    pub operation: &'static str,
    /// The write's request id, to reuse in a retry. See [`ClientError::is_repeatable`].
    pub request_id: Option<Bytes>,
    pub(crate) stage: Stage,
    /// The namespace is eventual, so other stores may not know the request id.
    pub(crate) is_eventual: bool,
}

impl ClientError {
    pub(crate) fn usage(operation: &'static str, message: impl Into<String>) -> ClientError {
        ClientError {
            reason: Some(Reason::InvalidArgument),
            code: Code::InvalidArgument,
            message: message.into(),
            metadata: BTreeMap::new(),
            outcome: Outcome::NotAWrite,
            attempts: 0,
            stage: Stage::Usage,
            operation,
            request_id: None,
            is_eventual: false,
        }
    }

    /// Whether the token is missing or invalid, or lacks a grant.
    pub fn is_denied(&self) -> bool {
        matches!(self.code, Code::Unauthenticated | Code::PermissionDenied)
    }

    /// Whether the quota that was exceeded is the namespace's `max_rate`. It refills within a second.
    pub fn is_rate_limited(&self) -> bool {
        self.metadata.get("quota").is_some_and(|quota| quota == "max_rate")
    }

    /// Whether the namespace's `protect` policy refused the request.
    pub fn is_protected(&self) -> bool {
        self.metadata.contains_key("protected")
    }

    /// The Redis commands that the request stands for, if the caller's rules denied it because of them.
    pub fn denied_commands(&self) -> impl Iterator<Item = &str> {
        self.metadata.get("commands").into_iter().flat_map(|it| it.split(' '))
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
        let is_transient = self.is_unavailable() || matches!(self.stage, Stage::Broken);
        self.outcome == Outcome::Unknown
            && self.request_id.is_some()
            && is_transient
            && !self.is_eventual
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
                _ if self.is_eventual => {
                    "the write may have been applied at that store, and no other knows its request id yet; read before deciding"
                }
                _ => "the write may have been applied; read before deciding",
            });
        }
        if self.reason == Some(Reason::NotGrpc) {
            return Some(Self::OTHER_PORT);
        }
        if self.code == Code::Unimplemented && self.reason.is_none() {
            return Some(Self::OTHER_PORT);
        }
        // Stores give a reason with every error, so this one came from something else.
        if self.stage == Stage::Refused && self.reason.is_none() && !self.is_unavailable() {
            return Some(
                "the error has no FlareDB reason, so it may come from a proxy: check its log and the store's",
            );
        }
        // A store's error already includes the remedy.
        match self.stage {
            Stage::Connect if self.reason == Some(Reason::Refused) => {
                Some("check the endpoints with `flaredb status`")
            }
            Stage::Connect if self.reason == Some(Reason::TlsFailed) => None,
            Stage::Connect => Some("is a store running there?"),
            Stage::Deadline => Some("try again, or allow a longer timeout"),
            // No attempt got a response. Otherwise the error would be that response.
            Stage::Broken => Some(Self::OTHER_PORT),
            Stage::Usage | Stage::Refused => None,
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
        if let Some(reason) = shown(self.reason).filter(|_| self.stage != Stage::Usage) {
            write!(f, "{reason}: ")?;
        }
        f.write_str(&self.message)?;
        match self.next_step() {
            Some(next) => write!(f, "; {next}"),
            None => Ok(()),
        }
    }
}

/// The reason, unless it is one of the connection, which the message describes.
pub(crate) fn shown(reason: Option<Reason>) -> Option<Reason> {
    use Reason::{ConnectionLost, NotGrpc, TlsFailed, Unreachable};
    reason.filter(|it| !matches!(it, Unreachable | TlsFailed | ConnectionLost | NotGrpc))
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
            stage: Stage::Refused,
            operation: "put",
            request_id: None,
            is_eventual: false,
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
        for (code, stage) in
            [(Code::Unimplemented, Stage::Refused), (Code::Unavailable, Stage::Broken)]
        {
            let error = ClientError {
                reason: None,
                code,
                stage,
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
