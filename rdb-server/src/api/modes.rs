//! Operations on consistency modes: show them ([`listing`]), switch them ([`switching`]) and
//! predict the effect of a switch ([`dry_run`]), also on recent callers ([`impact`]).

mod dry_run;
pub(super) mod impact;
mod listing;
mod quorums;
mod switching;

use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use super::namespaces::find_row;
use super::{ApiResult, ApiStream};
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::router::Router;
use crate::stores::{Query, Stores};
use futures::StreamExt;
use rdb_proto::raft;
use rdb_request::access::Authorize;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use std::sync::Arc;
use switching::Switching;

/// Shows and switches consistency modes.
pub(crate) struct ModeService {
    gate: Arc<Gate>,
    router: Router,
    regions: Regions,
    namespaces: Namespaces,
    stores: Stores,
    access: Arc<Access>,
}

impl ModeService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            access: handles.access.clone(),
        })
    }

    /// Reports the mode of a namespace and the stores that disagree with it.
    pub(crate) async fn get_mode(
        &self,
        context: &RequestContext,
        name: &str,
    ) -> ApiResult<raft::NamespaceMode> {
        let work = |deadline| async move {
            let tables = self.namespaces.refresh_or_local(deadline).await?;
            let row = find_row(&tables, name)?;
            let query = Query::brief().of(tables.regions_of(row));
            let statuses = self.stores.query(tables.stores.keys().copied(), &query).await;
            Ok(listing::mode_report(row, &tables, &statuses, self.router.unix_ms()))
        };
        self.gate.run(context, Operation::GetMode.on(name), work).await
    }

    /// Like [`ModeService::get_mode`], for all namespaces.
    pub(crate) async fn list_namespace_modes(
        &self,
        context: &RequestContext,
    ) -> ApiResult<Vec<raft::NamespaceMode>> {
        let work = |deadline| async move {
            let tables = self.namespaces.refresh_or_local(deadline).await?;
            let statuses = self.stores.query(tables.stores.keys().copied(), &Query::brief()).await;
            let now_ms = self.router.unix_ms();
            let rows = tables.namespaces.values().filter(|row| !row.deleted && !row.is_hidden());
            Ok(rows
                .map(|row| listing::mode_report(row, &tables, &statuses, now_ms))
                .collect::<Vec<_>>())
        };
        let (caller, mut modes) =
            self.gate.run_as(context, Operation::ListNamespaceModes, work).await?;
        modes.retain(|mode| caller.can_list(&mode.namespace));
        Ok(modes)
    }

    /// Starts, cancels or plans a switch. The deadline covers recording the request. With `wait`,
    /// the stream reports progress until the switch ends.
    pub(crate) async fn update_namespace_mode(
        &self,
        context: &RequestContext,
        request: &raft::UpdateNamespaceModeRequest,
    ) -> ApiResult<ApiStream<raft::ModeChange>> {
        let operation = Operation::UpdateNamespaceMode;
        let work = |deadline| async move {
            let caller = self.access.authenticate(context, operation)?;
            Switching::new(self).update(request, &caller, deadline).await
        };
        let detail = format!(
            "mode={} cancel={} accept_missing={:?}",
            request.mode().as_str_name(),
            request.cancel,
            request.accept_missing
        );
        let call = operation.on(&request.namespace).detail(detail).audited_if(!request.dry_run);
        let (caller, changes) = self.gate.run_as(context, call, work).await?;
        Ok(self.access.guard(context, (operation, caller), changes).boxed())
    }
}
