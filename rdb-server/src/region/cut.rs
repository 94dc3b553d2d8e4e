//! Reads several regions at one point in time.
//!
//! 1. [`Regions::hold_writes`] pauses their leaders' proposals.
//! 2. Each reading store notes its replicas' positions ([`Cut::of`]) and then takes its view.
//! 3. When all stores have, each asks a quorum of each region for its commit index ([`Cut::confirm`]).
//!
//! Between steps 2 and 3 lies an instant at which every view existed, and no confirmation had begun. A view has only
//! committed entries, so a region's commit index was at least its position then. If it is no higher afterwards, every view
//! shows its region as of that instant. A hold that expired or missed a new leader can therefore only fail the confirmation.

use super::route::deleted;
use super::{Region, Regions};
use crate::peer::strong::hold::{Holder, MAX_HOLD};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all, try_join_all};
use rand::Rng;
use rdb_proto::raft::{HoldWrites, NamespaceRow, peer_request};
use rdb_raft::transport::Lane;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_types::{NamespaceId, Reason, RegionId, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The regions that each store is thought to lead.
pub(crate) type Leaders = BTreeMap<StoreId, Vec<RegionId>>;

/// The positions of local replicas, from just before a view was taken.
pub(crate) struct Cut(Vec<(Region, u64)>);

impl Cut {
    /// Waits until the replicas have applied what is committed. Take the view next.
    pub(crate) async fn of(regions: Vec<Region>, deadline: Instant) -> Result<Cut, Error> {
        try_join_all(regions.iter().map(|region| region.barrier(deadline))).await?;
        let position = |region: Region| {
            let index = region.applied_index();
            (region, index)
        };
        Ok(Cut(regions.into_iter().map(position).collect()))
    }

    /// Whether no region has committed anything beyond its position.
    pub(crate) async fn confirm(&self, deadline: Instant) -> Result<bool, Error> {
        let commits = self.0.iter().map(|(region, _)| region.peer.barrier(deadline));
        let commits = try_join_all(commits).await?;
        Ok(self.0.iter().zip(commits).all(|((_, position), commit)| commit <= *position))
    }

    /// The error of a read whose confirmations failed until its deadline.
    pub(crate) fn unconfirmed() -> Error {
        let text = "the regions could not be read at one point in time, because some did not pause in time or changed their leader; try again, or allow a longer timeout";
        Error::new(Reason::NotReady, text)
    }
}

impl Region {
    /// Checks that the replica has neither handed a namespace over nor dropped it.
    pub(crate) fn check_still_holds(&self, row: &NamespaceRow) -> Result<(), Error> {
        self.peer.check_holds(NamespaceId(row.id))?;
        self.dropped_in(NamespaceId(row.id)).map_or(Ok(()), |_| Err(deleted(&row.name)))
    }
}

/// Paused proposals. Dropping it resumes them.
pub(crate) struct WriteHold {
    regions: Regions,
    leaders: Leaders,
    id: u64,
    began: Instant,
}

impl Regions {
    /// Pauses the proposals of these leaders, as far as they respond, and waits for those in flight.
    pub(crate) async fn hold_writes(&self, leaders: Leaders) -> WriteHold {
        let id = tasks::random().next_u64();
        let hold = WriteHold { regions: self.clone(), leaders, id, began: Instant::now() };
        join_all(hold.send(false)).await;
        hold
    }

    /// Starts or ends a store's hold on this store's replicas. The future resolves once they have no proposal in flight.
    pub(crate) fn serve_hold(&self, from: StoreId, request: &HoldWrites) -> BoxFuture<'static, ()> {
        let holder: Holder = (from, request.id);
        let regions = request.regions.iter().filter_map(|id| self.get(RegionId(*id)));
        let all = Vec::from_iter(regions.map(|region| region.peer.holds().clone()));
        for holds in &all {
            match request.release {
                true => holds.release(holder),
                false => holds.hold(holder),
            }
        }
        async move {
            for holds in all {
                holds.drained().await;
            }
        }
        .boxed()
    }
}

impl WriteHold {
    /// Ends the hold. Returns how long to wait before the leaders accept another.
    pub(crate) fn release(self) -> Duration {
        self.began.elapsed().min(MAX_HOLD)
    }

    /// The requests take effect even if the futures are dropped.
    fn send(&self, release: bool) -> Vec<BoxFuture<'static, ()>> {
        let context = self.regions.context();
        let send = |(store, regions): (&StoreId, &Vec<RegionId>)| {
            let regions = regions.iter().map(|region| region.0).collect();
            let request = HoldWrites { id: self.id, regions, release };
            if *store == context.me {
                return self.regions.serve_hold(*store, &request);
            }
            let request = peer_request::Body::HoldWrites(request);
            let call =
                context.transport.call(*store, Lane::Control, RegionId(0), request, MAX_HOLD);
            call.map(drop).boxed()
        };
        self.leaders.iter().map(send).collect()
    }
}

impl Drop for WriteHold {
    fn drop(&mut self) {
        drop(self.send(true));
    }
}
