//! Operations on the cluster and on this store.

use super::ApiResult;
use super::access::Access;
use super::bounds::hide_bounds;
use super::gate::Gate;
use super::handles::Handles;
use super::namespaces::DirectiveService;
use crate::config::KeyChange;
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::reload::Reloader;
use crate::store::local::LocalStore;
use crate::stores::{Query, SILENCE, Stores};
use rdb_proto::{admin, raft};
use rdb_raft::transport::{Lane, TransportError};
use rdb_region::meta::MetaState;
use rdb_region::placement::Role;
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::{Error, Outcome};
use rdb_status::view::condense;
use rdb_types::{Reason, RegionId, StoreId};
use std::sync::Arc;
use std::time::Duration;

const RELAY_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports the status of the cluster, and controls its stores.
pub(crate) struct AdminService {
    gate: Arc<Gate>,
    store_id: StoreId,
    regions: Regions,
    store: LocalStore,
    namespaces: Namespaces,
    stores: Stores,
    reloader: Arc<Reloader>,
    directives: Arc<DirectiveService>,
    access: Arc<Access>,
}

impl AdminService {
    pub(super) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        directives: &Arc<DirectiveService>,
    ) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            store_id: handles.store_id,
            regions: handles.regions.clone(),
            store: handles.store.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            reloader: handles.reloader.clone(),
            directives: directives.clone(),
            access: handles.access.clone(),
        })
    }

    /// Reports all stores, regions and namespaces. Uses local metadata, so it needs no quorum.
    pub(crate) async fn cluster_status(
        &self,
        context: &RequestContext,
        routing_only: bool,
    ) -> ApiResult<admin::ClusterStatusResponse> {
        let work = |_| async move {
            let query = if routing_only { Query::brief() } else { Query::default() };
            let mut status = self.gather_status(&self.namespaces.tables(), &query).await;
            condense(&mut status);
            hide_bounds(&*self.access, context, &mut status, routing_only);
            Ok(status)
        };
        if !routing_only {
            return self.gate.run(context, Operation::ClusterStatus, work).await;
        }
        let (caller, mut status) = self.gate.run_as(context, Operation::Routing, work).await?;
        status.namespaces.retain(|row| !row.deleted && caller.can_list(&row.name));
        Ok(routes_of(status))
    }

    /// Combines the tables with the stores' answers to `query`.
    pub(super) async fn gather_status(
        &self,
        tables: &MetaState,
        query: &Query,
    ) -> admin::ClusterStatusResponse {
        let statuses = self.stores.query(tables.stores.keys().copied(), query).await;
        let stores = statuses.into_iter().map(|(store, status)| {
            let row = tables.stores.get(&store).cloned().unwrap_or_default();
            let (status, error) = match status {
                Ok(status) => (Some(status), String::new()),
                Err(error) => {
                    (None, self.regions.context().events.last_failure(store).unwrap_or(error))
                }
            };
            admin::StoreSummary {
                state: rdb_region::meta::members::shown_state(&row).into(),
                member: row.member,
                non_voting: row.non_voting,
                zone: row.zone,
                redis: row.redis.map(|it| admin::DiscoveryPorts {
                    sentinel: it.sentinel,
                    sentinel_name: it.sentinel_name,
                    cluster: it.cluster,
                }),
                reachable: status.is_some(),
                error,
                status,
            }
        });
        let cluster = tables.cluster.clone().unwrap_or_default();
        let tokens = tables.auth.tokens().map(|token| &token.row);
        let expiries = tokens.filter(|row| row.expires_at_ms > 0).map(|row| admin::TokenExpiry {
            name: row.name.clone(),
            expires_at_ms: row.expires_at_ms,
            ttl_ms: row.ttl_ms,
        });
        let now_ms = self.regions.context().clock.unix_ms();
        let migrations = tables.migrations.values().filter(|it| it.is_running(now_ms));
        admin::ClusterStatusResponse {
            token_expiries: expiries.collect(),
            loads: tables.loads.values().filter(|it| it.is_unfinished()).cloned().collect(),
            databases: rdb_region::meta::databases::namespaces_of(&cluster),
            first_databases: cluster.databases.clone().unwrap_or_default().first,
            migrations: migrations.map(super::migrations::redacted).collect(),
            archives: tables.archives_at(now_ms).collect(),
            cluster_id: cluster.cluster_id,
            stores: stores.collect(),
            removed_stores: tables.removed.keys().map(|id| u32::from(id.get())).collect(),
            last_backup_ms: cluster.last_backup_ms,
            redis_primary: tables.primary().map(|(store, addresses)| admin::AnnouncedPrimary {
                store_id: store.get().into(),
                epoch: tables.primary_epoch(),
                address: addresses.data.clone(),
                cluster_address: addresses.cluster.clone(),
            }),
            regions: cluster.regions,
            placement: Some(tables.placement()),
            preferred_zones: cluster.preferred_zones,
            // The bounds of merged shards are keys, which the caller may not be allowed to read.
            plans: tables
                .plans
                .values()
                .map(|it| raft::RegionPlan { merged: Vec::new(), ..it.clone() })
                .collect(),
            namespaces: tables.namespaces.values().cloned().collect(),
            shards: tables
                .namespaces
                .values()
                .flat_map(|root| tables.all_shards(root).skip(1))
                .map(brief)
                .collect(),
            answered_by: u32::from(self.store_id.get()),
        }
    }

    /// Transfers leadership of one region, or of all regions that this store leads.
    pub(crate) async fn transfer_leader(
        &self,
        context: &RequestContext,
        request: &admin::TransferLeaderRequest,
    ) -> ApiResult<admin::TransferLeaderResponse> {
        let work = |_| async move {
            let to = match request.to_store {
                0 => None,
                id => Some(StoreId::new(u64::from(id)).ok_or_else(|| {
                    Error::invalid("to_store", format!("{id} is not a store id"))
                })?),
            };
            let tables = self.namespaces.tables();
            let region = RegionId(request.region_id);
            let is_better = |store: &StoreId| {
                to.is_some_and(|to| tables.preference(*store) < tables.preference(to))
                    && self.stores.contact_age(*store).is_some_and(|age| age < SILENCE)
                    && (region.0 == 0 || tables.role(region, *store) == Some(Role::Voter))
            };
            if let Some(store) = tables.voters().into_iter().find(is_better) {
                let why = format!(
                    "leaders would return to zone {:?}: change the order with `flaredb cluster prefer-zones`",
                    tables.zone(store)
                );
                return Err(Error::invalid("to_store", why).outcome(Outcome::NotApplied));
            }
            if tables.plans.contains_key(&region) && self.regions.get(region).is_none() {
                self.transfer_remote_leader(&tables, region, request.to_store).await?;
                return Ok(admin::TransferLeaderResponse { regions: vec![region.0] });
            }
            let targets = match request.region_id {
                0 => {
                    let mut all = self.regions.all();
                    // A store need not vote in every region.
                    if let Some(to) = to {
                        all.retain(|region| tables.role(region.id(), to) == Some(Role::Voter));
                    }
                    all
                }
                id => vec![self.regions.get(RegionId(id)).ok_or_else(|| {
                    Error::invalid("region_id", format!("there is no region {id} here"))
                })?],
            };
            let mut regions = Vec::new();
            for region in &targets {
                if region.transfer_leader(to).await? {
                    regions.push(region.id().0);
                }
            }
            if regions.is_empty() {
                let not_leader = targets.iter().find_map(|region| region.not_leader_error());
                let no_candidate =
                    || Error::invalid("to_store", "no other store could lead these regions");
                return Err(not_leader.unwrap_or_else(no_candidate));
            }
            Ok(admin::TransferLeaderResponse { regions })
        };
        let call = Call::from(Operation::TransferLeader)
            .detail(format!("region={} to_store={}", request.region_id, request.to_store));
        self.gate.run(context, call, work).await
    }

    /// Asks the leader of a region that this store does not hold to hand over.
    async fn transfer_remote_leader(
        &self,
        tables: &MetaState,
        region: RegionId,
        to_store: u32,
    ) -> Result<(), Error> {
        let reports = self.stores.reports(tables, [region].into()).await;
        let newest = reports.iter().filter(|it| it.region_id == region.0 && it.quorum);
        let newest = newest.max_by_key(|it| (it.term, it.applied_index));
        let Some((leader, report)) =
            newest.and_then(|it| Some((StoreId::new(it.leader.into())?, it)))
        else {
            let text = format!("region {region} has no leader with a quorum");
            return Err(Error::new(Reason::NoQuorum, text).outcome(Outcome::NotApplied));
        };
        if to_store != 0 && !report.voters.contains(&to_store) {
            let why = format!("store {to_store} is not a voter in region {region}");
            return Err(Error::invalid("to_store", why).with("region", region));
        }
        let request = raft::peer_request::Body::MoveLeader(raft::MoveLeader { to_store });
        match self.stores.ask(leader, Lane::Control, region, request, RELAY_TIMEOUT).await {
            Ok(raft::peer_response::Body::TransferLeader(reply)) if reply.accepted => Ok(()),
            Ok(_) => {
                let text = format!("store {leader} did not hand region {region} over; try again");
                Err(Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied))
            }
            Err(why) => Err(Error::new(Reason::NotReady, why).outcome(Outcome::Unknown)),
        }
    }

    /// Reloads this store's configuration.
    pub(crate) async fn reload(
        &self,
        context: &RequestContext,
    ) -> ApiResult<admin::ReloadResponse> {
        let work = |deadline| async move {
            let reloaded = self.reloader.reload()?;
            let databases = self.directives.report(deadline).await;
            let lines =
                |changes: &[KeyChange]| Vec::from_iter(changes.iter().map(KeyChange::to_string));
            Ok(admin::ReloadResponse {
                store_id: u32::from(self.store_id.get()),
                changed: [lines(&reloaded.changed), databases.changed()].concat(),
                waiting: lines(&reloaded.waiting),
                warnings: [reloaded.warnings, Vec::from_iter(databases.warnings)].concat(),
            })
        };
        self.gate.run(context, Operation::Reload, work).await
    }

    /// Sets the log filter of this process, or of `store`.
    pub(crate) async fn set_log_level(
        &self,
        context: &RequestContext,
        store: Option<&str>,
        level: &str,
    ) -> ApiResult<admin::SetLogLevelResponse> {
        let work = |_| async move {
            let store = match store {
                Some(id) => id.parse().ok().and_then(StoreId::new),
                None => Some(self.store_id),
            };
            let store = store.ok_or_else(|| Error::invalid("store_id", "it is not a store id"))?;
            let (before, level) = match store == self.store_id {
                true => self.reloader.set_log_level(level)?,
                false => self.relay_log_level(store, level).await?,
            };
            Ok(admin::SetLogLevelResponse { store_id: u32::from(store.get()), before, level })
        };
        let detail = match store {
            Some(store) => format!("level={level} store={store}"),
            None => format!("level={level}"),
        };
        let call = Call::from(Operation::SetLogLevel).detail(detail).audited_if(!level.is_empty());
        self.gate.run(context, call, work).await
    }

    async fn relay_log_level(
        &self,
        store: StoreId,
        level: &str,
    ) -> Result<(String, String), Error> {
        self.namespaces.tables().member(store)?;
        let level = level.to_owned();
        let request = raft::peer_request::Body::LogLevel(raft::LogLevelRequest { level });
        let transport = &self.store.context().transport;
        match transport.call(store, Lane::Control, RegionId(0), request, RELAY_TIMEOUT).await {
            Ok(raft::peer_response::Body::LogLevel(reply)) => Ok((reply.before, reply.level)),
            Ok(_) => Err(Error::new(Reason::NotReady, "unexpected response")),
            Err(TransportError::Refused(error)) => Err(error),
            Err(error) => Err(Error::new(Reason::NotReady, error.to_string())),
        }
    }

    /// Advances the clock to the requested time.
    pub(crate) async fn advance_clock(
        &self,
        context: &RequestContext,
        request: &admin::AdvanceClockRequest,
    ) -> ApiResult<()> {
        let work =
            |deadline| async move { self.store.advance_clock(request.to_unix_ms, deadline).await };
        let call = Call::from(Operation::AdvanceClock)
            .detail(format!("to_unix_ms={}", request.to_unix_ms));
        self.gate.run(context, call, work).await
    }
}

