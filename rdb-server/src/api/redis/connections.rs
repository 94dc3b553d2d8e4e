//! Operations behind the Redis commands about the server's connections.

use super::RedisStore;
use futures::future::join_all;
use rdb_proto::raft::{
    ClientFilter, ListClientsReply, ListClientsRequest, peer_request, peer_response,
};
use rdb_raft::transport::Lane;
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::Error;
use rdb_types::RegionId;
use std::time::Duration;

/// A store that takes longer to list its connections is left out.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

impl RedisStore {
    /// Describes the connections of all reachable stores. Without `monitor`, a caller sees only those of its own token.
    pub(crate) async fn list_clients(
        &self,
        context: &RequestContext,
        filters: Vec<ClientFilter>,
    ) -> Result<Vec<String>, Error> {
        let (caller, _) = self.gate.admit(context, &Operation::Connect.into())?;
        let token = caller.token().filter(|_| !caller.may(&Operation::ClusterStatus.into()));
        let token = token.map(|token| token.row.name.clone());
        let replies =
            self.ask_for_clients(ListClientsRequest { token, filters, ..Default::default() }).await;
        Ok(replies.into_iter().flat_map(|reply| reply.clients).collect())
    }

    /// Closes the connections that pass the filters on all reachable stores, and returns their number.
    pub(crate) async fn kill_clients(
        &self,
        context: &RequestContext,
        filters: Vec<ClientFilter>,
    ) -> Result<u64, Error> {
        let describe = |filter: &ClientFilter| {
            let not = if filter.is_negated { "NOT " } else { "" };
            format!(
                "{not}{} {} {}",
                filter.field,
                filter.test().as_str_name(),
                filter.values.join(",")
            )
        };
        let detail = Vec::from_iter(filters.iter().map(describe)).join("; ");
        let kill = |_| async {
            let request = ListClientsRequest { filters, close: true, ..Default::default() };
            Ok(self.ask_for_clients(request).await.iter().map(|reply| reply.closed).sum())
        };
        let killed =
            self.gate.run(context, Call::from(Operation::KillClients).detail(detail), kill);
        killed.await.map_err(|failed| failed.error)
    }

    pub(super) async fn ask_for_clients(
        &self,
        request: ListClientsRequest,
    ) -> Vec<ListClientsReply> {
        let stores = self.store.context().cluster.others().into_iter().chain([self.store_id]);
        let replies = join_all(stores.map(|store| {
            let request = peer_request::Body::ListClients(request.clone());
            self.stores.ask(store, Lane::Bulk, RegionId(0), request, LIST_TIMEOUT)
        }));
        let replies = replies.await.into_iter().filter_map(|reply| match reply {
            Ok(peer_response::Body::ListClients(reply)) => Some(reply),
            _ => None,
        });
        replies.collect()
    }
}
