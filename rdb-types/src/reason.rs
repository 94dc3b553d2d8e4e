//! Machine-readable error reasons, shared by clients and stores.

use std::fmt;
use std::str::FromStr;

/// The phrase in an error message that says one attempt of a write had no effect. A client removes it if another
/// attempt may have been applied.
pub const NOT_APPLIED: &str = "the write was not applied";

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)* ; $($(#[$more_doc:meta])* $more:ident = $more_name:literal,)*) => {
        /// The reason in a `google.rpc.ErrorInfo` of domain `flaredb`, or the reason that a client got no response.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Reason { $($(#[$doc])* $variant,)* $($(#[$more_doc])* $more,)* }

        impl Reason {
            /// All reasons.
            pub const ALL: &'static [Reason] = &[$(Reason::$variant,)* $(Reason::$more,)*];

            /// The reasons that an error has within and between stores. Only clients see the others.
            pub const IN_STORES: &'static [Reason] = &[$(Reason::$variant,)*];

            /// The name used in responses.
            pub const fn as_str(self) -> &'static str {
                match self { $(Reason::$variant => $name,)* $(Reason::$more => $more_name,)* }
            }
        }
    };
}

reasons! {
    /// No leader with a quorum for `quorum_timeout`.
    NoQuorum = "NO_QUORUM",
    /// A forwarded request reached a store that is not the leader.
    NotLeader = "NOT_LEADER",
    /// The leader was lost while the write was in flight.
    OutcomeUnknown = "OUTCOME_UNKNOWN",
    /// The namespace is being switched.
    ModeSwitching = "MODE_SWITCHING",
    /// The namespace's mode changed while the write was in flight.
    ModeChanged = "MODE_CHANGED",
    /// This replica is behind the state that the caller has seen.
    StaleReplica = "STALE_REPLICA",
    /// The caller or sender has an epoch from before a mode switch.
    StaleEpoch = "STALE_EPOCH",
    /// The session token covers writes that were quarantined.
    SessionLost = "SESSION_LOST",
    /// The store is starting, joining or leaving.
    NotReady = "NOT_READY",
    /// The namespace's mode does not support this operation.
    WrongMode = "WRONG_MODE",
    /// The request id is older than the deduplication window.
    RequestIdExpired = "REQUEST_ID_EXPIRED",
    /// The store's clock is skewed.
    ClockSkew = "CLOCK_SKEW",
    /// There is no such namespace.
    NamespaceNotFound = "NAMESPACE_NOT_FOUND",
    /// The resource already exists.
    AlreadyExists = "ALREADY_EXISTS",
    /// Another switch is in progress.
    SwitchInProgress = "SWITCH_IN_PROGRESS",
    /// The switch was aborted.
    SwitchAborted = "SWITCH_ABORTED",
    /// The requested history is no longer retained.
    Compacted = "COMPACTED",
    /// The request is malformed or exceeds a limit.
    InvalidArgument = "INVALID_ARGUMENT",
    /// Too many requests are pending.
    Overloaded = "OVERLOADED",
    /// The disk is full.
    NoSpace = "NO_SPACE",
    /// A quota is used up.
    QuotaExceeded = "QUOTA_EXCEEDED",
    /// Stored data is corrupt.
    Corruption = "CORRUPTION",
    /// The caller's deadline passed.
    DeadlineExceeded = "DEADLINE_EXCEEDED",
    /// The operation is not implemented.
    Unimplemented = "UNIMPLEMENTED",
    /// A store may not take part, because its cluster, disk or version is wrong.
    Refused = "REFUSED",
    ;
    /// The token or password is missing or invalid.
    Unauthenticated = "UNAUTHENTICATED",
    /// The caller lacks a grant.
    PermissionDenied = "PERMISSION_DENIED",
    /// The key holds another type than the operation needs.
    WrongType = "WRONG_TYPE",
    /// The client could not connect, and sent nothing.
    Unreachable = "UNREACHABLE",
    /// The client could not establish TLS, which a retry will not change.
    TlsFailed = "TLS_FAILED",
    /// The connection broke, or fell silent, before a valid response arrived.
    ConnectionLost = "CONNECTION_LOST",
    /// The endpoint's response was not gRPC, as from an HTTP port.
    NotGrpc = "NOT_GRPC",
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Reason {
    type Err = ();

    fn from_str(text: &str) -> Result<Reason, ()> {
        Reason::ALL.iter().copied().find(|reason| reason.as_str() == text).ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_read_back() {
        for reason in Reason::ALL {
            assert_eq!(reason.as_str().parse(), Ok(*reason));
        }
        assert!("NO_SUCH_REASON".parse::<Reason>().is_err());
    }
}
