//! Queries of a namespace's replica, on this store or on another, for `WATCH`, `DBSIZE`, `INFO` and `WAIT`.
//!
//! A namespace that does not exist reads as empty.

use super::KeyService;
use super::validate::check_key;
use crate::api::Snapshot;
use crate::config::LARGEST_KEY;
use crate::region::KeyMark;
use crate::router::give_up;
use crate::telemetry::metrics::Timed;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::NamespaceRow;
use rdb_proto::raft::forward::{Inspect, Keys, Marks, Replica, Request, inspect::Subject};
use rdb_proto::raft::job::Watched;
use rdb_redis::changes::Needs;
use rdb_redis_server::store::Snapshot as _;
use rdb_region::sharding::cross_group;
use rdb_request::access::Authorize;
use rdb_request::admitted::Demand;
use rdb_request::context::RequestContext;
use rdb_request::locate::{at_key, try_here};
use rdb_request::operation::{Call, Operation};
use rdb_request::read_budget::evaluate_within_budget;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::{Reason, ShardSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// `INFO` leaves out a database whose replica takes longer to answer.
pub(super) const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn request_for(subject: Subject) -> Request {
    Request::Inspect(Inspect { subject: subject.into() })
}

impl KeyService {
    /// Records the state of keys for `WATCH`.
    pub(crate) async fn mark(
        self: &Arc<Self>,
        context: &RequestContext,
        namespace: &str,
        keys: &[Bytes],
    ) -> Result<Vec<Option<KeyMark>>, Error> {
        let first = keys.first().cloned().unwrap_or_default();

        let deadline = context.deadline.unwrap_or_else(|| self.gate.default_deadline());
        let first = &first;
        let mark = |at: ShardRef| async move {
            let sharding = self.catalog.sharding(namespace).unwrap_or_default();
            match keys.iter().find(|key| !at.is_whole() && !sharding.together(key, first)) {
                Some(other) => Err(cross_group(sharding, "WATCH", first, other)),
                None => self.mark_anywhere(context, &at, keys).await,
            }
        };
        at_key(&self.router, (&ShardRef::whole(namespace), first), deadline, mark).await
    }

    async fn mark_anywhere(
        self: &Arc<Self>,
        context: &RequestContext,
        shard: &ShardRef,
        keys: &[Bytes],
    ) -> Result<Vec<Option<KeyMark>>, Error> {
        let here = self.mark_here(context, shard, keys);
        if let Some(marks) = try_here(&self.router, shard, || here).await {
            return marks;
        }
        keys.iter().try_for_each(|key| check_key(key, LARGEST_KEY.as_bytes()))?;
        let calls =
            Vec::from_iter(keys.iter().map(|it| Operation::Get.on(shard.name()).prefix(it)));
        let request = Request::Mark(Keys { keys: keys.to_vec() });
        let Marks { marks } = self.ask_replica(context, shard, &calls, request).await?;
        Ok((0..keys.len()).map(|at| marks.get(at)?.mark).collect())
    }

    async fn mark_here(
        self: &Arc<Self>,
        context: &RequestContext,
        shard: &ShardRef,
        keys: &[Bytes],
    ) -> Result<Vec<Option<KeyMark>>, Error> {
        let mut snapshot = self.snapshot(context, shard, false).await?;
        if !snapshot.offers(Needs::Atomics) {
            // The router can tell an eventual namespace from one that is about to be strong.
            snapshot = self.snapshot(context, shard, true).await?;
            snapshot.require(Needs::Atomics)?;
        }
        let (keys, deadline) =
            (keys.to_vec(), context.deadline.unwrap_or_else(|| self.gate.default_deadline()));
        let mark = move |snapshot: &Snapshot| keys.iter().map(|key| snapshot.mark(key)).collect();
        evaluate_within_budget(snapshot, deadline, mark).await?.1
    }

    pub(in crate::api) async fn serve_marks(
        self: &Arc<Self>,
        shard: &ShardRef,
        keys: &[Bytes],
        deadline: Instant,
    ) -> Result<Marks, Error> {
        let marks = self.mark_here(&RequestContext::forwarded(deadline), shard, keys).await?;
        Ok(Marks {
            marks: marks.into_iter().map(|mark| Watched { key: Bytes::new(), mark }).collect(),
        })
    }

    /// The number of keys. In a strong namespace, it includes expired ones that are about to be removed.
    pub(crate) async fn count_keys(
        self: &Arc<Self>,
        context: &RequestContext,
        namespace: &str,
        shards: ShardSet,
    ) -> Result<u64, Error> {
        let is_wanted = |it: &NamespaceRow| shards.contains(it.shard_number());
        let inspect =
            || Box::pin(self.inspect_shards(context, namespace, Subject::Count, is_wanted));
        let deadline = context.deadline.unwrap_or_else(|| self.gate.default_deadline());
        let replicas = rdb_request::retry::Policy::until(deadline).retry(inspect).await?;
        Ok(replicas.iter().map(|(replica, _)| replica.keys).sum())
    }

    /// The keys and bytes in a replica, if the namespace exists and the caller may list them. It needs no quorum.
    pub(crate) async fn visible_size(
        &self,
        context: &RequestContext,
        namespace: &str,
        shards: ShardSet,
    ) -> Option<[u64; 2]> {
        let caller = self.access.authenticate(context, Operation::Scan).ok()?;
        let tables = self.namespaces.tables();
        let row =
            tables.namespace(namespace).filter(|_| caller.may(&Operation::Scan.on(namespace)))?;
        let deadline = Instant::now() + ESTIMATE_TIMEOUT;
        let estimate = |row| async move {
            let answer = self.router.forward(row, request_for(Subject::Estimate), deadline).await;
            answer.ok()?.only::<Replica>().await.ok().map(|it| [it.keys, it.bytes])
        };
        if shards != ShardSet::ALL {
            let wanted = tables.shards_of(row).filter(|it| shards.contains(it.shard_number()));
            let sizes = futures::future::join_all(Vec::from_iter(wanted.map(estimate))).await;
            return sizes
                .into_iter()
                .try_fold([0; 2], |[keys, bytes], it| Some([keys + it?[0], bytes + it?[1]]));
        }
        if row.shard.is_some() {
            self.refresh_size(row).await;
        }
        if row.shard.is_some() || self.router.is_local(row) {
            return Some(self.counted_size(row));
        }
        estimate(row).await
    }

    /// Inspects a replica of each wanted shard of a namespace, if it exists.
    pub(in crate::api) async fn inspect_shards(
        self: &Arc<Self>,
        context: &RequestContext,
        namespace: &str,
        subject: Subject,
        is_wanted: impl Fn(&NamespaceRow) -> bool + Copy,
    ) -> Result<Vec<(Replica, NamespaceRow)>, Error> {
        let row = || self.namespaces.tables().namespace(namespace).cloned();
        let Some(root) = row().filter(|row| row.shard.is_some()) else {
            let replica = self
                .inspect_anywhere(context, &ShardRef::whole(namespace), subject)
                .await
                .map_err(give_up)?;
            return Ok(Vec::from_iter(row().map(|row| (replica, row))));
        };
        let scan = (subject == Subject::Count).then(|| Operation::Scan.on(namespace));
        let demand = Demand { also: scan.as_slice(), ..Demand::command(namespace).counted() };
        let deadline = self.gate.admit_keys(context, demand).await?.policy.deadline;
        let inspect = |shard| async move {
            if !is_wanted(&shard) {
                return Ok(None);
            }
            let answer = self.router.forward(&shard, request_for(subject), deadline).await?;
            answer.only().await.map(Some).map_err(Error::without_outcome)
        };
        let replicas = self.router.at_each_shard(&root, deadline, inspect).await?;
        Ok(replicas.into_iter().filter_map(|(replica, shard)| Some((replica?, shard))).collect())
    }

    /// Inspects the replica that serves this store's clients.
    async fn inspect_anywhere(
        self: &Arc<Self>,
        context: &RequestContext,
        shard: &ShardRef,
        subject: Subject,
    ) -> Result<Replica, Error> {
        let here = self.inspect(context, shard, subject);
        if let Some(replica) = try_here(&self.router, shard, || here).await {
            return replica;
        }
        let scan = (subject == Subject::Count).then(|| Operation::Scan.on(shard.name()));
        self.ask_replica(context, shard, scan.as_slice(), request_for(subject)).await
    }

    /// Inspects this store's replica. A report is only for another store.
    pub(in crate::api) async fn inspect(
        self: &Arc<Self>,
        context: &RequestContext,
        shard: &ShardRef,
        subject: Subject,
    ) -> Result<Replica, Error> {
        let mut replica = Replica { store_id: self.store_id.get().into(), ..Replica::default() };
        let row = || shard.row(&self.namespaces.tables()).cloned();
        if subject == Subject::Estimate {
            [replica.keys, replica.bytes] = row().map_or([0; 2], |row| self.stored_size(&row));
            return Ok(replica);
        }
        if let Some(row) = row().filter(|_| subject == Subject::Expiring) {
            let found = self.count_expiring_here(&row).await?;
            return Ok(Replica { keys: found.keys, total_ttl_ms: found.total_ttl_ms, ..replica });
        }
        let snapshot = self.snapshot(context, shard, false).await?;
        if subject == Subject::Count {
            replica.keys = snapshot.count()?;
        } else if let Some(row) = row().filter(|_| context.is_forwarded) {
            replica.report = Some(self.regions.serving(&row)?.report());
        }
        Ok(replica)
    }

    /// Admits and counts a read as [`KeyService::snapshot`] does, and forwards it if the caller may make these calls.
    async fn ask_replica<T: Message + Default>(
        &self,
        context: &RequestContext,
        shard: &ShardRef,
        also: &[Call<'_>],
        request: Request,
    ) -> Result<T, Error> {
        let timed = Timed::start(&self.metrics, Operation::Get.name(), shard.name());
        let asked = async {
            let demand = Demand { also, ..Demand::command(shard.name()).counted() };
            let admitted = self.gate.admit_keys(context, demand).await?;
            let (caller, deadline) = (admitted.caller, admitted.policy.deadline);
            let reply = match self.router.find_and_forward(shard, request, deadline).await {
                Err(error) if error.reason == Reason::NamespaceNotFound => T::default(),
                answer => answer?.only().await.map_err(Error::without_outcome)?,
            };
            self.access.recheck(context, Operation::Get, &caller).map(|()| reply)
        };
        let result = Box::pin(asked).await;
        timed.done(result.as_ref().err());
        result
    }
}
