//! Queries the other stores for their current status.

use crate::peer_manager::PeerManager;
use futures::future::join_all;
use prost::Message;
use rdb_proto::raft::{
    self, RegionReport, StoreStatus, StoreStatusRequest, command, command_outcome, peer_request,
    peer_response,
};
use rdb_raft::transport::{Lane, PeerHandler, SharedTransport, TransportError};
use rdb_region::meta::MetaState;
use rdb_region::placement::allocator::Observed;
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A store that takes longer to report its status counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A store that has been silent for this long counts as down without being asked. Probes run every second.
pub(crate) const SILENCE: Duration = Duration::from_secs(3);

/// The parts of a status to ask for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(StoreStatusRequest);

impl Query {
    /// A status without the parts that grow with the number of stores.
    pub(crate) fn brief() -> Query {
        Query(StoreStatusRequest { brief: true, ..StoreStatusRequest::default() })
    }

    /// Only the reports of these regions, or all if there is none.
    pub(crate) fn of(mut self, regions: impl IntoIterator<Item = RegionId>) -> Query {
        self.0.regions = regions.into_iter().map(|region| region.0).collect();
        self
    }
}

/// The reports of these regions in a status, and of any between them. A status sorts its reports by region id.
pub(crate) fn reports_of<'s>(status: &'s StoreStatus, regions: &[RegionId]) -> &'s [RegionReport] {
    let (Some(first), Some(last)) = (regions.iter().min(), regions.iter().max()) else {
        return &[];
    };
    let start = status.regions.partition_point(|report| report.region_id < first.0);
    let end = status.regions.partition_point(|report| report.region_id <= last.0);
    status.regions.get(start..end).unwrap_or_default()
}

/// The pause between polls that returned this many reports. It is at least `least`, and keeps the rate of requests bounded.
pub(crate) fn poll_interval(least: Duration, reports: usize) -> Duration {
    least.max(Duration::from_millis(10 * reports.min(100) as u64))
}

/// The allocator's view of these statuses.
pub(crate) fn observed(statuses: &BTreeMap<StoreId, Result<StoreStatus, String>>) -> Observed {
    Observed::of(statuses.iter().map(|(id, it)| (*id, it.as_ref().or(Err(Duration::ZERO)))))
}

/// Asks stores for their status.
#[derive(Clone)]
pub(crate) struct Stores {
    me: StoreId,
    manager: Arc<PeerManager>,
    transport: SharedTransport,
}

impl Stores {
    pub(crate) fn new(
        me: StoreId,
        manager: Arc<PeerManager>,
        transport: SharedTransport,
    ) -> Stores {
        Stores { me, manager, transport }
    }

    /// The status of every store in the table, or the error that prevented it.
    pub(crate) async fn statuses(
        &self,
        tables: &MetaState,
    ) -> BTreeMap<StoreId, Result<StoreStatus, String>> {
        self.query(tables.stores.keys().copied(), &Query::default()).await
    }

    /// The status of each of these stores, or the error that prevented it.
    pub(crate) async fn query(
        &self,
        stores: impl IntoIterator<Item = StoreId>,
        query: &Query,
    ) -> BTreeMap<StoreId, Result<StoreStatus, String>> {
        let mut queries = Vec::new();
        for store in stores {
            queries.push(async move { (store, self.status_with(store, query.0.clone()).await) });
        }
        join_all(queries).await.into_iter().collect()
    }

    /// Brief reports of these regions, from the stores that hold them and respond.
    pub(crate) async fn reports(
        &self,
        tables: &MetaState,
        regions: BTreeSet<RegionId>,
    ) -> Vec<RegionReport> {
        let mut holders = BTreeSet::new();
        for region in &regions {
            holders.extend(tables.holders(*region));
        }
        holders.retain(|store| self.contact_age(*store).is_none_or(|age| age < SILENCE));
        let statuses = self.query(holders, &Query::brief().of(regions)).await;
        statuses.into_values().flatten().flat_map(|status| status.regions).collect()
    }

    /// Like [`Stores::statuses`], with each store's response time, and its recent operations in the namespace `usage_of`.
    pub(crate) async fn timed_statuses(
        &self,
        tables: &MetaState,
        usage_of: Option<u32>,
    ) -> BTreeMap<StoreId, (Result<StoreStatus, String>, Duration)> {
        let queries = tables.stores.keys().map(|store| async move {
            let sent = Instant::now();
            let request = StoreStatusRequest { usage_of, ..StoreStatusRequest::default() };
            let status = self.status_with(*store, request).await;
            (*store, (status, sent.elapsed()))
        });
        join_all(queries).await.into_iter().collect()
    }

