//! The server's error type, and the mapping from each [`Reason`] to a gRPC code and metadata.
//!
//! Code decides by an error's fields, never by its message. [`Kind`] and [`Outcome`] become metadata only when the
//! error leaves the store. A store that forwards a request passes any error back to the client unchanged.
//!
//! # Invariants
//!
//! - Every write error states its outcome: `not_applied` or `unknown`.
//! - `RetryInfo` is attached only if a retry is safe.

mod kind;

pub use kind::Kind;

use rdb_proto::{kv, raft};
use rdb_types::Reason;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The domain of every ErrorInfo.
pub const DOMAIN: &str = "flaredb";

/// The metadata key under which an [`Outcome`] leaves the store.
const OUTCOME: &str = "outcome";

/// Whether a failed write may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write never entered the log, or was rejected there.
    NotApplied,
    /// The write may have been applied, or may be applied later.
    Unknown,
}

impl Outcome {
    /// The value used in error metadata.
    pub fn as_str(self) -> &'static str {
        match self {
            Outcome::NotApplied => "not_applied",
            Outcome::Unknown => "unknown",
        }
    }

    /// Describes the outcome of `what`, such as "the write", for an error message.
    pub fn clause(self, what: &str) -> String {
        match self {
            Outcome::NotApplied => format!("{what} was not applied"),
            Outcome::Unknown => format!("whether {what} was applied is not known"),
        }
    }
}

/// An error returned to a client or another store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {message}", self.reason_name())]
pub struct Error {
    /// The machine-readable cause.
    pub reason: Reason,
    /// The specific cause, if the reason is too general.
    pub kind: Option<Kind>,
    /// Whether the write may have been applied. `None` for a read.
    pub outcome: Option<Outcome>,
    /// The failure, its cause and the remedy.
    pub message: String,
    /// The details documented for this reason. Front ends send [`Error::released_metadata`].
    pub metadata: BTreeMap<String, String>,
}

/// Why a store must stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ending {
    /// A one-line description, including the remedy.
    pub why: String,
    /// Whether a restart alone may fix the problem.
    pub again: bool,
}

impl From<String> for Ending {
    fn from(why: String) -> Ending {
        Ending { why, again: false }
    }
}

impl Error {
    /// Marks the error as caused by a limit of this store only, so another store may accept the request.
    pub fn of_this_store(self) -> Error {
        self.with("scope", "store")
    }

    /// Creates an error without metadata.
    pub fn new(reason: Reason, message: impl Into<String>) -> Error {
        let message = message.into();
        Error { reason, kind: None, outcome: None, message, metadata: BTreeMap::new() }
    }

    /// A well-formed argument names something that does not exist.
    pub fn not_found(field: &str, message: impl Into<String>) -> Error {
        Error::invalid(field, message).kind(Kind::NotFound)
    }

    /// The operation needs a string, and the key holds a collection of this kind.
    pub fn wrong_type(kind: rdb_types::collection::Kind) -> Error {
        let name = kind.as_str();
        let text = format!("the key holds a {name}, not a string: use the Redis commands for it");
        Error::invalid("key", text).kind(Kind::WrongType).with("type", name)
    }

    /// The caller has no valid token.
    pub fn unauthenticated(message: impl Into<String>) -> Error {
        Error::new(Reason::Refused, message)
            .kind(Kind::Unauthenticated)
            .outcome(Outcome::NotApplied)
    }

    /// The caller lacks the required grant.
    pub fn permission_denied(message: impl Into<String>) -> Error {
        Error::new(Reason::Refused, message)
            .kind(Kind::PermissionDenied)
            .outcome(Outcome::NotApplied)
    }

    /// Whether this is an authentication or permission error.
    pub fn is_denial(&self) -> bool {
        matches!(
            self.kind,
            Some(Kind::Unauthenticated | Kind::NoCredentials | Kind::PermissionDenied)
        )
    }

    /// The reason as clients see it.
    pub fn reason_name(&self) -> &str {
        self.kind.and_then(|kind| kind.form()?.name).unwrap_or(self.reason).as_str()
    }

    /// The gRPC code.
    pub fn code(&self) -> Code {
        self.kind.and_then(Kind::form).map_or(code(self.reason), |form| form.code)
    }

