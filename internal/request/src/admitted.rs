//! What a request asks of a namespace's keys, and the proof that the store has allowed it.
//!
//! Every protocol describes its request as a [`Demand`]. The store's gate turns that into an [`Admitted`], and the router
//! accepts nothing else. A new kind of request therefore cannot forget a check.

use crate::access::Principal;
use crate::operation::{Call, Operation};
use crate::retry::Policy;

/// A request, as far as its admission depends on it.
pub struct Demand<'a> {
    /// Names the namespace, and needs a grant.
    pub call: Call<'a>,
    /// Further calls that need a grant. One denial rejects the whole request.
    pub also: &'a [Call<'a>],
    /// Whether it counts once against the namespace's `max_rate`. A batch instead counts those of its operations that are allowed.
    pub is_counted: bool,
    /// Whether it deletes every key, which a protected namespace rejects.
    pub deletes_all: bool,
    /// Whether the store waits out transient errors, because the protocol cannot retry safely.
    pub is_persistent: bool,
    /// The caller, if the stream that carries the request has been authenticated already.
    pub caller: Option<&'a Principal>,
}

impl<'a> Demand<'a> {
    /// A call from a client that retries by itself. It does not count against the rate.
    pub fn of(call: impl Into<Call<'a>>) -> Demand<'a> {
        let call = call.into();
        Demand {
            call,
            also: &[],
            is_counted: false,
            deletes_all: false,
            is_persistent: false,
            caller: None,
        }
    }

    /// A Redis command, which needs any grant on the namespace. Each key needs its own check.
    pub fn command(namespace: &'a str) -> Demand<'a> {
        Demand { is_persistent: true, ..Demand::of(Operation::UseNamespace.on(namespace)) }
    }

    /// A Redis command that empties a namespace.
    pub fn flush(namespace: &'a str) -> Demand<'a> {
        Demand {
            call: Operation::Delete.on(namespace),
            deletes_all: true,
            ..Demand::command(namespace)
        }
    }

    /// Counts it against the rate.
    #[must_use]
    pub fn counted(self) -> Demand<'a> {
        Demand { is_counted: true, ..self }
    }
}

/// A request that may reach the router.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Admitted {
    /// Whose grants apply to the keys that the request turns out to use.
    pub caller: Principal,
    /// Its deadline, and how far the store goes to serve it.
    pub policy: Policy,
}

impl Admitted {
    /// Checks nothing. Clippy therefore requires each caller to state who has admitted the work.
    pub fn unchecked(caller: Principal, policy: Policy) -> Admitted {
        Admitted { caller, policy }
    }

    /// The same request with another policy.
    #[must_use]
    pub fn with_policy(&self, policy: Policy) -> Admitted {
        Admitted { policy, ..self.clone() }
    }
}
