//! Namespace operations: create, update, delete, describe, list and replication status.

mod databases;
mod directives;
mod redis_settings;

pub(super) use databases::follow_databases;
pub(super) use directives::DirectiveService;

use super::gate::Gate;
use super::handles::Handles;
use super::{ApiResult, replication};
use crate::namespace::{Namespaces, may_be_eventual};
use crate::region::Regions;
use crate::stores::{Query, Stores};
use rdb_proto::convert;
use rdb_proto::policies::{Bounds, audit_text};
use rdb_proto::raft::{self, NamespaceRow};
use rdb_region::members::stores_to_wire;
use rdb_region::meta::modes::is_switching;
use rdb_region::meta::{self, MetaState};
use rdb_region::modes;
use rdb_request::context::{Caller, RequestContext};
use rdb_request::operation::Operation;
use rdb_runtime::error::{Error, Outcome};
use rdb_status::text;
use rdb_types::keyspace::Classes;
use rdb_types::{Mode, NamespaceId, NamespaceName, Reason, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

/// Creates, changes and describes namespaces.
pub(crate) struct NamespaceService {
    gate: Arc<Gate>,
    regions: Regions,
    namespaces: Namespaces,
    stores: Stores,
}

impl NamespaceService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            regions: handles.regions.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
        })
    }

    /// Creates a namespace. Succeeds if it already exists with the same mode and policies.
    pub(crate) async fn create_namespace(
        &self,
        context: &RequestContext,
        request: &raft::CreateNamespaceRequest,
    ) -> ApiResult<raft::Namespace> {
        let work = |deadline| async move {
            // The state machine validates too, but an invalid request should never reach the log.
            let name = explicit_name(&request.name)?;
            let policies = policies_of(request.policies.as_ref()).map_err(not_applied)?;
            if request.mode != 0 && convert::mode(request.mode).is_none() {
                let text = format!("{} is not a mode: 1 is strong, 2 eventual", request.mode);
                return Err(not_applied(Error::invalid("mode", text)));
            }
            let command = raft::CreateNamespaceCommand {
                name: name.as_str().to_owned(),
                mode: request.mode,
                // Defaults are stored explicitly so that descriptions show them.
                policies: Some(policies),
                replicas: request.replicas,
                sharded: request.sharded,
                slot_shards: request.slot_shards,
                ..raft::CreateNamespaceCommand::default()
            };
            rdb_region::meta::check_sharding(&command)?;
            let row = self.namespaces.create(command, deadline).await?;
            if let Some(region) = self.regions.of_namespace(&row) {
                // Lets the response count the local regions. The namespace exists either way.
                let _ = region.barrier(deadline).await;
            }
            Ok(self.describe_anywhere(&row).await)
        };
        let replicas = request.replicas.map(|it| format!(" replicas={}", text::replicas(it)));
        let sharding = match request.slot_shards {
            0 if request.sharded => " sharded".to_owned(),
            0 => String::new(),
            count => format!(" slot_shards={count}"),
        };
        let replicas = replicas.unwrap_or_default() + &sharding;
        let call = Operation::CreateNamespace.on(&request.name).detail(format!(
            "mode={} {}{replicas}",
            convert::mode(request.mode).map_or("default", Mode::as_str),
            audit_text(request.policies.as_ref())
        ));
        self.gate.run(context, call, work).await
    }

    /// Changes some or all policies of a namespace.
    pub(crate) async fn update_namespace(
        &self,
        context: &RequestContext,
        request: &raft::UpdateNamespaceRequest,
    ) -> ApiResult<raft::Namespace> {
        let raft::UpdateNamespaceRequest { name, policies, only, keyspace_events, libraries } =
            request;
        if only == &["libraries"] {
            let (namespace, add) = (name.clone(), libraries.clone());
            return self
                .change_libraries(
                    context,
                    raft::ChangeLibraries { namespace, add, flush: true, ..Default::default() },
                )
                .await;
        }
        if only == &["keyspace_events"] {
            return self.set_keyspace_events(context, name, keyspace_events).await;
        }
        let work = |deadline| async move {
            let policies = policies_of(policies.as_ref()).map_err(not_applied)?;
            let protects =
                policies.protect() && (only.is_empty() || only.iter().any(|it| it == "protect"));
            let row = self.namespaces.update(name, policies, only, deadline).await?;
            if protects {
                self.confirm_protection(&row).await?;
            }
            Ok(self.describe_anywhere(&row).await)
        };
        let call = Operation::UpdateNamespace.on(name).detail(format!(
            "only={} {}",
            only.join(","),
            audit_text(policies.as_ref())
        ));
        self.gate.run(context, call, work).await
    }

    /// Fails if a store that lacks a quorum could still flush the namespace. See [`Namespaces::check_unprotected`].
    async fn confirm_protection(&self, row: &NamespaceRow) -> Result<(), Error> {
        let behind = self.sync_stores().await;
        if behind.is_empty() || !may_be_eventual(row) {
            return Ok(());
        }
        let text = format!(
            "namespace {} is now protected, except on {}, which did not respond. A store that is cut off can flush an eventual namespace until it reconnects. Repeat the request to confirm",
            row.name,
            text::stores(&behind)
        );
        Err(Error::new(Reason::Refused, text)
            .with("namespace", &row.name)
            .outcome(Outcome::Unknown))
    }

    /// Changes the given limits of a namespace.
    pub(crate) async fn set_quota(
        &self,
        context: &RequestContext,
        request: raft::SetQuota,
    ) -> ApiResult<raft::Namespace> {
        let (name, request) = (&request.namespace, &request);
        let limits = [
            ("max_bytes", request.max_bytes),
            ("max_keys", request.max_keys),
            ("max_rate", request.max_rate),
        ];
        let limits =
            limits.into_iter().filter_map(|(name, limit)| Some(format!("{name}={}", limit?)));
        let limits = limits.chain(request.evict.map(|evict| {
            let quota =
                raft::Quota { evict, evict_order: request.evict_order, ..Default::default() };
            format!("evict={}", quota.policy())
        }));
        let work = |deadline| async move {
            explicit_name(name)?;
            // A Redis database exists before its first write.
            if context.caller == Caller::Resp {
                self.namespaces.find_or_create(name, |_| true, deadline).await?;
            }
            self.namespaces.set_quota(request.clone(), deadline).await?;
            let tables = self.namespaces.tables();
            Ok(self.describe_anywhere(find_row(&tables, name)?).await)
        };
        self.gate
            .run(
                context,
                Operation::SetQuota.on(name).detail(limits.collect::<Vec<_>>().join(" ")),
                work,
            )
            .await
    }

    /// Deletes a namespace and its data.
    pub(crate) async fn delete_namespace(
        &self,
        context: &RequestContext,
        name: &str,
    ) -> ApiResult<()> {
        let work = |deadline| async move {
            explicit_name(name)?;
            self.namespaces.delete(name, deadline).await?;
            Ok(())
        };
        self.gate.run(context, Operation::DeleteNamespace.on(name), work).await
    }

    /// Describes a namespace from up-to-date metadata.
    pub(crate) async fn describe_namespace(
        &self,
        context: &RequestContext,
        name: &str,
    ) -> ApiResult<raft::Namespace> {
        let work = |deadline| async move {
            let tables = self.namespaces.refresh(deadline).await?;
            Ok(self.describe_anywhere(find_row(&tables, name)?).await)
        };
        self.gate.run(context, Operation::DescribeNamespace.on(name), work).await
    }

    /// Describes all namespaces from up-to-date metadata.
    pub(crate) async fn list_namespaces(
        &self,
        context: &RequestContext,
    ) -> ApiResult<Vec<raft::Namespace>> {
        let work = |deadline| async move {
            let tables = self.namespaces.refresh(deadline).await?;
            let rows = tables.namespaces.values().filter(|row| !row.deleted && !row.is_hidden());
            let rows = Vec::from_iter(rows);
            Ok(self.describe_all(&rows).await.0)
        };
        let (caller, mut namespaces) =
            self.gate.run_as(context, Operation::ListNamespaces, work).await?;
        namespaces.retain(|namespace| caller.can_list(&namespace.name));
        Ok(namespaces)
    }

    /// Reports every replica of a namespace. Needs no quorum, because it is used in outages.
    pub(crate) async fn replication_status(
        &self,
        context: &RequestContext,
        name: &str,
    ) -> ApiResult<Vec<raft::RegionStatus>> {
        let work = |deadline| async move {
            let row = self.find_namespace(name, deadline).await?;
            let tables = self.namespaces.tables();
            let regions = tables.regions_of(&row);
            let query = Query::default().of(regions.iter().copied());
            let statuses = self.stores.query(holders(&tables, &row), &query).await;
            let age = |store| self.stores.contact_age(store);
            let mut all = replication::region_statuses(&row, &regions, &statuses, age);
            // Each shard has its own stores.
            for region in all.iter_mut().filter(|_| row.shard.is_some()) {
                let holders = stores_to_wire(
                    &tables.holders(RegionId(region.region_id)).into_iter().collect(),
                );
                region.replicas.retain(|replica| holders.contains(&replica.store_id));
            }
            Ok(all)
        };
        self.gate.run(context, Operation::ReplicationStatus.on(name), work).await
    }

    /// The keys, bytes and regions of a namespace on this store. All are 0 if it has no replica.
    pub(super) fn count(&self, row: &NamespaceRow) -> (u64, u64, u32) {
        let usage = self.regions.of_namespace(row).and_then(|it| it.usage(NamespaceId(row.id)));
        usage.map_or((0, 0, 0), |(keys, bytes)| (keys, bytes, 1))
    }

    /// A namespace as this store's replicas have it. Use [`NamespaceService::describe_anywhere`] if it may have none.
    pub(super) fn describe(&self, row: &NamespaceRow) -> raft::Namespace {
        let reports = Vec::from_iter(self.regions.of_namespace(row).map(|region| region.report()));
        let (keys, bytes, regions) = self.count(row);
        let restoring = self.is_restoring(row);
        raft::Namespace { keys, bytes, regions, restoring, ..description(row, &reports) }
    }

    /// A namespace as this store's replicas have it, or else as those of other stores do.
    pub(super) async fn describe_anywhere(&self, row: &NamespaceRow) -> raft::Namespace {
        self.describe_all(&[row]).await.0.pop().unwrap_or_default()
    }

    /// The keys and bytes of a sharded namespace, and whether they may still include removed elements.
    pub(super) async fn sharded_size(&self, root: &NamespaceRow) -> ([u64; 2], bool) {
        let (described, reports) = self.describe_all(&[root]).await;
        let may_shrink = reports.iter().flat_map(|it| &it.namespaces).any(|it| it.may_shrink);
        ([described[0].keys, described[0].bytes], may_shrink)
    }

    /// Also returns the reports that it had to ask for.
    async fn describe_all(
        &self,
        rows: &[&NamespaceRow],
    ) -> (Vec<raft::Namespace>, Vec<raft::RegionReport>) {
        let tables = self.namespaces.tables();
        let (mut described, mut remote) = (Vec::new(), BTreeSet::new());
        for row in rows {
            let local = self.describe(row);
            if local.regions == 0 || local.sharded {
                remote.extend(tables.regions_of(row));
                // The map may not show a split yet.
                let shards = BTreeSet::from_iter(tables.all_shards(row).map(|shard| shard.id));
                let own = tables.plans.values().filter(|plan| shards.contains(&plan.namespace_id));
                remote.extend(own.map(|plan| RegionId(plan.id)));
            }
            described.push(local);
        }
        let reports = self.stores.reports(&tables, remote).await;
        // By the ids of the namespace and the shard.
        let mut newest: BTreeMap<(u32, u32), &raft::RegionReport> = BTreeMap::new();
        for report in &reports {
            for it in &report.namespaces {
                let known = newest
                    .entry((it.namespace_id, it.shard_id.max(it.namespace_id)))
                    .or_insert(report);
                if known.applied_index < report.applied_index {
                    *known = report;
                }
            }
        }
        for (row, local) in
            rows.iter().zip(&mut described).filter(|(_, it)| it.regions == 0 || it.sharded)
        {
            let reports = Vec::from_iter(
                newest.range((row.id, 0)..=(row.id, u32::MAX)).map(|(_, it)| (*it).clone()),
            );
            if !reports.is_empty() {
                *local = description(row, &reports);
            }
            let missing = tables.shards_of(row).filter(|it| !newest.contains_key(&(row.id, it.id)));
            local.missing_regions = missing.count() as u32;
        }
        (described, reports)
    }

    /// Whether this store's replica is in the middle of restoring the namespace.
    pub(super) fn is_restoring(&self, row: &NamespaceRow) -> bool {
        self.regions.of_namespace(row).is_some_and(|region| {
            region.namespace(NamespaceId(row.id)).is_some_and(|state| state.is_restoring())
        })
    }

    /// The sharding of a namespace that is sharded, by the local metadata.
    pub(super) fn sharding(&self, name: &str) -> Option<rdb_types::Sharding> {
        let tables = self.namespaces.tables();
        tables
            .namespace(rdb_request::operation::name_of(name))?
            .shard
            .as_ref()
            .map(raft::Shard::sharding)
    }

    pub(super) fn is_sharded(&self, name: &str) -> bool {
        self.sharding(name).is_some()
    }

    /// Looks up a namespace, in the local metadata first.
    pub(super) async fn find_namespace(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<NamespaceRow, Error> {
        self.namespaces.find(name, deadline).await.map_err(Error::without_outcome)
    }
}

