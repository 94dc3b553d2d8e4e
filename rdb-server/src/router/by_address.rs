//! The calls of the conflict service, which names a shard by its [wire form](ShardRef::to_wire).

use super::Router;
use super::forward::Answer;
use crate::region::{Receipts, Results, Snapshot, Written};
use rdb_proto::raft::forward::Request;
use rdb_proto::raft::{NamespaceRow, WriteOp};
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use tokio::time::Instant;

impl Router {
    pub(crate) async fn write(
        &self,
        address: &str,
        ops: Vec<(WriteOp, u64)>,
        deadline: Instant,
    ) -> Results<Written> {
        self.write_with(
            &ShardRef::from_wire(address),
            ops,
            Receipts::Build,
            Policy::until(deadline),
        )
        .await
    }

    pub(crate) async fn snapshot(
        &self,
        address: &str,
        needs_strong: bool,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        self.snapshot_shard(&ShardRef::from_wire(address), needs_strong, deadline).await
    }

    pub(crate) async fn forward_to(
        &self,
        address: &str,
        request: Request,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        self.find_and_forward(&ShardRef::from_wire(address), request, deadline).await
    }

    pub(crate) async fn forward_to_shard(
        &self,
        row: &NamespaceRow,
        request: Request,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        self.forward(row, request, deadline).await
    }
}
