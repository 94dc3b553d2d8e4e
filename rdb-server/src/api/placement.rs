//! Enables and pauses placement, sets numbers of replicas and the preferred zones, and lists and moves regions.
//!
//! An operation tries its change on a copy of the tables, and then records it in the map of regions. The allocator and the
//! regions' leaders do the rest in the background.

use super::ApiResult;
use super::access::Access;
use super::admin::AdminService;
use super::bounds::hide_bounds;
use super::gate::Gate;
use super::handles::Handles;
use super::namespaces::{NamespaceService, explicit_name, find_row};
use crate::namespace::Namespaces;
use crate::stores::{Query, Stores};
use rdb_proto::convert;
use rdb_proto::placement::{
    EnablePlacementRequest, EnablePlacementResponse, ListRegionsRequest, ListRegionsResponse,
    MoveReplicaRequest, MoveReplicaResponse, PreferZonesResponse, SetPlacementPausedRequest,
    SetPlacementPausedResponse, SetReplicasRequest, SetReplicasResponse,
};
use rdb_proto::raft::change_placement::{Change, SetReplicas};
use rdb_proto::raft::{ChangePlacement, MemberState, NamespaceRow};
use rdb_region::members::stores_to_wire;
use rdb_region::meta::members::store_id;
use rdb_region::meta::{self, MetaState};
use rdb_region::placement::allocator::manual_move;
use rdb_region::placement::{ALL, Role, member, voters};
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::{Error, Outcome};
use rdb_status::text;
use rdb_types::{Mode, Reason, RegionId, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::Instant;

/// The default number of replicas of new strong namespaces, if there are enough stores.
const DEFAULT_REPLICAS: u32 = 3;

/// Places and moves regions.
pub(crate) struct PlacementService {
    gate: Arc<Gate>,
    catalog: Arc<NamespaceService>,
    admin: Arc<AdminService>,
    store_id: StoreId,
    namespaces: Namespaces,
    stores: Stores,
    access: Arc<Access>,
}

impl PlacementService {
    pub(super) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        catalog: &Arc<NamespaceService>,
        admin: &Arc<AdminService>,
    ) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            catalog: catalog.clone(),
            admin: admin.clone(),
            store_id: handles.store_id,
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            access: handles.access.clone(),
        })
    }

    /// Sets the default number of replicas.
    pub(crate) async fn enable_placement(
        &self,
        context: &RequestContext,
        request: &EnablePlacementRequest,
    ) -> ApiResult<EnablePlacementResponse> {
        let work = |deadline| async move {
            let tables = self.confirmed_tables(deadline).await?;
            let default_replicas =
                match (request.default_replicas, tables.placement().default_replicas) {
                    (Some(replicas), _) => replicas,
                    (None, ALL) if tables.voters().len() >= DEFAULT_REPLICAS as usize => {
                        DEFAULT_REPLICAS
                    }
                    (None, current) => current,
                };
            let change = Change::SetDefaultReplicas(default_replicas);
            self.change_map(&tables, change, (!request.dry_run).then_some(deadline)).await?;
            let voters = tables.plans.get(&RegionId::META).map(voters).unwrap_or_default();
            let warnings =
                zone_warning(&tables).into_iter().chain(text::too_few_replicas(default_replicas));
            Ok(EnablePlacementResponse {
                was_enabled: true,
                default_replicas,
                voters: stores_to_wire(&voters),
                demoted: Vec::new(),
                warnings: warnings.collect(),
            })
        };
        let default = request.default_replicas.map_or("default".to_owned(), text::replicas);
        let call = Call::from(Operation::EnablePlacement)
            .detail(format!("default_replicas={default}"))
            .audited_if(!request.dry_run);
        self.gate.run(context, call, work).await
    }

    /// Pauses or resumes the allocator.
    pub(crate) async fn set_placement_paused(
        &self,
        context: &RequestContext,
        request: &SetPlacementPausedRequest,
    ) -> ApiResult<SetPlacementPausedResponse> {
        let work = |deadline| async move {
            let tables = self.confirmed_tables(deadline).await?;
            let was_paused = tables.placement().is_paused;
            self.namespaces.change_placement(Change::Pause(request.paused), deadline).await?;
            Ok(SetPlacementPausedResponse { was_paused })
        };
        let call =
            Call::from(Operation::SetPlacementPaused).detail(format!("paused={}", request.paused));
        self.gate.run(context, call, work).await
    }

    /// Sets the zones in which leaders and the announced primary should be.
    pub(crate) async fn prefer_zones(
        &self,
        context: &RequestContext,
        zones: &[String],
    ) -> ApiResult<PreferZonesResponse> {
        let work = |deadline| async move {
            let tables = self.confirmed_tables(deadline).await?;
            MetaState::clone(&tables).prefer_zones(zones)?;
            self.namespaces.prefer_zones(zones.to_vec(), deadline).await?;
            let voters = tables.voters();
            let idle =
                zones.iter().filter(|zone| voters.iter().all(|it| tables.zone(*it) != *zone));
            let warnings = idle.map(|zone| {
                format!("no store in zone {zone:?} votes, so none can lead: see `flaredb member promote`")
            });
            let previous = tables.preferred_zones().to_vec();
            Ok(PreferZonesResponse { previous, warnings: warnings.collect() })
        };
        let call =
            Call::from(Operation::PreferZones).detail(format!("zones={:.520}", zones.join(",")));
        self.gate.run(context, call, work).await
    }

    /// Starts to change the number of replicas of a namespace.
    pub(crate) async fn set_replicas(
        &self,
        context: &RequestContext,
        request: &SetReplicasRequest,
    ) -> ApiResult<SetReplicasResponse> {
        let (name, replicas) = (&request.namespace, request.replicas);
        let work = |deadline| async move {
            explicit_name(name)?;
            let tables = self.confirmed_tables(deadline).await?;
            let row = find_row(&tables, name).map_err(|it| it.outcome(Outcome::NotApplied))?;
            let mut response =
                SetReplicasResponse { previous_replicas: row.replicas, ..Default::default() };
            if row.replicas == replicas {
                return Ok(response);
            }
            let is_paused = tables.placement().is_paused;
            let size = self.catalog.describe_anywhere(row).await;
            let (before, after) = (copies(&tables, row.replicas), copies(&tables, replicas));
            response.bytes_to_move = size.bytes.saturating_mul(after.saturating_sub(before));
            response.bytes_to_free = size.bytes.saturating_mul(before.saturating_sub(after));
            response.warnings.extend(text::too_few_replicas(replicas));
            response.warnings.extend(eventual_warning(row, replicas));
            if size.regions == 0 {
                response.warnings.push("no replica responds, so the sizes are unknown".to_owned());
            }
            if is_paused {
                let text =
                    "automatic moves are paused: `flaredb cluster resume-moves` resumes them";
                response.warnings.push(text.to_owned());
            }
            let change = Change::SetReplicas(SetReplicas { namespace: name.clone(), replicas });
            self.change_map(&tables, change, (!request.dry_run).then_some(deadline)).await?;
            Ok(response)
        };
        let call = Operation::SetReplicas
            .on(name)
            .detail(format!("replicas={}", text::replicas(replicas)))
            .audited_if(!request.dry_run);
        self.gate.run(context, call, work).await
    }

    /// Lists regions. Uses local metadata, so it needs no quorum.
    pub(crate) async fn list_regions(
        &self,
        context: &RequestContext,
        request: &ListRegionsRequest,
    ) -> ApiResult<ListRegionsResponse> {
        let (name, id) = (&request.namespace, request.region_id);
        let work = |deadline| async move {
            if !name.is_empty() {
                self.catalog.find_namespace(name, deadline).await?;
            }
            let tables = self.namespaces.tables();
            tables.cluster.as_ref().ok_or_else(Error::joining)?;
            let query = Query::brief().of((id != 0).then_some(RegionId(id)));
            let mut status = self.admin.gather_status(&tables, &query).await;
            hide_bounds(&*self.access, context, &mut status, false);
            // The members stop answering a removed store before it learns of its removal.
            let state = tables.member(self.store_id).map(|row| row.state());
            let is_leaving = matches!(state, Ok(MemberState::Leaving | MemberState::Removed));
            if is_leaving && status.stores.iter().filter(|it| it.reachable).count() <= 1 {
                let text =
                    "this store is leaving the cluster, and no member answers it: ask another";
                return Err(Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied));
            }
            let mut regions = rdb_status::regions::list(&status);
            regions.retain(|it| {
                (id == 0 || it.id == id) && (name.is_empty() || it.namespaces.contains(name))
            });
            Ok(ListRegionsResponse { regions, placement: status.placement })
        };
        self.gate.run(context, Operation::ListRegions, work).await
    }

    /// Starts to move a replica. Repeating a move that is in progress has no effect.
    pub(crate) async fn move_replica(
        &self,
        context: &RequestContext,
        request: &MoveReplicaRequest,
    ) -> ApiResult<MoveReplicaResponse> {
        let region = RegionId(request.region_id);
        let work = |deadline| async move {
            let (from, to) = (store_id(request.from_store)?, store_id(request.to_store)?);
            let tables = self.confirmed_tables(deadline).await?;
            let query = Query::brief().of([region]);
            let statuses = self.stores.query(tables.stores.keys().copied(), &query).await;
            let observed = crate::stores::observed(&statuses);
            let (plan, state) = (tables.plans.get(&region), observed.regions.get(&region));
            let is_leaving = match tables.role(region, from) {
                Some(Role::Leaving | Role::Removed) => true,
                Some(Role::Learner) => state.is_some_and(|it| it.voters.contains(&from)),
                Some(Role::Voter) | None => false,
            };
            if !(is_leaving && plan.and_then(|it| member(it, to)).is_some_and(|it| it.is_pinned)) {
                let disk = statuses.get(&from).and_then(|it| it.as_ref().ok()?.disk);
                if disk.is_some_and(|it| it.stalled || it.room > 1) {
                    let text = format!(
                        "store {from} is too full to take part in a move: free some disk space there first"
                    );
                    return Err(Error::new(rdb_types::Reason::Refused, text)
                        .outcome(rdb_runtime::error::Outcome::NotApplied));
                }
                let set = manual_move(&tables, &observed, region, (from, to))?;
                self.namespaces.change_placement(Change::SetVoters(set), deadline).await?;
            }
            let copied = state.filter(|it| !it.serving.contains(&to));
            Ok(MoveReplicaResponse { bytes_to_move: copied.map_or(0, |it| it.total_bytes()) })
        };
        let detail = format!("region={region} from={} to={}", request.from_store, request.to_store);
        self.gate.run(context, Call::from(Operation::MoveReplica).detail(detail), work).await
    }

    /// The metadata tables, confirmed with a quorum.
    pub(super) async fn confirmed_tables(
        &self,
        deadline: Instant,
    ) -> Result<Arc<MetaState>, Error> {
        let tables = self.namespaces.refresh(deadline).await;
        let tables = tables.map_err(|error| error.outcome(Outcome::NotApplied))?;
        tables.cluster.as_ref().ok_or_else(meta::not_initialised)?;
        Ok(tables)
    }

    /// Tries a change on a copy of the tables and returns the copy. With a deadline, also commits the change.
    pub(super) async fn change_map(
        &self,
        tables: &MetaState,
        change: Change,
        commit_deadline: Option<Instant>,
    ) -> Result<MetaState, Error> {
        let mut after = tables.clone();
        after.change_placement(&ChangePlacement { change: Some(change.clone()) })?;
        if let Some(deadline) = commit_deadline {
            self.namespaces.change_placement(change, deadline).await?;
        }
        Ok(after)
    }
}

