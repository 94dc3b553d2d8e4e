//! Lists the cluster's events. [`rdb_diagnostics::events`] records them.
//!
//! Invariant: a caller sees an event only if another operation could tell it the same. Events outside its grants do not
//! count toward the limit or the number of omitted events either.

use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use super::{ApiError, ApiResult};
use crate::store::local::LocalStore;
use rdb_diagnostics::events::{kind, listing};
use rdb_proto::events::{Event, ListEventsRequest, ListEventsResponse};
use rdb_request::access::{Authorize, Principal};
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use std::sync::Arc;
use tokio::time::Instant;

/// Lists events.
pub(crate) struct EventService {
    gate: Arc<Gate>,
    store: LocalStore,
    access: Arc<Access>,
}

impl EventService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            store: handles.store.clone(),
            access: handles.access.clone(),
        })
    }

    /// The clock that dates events.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.store.context().clock.unix_ms()
    }

    /// Returns the matching events, after asking the other stores for their latest.
    pub(crate) async fn list_events(
        &self,
        context: &RequestContext,
        request: &ListEventsRequest,
    ) -> ApiResult<ListEventsResponse> {
        // Only monitoring works with tokens that no quorum has confirmed.
        let caller = self.access.authenticate(context, Operation::ListEvents);
        let operation = match caller.is_ok_and(|it| it.may(&Operation::ListEvents.into())) {
            true => Operation::ListEvents,
            false => Operation::ListNamespaceEvents,
        };
        let store = self.store.context();
        let work = |deadline: Instant| async move {
            listing::validate(request)?;
            // Leaves time to respond without the stores that are down.
            let now = Instant::now();
            let deadline = now + deadline.saturating_duration_since(now) / 2;
            let others = store.cluster.others();
            Ok(store.events.pull(store.transport.as_ref(), others, deadline).await)
        };
        let (caller, missing) = self.gate.run_as(context, operation, work).await?;
        self.access.recheck(context, operation, &caller).map_err(ApiError::idempotent)?;
        let mut events = store.events.events();
        events.retain(|event| may_see(&caller, event));
        Ok(ListEventsResponse { missing, ..listing::select(events, request) })
    }
}

fn may_see(caller: &Principal, event: &Event) -> bool {
    if kind::group(&event.kind) == kind::group(kind::AUTH_ENABLED.name) {
        caller.may(&Operation::ListTokens.into())
    } else if event.namespace.is_empty() {
        caller.may(&Operation::ListEvents.into())
    } else {
        caller.can_list(&event.namespace)
    }
}
