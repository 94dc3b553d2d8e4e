//! Operations behind the Redis commands about the server: its connections and its numbered databases.

use super::{Api, Operation, RequestContext};
use crate::clients::Listing;
use futures::future::join_all;
use rdb_proto::raft::{ListClientsRequest, peer_request, peer_response};
use rdb_raft::transport::Lane;
use rdb_runtime::error::Error;
use rdb_types::RegionId;
use std::collections::BTreeSet;
use std::time::Duration;

/// A store that takes longer to list its connections is left out.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

impl Api {
    /// Adds a connection to this store's list.
    pub(crate) fn add_client(&self) -> Listing {
        self.store.clients().add(self.store_id)
    }

    /// The name of the caller's token, if it has a valid one.
    pub(crate) fn token_name(&self, context: &RequestContext) -> Option<String> {
        let caller = self.access.authenticate(context, Operation::Metrics).ok()?;
        Some(caller.token()?.row.name.clone())
    }

    /// Describes the connections of all reachable stores. Without `monitor`, a caller sees only those of its own token.
    pub(crate) async fn list_clients(
        &self,
        context: &RequestContext,
    ) -> Result<Vec<String>, Error> {
        let (caller, _) = self.admit(context, &Operation::Connect.into())?;
        let token = caller.token().filter(|_| !caller.may(&Operation::ClusterStatus.into()));
        let request = ListClientsRequest { token: token.map(|token| token.row.name.clone()) };
        let stores = self.store.context().cluster.others().into_iter().chain([self.store_id]);
        let replies = join_all(stores.map(|store| {
            let request = peer_request::Body::ListClients(request.clone());
            self.stores.ask(store, Lane::Bulk, RegionId(0), request, LIST_TIMEOUT)
        }));
        let lines = replies.await.into_iter().flat_map(|reply| match reply {
            Ok(peer_response::Body::ListClients(reply)) => reply.clients,
            _ => Vec::new(),
        });
        Ok(lines.collect())
    }

    /// Whether databases 1 to 15 exist without being mapped. `None` until this store has the cluster's metadata.
    pub(crate) fn has_numbered_databases(&self) -> Option<bool> {
        let cluster_setting =
            || Some(self.namespaces.tables().cluster.as_ref()?.numbered_databases);
        self.config.load().resp.numbered_databases.or_else(cluster_setting)
    }

    /// The number of keys in this store's replica of a namespace, if it exists and the caller may list them.
    pub(crate) fn visible_keys(&self, context: &RequestContext, namespace: &str) -> Option<u64> {
        let caller = self.access.authenticate(context, Operation::Scan).ok()?;
        let tables = self.namespaces.tables();
        let row = tables.namespace(namespace)?;
        caller.may(&Operation::Scan.on(namespace)).then(|| self.count(row).0)
    }

    /// Keeps the namespaces that exist. Fails unless the caller may delete all of their keys.
    pub(crate) async fn check_flush(
        &self,
        context: &RequestContext,
        mut namespaces: BTreeSet<String>,
    ) -> Result<BTreeSet<String>, Error> {
        let (caller, deadline) = self.admit(context, &Operation::Connect.into())?;
        let tables = self.namespaces.refresh(deadline).await?;
        namespaces.retain(|name| tables.namespace(name).is_some());
        for name in &namespaces {
            self.access.check(context, &caller, &Operation::Delete.on(name))?;
        }
        Ok(namespaces)
    }
}
