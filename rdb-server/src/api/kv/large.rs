//! Redis writes that exceed the limits of a transaction: large commits, and deleting all keys at once.

use super::KeyService;
use rdb_proto::kv::TxnRequest;
use rdb_proto::raft::forward::inspect::Subject;
use rdb_proto::raft::{CollectionWrites, WriteOp, write_op::Kind};
use rdb_region::deferred;
use rdb_request::access::Principal;
use rdb_request::admitted::Demand;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_runtime::tasks::in_place;
use rdb_types::ShardSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A commit with more compares, operations and rows than this is not encoded on an async worker.
const INLINE_ITEMS: usize = 4096;

impl KeyService {
    /// Makes this store's request ids repeatable, for the simulator.
    pub fn seed_request_ids(&self, first: u64) {
        self.next_request.store(first, Relaxed);
    }

    /// Treats some small commits and flushes as large, for the simulator.
    pub fn defer_rows_eagerly(&self) {
        self.defers_eagerly.store(true, Relaxed);
    }

    /// See [`KeyService::defer_rows_eagerly`].
    pub(super) fn is_eager(&self) -> bool {
        self.defers_eagerly.load(Relaxed)
    }

    /// Checks the commit of Redis commands, and returns its form in the log.
    pub(super) fn checked_commit(
        &self,
        context: &RequestContext,
        caller: &Principal,
        namespace: &str,
        request: TxnRequest,
        collections: Option<CollectionWrites>,
    ) -> Result<WriteOp, Error> {
        let rows: usize =
            collections.iter().flat_map(|it| &it.writes).map(|it| it.rows.len()).sum();
        let items = request.compare.len() + request.success.len() + rows;
        let reads_more = items > 1;
        in_place(items > INLINE_ITEMS, move || {
            self.check_txn(context, caller, namespace, &request)?;
            let Some(collections) = collections else {
                return Ok(WriteOp { reads_more, ..self.txn_op(request) });
            };
            let op = self.collections_op(request, &collections);
            let is_eager = self.is_eager() && op.value.len().is_multiple_of(3);
            let rows_per_chunk = match reads_more {
                true if is_eager => 3,
                true => deferred::rows_per_chunk(&collections, op.value.len()),
                false => 0,
            };
            Ok(WriteOp { reads_more, rows_per_chunk, ..op })
        })
    }

    /// Empties the strong shards that have more keys than a watch could follow. The caller must delete what is left.
    pub(in crate::api) async fn clear_large(
        self: &Arc<Self>,
        context: &RequestContext,
        namespace: &str,
        shards: ShardSet,
    ) -> Result<(), Error> {
        let admitted = &self.gate.admit_keys(context, Demand::command(namespace)).await?;
        if !admitted.caller.may(&Operation::Delete.on(namespace)) {
            return Ok(());
        }
        let is_eager = self.is_eager();
        let most_keys = if is_eager { 4 } else { self.config.load().limits.watch_history };
        let replicas = self
            .inspect_shards(context, namespace, Subject::Count, |it| {
                shards.contains(it.shard_number())
            })
            .await?;
        if replicas.iter().any(|(replica, _)| replica.keys > 0) {
            self.namespaces.note_flush(namespace, shards, admitted.policy.deadline).await;
        }
        let large = replicas
            .into_iter()
            .filter(|(replica, row)| replica.keys > most_keys && self.router.is_strong(row));
        let clears = Vec::from_iter(large.map(|(_, row)| {
            let (shard, key) = (ShardRef::of(&row), rdb_region::meta::shards::start(&row));
            let op = WriteOp {
                kind: Kind::Clear.into(),
                key,
                request_id: self.new_request_id(),
                ..WriteOp::default()
            };
            async move { self.execute_checked(context, admitted, &shard, vec![Ok(op)]).await }
        }));
        let results = futures::future::join_all(clears).await;
        // One that is still in flight would delete the client's next writes.
        results
            .into_iter()
            .flatten()
            .filter_map(Result::err)
            .find(Error::is_unknown)
            .map_or(Ok(()), Err)
    }
}