/// Describes a namespace from its row, and from one report of each of its regions.
fn description(row: &NamespaceRow, reports: &[raft::RegionReport]) -> raft::Namespace {
    let ids: Vec<_> = reports.iter().map(|report| RegionId(report.region_id)).collect();
    let views = modes::regions(NamespaceId(row.id), &ids, reports);
    let parts = reports.iter().flat_map(|report| &report.namespaces);
    let parts: Vec<_> = parts.filter(|part| part.namespace_id == row.id).collect();
    raft::Namespace {
        quota: row.quota,
        keyspace_events: Classes(row.keyspace_events).to_string(),
        id: row.id,
        name: row.name.clone(),
        mode: row.mode,
        state: modes::state(is_switching(row), &views) as i32,
        // The round trip fills in defaults that an older row omits.
        policies: Some(
            convert::policies(row.policies.as_ref())
                .map(|policies| raft::Policies {
                    atomics: convert::atomics_to_row(row.atomics()),
                    reads: convert::reads_to_row(row.reads()),
                    max_staleness_ms: row.policies.as_ref().and_then(|it| it.max_staleness_ms),
                    max_unreplicated_ms: row
                        .policies
                        .as_ref()
                        .and_then(|it| it.max_unreplicated_ms),
                    protect: row.is_protected().then_some(true),
                    ..convert::policies_to_wire(&policies)
                })
                .unwrap_or_else(|_| row.policies.clone().unwrap_or_default()),
        ),
        keys: parts.iter().map(|part| part.keys).sum(),
        bytes: parts.iter().map(|part| part.bytes).sum(),
        regions: parts.len() as u32,
        restoring: parts.iter().any(|part| part.restoring),
        missing_regions: 0,
        replicas: row.replicas,
        sharded: row.shard.is_some(),
        slot_shards: row.sharding().slot_shards(),
    }
}