/// The number of stores that hold a namespace with this number of replicas.
fn copies(tables: &MetaState, replicas: u32) -> u64 {
    match replicas {
        ALL => {
            tables.stores.values().filter(|row| row.state() != MemberState::Leaving).count() as u64
        }
        count => count.into(),
    }
}

fn eventual_warning(row: &NamespaceRow, replicas: u32) -> Option<String> {
    let is_eventual = convert::mode(row.target) == Some(Mode::Eventual);
    (is_eventual && replicas != ALL).then(|| text::needs_a_replica(&row.name, replicas))
}

/// Warns if the voting stores' zones cannot keep a region available when one zone fails.
fn zone_warning(tables: &MetaState) -> Option<String> {
    let voting = tables.voters();
    let zones: BTreeSet<&str> = voting.iter().map(|store| tables.zone(*store)).collect();
    let mistakes =
        rdb_status::zones::mistakes(voting.iter().map(|it| (it.get().into(), tables.zone(*it))));
    if zones.iter().all(|zone| zone.is_empty()) {
        Some("no store has a zone, so a region's replicas may share a rack or a data centre: start the stores with --zone".to_owned())
    } else if !mistakes.is_empty() {
        Some(mistakes.join("; "))
    } else if zones.len() < 3 {
        Some(
            "the stores are in fewer than three zones, so the loss of one zone can stop a region"
                .to_owned(),
        )
    } else {
        None
    }
}
