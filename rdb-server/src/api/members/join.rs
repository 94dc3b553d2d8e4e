//! Admits a new store, with its own id or an assigned one.

use super::MemberService;
use super::view::View;
use futures::future::BoxFuture;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::change_member::{Add, Change, Leave};
use rdb_proto::raft::{JoinReply, JoinRequest, Member, MemberState};
use rdb_region::meta::members::{refused, store_id};
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::Error;
use rdb_types::RegionId;
use std::sync::Arc;
use tokio::time::Instant;

impl MemberService {
    /// Adds the calling store to the store table, and returns what it needs to start its regions. A probe adds nothing,
    /// and needs no quorum.
    pub fn join<'a>(
        &'a self,
        context: &'a RequestContext,
        mut request: JoinRequest,
    ) -> BoxFuture<'a, JoinReply> {
        Box::pin(async move {
            let member = request.store.as_ref().and_then(|store| store.member.clone());
            let corrupt =
                request.salvage.as_ref().and_then(|it| it.inventory.as_ref()?.member.clone());
            let member = corrupt.or(member).unwrap_or_default();
            let detail = format!(
                "store={} address={} replace={}{}",
                member.store_id,
                member.address,
                request.replace,
                if request.replace_lost { " replace_lost=true" } else { "" }
            );
            let call = Call::from(Operation::Join).detail(detail).audited_if(!request.probe);
            let certificate_id = match context.credentials.identity() {
                Some(rdb_tls::Identity::Store(id)) => u32::from(*id),
                _ => 0,
            };
            // A rebuilt store keeps its certificate. Any store may probe, as it may in a handshake.
            let tables = self.namespaces.tables();
            let holder = match (&request.salvage, member.store_id) {
                (Some(_), id) => id,
                (None, 0) => {
                    tables.id_of(&member.store_uuid).map_or(request.replace, |id| id.get().into())
                }
                (None, _) => 0,
            };
            let inherits = certificate_id != 0 && tables.holds_certificate(holder, certificate_id);
            let is_probe = request.probe && request.salvage.is_none();
            request.certificate_id = if inherits { certificate_id } else { 0 };
            let call = Call {
                store_id: if inherits || is_probe { certificate_id } else { member.store_id },
                ..call
            };
            let work = |deadline| async move {
                crate::cluster::check_wire_version("the joining store", request.wire_version)?;
                let cluster = &self.store.context().cluster;
                if let Some(salvage) = request.salvage {
                    cluster.check_serving()?;
                    let salvage = Some(Box::pin(self.salvage(&member, salvage, deadline)).await?);
                    return Ok(JoinReply { salvage, ..JoinReply::default() });
                }
                let roster = if request.probe {
                    cluster.check_serving()?;
                    cluster.roster_after(0)
                } else {
                    self.add_member(request, &member, deadline).await?;
                    let meta = self.regions.require(RegionId::META)?;
                    meta.barrier(deadline).await?;
                    meta.metadata().map(|(tables, revision)| tables.roster(revision))
                };
                let bootstrap = Some(cluster.bootstrap_config().ok_or_else(Error::joining)?);
                Ok(JoinReply { bootstrap, roster, ..JoinReply::default() })
            };
            let reply = self.gate.run(context, call, work).await;
            let reply = reply.unwrap_or_else(|failed| JoinReply {
                error: Some(failed.error.to_wire()),
                ..JoinReply::default()
            });
            JoinReply { wire_version: WIRE_VERSION, ..reply }
        })
    }

    async fn add_member(
        &self,
        mut request: JoinRequest,
        member: &Member,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut view = self.members(self.current_tables(deadline).await?).await;
        // Polling the stores is slow. An earlier request of the same store may have been applied meanwhile.
        view.tables = self.namespaces.tables();
        if member.store_id == 0 {
            if view.tables.id_of(&member.store_uuid).is_some() {
                return Ok(());
            }
            let lost = lost_stores(&view, &member.address)?;
            if let (true, 0, [earlier @ .., last]) =
                (request.replace_lost, request.replace, &lost[..])
            {
                // A join replaces one store. The others were left behind by starts without the flag.
                for store in earlier {
                    let leave =
                        Change::Leave(Leave { accept_missing: lost.clone(), ..Leave::default() });
                    let after = self.change_member(&view.tables, *store, leave, Some(deadline));
                    view.tables = Arc::new(after.await?);
                }
                request.replace = *last;
            }
        } else if view.tables.has_joined(member)? {
            return Ok(());
        }
        view.check_address(&member.address)?;
        let replaced = match request.replace {
            0 => None,
            replaced => Some(view.replacement(store_id(replaced)?)?),
        };
        let change = Change::Add(Add { request: Some(request), replaced });
        self.change_member(&view.tables, member.store_id, change, Some(deadline)).await.map(drop)
    }
}

/// The members at a new store's address that may hold unreplicated writes. Fails unless all members there are dead.
fn lost_stores(view: &View, address: &str) -> Result<Vec<u32>, Error> {
    let mut lost = Vec::new();
    for (store, state) in view.tables.stores_at(address) {
        if view.responds(store) {
            return Err(refused(format!(
                "{address} is the address of store {store}, which is running: choose another --addr or --advertise-addr"
            )));
        }
        view.check_silent(store)?;
        lost.extend((state != MemberState::Joining).then_some(u32::from(store.get())));
    }
    Ok(lost)
}
