//! Tells a corrupt store whether the cluster can do without it, and passes its writes to the replicas.
//! [`crate::store::salvage`] is the other end. `REFUSED` is final, and any other error is a reason to wait.

use super::MemberService;
use super::view::{View, stores_with_verb, wait};
use crate::stores::{observed, reports_of};
use futures::future::{join_all, try_join_all};
use rdb_diagnostics::events::kind;
use rdb_proto::events::Event;
use rdb_proto::kv::Mode;
use rdb_proto::raft::salvage::Stage;
use rdb_proto::raft::salvage_reply::Received;
use rdb_proto::raft::{
    Member, MemberState, OwnWrites, RegionReport, Salvage, SalvageReply, StoreRow, peer_request,
    peer_response,
};
use rdb_raft::transport::Lane;
use rdb_region::meta::MetaState;
use rdb_region::meta::members::{is_abandoned, refused, shown_state, store_id};
use rdb_region::placement::allocator::awaited_rescues;
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

const REPLICA_TIMEOUT: Duration = Duration::from_secs(3);

impl MemberService {
    pub(super) async fn salvage(
        &self,
        member: &Member,
        request: Salvage,
        deadline: Instant,
    ) -> Result<SalvageReply, Error> {
        let (stage, inventory) = (request.stage(), request.inventory.unwrap_or_default());
        let (store, tables, context) =
            (store_id(member.store_id)?, self.namespaces.tables(), self.store.context());
        if tables.cluster.as_ref().is_none_or(|it| it.cluster_id != inventory.cluster_id) {
            return wait(format!(
                "store {} is still joining, or belongs to another cluster",
                context.me
            ));
        }
        if tables.member(store)?.member.as_ref().is_none_or(|it| it.store_uuid != member.store_uuid)
        {
            return Err(refused(format!("store {store} has another data directory")));
        }
        let starts = inventory.incarnations.unwrap_or_default();
        if context.cluster.is_older_copy(member.store_id, &starts) {
            return Err(refused(format!(
                "what is left of this data directory lacks the last start of store {store}"
            )));
        }
        if stage != Stage::Running {
            let kind = if stage == Stage::Rebuilding {
                kind::STORE_REBUILDING
            } else {
                kind::STORE_FAILED
            };
            let id = format!(
                "{:016x}-corrupt-{}",
                starts.incarnations.first().unwrap_or(&0),
                stage as i32
            );
            context.events.record(Event {
                id,
                store_id: member.store_id,
                ..kind.event(request.why)
            });
        }
        if matches!(stage, Stage::GivenUp | Stage::Rebuilding) {
            return Ok(SalvageReply::default());
        }
        // This needs no quorum, which may be lost with the store.
        check_copies(&tables, store)?;
        let view = self.members(self.current_tables(deadline).await?).await;
        check_copies(&view.tables, store)?;
        view.check_rebuild(store, stage)?;

        let received = inventory.logs.into_iter().map(|log| self.pass_on(&view, store, log));
        let eventual = view.tables.rows().filter(|row| {
            let was_eventual = row.mode() == Mode::Eventual || row.attempt > 0;
            was_eventual
                && !row.deleted
                && view.tables.holders(self.regions.region_of(row)).contains(&store)
        });
        Ok(SalvageReply {
            store: Some(view.tables.member(store)?.clone()),
            eventual: eventual.map(|row| (row.id, row.name.clone())).collect(),
            received: try_join_all(Vec::from_iter(received)).await?,
        })
    }

    /// Sends a store's writes to the other replicas, and returns the answer of the one that has the most.
    async fn pass_on(
        &self,
        view: &View,
        store: StoreId,
        log: OwnWrites,
    ) -> Result<Received, Error> {
        let Some(row) = view.tables.row(NamespaceId(log.namespace_id)).filter(|row| !row.deleted)
        else {
            return Ok(Received { sequence: u64::MAX, is_sealed: true });
        };
        let region = self.regions.region_of(row);
        let (request, mut asked) = (
            peer_request::Body::Salvage(OwnWrites { origin: store.get().into(), ..log }),
            Vec::new(),
        );
        for replica in view.intact_replicas(region, store) {
            asked.push(self.stores.ask(
                replica,
                Lane::Bulk,
                region,
                request.clone(),
                REPLICA_TIMEOUT,
            ));
        }
        let mut most = None::<Received>;
        for answer in join_all(asked).await {
            match answer {
                Ok(peer_response::Body::Salvaged(it)) => {
                    most = most.filter(|most| most.sequence > it.sequence).or(Some(it))
                }
                other => {
                    return wait(format!(
                        "a replica of region {region} cannot take its writes yet: {}",
                        other.err().unwrap_or_default()
                    ));
                }
            }
        }
        most.map_or_else(|| wait(format!("region {region} has no intact replica")), Ok)
    }
}