    /// The metadata as clients and other stores see it, with the kind and the outcome.
    pub fn released_metadata(&self) -> BTreeMap<String, String> {
        let kind = self.kind.and_then(Kind::form).map(|form| form.marker);
        let outcome = self.outcome.map(|outcome| (OUTCOME, outcome.as_str()));
        let mut metadata = self.metadata.clone();
        for (key, value) in kind.into_iter().chain(outcome) {
            metadata.insert(key.to_owned(), value.to_owned());
        }
        metadata
    }

    /// Sets the specific cause.
    #[must_use]
    pub fn kind(self, kind: Kind) -> Error {
        Error { kind: Some(kind), ..self }
    }

    /// Adds metadata.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl ToString) -> Error {
        self.metadata.insert(key.to_owned(), value.to_string());
        self
    }

    /// Sets the outcome of the write.
    #[must_use]
    pub fn outcome(self, outcome: Outcome) -> Error {
        Error { outcome: Some(outcome), ..self }
    }

    /// Clears the outcome, for a request that writes nothing.
    #[must_use]
    pub fn without_outcome(self) -> Error {
        Error { outcome: None, ..self }
    }

    /// Replaces the namespace id in the metadata with its name. Regions know only ids.
    #[must_use]
    pub fn named(self, namespace: &str) -> Error {
        match self.metadata.contains_key("namespace") {
            true => self.with("namespace", namespace),
            false => self,
        }
    }

    /// Whether the write may have been applied.
    pub fn is_unknown(&self) -> bool {
        self.outcome == Some(Outcome::Unknown)
    }

    /// Whether the error is transient, so that a retry can succeed.
    pub fn is_transient(&self) -> bool {
        matches!(code(self.reason), Code::Unavailable) || self.reason == Reason::Overloaded
    }

    /// A request that is malformed or exceeds a limit.
    pub fn invalid(field: &str, message: impl Into<String>) -> Error {
        Error::new(Reason::InvalidArgument, message).with("field", field)
    }

    /// Like [`Error::invalid`], for a field that exceeds its size limit.
    pub fn over_limit(field: &str, limit: u64, got: u64) -> Error {
        let setting = if field == "value" { " (limits.max_value)" } else { "" };
        Error::invalid(field, format!("{field} has {got} bytes; the limit is {limit}{setting}"))
            .with("limit", limit)
    }

    /// This store is still joining, and does not have the required replica yet.
    pub fn joining() -> Error {
        let doing = "joining its cluster";
        let text = format!("this store is still {doing}; try again");
        Error::new(Reason::NotReady, text).with("doing", doing)
    }

    /// A store that is being removed accepts no more requests.
    pub fn leaving(store: rdb_types::StoreId) -> Error {
        let text = format!("store {store} is leaving the cluster; use another store");
        Error::new(Reason::NotReady, text)
            .with("doing", "leaving its cluster")
            .outcome(Outcome::NotApplied)
    }

    /// The delay before a client should retry. Returns `None` if a retry is unsafe or would fail in the same way.
    ///
    /// `has_request_id` is true for reads, and for writes with a request id.
    pub fn retry_after(&self, has_request_id: bool) -> Option<Duration> {
        if self.reason == Reason::QuotaExceeded {
            return self.metadata.get("retry_after_ms")?.parse().ok().map(Duration::from_millis);
        }
        // Freeing disk space may need an operator, but a later retry is harmless.
        let passes = self.is_transient() || self.reason == Reason::NoSpace;
        if !passes || (self.is_unknown() && !has_request_id) {
            return None;
        }
        let ms = match self.reason {
            // The client must use the replacement token instead.
            Reason::SessionLost => return None,
            // This store already serves the new mode, or is about to.
            Reason::ModeChanged | Reason::StaleEpoch => 10,
            // A seal takes a few round trips between stores.
            Reason::ModeSwitching => 20,
            Reason::NotLeader | Reason::OutcomeUnknown => 20,
            Reason::NoQuorum | Reason::NotReady => 200,
            // Space is freed by a compaction or by an operator.
            Reason::NoSpace => 1000,
            _ => 50,
        };
        Some(Duration::from_millis(ms))
    }

    /// Converts to a gRPC status.
    pub fn to_status(&self, has_request_id: bool) -> Status {
        let mut details = ErrorDetails::new();
        details.set_error_info(
            self.reason_name(),
            DOMAIN,
            self.released_metadata().into_iter().collect::<std::collections::HashMap<_, _>>(),
        );
        if let Some(delay) = self.retry_after(has_request_id) {
            details.set_retry_info(Some(delay));
        }
        Status::with_error_details(self.code(), self.message.clone(), details)
    }

    /// Converts to a failed item of a batch.
    pub fn to_failure(&self, has_request_id: bool) -> kv::Failure {
        kv::Failure {
            code: self.code() as i32,
            reason: self.reason_name().to_owned(),
            message: self.message.clone(),
            metadata: self.released_metadata(),
            retry_after_ms: self
                .retry_after(has_request_id)
                .map_or(0, |delay| delay.as_millis() as u64),
        }
    }

    /// Converts to an error for another store.
    pub fn to_wire(&self) -> raft::PeerError {
        raft::PeerError {
            reason: self.reason.as_str().to_owned(),
            message: self.message.clone(),
            metadata: self.released_metadata(),
        }
    }

    /// The error of a store whose replica of `region` does not serve a request.
    pub fn moved(region: rdb_types::RegionId) -> Error {
        let text = format!("region {region} does not serve this on this store now; try again");
        let error = Error::new(Reason::NotReady, text).with("region", region);
        error.kind(Kind::Moved).outcome(Outcome::NotApplied)
    }

    /// Converts to the result of one write.
    pub fn to_write_result(&self) -> raft::WriteResult {
        raft::WriteResult { outcome: Some(raft::write_result::Outcome::Error(self.to_wire())) }
    }

    /// Decodes another store's error. An unknown reason becomes `NOT_READY`, with its message intact.
    pub fn from_wire(wire: raft::PeerError) -> Error {
        let raft::PeerError { reason, message, mut metadata } = wire;
        let reason = reason.parse().unwrap_or(Reason::NotReady);
        let kind = Kind::take_from(&mut metadata);
        let outcome = [Outcome::NotApplied, Outcome::Unknown]
            .into_iter()
            .find(|outcome| take(&mut metadata, (OUTCOME, outcome.as_str())));
        Error { reason, kind, outcome, message, metadata }
    }
}

