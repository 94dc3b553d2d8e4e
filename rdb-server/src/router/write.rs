//! Writes, as an operation of the [call](super::call).

use super::call::{Item, Local, Operation};
use super::forward::Answer;
use super::{Router, absent};
use crate::namespace::Lookup;
use crate::region::{Receipts, Results, Written};
use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use rdb_proto::raft::forward::{self, Request};
use rdb_proto::raft::{NamespaceRow, WriteOp};
use rdb_request::admitted::Admitted;
use rdb_request::retry::{Effect, Policy, no_answer};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use rdb_types::request_id::STORE_TIME_MS;

/// A forwarded message holds this many bytes of writes, or a single write.
const MESSAGE_BYTES: usize = 4 << 20;

impl Router {
    /// Writes in one batch per shard, and creates the namespace if need be. Results are in request order.
    ///
    /// `ops` carry no namespace id, and carry an epoch only if they must be written in that epoch. The region fills
    /// in both. Each comes with the latest epoch that its client has seen.
    pub(crate) async fn write_with(
        &self,
        shard: &ShardRef,
        ops: Vec<(WriteOp, u64)>,
        receipts: Receipts,
        admitted: &Admitted,
    ) -> Results<Written> {
        let tables = self.namespaces.tables();
        if let Some(row) = self.known(&tables, shard) {
            return self.write_row(shard, row, ops, receipts, admitted).await;
        }
        Box::pin(self.find_and_write(shard, ops, receipts, admitted)).await
    }

    async fn find_and_write(
        &self,
        shard: &ShardRef,
        ops: Vec<(WriteOp, u64)>,
        receipts: Receipts,
        admitted: &Admitted,
    ) -> Results<Written> {
        let policy = admitted.policy;
        let stores = |rules| ops.iter().any(|(op, _)| absent::stores(op, rules));
        let found = match shard.is_whole() {
            true => {
                policy
                    .retry(|| self.namespaces.find_or_create(shard.name(), stores, policy.deadline))
                    .await
            }
            false => self.find_local(shard).map(Lookup::Found),
        };
        match found {
            Ok(Lookup::Found(row)) => self.write_row(shard, &row, ops, receipts, admitted).await,
            Ok(Lookup::Absent(rules)) => {
                ops.iter().map(|(op, _)| absent::answer(self.me, shard.name(), rules, op)).collect()
            }
            Err(error) => vec![Err(error.outcome(Outcome::NotApplied)); ops.len()],
        }
    }

    /// Sets the fields that depend on the namespace.
    fn prepare(&self, row: &NamespaceRow, ops: Vec<(WriteOp, u64)>) -> Vec<WriteOp> {
        let marks_ttl = row.policies.as_ref().is_some_and(|policies| policies.ttl_ms != 0);
        // Only a namespace with a region of its own can be sharded.
        let checks_start = row.region_id != 0;
        let mut ops = Vec::from_iter(ops.into_iter().map(|(op, seen_epoch)| WriteOp {
            seen_epoch,
            checks_start,
            has_default_ttl: marks_ttl && op.ttl_ms == 0,
            ..op
        }));
        if let Some(first) = ops.iter().position(|op| op.rewrite_budget != 0) {
            let budget = ops[first].rewrite_budget;
            ops[first..].iter_mut().for_each(|op| op.rewrite_budget = budget);
        }
        ops
    }

    /// Like [`Router::write_with`], for a caller that has the row.
    pub(crate) async fn write_row(
        &self,
        shard: &ShardRef,
        row: &NamespaceRow,
        ops: Vec<(WriteOp, u64)>,
        receipts: Receipts,
        admitted: &Admitted,
    ) -> Results<Written> {
        let (ops, policy) = (self.prepare(row, ops), admitted.policy);
        let is_within_quota = row.shard.is_some() || (row.quota.is_some() && self.is_local(row));
        self.call(
            shard,
            row,
            &Writes { router: self, ops, receipts, is_within_quota, policy },
            policy,
        )
        .await
    }
}

struct Writes<'a> {
    router: &'a Router,
    ops: Vec<WriteOp>,
    receipts: Receipts,
    /// Whether the caller has checked the size quota. Otherwise the replica does.
    is_within_quota: bool,
    policy: Policy,
}

impl Operation for Writes<'_> {
    type Output = Written;

    fn count(&self) -> usize {
        self.ops.len()
    }

    fn key(&self, at: usize) -> Option<&Bytes> {
        Some(&self.ops[at].key)
    }

    fn effect(&self, at: usize) -> Effect {
        Effect::of(&self.ops[at])
    }

    fn is_rewrite(&self) -> bool {
        self.ops.last().is_some_and(|op| op.rewrite_budget != 0)
    }

    fn here<'a>(&'a self, row: &'a NamespaceRow, items: &'a [Item]) -> Option<Local<'a, Written>> {
        let ops = Vec::from_iter(items.iter().map(|item| &self.ops[item.at]));
        if self.policy.may_forward && self.router.has_doubts(row, &ops) {
            return None;
        }
        Some(Box::pin(async move {
            let region = match self.router.regions.holding(row) {
                Ok(region) => region,
                Err(error) => return (vec![Err(error); ops.len()], None),
            };
            let (mut results, paused) =
                region.write(row, &ops, self.receipts, self.policy.deadline).await;
            for error in results.iter_mut().filter_map(|result| result.as_mut().err()) {
                if error.reason == Reason::RequestIdExpired {
                    *error = error.clone().with(STORE_TIME_MS, self.router.request_id_ms());
                }
            }
            (results, paused)
        }))
    }

    /// The writes of a message all have request ids, or none has.
    fn encode(&self, _: &NamespaceRow, items: &[Item]) -> Result<(Request, usize), Error> {
        let (mut ops, mut bytes) = (Vec::<WriteOp>::new(), 0);
        for op in items.iter().map(|item| &self.ops[item.at]) {
            bytes += op.encoded_len();
            let fits = |first: &WriteOp| {
                bytes <= MESSAGE_BYTES && op.request_id.is_empty() == first.request_id.is_empty()
            };
            if !ops.first().is_none_or(fits) {
                break;
            }
            // With a row for its id, the write can be sent again if its answer is lost.
            ops.push(WriteOp { skips_id_row: false, ..op.clone() });
        }
        let (count, omits_receipts) = (ops.len(), self.receipts == Receipts::Omit);
        let writes = forward::Writes { ops, omits_receipts, is_within_quota: self.is_within_quota };
        Ok((Request::Writes(writes), count))
    }

    fn decode(&self, answer: Answer) -> BoxFuture<'_, Result<Results<Written>, Error>> {
        let written = |result: forward::Result| match (result.error, result.applied) {
            (Some(error), _) => Err(Error::from_wire(error)),
            (None, Some(applied)) => {
                Ok(Written { applied, receipt: result.receipt.unwrap_or_default() })
            }
            (None, None) => Err(no_answer()),
        };
        Box::pin(async move {
            Ok(answer.only::<forward::Results>().await?.results.into_iter().map(written).collect())
        })
    }
}
