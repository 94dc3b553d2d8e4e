//! Counts operations in [`rdb_diagnostics::usage`].
//!
//! Invariant: an operation counts once, on the store that received it, and only if it succeeded. A read that asks for
//! stale consistency does not count, because no switch affects it.

use super::Gate;
use rdb_diagnostics::usage::{Counts, Kind};
use rdb_request::access::{Authorize, Principal};
use rdb_request::context::RequestContext;
use rdb_request::operation::{Operation, name_of};
use tokio::time::Instant;

impl Gate {
    /// Counts operations that have succeeded.
    pub(in crate::api) fn count_usage(
        &self,
        caller: &Principal,
        namespace: &str,
        kinds: impl IntoIterator<Item = Kind>,
    ) {
        self.count_usage_at(caller, namespace, kinds, Instant::now());
    }

    /// Like [`Gate::count_usage`], for the hot paths, which have already read the clock.
    pub(in crate::api) fn count_usage_at(
        &self,
        caller: &Principal,
        namespace: &str,
        kinds: impl IntoIterator<Item = Kind>,
        started: Instant,
    ) {
        let counts: Counts = kinds.into_iter().collect();
        if counts != Counts::default()
            && let Some(row) = self.namespaces.tables().namespace(name_of(namespace))
        {
            let token = caller.token().map(|token| token.row.name.as_str());
            self.store.usage().add(row.id, token, &counts, started);
        }
    }

    /// Like [`Gate::count_usage`], where the caller was identified at a lower level.
    pub(in crate::api) fn count_usage_of(
        &self,
        context: &RequestContext,
        namespace: &str,
        kinds: impl IntoIterator<Item = Kind>,
    ) {
        // A token that has just been revoked goes unnamed.
        let caller = self.access.authenticate(context, Operation::Metrics);
        self.count_usage(&caller.unwrap_or(Principal::Unrestricted), namespace, kinds);
    }
}
