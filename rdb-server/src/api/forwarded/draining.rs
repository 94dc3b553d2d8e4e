//! Moves the requests of other stores to other replicas before this store stops, and while its disk is slow or full.
//!
//! Invariant: once draining has begun, a request is either answered in full or rejected as not applied, unless
//! [`DRAIN_TIMEOUT`] passes first.

use super::ForwardedService;
use crate::region::Regions;
use crate::router::{Router, effect_of};
use futures::future::join_all;
use rdb_proto::raft::forward::{Request, inspect::Subject};
use rdb_proto::raft::planned_replica::Role;
use rdb_proto::raft::{Forward, NamespaceRow, peer_request};
use rdb_raft::transport::Lane;
use rdb_runtime::disk_health::rejection;
use rdb_runtime::disk_space::Level;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::{Reason, RegionId, StoreId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The longest wait for the handovers of the other stores, and for their requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the requests in flight are counted. The last answers also get this long to leave.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Counts a request until it is dropped.
pub(super) type InFlight = Arc<()>;

#[derive(Default)]
pub(super) struct Draining {
    begun: CancellationToken,
    in_flight: InFlight,
}

impl ForwardedService {
    /// Rejects new requests, tells the other stores, and waits until they need nothing more from this one.
    pub(crate) async fn drain(&self) {
        self.draining.begun.cancel();
        let (until, mut notices) = (Instant::now() + DRAIN_TIMEOUT, Vec::new());
        for store in self.regions.context().cluster.others() {
            if !self.regions.is_silent(store) {
                let notice = peer_request::Body::Forward(Forward {
                    is_stopping: true,
                    ..Forward::default()
                });
                notices.push(self.regions.call(
                    store,
                    Lane::Forward,
                    RegionId(0),
                    notice,
                    DRAIN_TIMEOUT,
                ));
            }
        }
        join_all(notices).await;
        while Arc::strong_count(&self.draining.in_flight) > 1 && Instant::now() < until {
            sleep(POLL_INTERVAL).await;
        }
        sleep(POLL_INTERVAL).await;
    }

    /// Answers another store's notice. Stores that stop together do not wait for each other.
    pub(super) async fn leave_store(&self, store: StoreId, deadline: Instant) {
        tokio::select! {
            biased;
            () = self.draining.begun.cancelled() => {}
            () = self.router.leave_store(store, deadline) => {}
        }
    }

    /// Rejects a request if this store has withdrawn, and a replica with a fast disk can serve it.
    pub(super) fn check_disk(&self, row: &NamespaceRow, forward: &Forward) -> Result<(), Error> {
        let Some(disk) = self.regions.context().disk_health.withdrawn() else { return Ok(()) };
        let holders = substitutes(&self.regions, row);
        let leads = || self.regions.serving(row).is_ok_and(|it| it.is_leader());
        match &forward.request {
            _ if !holders.iter().any(|it| disk.substitutes.contains(it)) => Ok(()),
            Some(Request::StrongJobs(_) | Request::SyncWaiters(_)) if leads() => Ok(()),
            // A handover would wait for writes that may never be synced, and so never be replicated.
            Some(Request::Inspect(it)) if it.subject() == Subject::Position => {
                if disk.is_grace_over() { Err(rejection(self.store_id)) } else { Ok(()) }
            }
            _ => Err(rejection(self.store_id).kind(Kind::Moved)),
        }
    }

    /// Rejects an eventual request that this replica cannot serve for lack of disk space or a correct clock, if a healthy
    /// one can. The sender would otherwise keep to this one.
    pub(super) fn check_fitness(&self, row: &NamespaceRow, forward: &Forward) -> Result<(), Error> {
        let context = self.regions.context();
        let is_unfit = match &forward.request {
            // A handover needs these.
            None | Some(Request::Inspect(_)) => false,
            Some(it) if effect_of(it).writes => {
                context.disk_levels.local() != Level::Normal
                    || context.clock.excess_skew().is_some()
            }
            Some(_) => context.disk_levels.is_paused(),
        };
        if is_unfit { check_last_resort(&self.router, &self.regions, row) } else { Ok(()) }
    }

    /// Ends a watch when its replica stops receiving the others' writes, so that the sender resumes it elsewhere.
    pub(super) fn until_unfit(&self, row: &NamespaceRow) -> impl Future<Output = Error> + use<> {
        let (router, regions, row) = (self.router.clone(), self.regions.clone(), row.clone());
        async move {
            loop {
                sleep(Duration::from_secs(1)).await;
                if regions.context().disk_levels.is_paused()
                    && let Err(error) = check_last_resort(&router, &regions, &row)
                {
                    return error;
                }
            }
        }
    }

    /// Counts a request that draining must wait for, or rejects it if draining has begun.
    pub(super) fn admit(
        &self,
        from: StoreId,
        forward: &Forward,
    ) -> Result<Option<InFlight>, Error> {
        // Count first, so that draining cannot miss a request that it was too late to reject.
        let in_flight = self.draining.in_flight.clone();
        match &forward.request {
            _ if from == self.store_id => Ok(None),
            // A handover asks for this.
            Some(Request::Inspect(it)) if it.subject() == Subject::Position => Ok(Some(in_flight)),
            _ if self.draining.begun.is_cancelled() => {
                let error = Error::new(Reason::NotReady, "it is shutting down");
                Err(error.kind(Kind::Moved).outcome(Outcome::NotApplied))
            }
            // These have no end, and their senders resume them elsewhere.
            Some(Request::Watch(_) | Request::SyncWaiters(_)) => Ok(None),
            _ => Ok(Some(in_flight)),
        }
    }
}

/// The stores that hold the data. One to which a replica is moving gets its vote only then.
fn substitutes(regions: &Regions, row: &NamespaceRow) -> Vec<StoreId> {
    let mut holders = regions.tables().holders(regions.region_of(row));
    if let Ok(region) = regions.serving(row) {
        let (tables, voters) = (regions.tables(), region.voters());
        holders
            .retain(|it| voters.contains(it) || tables.role(region.id(), *it) != Some(Role::Voter));
    }
    holders
}

/// Fails if another replica of an eventual namespace is healthy.
fn check_last_resort(router: &Router, regions: &Regions, row: &NamespaceRow) -> Result<(), Error> {
    let (context, holders) = (regions.context(), substitutes(regions, row));
    if router.is_strong(row)
        || !holders.iter().any(|it| *it != context.me && context.leadership.is_healthy(*it))
    {
        return Ok(());
    }
    let text = format!("store {} has a full disk or a skewed clock", context.me);
    Err(Error::new(Reason::NotReady, text).kind(Kind::Moved).outcome(Outcome::NotApplied))
}
