//! Classifies the failure of one attempt from a gRPC status or a Batch response: its reason,
//! whether it may have been applied, and the requested retry delay.
//!
//! Invariants: `may_be_applied` is false only if nothing was sent, the store says so, or the store
//! rejected the request outright. Only the codes that `retry` treats as transient are retried.

use crate::error::{ClientError, Outcome, Stage};
use rdb_proto::kv;
use rdb_types::{Mode, Reason};
use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;
use tonic::{Code, ConnectError, Status, TimeoutExpired};
use tonic_types::StatusExt;

/// A failed attempt.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) stage: Stage,
    pub(crate) code: Code,
    pub(crate) reason: Option<Reason>,
    pub(crate) message: String,
    pub(crate) metadata: BTreeMap<String, String>,
    /// The minimum retry delay that the store requested.
    pub(crate) retry_after: Option<Duration>,
    /// Meaningful for writes only.
    pub(crate) may_be_applied: bool,
    /// Set if the message exceeded the receiver's size limit.
    pub(crate) oversized: Option<Oversized>,
}

/// A message that was rejected unread because of its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Oversized {
    /// The size limit, if the response states it.
    pub(crate) limit_bytes: Option<usize>,
}

impl Failure {
    /// The region that rejected a request, and its epoch, if the error gives both.
    pub(crate) fn region_and_epoch(&self) -> Option<(u64, u64)> {
        let number = |key| self.metadata.get(key)?.parse().ok();
        number("region").zip(number("epoch"))
    }

    fn local(stage: Stage, code: Code, message: String, may_be_applied: bool) -> Failure {
        Failure {
            stage,
            code,
            reason: match stage {
                Stage::Connect => Some(Reason::Unreachable),
                Stage::Broken => Some(Reason::ConnectionLost),
                Stage::Deadline => Some(Reason::DeadlineExceeded),
                Stage::Usage | Stage::Refused => None,
            },
            message,
            metadata: BTreeMap::new(),
            retry_after: None,
            may_be_applied,
            oversized: None,
        }
    }

    /// The connection could not be opened, so nothing was sent.
    pub(crate) fn connect(address: &str, why: &dyn std::fmt::Display) -> Failure {
        let message = format!("cannot connect to {address}: {why}");
        Failure::local(Stage::Connect, Code::Unavailable, message, false)
    }