/// Removes the entry from `metadata`, and returns whether it was there.
fn take(metadata: &mut BTreeMap<String, String>, (key, value): (&str, &str)) -> bool {
    metadata.get(key).is_some_and(|found| found == value) && metadata.remove(key).is_some()
}

impl From<rdb_storage::StorageError> for Error {
    fn from(error: rdb_storage::StorageError) -> Error {
        use rdb_storage::StorageError;
        let reason = match error {
            StorageError::NoSpace { .. } => Reason::NoSpace,
            StorageError::Corruption { .. } => Reason::Corruption,
            _ => Reason::NotReady,
        };
        Error::new(reason, error.to_string())
    }
}

/// Maps a reason to its gRPC code, as specified in specs/003-kvs-consistency/contracts/grpc.md.
pub fn code(reason: Reason) -> Code {
    match reason {
        Reason::WrongMode | Reason::RequestIdExpired | Reason::ClockSkew | Reason::Refused => {
            Code::FailedPrecondition
        }
        Reason::NamespaceNotFound => Code::NotFound,
        Reason::AlreadyExists => Code::AlreadyExists,
        Reason::SwitchInProgress | Reason::SwitchAborted => Code::Aborted,
        Reason::Compacted => Code::OutOfRange,
        Reason::InvalidArgument => Code::InvalidArgument,
        Reason::Overloaded | Reason::NoSpace | Reason::QuotaExceeded => Code::ResourceExhausted,
        Reason::Corruption => Code::DataLoss,
        Reason::DeadlineExceeded => Code::DeadlineExceeded,
        Reason::Unimplemented => Code::Unimplemented,
        // The others are transient: no quorum, a mode switch, a replica that is behind or not ready.
        _ => Code::Unavailable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_survives_forwarding() {
        let error = Error::new(Reason::NoQuorum, "region 2 has no quorum")
            .with("region", 2)
            .outcome(Outcome::Unknown);
        assert_eq!(Error::from_wire(error.to_wire()), error);
    }

    #[test]
    fn kinds_keep_their_released_forms() {
        let denial = |name| [("access", name), ("outcome", "not_applied")];
        let missing = [("field", "name"), ("not_found", "true")];
        for (error, code, name, reason, metadata) in [
            (
                Error::not_found("name", "x"),
                Code::NotFound,
                "INVALID_ARGUMENT",
                "INVALID_ARGUMENT",
                missing,
            ),
            (
                Error::unauthenticated("x"),
                Code::Unauthenticated,
                "UNAUTHENTICATED",
                "REFUSED",
                denial("UNAUTHENTICATED"),
            ),
            (
                Error::permission_denied("x"),
                Code::PermissionDenied,
                "PERMISSION_DENIED",
                "REFUSED",
                denial("PERMISSION_DENIED"),
            ),
        ] {
            let metadata =
                BTreeMap::from(metadata.map(|(key, value)| (key.to_owned(), value.to_owned())));
            let (failure, wire) = (error.to_failure(false), error.to_wire());
            assert_eq!(
                (failure.code, &*failure.reason, &failure.metadata),
                (code as i32, name, &metadata)
            );
            assert_eq!((&*wire.reason, &wire.metadata), (reason, &metadata));
            assert_eq!(Error::from_wire(wire), error);
        }
        let invalid = Error::unauthenticated("x");
        assert_eq!(
            invalid.clone().kind(Kind::NoCredentials).to_failure(false),
            invalid.to_failure(false)
        );
    }

    #[test]
    fn markers_of_a_newer_build_are_forwarded() {
        let wire = Error::new(Reason::Refused, "x").with("access", "LOCKED_OUT").to_wire();
        assert_eq!(Error::from_wire(wire.clone()).to_wire(), wire);
    }

    #[test]
    fn a_namespace_gets_its_name_where_one_is_meant() {
        let of_a_region = Error::new(Reason::NamespaceNotFound, "x").with("namespace", 7);
        assert_eq!(of_a_region.named("logs").metadata["namespace"], "logs");
        let of_none = Error::new(Reason::NoQuorum, "x");
        assert_eq!(of_none.clone().named("logs"), of_none);
    }

    #[test]
    fn not_applied_clause_matches_the_client_constant() {
        let clause = Outcome::NotApplied.clause("the write");
        assert_eq!(clause, rdb_types::reason::NOT_APPLIED);
    }

    #[test]
    fn retry_is_offered_only_when_safe() {
        let unknown = Error::new(Reason::OutcomeUnknown, "x").outcome(Outcome::Unknown);
        assert_eq!(unknown.retry_after(false), None);
        assert!(unknown.retry_after(true).is_some());
        let refused = Error::new(Reason::NoQuorum, "x").outcome(Outcome::NotApplied);
        assert!(refused.retry_after(false).is_some());
        assert_eq!(Error::invalid("key", "x").retry_after(true), None);
    }

    #[test]
    fn shed_requests_get_a_retry_delay() {
        for reason in [Reason::Overloaded, Reason::NoSpace] {
            for error in
                [Error::new(reason, "x"), Error::new(reason, "x").outcome(Outcome::NotApplied)]
            {
                let status = error.to_status(false);
                assert_eq!(status.code(), Code::ResourceExhausted);
                assert!(status.get_error_details().retry_info().is_some(), "{error}");
                assert!(error.to_failure(false).retry_after_ms > 0, "{error}");
            }
            let unknown = Error::new(reason, "x").outcome(Outcome::Unknown);
            assert_eq!(unknown.retry_after(false), None, "it may be applied");
        }
    }

    #[test]
    fn a_status_carries_reason_domain_metadata_and_delay() {
        let status = Error::new(Reason::NoQuorum, "x")
            .with("region", 2)
            .outcome(Outcome::NotApplied)
            .to_status(false);
        let details = status.get_error_details();
        let info = details.error_info().unwrap();
        assert_eq!(
            (status.code(), info.reason.as_str(), info.domain.as_str()),
            (Code::Unavailable, "NO_QUORUM", DOMAIN)
        );
        assert_eq!(info.metadata.get("outcome").map(String::as_str), Some("not_applied"));
        assert!(details.retry_info().is_some());
    }
}