/// The members that may hold a namespace.
pub(super) fn holders(tables: &MetaState, row: &NamespaceRow) -> BTreeSet<StoreId> {
    tables.regions_of(row).into_iter().flat_map(|it| tables.holders(it)).collect()
}

/// The stores that shall vote in a namespace's regions.
pub(super) fn voters(tables: &MetaState, row: &NamespaceRow) -> BTreeSet<StoreId> {
    let plan = tables.regions_of(row).first().and_then(|region| tables.plans.get(region));
    plan.map_or_else(|| tables.voters(), rdb_region::placement::voters)
}

/// Looks up a namespace in `tables`.
pub(super) fn find_row<'t>(tables: &'t MetaState, name: &str) -> Result<&'t NamespaceRow, Error> {
    let name = NamespaceName::of_request(name)
        .map_err(|error| Error::invalid("namespace", error.to_string()))?;
    tables.namespace(name.as_str()).ok_or_else(|| meta::not_found(name.as_str()).without_outcome())
}

/// Parses a name that must be spelled out: the empty name does not mean `default` here.
pub(super) fn explicit_name(name: &str) -> Result<NamespaceName, Error> {
    NamespaceName::parse(name)
        .map_err(|error| not_applied(Error::invalid("name", error.to_string())))
}

/// Validates the policies of a request and fills in the defaults. Those that it may leave unnamed stay so.
pub(super) fn policies_of(wire: Option<&raft::Policies>) -> Result<raft::Policies, Error> {
    let policies = convert::policies(wire).map_err(|(field, why)| Error::invalid(field, why))?;
    policies.check().map_err(|error| {
        let field = format!("policies.{}", error.field);
        let text = format!("policies.{error}");
        Error::invalid(&field, text).with("limit", error.limit)
    })?;
    let wire = wire.cloned().unwrap_or_default();
    Bounds::check(&wire).map_err(|(field, why)| Error::invalid(field, why))?;
    Ok(raft::Policies { durability: policies.durability.as_str().to_owned(), ..wire })
}

fn not_applied(error: Error) -> Error {
    error.outcome(Outcome::NotApplied)
}