    /// Like [`Failure::connect`], and records whether TLS is among the causes of `error`.
    pub(crate) fn connect_with_source(
        address: &str,
        why: &str,
        error: &(dyn Error + 'static),
    ) -> Failure {
        let failure = Failure::connect(address, &why);
        if rdb_tls::is_tls_failure(error) { failure.because(Reason::TlsFailed) } else { failure }
    }

    fn because(self, reason: Reason) -> Failure {
        Failure { reason: Some(reason), ..self }
    }

    /// An endpoint of another cluster is treated like one that is down.
    pub(crate) fn foreign(message: String) -> Failure {
        Failure::local(Stage::Connect, Code::Unavailable, message, false).because(Reason::Refused)
    }

    /// The stream ended before this operation was sent on it.
    pub(crate) fn not_sent(address: &str) -> Failure {
        let message = format!("the stream to {address} ended before this was sent");
        Failure::local(Stage::Broken, Code::Unavailable, message, false)
    }

    /// A retry was not sent, because this store might apply the write a second time.
    pub(crate) fn unsafe_retry(address: &str) -> Failure {
        let message = format!("the namespace is eventual, so this was not retried at {address}");
        Failure {
            reason: Some(Reason::ModeChanged),
            ..Failure::local(Stage::Refused, Code::Unavailable, message, false)
        }
    }

    /// The store has stopped responding to all requests. The operation was a read, or was not sent.
    pub(crate) fn silent(address: &str, silence_timeout: Duration) -> Failure {
        let message = format!(
            "{address} has not responded to any request for {} ms",
            silence_timeout.as_millis()
        );
        Failure::local(Stage::Broken, Code::Unavailable, message, false)
    }

    /// The store ended the stream with operations unanswered.
    pub(crate) fn stream_ended(address: &str) -> Failure {
        let message = format!("{address} ended the stream before it answered");
        Failure::local(Stage::Broken, Code::Unavailable, message, true)
    }

    /// Classifies the status that ended a Batch stream.
    /// The status belongs to no single operation. Any operation in flight may have been applied, unless the stream
    /// never started.
    pub(crate) fn from_stream_end(address: &str, status: &Status) -> Failure {
        let failure = Failure::from_status(address, status);
        match failure.oversized {
            // Some message was too large, but it is unknown which. Each operation must be retried alone.
            Some(oversized) => Failure {
                oversized: Some(oversized),
                ..Failure::local(
                    Stage::Refused,
                    Code::Unavailable,
                    format!("{address} ended the stream: {}", failure.message),
                    true,
                )
            },
            // A store that reports an outcome here has already answered the operations sent earlier.
            None if failure.metadata.contains_key("outcome") => failure,
            None => Failure {
                may_be_applied: failure.may_be_applied || !rejects_stream(failure.code),
                ..failure
            },
        }
    }

    /// Makes the error final for an operation that exceeds the limit by itself. Such an operation was in the rejected
    /// message.
    pub(crate) fn for_too_large(self, address: &str, limit_bytes: usize) -> Failure {
        Failure { oversized: self.oversized, ..Failure::too_large(address, Some(limit_bytes)) }
    }

    fn too_large(address: &str, limit_bytes: Option<usize>) -> Failure {
        let limit = limit_bytes.map_or(String::new(), |bytes| format!(" ({bytes} bytes)"));
        let message = format!(
            "the request exceeds the message size limit of {address}{limit}; send a smaller \
             value, or raise limits.max_request on every store"
        );
        let mut metadata = BTreeMap::from([("field".to_owned(), "message".to_owned())]);
        if let Some(bytes) = limit_bytes {
            metadata.insert("limit".to_owned(), bytes.to_string());
        }
        Failure {
            reason: Some(Reason::InvalidArgument),
            metadata,
            oversized: Some(Oversized { limit_bytes }),
            ..Failure::local(Stage::Refused, Code::InvalidArgument, message, false)
        }
    }

    /// The deadline passed.
    pub(crate) fn deadline(address: &str, sent: bool) -> Failure {
        let message = if sent {
            format!("{address} did not answer in time")
        } else {
            format!("the deadline passed before the request could be sent to {address}")
        };
        Failure::local(Stage::Deadline, Code::DeadlineExceeded, message, sent)
    }

    /// The store's response does not match the request.
    pub(crate) fn bad_response(address: &str, what: &str) -> Failure {
        let message = format!("{address} answered {what}");
        Failure::local(Stage::Broken, Code::Internal, message, true)
    }

    /// Classifies a call's status, which comes either from the store or from the local transport.
    pub(crate) fn from_status(address: &str, status: &Status) -> Failure {
        match transport_error(status).or_else(|| tonic_error(status)) {
            Some(Transport::Connect) => {
                Failure::connect_with_source(address, status.message(), status)
            }
            Some(Transport::Timeout) => Failure::deadline(address, true),
            Some(Transport::Broken) => {
                let message = format!("the connection to {address} broke: {}", status.message());
                Failure::local(Stage::Broken, Code::Unavailable, message, true)
            }
            Some(Transport::TooLarge { limit_bytes }) => {
                Failure::too_large(address, Some(limit_bytes))
            }
            Some(Transport::NotGrpc) => {
                Failure::from_details(address, status).because(Reason::NotGrpc)
            }
            None => Failure::from_details(address, status),
        }
    }

    fn from_details(address: &str, status: &Status) -> Failure {
        let details = status.get_error_details();
        let (reason, metadata) = match details.error_info() {
            Some(info) => (info.reason.parse().ok(), info.metadata.clone().into_iter().collect()),
            None => (None, BTreeMap::new()),
        };
        let retry_after = details.retry_info().and_then(|info| info.retry_delay);
        if BTreeMap::contains_key(&metadata, "expected_cluster_id") {
            let message = format!("cannot use {address}: {}", status.message());
            return Failure { metadata, ..Failure::foreign(message) };
        }
        Failure::from_response(
            status.code(),
            reason,
            status.message().to_owned(),
            metadata,
            retry_after,
        )
    }

    /// Classifies a failure in a Batch response.
    pub(crate) fn from_wire(wire: kv::Failure) -> Failure {
        let retry_after =
            (wire.retry_after_ms > 0).then(|| Duration::from_millis(wire.retry_after_ms));
        let reason = wire.reason.parse().ok();
        Failure::from_response(
            Code::from_i32(wire.code),
            reason,
            wire.message,
            wire.metadata,
            retry_after,
        )
    }

    fn from_response(
        code: Code,
        reason: Option<Reason>,
        message: String,
        metadata: BTreeMap<String, String>,
        retry_after: Option<Duration>,
    ) -> Failure {
        let may_be_applied = match metadata.get("outcome").map(String::as_str) {
            Some("not_applied") => false,
            Some(_) => true,
            None => !rejects_request(code, reason),
        };
        let is_message = metadata.get("field").is_some_and(|field| field == "message");
        let oversized = (reason == Some(Reason::InvalidArgument) && is_message).then(|| {
            Oversized { limit_bytes: metadata.get("limit").and_then(|limit| limit.parse().ok()) }
        });
        Failure {
            stage: if code == Code::DeadlineExceeded { Stage::Deadline } else { Stage::Refused },
            code,
            reason: reason.or((code == Code::DeadlineExceeded).then_some(Reason::DeadlineExceeded)),
            message,
            metadata,
            retry_after,
            may_be_applied,
            oversized,
        }
    }

    /// Whether the cause is this store's own condition, not the request or the region.
    pub(crate) fn is_store_specific(&self) -> bool {
        use Reason::{ClockSkew, Corruption, NoSpace};
        matches!(self.reason, Some(ClockSkew | Corruption | NoSpace))
    }

    /// Whether the store marked the error as one of an eventual namespace, in which another store could accept the
    /// request.
    pub(crate) fn reports_eventual_mode(&self) -> bool {
        self.metadata.get("mode").is_some_and(|mode| mode == Mode::Eventual.as_str())
    }

    /// Whether the connection is at fault, not the request or the store's state.
    pub(crate) fn is_network(&self) -> bool {
        matches!(self.stage, Stage::Connect | Stage::Broken)
    }

    /// The leader's address, if the response names one.
    pub(crate) fn leader_address(&self) -> Option<&str> {
        ["leader_address", "leader"]
            .iter()
            .filter_map(|key| self.metadata.get(*key))
            .map(String::as_str)
            .find(|value| value.contains(':'))
    }
}

impl ClientError {
    /// The error of a stream that started and then ended with `status`.
    pub(crate) fn of_stream(operation: &'static str, status: &Status) -> ClientError {
        ClientError::of_stream_failure(operation, Failure::from_status("the store", status))
    }

