//! Decides whether this store's replica serves a namespace, and what it knows about writes that went to another.

use super::route::{capture_visibility, resolve_route};
use super::{Region, Regions};
use bytes::Bytes;
use rdb_proto::raft::NamespaceRow;
use rdb_region::eventual::conflicts::restored_by;
use rdb_region::meta::shards;
use rdb_region::replicas;
use rdb_region::sharding::check_range_end;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::request_id::STORE_TIME_MS;
use rdb_types::{NamespaceId, Reason, RegionId, RequestId, StoreId};

impl Regions {
    /// The error for a namespace without an open replica on this store.
    pub(crate) fn missing(&self, row: &NamespaceRow) -> Error {
        match self.is_starting() {
            true => Error::joining().outcome(Outcome::NotApplied),
            false => Error::moved(self.region_of(row)),
        }
    }

    /// Whether the store has yet to open its data. It forwards nothing then: it cannot tell which stores are down, and a
    /// request would hang at one although its own replica is about to serve.
    pub(crate) fn is_starting(&self) -> bool {
        self.manager.peer(RegionId::FIRST_DATA).is_none() || self.manager.tables().cluster.is_none()
    }

    /// This store's replica of a namespace's region, if it serves.
    pub(crate) fn serving(&self, row: &NamespaceRow) -> Result<Region, Error> {
        let region = self.holding(row)?;
        region.check_serving(row.region_id != 0).map(|()| region)
    }

    /// Records that another replica has served a read of a namespace, so that bounded reads here do not go back.
    pub(crate) fn note_read_elsewhere(&self, row: &NamespaceRow) {
        let local = self.of_namespace(row).into_iter().chain(self.get(self.region_of(row)));
        local.for_each(|region| region.peer.note_read_elsewhere());
    }

    /// The session token of everything that this store has applied to a namespace. It is empty if this store has no
    /// replica: it never had one, or the other replicas had its writes before it was deleted.
    ///
    /// # Errors
    /// The replica exists, but is not open.
    pub(crate) fn position(&self, row: &NamespaceRow) -> Result<Bytes, Error> {
        let id = self.region_of(row);
        if let Some(Region { peer }) = self.get(id) {
            let route = resolve_route(peer, row, 0)?;
            return Ok(capture_visibility(&route, NamespaceId(row.id), None).token.encode());
        }
        let (view, namespace) = (self.context().engine.as_ref(), NamespaceId(row.id));
        let parent = self.get(self.home_of(id));
        let has_data = parent.is_some_and(|parent| parent.mode(namespace).is_some())
            || replicas::has_data(view, id)?
            // It has missed the split, and kept the namespace's rows.
            || replicas::load(view, id)?.is_some_and(|it| !it.is_deleted && it.min_index != 0);
        if has_data { Err(Error::moved(id)) } else { Ok(Bytes::new()) }
    }
}

impl Region {
    /// Fails with `Kind::Moved` if the replica is about to be removed, or has no usable data. That holds only if the
    /// namespace `is_placed`. Otherwise every store has a replica, and clients choose another themselves.
    pub(crate) fn check_serving(&self, is_placed: bool) -> Result<(), Error> {
        let me = self.peer.store_id();
        let is_unfit = || {
            let cell = self.peer.cell();
            cell.with(|summary| summary.retired.contains(&me) || summary.resync_reason.is_some())
        };
        if is_placed && is_unfit() { Err(Error::moved(self.peer.home())) } else { Ok(()) }
    }

    /// The end of a shard on this replica. It is empty if there is none.
    pub(crate) fn end(&self, namespace: NamespaceId) -> Bytes {
        self.peer.cell().bounds(namespace).end
    }

    /// Fails with `Kind::OutOfRange` if the shard ends before its row says.
    pub(crate) fn check_range(&self, row: &NamespaceRow) -> Result<(), Error> {
        check_range_end(&self.end(NamespaceId(row.id)), shards::range(row).end.as_deref())
    }

    /// Whether this replica has applied the split that created a shard.
    pub(crate) fn has_split(&self, child: NamespaceId) -> bool {
        self.peer.cell().with(|summary| summary.splits.contains_key(&child))
    }

    /// Whether it has the eventual writes of the replicas that it can reach.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.peer.eventual().has_caught_up()
    }

    pub(crate) fn voters(&self) -> Vec<StoreId> {
        self.peer.quorum().voters()
    }

    pub(crate) fn leader(&self) -> Option<StoreId> {
        self.peer.quorum().leader()
    }

    /// The Unix time up to which this replica may lack the request ids of eventual writes, because of a resync.
    pub(crate) fn unanswered_through_ms(&self, row: &NamespaceRow) -> u64 {
        self.peer.eventual().state(NamespaceId(row.id)).unanswered_through_ms
    }

    /// Rejects a forwarded eventual write that this replica has not seen, if another may have applied it. That is so if its
    /// request id is no newer than `doubt_ms`, or than a resync. Nothing can be ruled out for an id without a time up to
    /// `latest_id_ms`, because the sender keeps no record of those.
    pub(crate) fn check_seen(
        &self,
        row: &NamespaceRow,
        request_id: &Bytes,
        (doubt_ms, latest_id_ms): (u64, Option<u64>),
        (now_ms, lead): (u64, rdb_types::Shift),
    ) -> Result<(), Error> {
        let Some(id) = RequestId::new(request_id.clone()).filter(|_| !self.is_strong(row)) else {
            return Ok(());
        };
        let invalid = |why| {
            let text = format!(
                "this store forwards the writes of eventual namespace {:?}, and can apply one only once if its request id is a UUIDv7 of the current time: {why}, or write to a store with a replica",
                row.name
            );
            Error::invalid("request_id", text).outcome(Outcome::NotApplied)
        };
        // A store derives the id of a restored conflict from its contents.
        let is_of_client = restored_by(request_id).is_none();
        let rejection = match (id.cluster_ms(lead), latest_id_ms) {
            (None, Some(_)) if is_of_client => invalid("use a UUIDv7"),
            (Some(ms), Some(latest_ms)) if ms > latest_ms => {
                invalid("correct the client's clock, which is ahead").with(STORE_TIME_MS, now_ms)
            }
            (ms, _) if ms.unwrap_or(u64::MAX) <= doubt_ms.max(self.unanswered_through_ms(row)) => {
                let text = "an earlier attempt of this write may have gone to another replica, before this store restarted or lost contact with it: the outcome is not known here; read the key, then write with a fresh id";
                let error = Error::new(Reason::RequestIdExpired, text).outcome(Outcome::Unknown);
                error.with(STORE_TIME_MS, now_ms)
            }
            _ => return Ok(()),
        };
        let applied = self.applied_at(NamespaceId(row.id), request_id);
        applied.map_err(|error| error.outcome(Outcome::Unknown))?.map(drop).ok_or(rejection)
    }
}