/// The regions of which a store has a replica.
fn regions_of(tables: &MetaState, store: StoreId) -> BTreeSet<RegionId> {
    let first = tables.cluster.iter().flat_map(|it| &it.regions).map(|it| RegionId(it.id));
    let planned =
        tables.plans.values().filter(|plan| !plan.is_splitting).map(|plan| RegionId(plan.id));
    first.chain(planned).filter(|region| tables.holders(*region).contains(&store)).collect()
}

/// Refuses a rebuild that no store's return would make possible.
fn check_copies(tables: &MetaState, store: StoreId) -> Result<(), Error> {
    if matches!(shown_state(tables.member(store)?), MemberState::Leaving | MemberState::Removed) {
        return Err(refused(format!("store {store} has left the cluster, or is leaving it")));
    }
    for region in regions_of(tables, store) {
        let voters = tables
            .plans
            .get(&region)
            .map_or_else(|| tables.voters(), rdb_region::placement::voters);
        // A joining store may yet get a vote.
        let is_growing = tables.stores.values().any(|row| row.state() == MemberState::Joining);
        if voters.contains(&store)
            && voters.len() < 3
            && !is_growing
            && !is_droppable(tables, region)
        {
            return Err(refused(format!(
                "region {region} has no quorum without it. Restore a backup, or see `rdb-server --recover`"
            )));
        }
    }
    Ok(())
}

fn is_droppable(tables: &MetaState, region: RegionId) -> bool {
    !tables.is_first_region(region) && tables.is_unused(region)
}

impl View {
    fn report_of(&self, store: StoreId, region: RegionId) -> Option<&RegionReport> {
        reports_of(self.statuses.get(&store)?.as_ref().ok()?, &[region]).first()
    }

    fn is_reliable(&self, store: StoreId) -> bool {
        matches!(self.statuses.get(&store), Some(Ok(it)) if it.slow_disk_ms == 0 && !it.is_stopping)
    }

    fn intact_replicas(&self, region: RegionId, except: StoreId) -> Vec<StoreId> {
        let mut stores = self.tables.holders(region);
        stores.retain(|store| {
            *store != except
                && self
                    .report_of(*store, region)
                    .is_some_and(|it| it.damage.is_empty() && !it.resyncing)
        });
        stores
    }

    /// Checks that a store could be replaced now.
    fn check_rebuild(&self, store: StoreId, stage: Stage) -> Result<(), Error> {
        for region in regions_of(&self.tables, store)
            .into_iter()
            .filter(|it| !is_droppable(&self.tables, *it))
        {
            let voters = self.newest_report(region.0).map_or(&[][..], |report| &report.voters);
            let others =
                voters.iter().filter_map(|id| StoreId::new((*id).into())).filter(|id| *id != store);
            if others
                .filter(|id| self.is_reliable(*id) && self.report_of(*id, region).is_some())
                .count()
                * 2
                <= voters.len()
            {
                return wait(format!("region {region} has no quorum without it"));
            }
            if self.intact_replicas(region, store).is_empty() {
                return wait(format!(
                    "no other store that responds has an intact replica of region {region}"
                ));
            }
        }
        if stage == Stage::Stopped {
            return self.replacement(store).map(drop);
        }
        let missing = &self.blockers(store) - &BTreeSet::from([store]);
        if !missing.is_empty() {
            return wait(format!("{} not respond", stores_with_verb(&missing)));
        }
        let observed = observed(&self.statuses);
        // The replacement could not finish, and this store would no longer vote.
        if let Some(hung) = self.fenced_with(store).into_iter().find(|it| observed.is_hung(*it)) {
            return wait(format!("the disk of store {hung} hangs"));
        }
        let rescues = awaited_rescues(&self.tables, &observed);
        if let Some(region) = rescues.intersection(&regions_of(&self.tables, store)).next() {
            return wait(format!("region {region} must first move a vote to an intact store"));
        }
        // Running stores take turns, so that the regions keep their quorums.
        for (other, status) in self.statuses.range(..store) {
            let able = status.iter().filter(|it| it.rebuild_obstacle.is_empty());
            if able.flat_map(|it| &it.regions).any(|it| !it.damage.is_empty()) {
                return wait(format!("store {other} is corrupt too, and goes first"));
            }
        }
        // A replacement may be waiting for this store, whose corrupt replica cannot complete a fence.
        let is_changing = |id, row: &StoreRow| match row.state() {
            MemberState::Up => false,
            MemberState::Joining => {
                !store_id(row.replaces).is_ok_and(|it| self.tables.stores.contains_key(&it))
            }
            MemberState::Leaving | MemberState::Removed => !is_abandoned(id, row),
        };
        match self.tables.stores.iter().find(|(id, row)| **id != store && is_changing(**id, row)) {
            Some((other, _)) => wait(format!("store {other} is joining or leaving")),
            None => Ok(()),
        }
    }
}
