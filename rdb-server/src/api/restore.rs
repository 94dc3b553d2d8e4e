//! Runs the steps of a restore, on this store or on one that holds the namespace.
//!
//! The client drives the steps, and any store accepts each one. [`rdb_region::apply::restore`] has
//! the rules that make them safe to repeat, also in the region to which the namespace has moved.

mod progress;
mod shards;
mod step;

use super::ApiResult;
use super::gate::Gate;
use super::handles::Handles;
use super::kv::KeyService;
use super::namespaces::{explicit_name, find_row};
use crate::config::LiveConfig;
use crate::namespace::Namespaces;
use crate::region::{Regions, Search};
use crate::router::Router;
use crate::store::local::LocalStore;
use crate::stores::Stores;
use futures::{StreamExt, TryStreamExt, stream};
use rdb_proto::backup::{self, RestoreResponse, restore_request::Step};
use rdb_proto::raft::{NamespaceRow, RestoreReply, RestoreStep, peer_request, peer_response};
use rdb_raft::transport::Lane;
use rdb_region::meta::{self};
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{NamespaceId, RegionId};
use std::sync::Arc;
use tokio::time::Instant;

const CONCURRENT_INSPECTIONS: usize = 64;

/// Loads backups.
pub(crate) struct RestoreService {
    gate: Arc<Gate>,
    keys: Arc<KeyService>,
    config: LiveConfig,
    router: Router,
    regions: Regions,
    store: LocalStore,
    namespaces: Namespaces,
    stores: Stores,
}

impl RestoreService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>, keys: &Arc<KeyService>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            keys: keys.clone(),
            config: handles.config.clone(),
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            store: handles.store.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
        })
    }

    /// Reports the state of each named namespace, and the size limits.
    pub(crate) async fn inspect_restore(
        &self,
        context: &RequestContext,
        names: &[String],
    ) -> ApiResult<backup::InspectResponse> {
        let work = |deadline| async move {
            let (mut targets, mut lost) = (Vec::new(), std::collections::BTreeMap::new());
            if !names.is_empty() {
                let tables = self.namespaces.refresh(deadline).await?;
                let mut inspections = Vec::new();
                for name in names {
                    let row = tables.namespace(explicit_name(name)?.as_str());
                    inspections.push(self.target(row, deadline));
                }
                let inspections = stream::iter(inspections).buffered(CONCURRENT_INSPECTIONS);
                targets = inspections.try_collect().await?;
                for name in names {
                    if let Some(root) = tables.namespace(name)
                        && tables.lost_shards(name).next().is_some()
                    {
                        lost.extend(
                            Box::pin(self.inspect_lost(root, deadline))
                                .await?
                                .map(|it| (name.clone(), it)),
                        );
                    }
                }
            }
            let tables = self.namespaces.tables();
            let config = self.config.load();
            Ok(backup::InspectResponse {
                targets,
                lost,
                max_key_bytes: config.limits.max_key.as_bytes(),
                max_value_bytes: config.limits.max_value.as_bytes(),
                max_request_bytes: config.limits.max_request.as_bytes(),
                clock_lead_ms: self.router.clock_lead().0,
                max_replicas: tables.voters().len() as u32,
            })
        };
        let operation =
            if names.is_empty() { Operation::ReadLimits } else { Operation::InspectRestore };
        self.gate.run(context, operation, work).await
    }

    async fn target(
        &self,
        row: Option<&NamespaceRow>,
        deadline: Instant,
    ) -> Result<backup::Target, Error> {
        let Some(row) = row else { return Ok(backup::Target::default()) };
        Ok(self.restore_anywhere(row, None, deadline).await?.target.unwrap_or_default())
    }

    /// Runs one step of a restore.
    pub(crate) async fn restore(
        &self,
        context: &RequestContext,
        request: backup::RestoreRequest,
    ) -> ApiResult<RestoreResponse> {
        let name = &request.namespace.clone();
        let call = match request.step {
            Some(Step::Begin(_)) => Operation::Restore.on(name).detail("begin".to_owned()),
            Some(Step::Finish(_)) => Operation::Restore.on(name).detail("finish".to_owned()),
            _ => Operation::Restore.on(name).audited_if(false),
        };
        let work = |deadline| async move {
            if request.step.is_none() {
                return Err(invalid("step", "the request names no step"));
            }
            if request.restore_id == 0 {
                return Err(invalid("restore_id", "restore_id must not be 0"));
            }
            let tables = self.namespaces.refresh(deadline).await?;
            let row = find_row(&tables, explicit_name(name)?.as_str())?;
            let reply = self.restore_anywhere(row, Some(request), deadline).await?;
            Ok(reply.response.unwrap_or_default())
        };
        self.gate.run(context, call, work).await
    }

    async fn restore_anywhere(
        &self,
        row: &NamespaceRow,
        request: Option<backup::RestoreRequest>,
        deadline: Instant,
    ) -> Result<RestoreReply, Error> {
        match row.shard {
            Some(_) => Box::pin(self.restore_shards(row, request, deadline)).await,
            None => {
                self.restore_shard(row, request, deadline).await.map_err(crate::router::give_up)
            }
        }
    }

    async fn restore_shard(
        &self,
        row: &NamespaceRow,
        request: Option<backup::RestoreRequest>,
        deadline: Instant,
    ) -> Result<RestoreReply, Error> {
        let shard_end = row.shard.as_ref().map(|shard| shard.end.clone());
        let step =
            peer_request::Body::Restore(RestoreStep { namespace_id: row.id, request, shard_end });
        let mut search = Search::new(&self.regions, true, deadline);
        loop {
            let tables = self.namespaces.tables();
            tables.check_not_merged(&row.name, NamespaceId(row.id))?;
            let row = tables.row(NamespaceId(row.id)).unwrap_or(row);
            let next = search.next(self.regions.region_of(row), None).await;
            let Some(store) = next.map_err(|error| search.earlier.conclude(error))? else {
                continue;
            };
            let timeout = deadline.saturating_duration_since(Instant::now());
            match self.regions.call(store, Lane::Forward, RegionId(0), step.clone(), timeout).await
            {
                Ok(peer_response::Body::Restore(reply)) => return Ok(reply),
                Ok(_) => return Err(Error::joining()),
                Err(failure) => search.failed(store, failure)?,
            }
        }
    }

    /// Runs a step that a store has authorized.
    pub(super) async fn serve_restore(
        &self,
        step: RestoreStep,
        deadline: Instant,
    ) -> Result<RestoreReply, Error> {
        let (id, mut tables) = (NamespaceId(step.namespace_id), self.namespaces.tables());
        // A step that loads conflicts needs the policies that the client has just set.
        let needs_policies = matches!(
            step.request.as_ref().and_then(|it| it.step.as_ref()),
            Some(Step::Conflicts(_))
        );
        if needs_policies || step.request.is_none() || tables.row(id).is_none() {
            tables = self.namespaces.refresh(deadline).await?;
        }
        match tables
            .row(id)
            .ok_or_else(|| Error::joining().kind(rdb_runtime::error::Kind::Moved))?
        {
            row if row.deleted => Err(meta::not_found(&row.name)),
            row => {
                let mut row = row.clone();
                if let Some(shard) = &mut row.shard {
                    shard.end = step.shard_end.unwrap_or_default();
                }
                self.restore_here(&row, step.request, deadline).await
            }
        }
    }
}

fn invalid(field: &str, text: &str) -> Error {
    Error::invalid(field, text).outcome(Outcome::NotApplied)
}