/// The parts of a shard's row that differ from its namespace's, and that a status needs.
fn brief(row: &raft::NamespaceRow) -> raft::NamespaceRow {
    let range = |it: raft::Shard| raft::Shard {
        ancestors: Vec::new(),
        first_token: Default::default(),
        ..it
    };
    raft::NamespaceRow {
        id: row.id,
        region_id: row.region_id,
        shard: row.shard.clone().map(range),
        ..Default::default()
    }
}

/// The part of a status that a client needs to find the leaders.
fn routes_of(status: admin::ClusterStatusResponse) -> admin::ClusterStatusResponse {
    let leader = |report: raft::RegionReport| raft::RegionReport {
        region_id: report.region_id,
        leader: report.leader,
        term: report.term,
        ..Default::default()
    };
    let store = |store: admin::StoreSummary| admin::StoreSummary {
        status: store.status.map(|status| raft::StoreStatus {
            regions: status.regions.into_iter().map(leader).collect(),
            ..Default::default()
        }),
        error: String::new(),
        redis: None,
        ..store
    };
    let namespace = |row: raft::NamespaceRow| raft::NamespaceRow {
        id: row.id,
        name: row.name,
        mode: row.mode,
        region_id: row.region_id,
        replicas: row.replicas,
        shard: row.shard,
        ..Default::default()
    };
    admin::ClusterStatusResponse {
        stores: status.stores.into_iter().map(store).collect(),
        namespaces: status.namespaces.into_iter().map(namespace).collect(),
        last_backup_ms: 0,
        redis_primary: None,
        migrations: Vec::new(),
        archives: Vec::new(),
        token_expiries: Vec::new(),
        plans: Vec::new(),
        ..status
    }
}
