//! Starts and polls a scrub of one namespace on the stores that hold it. [`crate::scrub`] runs it on each.

use super::ApiResult;
use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use super::namespaces::{NamespaceService, holders};
use super::strays;
use crate::namespace::Namespaces;
use crate::router::Router;
use crate::stores::Stores;
use futures::future::join_all;
use parking_lot::Mutex;
use rdb_proto::raft::{PollScrub, ScrubProgress, peer_request, peer_response};
use rdb_proto::scrub::{PollRequest, PollResponse, StoreScrub};
use rdb_raft::transport::Lane;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, StoreId};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A store answers a poll from memory. After this long it counts as unreachable.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How many audited scrubs are remembered.
const MAX_AUDITED: usize = 64;

/// Polls scrubs.
pub(crate) struct ScrubService {
    gate: Arc<Gate>,
    catalog: Arc<NamespaceService>,
    namespaces: Namespaces,
    stores: Stores,
    router: Router,
    access: Arc<Access>,
    /// The latest scrubs, so that only the first poll of each is audited.
    audited: Mutex<VecDeque<PollScrub>>,
}

impl ScrubService {
    pub(super) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        catalog: &Arc<NamespaceService>,
    ) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            catalog: catalog.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            router: handles.router.clone(),
            access: handles.access.clone(),
            audited: Mutex::default(),
        })
    }

    /// Returns the progress of a scrub on every store that holds the namespace, and starts it where it is unknown.
    pub(crate) async fn poll_scrub(
        &self,
        context: &RequestContext,
        request: &PollRequest,
    ) -> ApiResult<PollResponse> {
        let work = |deadline: Instant| async move {
            let row = self.catalog.find_namespace(&request.namespace, deadline).await?;
            let poll = PollScrub { namespace_id: row.id, scrub_id: request.scrub_id };
            if self.is_first(poll) {
                self.access.record(context, &Operation::Scrub.on(&request.namespace));
            }
            // Leaves time to report the stores that did answer.
            let timeout = POLL_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
            let stores = holders(&self.namespaces.tables(), &row).into_iter();
            let polls = stores.map(|store| self.poll_store(store, poll, timeout));
            Ok(PollResponse { stores: join_all(polls).await })
        };
        self.gate.run(context, Operation::Scrub.on(&request.namespace), work).await
    }

    fn is_first(&self, poll: PollScrub) -> bool {
        let mut audited = self.audited.lock();
        let is_first = !audited.contains(&poll);
        if is_first {
            audited.push_front(poll);
            audited.truncate(MAX_AUDITED);
        }
        is_first
    }

    /// Answers a poll of this store's replicas.
    pub(super) fn serve_poll(&self, poll: &PollScrub) -> Result<ScrubProgress, Error> {
        let strays = strays::convert(
            self.router.clone(),
            self.stores.clone(),
            NamespaceId(poll.namespace_id),
        );
        self.stores.poll_own_scrub(poll, Box::pin(strays))
    }

    async fn poll_store(&self, store: StoreId, poll: PollScrub, timeout: Duration) -> StoreScrub {
        let request = peer_request::Body::Scrub(poll);
        let response = self.stores.send(store, Lane::Control, request, timeout).await;
        let mut scrub = StoreScrub { store_id: u32::from(store.get()), ..StoreScrub::default() };
        match response {
            Ok(peer_response::Body::Scrub(progress)) => scrub.progress = Some(progress),
            Ok(_) => scrub.error = "unexpected response".to_owned(),
            Err(error) => scrub.error = error.to_string(),
        }
        scrub
    }
}