    /// The error of a read stream that is not resumed after this failure.
    pub(crate) fn of_stream_failure(operation: &'static str, failure: Failure) -> ClientError {
        ClientError {
            reason: failure.reason,
            code: failure.code,
            message: failure.message,
            metadata: failure.metadata,
            outcome: Outcome::NotAWrite,
            attempts: 1,
            stage: failure.stage,
            operation,
            request_id: None,
            is_eventual: false,
        }
    }
}

/// Whether the code means that the store rejected the request before executing it.
/// `ResourceExhausted` counts only with a reason, because the transport also uses the bare code for a broken
/// connection.
fn rejects_request(code: Code, reason: Option<Reason>) -> bool {
    match code {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented => true,
        Code::ResourceExhausted => reason.is_some(),
        _ => false,
    }
}

/// Whether the code means that a stream was rejected before it started.
fn rejects_stream(code: Code) -> bool {
    matches!(code, Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied)
}

enum Transport {
    Connect,
    Timeout,
    Broken,
    TooLarge { limit_bytes: usize },
    NotGrpc,
}

/// Classifies a status that tonic builds from a code and a message alone. These have neither a source nor details, so
/// only the text identifies them.
fn tonic_error(status: &Status) -> Option<Transport> {
    let text = status.message();
    match status.code() {
        // The connection's runtime has shut down. Nothing was sent.
        Code::Unknown if text.starts_with("Service was not ready") => Some(Transport::Connect),
        // tonic's server also enforces the deadline.
        Code::Cancelled if text == TimeoutExpired(()).to_string() => Some(Transport::Timeout),
        // "decoded message length too large: found 5 bytes, the limit is: 4 bytes"
        Code::OutOfRange
            if status.details().is_empty() && text.contains("message length too large") =>
        {
            let (_, limit) = text.split_once("the limit is: ")?;
            Some(Transport::TooLarge { limit_bytes: limit.split(' ').next()?.parse().ok()? })
        }
        // The body of a plain HTTP response does not start with a valid gRPC frame.
        Code::Internal if text.contains("compression flag") => Some(Transport::NotGrpc),
        _ => None,
    }
}

/// Classifies a status that the local transport generated. Only such a status has a source error.
fn transport_error(status: &Status) -> Option<Transport> {
    let mut source = status.source();
    source?;
    while let Some(error) = source {
        if error.is::<ConnectError>() {
            return Some(Transport::Connect);
        }
        if error.is::<TimeoutExpired>() {
            return Some(Transport::Timeout);
        }
        source = error.source();
    }
    Some(Transport::Broken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic_types::ErrorDetails;

    #[test]
    fn reason_metadata_and_delay_are_read_from_the_details() {
        let mut details = ErrorDetails::new();
        let metadata = [("region", "2"), ("outcome", "not_applied"), ("leader", "3")];
        details.set_error_info(
            "NO_QUORUM",
            "flaredb",
            metadata.map(|(k, v)| (k.to_owned(), v.to_owned())),
        );
        details.set_retry_info(Some(Duration::from_millis(200)));
        let status = Status::with_error_details(Code::Unavailable, "no quorum", details);
        let failure = Failure::from_status("a:1", &status);
        assert_eq!(failure.reason, Some(Reason::NoQuorum));
        assert_eq!(failure.metadata["region"], "2");
        assert_eq!(failure.retry_after, Some(Duration::from_millis(200)));
        assert!(!failure.may_be_applied);
        assert_eq!(failure.stage, Stage::Refused);
    }

    #[test]
    fn every_failure_of_flaredb_or_the_connection_has_a_reason() {
        let reason = |status: Status| ClientError::of_stream("get", &status).reason;
        let http = "protocol error: received message with invalid compression flag: 123";
        assert_eq!(reason(Status::internal(http)), Some(Reason::NotGrpc));
        assert_eq!(reason(Status::internal("unexpected EOF")), None);
        for (code, name, expected) in [
            (Code::Unauthenticated, "UNAUTHENTICATED", Reason::Unauthenticated),
            (Code::PermissionDenied, "PERMISSION_DENIED", Reason::PermissionDenied),
            (Code::FailedPrecondition, "WRONG_TYPE", Reason::WrongType),
        ] {
            let details = ErrorDetails::with_error_info(name, "flaredb", []);
            assert_eq!(reason(Status::with_error_details(code, "x", details)), Some(expected));
        }
        assert_eq!(Failure::connect("a:1", &"refused").reason, Some(Reason::Unreachable));
        assert_eq!(Failure::stream_ended("a:1").reason, Some(Reason::ConnectionLost));
    }

    #[test]
    fn status_code_determines_may_be_applied() {
        let plain = |code| Failure::from_status("a:1", &Status::new(code, "x")).may_be_applied;
        assert!(!plain(Code::InvalidArgument));
        assert!(!plain(Code::Unimplemented));
        assert!(plain(Code::Unavailable));
        assert!(plain(Code::ResourceExhausted), "the transport says this of a broken connection");
        assert!(plain(Code::DeadlineExceeded));
        let overloaded = kv::Failure {
            code: Code::ResourceExhausted as i32,
            reason: "OVERLOADED".into(),
            retry_after_ms: 50,
            ..Default::default()
        };
        let failure = Failure::from_wire(overloaded);
        assert!(!failure.may_be_applied);
        assert_eq!(failure.retry_after, Some(Duration::from_millis(50)));
    }

    #[test]
    fn server_side_timeout_is_a_deadline_error() {
        let failure = Failure::from_status("a:1", &Status::cancelled("Timeout expired"));
        assert_eq!((failure.stage, failure.code), (Stage::Deadline, Code::DeadlineExceeded));
        assert!(failure.may_be_applied);
        let other = Failure::from_status("a:1", &Status::cancelled("by the operator"));
        assert_eq!(other.stage, Stage::Refused);
    }

    #[test]
    fn a_message_that_is_too_large_is_final_and_says_the_limit() {
        let bare = Status::out_of_range(
            "Error, decoded message length too large: found 5242901 bytes, the limit is: 4194304 bytes",
        );
        let mut details = ErrorDetails::new();
        let metadata = [("field", "message"), ("limit", "4194304"), ("outcome", "not_applied")];
        let metadata = metadata.map(|(k, v)| (k.to_owned(), v.to_owned()));
        details.set_error_info("INVALID_ARGUMENT", "flaredb", metadata);
        let detailed = Status::with_error_details(Code::InvalidArgument, "too large", details);
        for status in [bare, detailed] {
            let failure = Failure::from_status("a:1", &status);
            assert_eq!(failure.code, Code::InvalidArgument);
            assert_eq!(failure.reason, Some(Reason::InvalidArgument));
            assert_eq!(failure.metadata["limit"], "4194304");
            assert!(!failure.may_be_applied);
            let limit_bytes = Some(4_194_304);
            assert_eq!(failure.oversized, Some(Oversized { limit_bytes }));

            let of_a_stream = Failure::from_stream_end("a:1", &status);
            assert!(of_a_stream.may_be_applied, "others were on the stream");
            assert_eq!(of_a_stream.code, Code::Unavailable);
            assert!(of_a_stream.oversized.is_some());
        }
        let other = Failure::from_status("a:1", &Status::out_of_range("beyond the end"));
        assert_eq!((other.code, other.oversized), (Code::OutOfRange, None));
        assert!(!other.may_be_applied);
    }

    #[test]
    fn stream_end_leaves_in_flight_outcomes_unknown() {
        let end = |code| Failure::from_stream_end("a:1", &Status::new(code, "x")).may_be_applied;
        for code in [Code::OutOfRange, Code::InvalidArgument, Code::Cancelled, Code::Internal] {
            assert!(end(code), "{code:?}");
        }
        assert!(!end(Code::Unimplemented), "it never began");
    }

    #[test]
    fn unknown_reason_keeps_its_code() {
        let newer =
            kv::Failure { code: Code::Aborted as i32, reason: "NEW".into(), ..Default::default() };
        let failure = Failure::from_wire(newer);
        assert_eq!((failure.reason, failure.code), (None, Code::Aborted));
    }
}