    /// A store's status, for a client that waits for that store's replicas.
    pub(crate) async fn awaited_status(&self, store: StoreId) -> Result<StoreStatus, String> {
        self.status_with(store, StoreStatusRequest { awaits_commits: true, ..Default::default() })
            .await
    }

    /// A store's status with the reports of only these regions.
    pub(crate) async fn status_of(
        &self,
        store: StoreId,
        regions: Vec<u64>,
    ) -> Result<StoreStatus, String> {
        self.status_with(
            store,
            StoreStatusRequest { usage_of: None, regions, ..Default::default() },
        )
        .await
    }

    async fn status_with(
        &self,
        store: StoreId,
        request: StoreStatusRequest,
    ) -> Result<StoreStatus, String> {
        let request = peer_request::Body::Status(request);
        match self.ask(store, Lane::Control, RegionId(0), request, TIMEOUT).await? {
            peer_response::Body::Status(status) => Ok(status),
            _ => Err("unexpected response".to_owned()),
        }
    }

    /// Sends a request to one store, which may be this one.
    ///
    /// # Errors
    /// The store is unreachable, times out or rejects the request.
    pub(crate) async fn ask(
        &self,
        store: StoreId,
        lane: Lane,
        region: RegionId,
        request: peer_request::Body,
        call_timeout: Duration,
    ) -> Result<peer_response::Body, String> {
        if store == self.me {
            let answer = self.manager.handle(store, region, request, call_timeout);
            return answer.await.map_err(|error| error.to_string());
        }
        let answer = self.transport.call(store, lane, region, request, call_timeout);
        answer.await.map_err(|error| error.to_string())
    }

    /// Checks that the responding replicas of a shard have the disk space to split it.
    pub(crate) async fn check_split(
        &self,
        tables: &MetaState,
        region: RegionId,
    ) -> Result<(), String> {
        let splitting =
            tables.plans.values().filter(|it| it.is_splitting).map(|it| RegionId(it.parent_id));
        let (query, mut holders) =
            (Query::brief().of(splitting.chain([region])), tables.holders(region));
        holders.retain(|store| !self.manager.is_silent(*store));
        observed(&self.query(holders, &query).await).check_split(tables, region)
    }

    /// Offers an idempotent command to each replica of a region. Returns whether its leader has committed it.
    pub(crate) async fn offer(
        &self,
        tables: &MetaState,
        region: RegionId,
        kind: command::Kind,
        timeout: Duration,
    ) -> bool {
        let command = raft::Command { kind: Some(kind) }.encode_to_vec().into();
        let (request, mut holders) =
            (peer_request::Body::Propose(raft::Propose { command }), tables.holders(region));
        holders.retain(|store| !self.manager.is_silent(*store));
        for store in holders {
            let answer = self.ask(store, Lane::Bulk, region, request.clone(), timeout).await;
            if let Ok(peer_response::Body::Propose(reply)) = answer {
                let outcome =
                    raft::CommandOutcome::decode(reply.outcome).unwrap_or_default().outcome;
                return matches!(outcome, Some(command_outcome::Outcome::Done(_)));
            }
        }
        false
    }

    /// Polls a scrub of this store's replicas. The first poll starts it, and `strays` runs after it.
    pub(crate) fn poll_own_scrub(
        &self,
        poll: &raft::PollScrub,
        strays: crate::scrub::Strays,
    ) -> Result<raft::ScrubProgress, rdb_runtime::error::Error> {
        let manager = &self.manager;
        manager.scrubs().poll(manager.context(), poll, |id| manager.peers_of_shards(id), strays)
    }

    /// Queues a request to a store as a whole, which may be this one.
    pub(crate) fn send(
        &self,
        store: StoreId,
        lane: Lane,
        request: peer_request::Body,
        timeout: Duration,
    ) -> futures::future::BoxFuture<'static, Result<peer_response::Body, TransportError>> {
        if store != self.me {
            return self.transport.call(store, lane, RegionId(0), request, timeout);
        }
        let answer = self.manager.handle(store, RegionId(0), request, timeout);
        Box::pin(async move { answer.await.map_err(TransportError::Refused) })
    }

    /// Time since the last contact with a store. Zero for this store.
    pub(crate) fn contact_age(&self, store: StoreId) -> Option<Duration> {
        if store == self.me {
            return Some(Duration::ZERO);
        }
        self.manager.context().contacts.age(store)
    }
}
