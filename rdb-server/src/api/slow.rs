//! Reads and resets the [slow logs](rdb_diagnostics::slow_log) of the stores. The gate fills this store's.
//!
//! Invariant: a caller sees a key only if it may read it, and other tokens' requests only with `monitor`.

use super::ApiResult;
use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use crate::store::local::LocalStore;
use crate::stores::Stores;
use futures::future::join_all;
use rdb_proto::raft::{SlowLogRequest, peer_request, peer_response};
use rdb_proto::slowlog::{SlowLogs, SlowRequest, StoreSlowLog};
use rdb_raft::transport::Lane;
use rdb_request::access::Authorize;
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::Error;
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A store answers from memory. After this long it counts as unreachable.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Lists slow requests.
pub(crate) struct SlowLogService {
    gate: Arc<Gate>,
    store_id: StoreId,
    store: LocalStore,
    stores: Stores,
    access: Arc<Access>,
}

impl SlowLogService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            store_id: handles.store_id,
            store: handles.store.clone(),
            stores: handles.stores.clone(),
            access: handles.access.clone(),
        })
    }

    /// The slow requests of one store, or of all if `store_id` is 0.
    pub(crate) async fn list_slow_requests(
        &self,
        context: &RequestContext,
        store_id: u32,
    ) -> ApiResult<SlowLogs> {
        let sees_all = self.access.may_monitor(context);
        let operation =
            if sees_all { Operation::ListSlowRequests } else { Operation::ListOwnSlowRequests };
        let ask = |deadline| self.ask_slow_logs(store_id, false, deadline);
        let (caller, mut logs) = self.gate.run_as(context, operation, ask).await?;
        let only_token = caller.token().filter(|_| !sees_all).map(|token| &token.row.name);
        // Monitoring works with tokens that no quorum has confirmed. Reading keys does not.
        let reader = self.access.authenticate(context, Operation::Get).ok();
        for log in &mut logs.stores {
            log.requests.retain(|request| only_token.is_none_or(|name| *name == request.token));
            for SlowRequest { namespace, key, is_key_truncated, .. } in &mut log.requests {
                let read = Operation::Get.on(namespace).prefix(key);
                if !reader.as_ref().is_some_and(|reader| reader.may(&read)) {
                    (*key, *is_key_truncated) = Default::default();
                }
            }
        }
        Ok(logs)
    }

    /// Empties the slow log of one store, or of all if `store_id` is 0.
    pub(crate) async fn reset_slow_log(
        &self,
        context: &RequestContext,
        store_id: u32,
    ) -> ApiResult<SlowLogs> {
        let call = Call::from(Operation::ResetSlowLog).detail(format!("store={store_id}"));
        self.gate.run(context, call, |deadline| self.ask_slow_logs(store_id, true, deadline)).await
    }

    async fn ask_slow_logs(
        &self,
        store_id: u32,
        reset: bool,
        deadline: Instant,
    ) -> Result<SlowLogs, Error> {
        let others = self.store.context().cluster.others().into_iter();
        let mut stores: BTreeSet<StoreId> = others.chain([self.store_id]).collect();
        stores.retain(|store| store_id == 0 || u32::from(store.get()) == store_id);
        if stores.is_empty() {
            return Err(Error::invalid("store_id", format!("there is no store {store_id}")));
        }
        // Leaves time to report the stores that did answer.
        let timeout = ASK_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let ask = |store: StoreId| async move {
            let request = peer_request::Body::SlowLog(SlowLogRequest { reset });
            let mut log = StoreSlowLog { store_id: store.get().into(), ..Default::default() };
            match self.stores.ask(store, Lane::Bulk, RegionId(0), request, timeout).await {
                Ok(peer_response::Body::SlowLog(reply)) => log.requests = reply.requests,
                Ok(_) => log.error = "unexpected response".to_owned(),
                Err(error) => log.error = error,
            }
            log
        };
        Ok(SlowLogs { stores: join_all(stores.into_iter().map(ask)).await })
    }
}
