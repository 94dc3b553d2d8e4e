//! Adds, lists and removes stores, and changes their roles.
//!
//! An operation checks the change against the stores that respond, and records it in the store table. A background task then
//! changes each region's Raft group to match (`crate::store::membership`).

mod join;
mod placed;
mod salvage;
mod view;

use super::ApiResult;
use super::gate::Gate;
use super::handles::Handles;
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::router::Router;
use crate::store::local::LocalStore;
use crate::stores::{Query, Stores};
use futures::future::BoxFuture;
use rdb_proto::admin;
use rdb_proto::raft::change_member::{Change, SetRole};
use rdb_proto::raft::{self, MemberState, command, command_outcome};
use rdb_region::meta::members::{refused, store_id};
use rdb_region::meta::{self, MetaState};
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, RegionId, StoreId};
use std::sync::Arc;
use tokio::time::Instant;
use view::{View, recorded_info};

/// Adds, lists and removes stores.
pub struct MemberService {
    gate: Arc<Gate>,
    store_id: StoreId,
    router: Router,
    regions: Regions,
    store: LocalStore,
    namespaces: Namespaces,
    stores: Stores,
}

impl MemberService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            store_id: handles.store_id,
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            store: handles.store.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
        })
    }

    /// Lists current and former members. Uses local metadata, so it needs no quorum.
    pub fn list_members<'a>(
        &'a self,
        context: &'a RequestContext,
        request: admin::ListMembersRequest,
    ) -> BoxFuture<'a, ApiResult<admin::ListMembersResponse>> {
        Box::pin(async move {
            let work = |_| async move {
                let tables = self.namespaces.tables();
                let cluster = tables.cluster.as_ref().ok_or_else(Error::joining)?;
                let rows = tables.stores.iter().chain(&tables.removed);
                let mut members: Vec<_> = if request.local {
                    rows.map(|(id, row)| recorded_info(*id, row)).collect()
                } else {
                    let view = self.members(tables.clone()).await;
                    rows.map(|(id, row)| view.info(*id, row)).collect()
                };
                // A store leaves the meta region before its removal is recorded there, and learns of it from the roster.
                let me = u32::from(self.store_id.get());
                let this_member = members.iter_mut().find(|member| member.store_id == me);
                if let Some(this_member) =
                    this_member.filter(|_| self.store.context().cluster.has_left())
                {
                    this_member.set_state(MemberState::Removed);
                    this_member.pending.clear();
                    this_member.reachable = false;
                }
                members.sort_by_key(|member| member.store_id);
                Ok(admin::ListMembersResponse {
                    members,
                    cluster_id: cluster.cluster_id.clone(),
                    answered_by: me,
                })
            };
            let operation = if request.local { Operation::Routing } else { Operation::ListMembers };
            self.gate.run(context, operation, work).await
        })
    }

    /// Starts to remove a store.
    pub fn remove_member<'a>(
        &'a self,
        context: &'a RequestContext,
        request: admin::RemoveMemberRequest,
    ) -> BoxFuture<'a, ApiResult<admin::RemoveMemberResponse>> {
        if request.cancel_store_id != 0 {
            return Box::pin(self.cancel_removal(context, request));
        }
        Box::pin(async move {
            let work = |deadline| async move {
                let store = store_id(request.store_id)?;
                let view = self.members(self.current_tables(deadline).await?).await;
                let row = view.tables.member(store)?;
                let mut response = admin::RemoveMemberResponse {
                    member: Some(view.info(store, row)),
                    ..admin::RemoveMemberResponse::default()
                };
                if row.state() == MemberState::Removed {
                    return Ok(response);
                }
                let leave = view.removal(store, request.accept_missing)?;
                if !leave.accept_missing.contains(&request.store_id)
                    && view.tables.voters().contains(&store)
                    && let Some(why) = view.lack_of_space(store)
                {
                    return Err(refused(format!("cannot drain store {store}: {why}")));
                }
                response.missing.clone_from(&leave.accept_missing);
                let commit_deadline = (!request.dry_run).then_some(deadline);
                let after = self.change_member(
                    &view.tables,
                    request.store_id,
                    Change::Leave(leave),
                    commit_deadline,
                );
                response.warnings = warnings(&after.await?);
                response.warnings.extend(view.placement_warnings(store));
                Ok(response)
            };
            let call = Call::from(Operation::RemoveMember)
                .detail(format!(
                    "store={} accept_missing={}",
                    request.store_id, request.accept_missing
                ))
                .audited_if(!request.dry_run);
            self.gate.run(context, call, work).await
        })
    }

    async fn cancel_removal(
        &self,
        context: &RequestContext,
        request: admin::RemoveMemberRequest,
    ) -> ApiResult<admin::RemoveMemberResponse> {
        let id = request.cancel_store_id;
        let work = |deadline| async move {
            let (store, tables) = (store_id(id)?, self.current_tables(deadline).await?);
            let after = self.change_member(
                &tables,
                id,
                Change::EndDrain(false),
                (!request.dry_run).then_some(deadline),
            );
            let view = self.members(Arc::new(after.await?)).await;
            let member = Some(view.info(store, view.tables.member(store)?));
            let warning = (!tables.member(store)?.is_draining)
                .then(|| format!("nothing to cancel: store {id} is not being removed"));
            Ok(admin::RemoveMemberResponse {
                member,
                warnings: Vec::from_iter(warning),
                ..Default::default()
            })
        };
        let call = Call::from(Operation::RemoveMember).detail(format!("store={id} cancel"));
        self.gate.run(context, call.audited_if(!request.dry_run), work).await
    }

    /// Starts to promote or demote a store.
    pub fn set_member_role<'a>(
        &'a self,
        context: &'a RequestContext,
        request: admin::SetMemberRoleRequest,
    ) -> BoxFuture<'a, ApiResult<admin::SetMemberRoleResponse>> {
        Box::pin(async move {
            let work = |deadline| async move {
                let (store, non_voting) = (store_id(request.store_id)?, request.non_voting);
                let view = self.members(self.current_tables(deadline).await?).await;
                let row = view.tables.member(store)?;
                if non_voting {
                    view.check_quorum_without(store)?;
                } else if row.non_voting
                    && view.tables.stores.contains_key(&store)
                    && !view.responds(store)
                {
                    return Err(refused(format!(
                        "store {store} does not respond, so its vote would endanger the quorum: start it first"
                    )));
                }
                let change = Change::SetRole(SetRole { non_voting });
                let after =
                    self.change_member(&view.tables, request.store_id, change, Some(deadline));
                let mut warnings = warnings(&after.await?);
                warnings.extend(view.placement_warnings(store).into_iter().filter(|_| non_voting));
                Ok(admin::SetMemberRoleResponse { warnings })
            };
            let call = Call::from(Operation::SetMemberRole)
                .detail(format!("store={} non_voting={}", request.store_id, request.non_voting));
            self.gate.run(context, call, work).await
        })
    }

    /// The metadata tables, confirmed with a quorum.
    async fn current_tables(&self, deadline: Instant) -> Result<Arc<MetaState>, Error> {
        let tables = self.namespaces.refresh(deadline).await.map_err(|mut error| {
            if error.reason == Reason::NoQuorum {
                error.message.push_str(
                    ". Members cannot change without a quorum; if it is lost for good, see `rdb-server --recover`",
                );
            }
            error.outcome(Outcome::NotApplied)
        })?;
        match tables.cluster {
            Some(_) => Ok(tables),
            None => Err(meta::not_initialised()),
        }
    }

    /// Polls the stores, and combines their statuses with the tables.
    async fn members(&self, tables: Arc<MetaState>) -> View {
        View {
            statuses: self.stores.query(tables.stores.keys().copied(), &Query::brief()).await,
            now_ms: self.router.unix_ms(),
            tables,
        }
    }

    /// Tries a change on a copy of the tables and returns the copy. With a deadline, also commits the change.
    async fn change_member(
        &self,
        tables: &MetaState,
        store_id: u32,
        change: Change,
        commit_deadline: Option<Instant>,
    ) -> Result<MetaState, Error> {
        let change = raft::ChangeMember { store_id, change: Some(change) };
        let mut after = tables.clone();
        after.change_member(&change)?;
        let Some(deadline) = commit_deadline else {
            return Ok(after);
        };
        let meta = self.regions.require(RegionId::META)?;
        let kind = command::Kind::ChangeMember(change);
        if let command_outcome::Outcome::Error(error) = meta.command(kind, deadline).await? {
            return Err(Error::from_wire(error));
        }
        // So that the caller's next listing shows it. The change is committed either way.
        let _ = meta.barrier(deadline).await;
        Ok(after)
    }
}

fn warnings(tables: &MetaState) -> Vec<String> {
    let warning = match tables.voters().len() {
        1 => "the cluster will have one voter, so strong namespaces stop if it fails",
        2 => {
            "the cluster will have two voters, so strong namespaces stop if either fails: add a third"
        }
        _ => return Vec::new(),
    };
    vec![warning.to_owned()]
}
