//! Writes a large commit of Redis jobs in several log entries. [`rdb_region::deferred`] has the design.
//!
//! Invariant: only the commit decides the outcome. It is sent even after a rejected upload, because an earlier attempt
//! may have been applied.

use super::Peer;
use super::strong::{MAX_WORK_BYTES, result_of};
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::kv::txn_op::Op;
use rdb_proto::raft::{WriteOp, WriteResult, write_op::Kind};
use rdb_region::deferred::{self, Split};
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks::in_place;
use rdb_runtime::tasks::threshold;
use rdb_types::NamespaceId;
use tokio::time::{Instant, timeout_at};

/// A smaller write does not wait for the deferred rows of its keys. Apply places the chunks that it touches.
const WAITING_BYTES: usize = 16 << 10;

pub(super) fn is_large(op: &WriteOp) -> bool {
    op.kind() == Kind::Collections
        && (op.rows_per_chunk > 0 || op.value.len() > threshold(WAITING_BYTES).max(512))
}

impl Peer {
    pub(super) async fn write_large(
        &self,
        ops: Vec<WriteOp>,
        deadline: Instant,
    ) -> Result<Vec<WriteResult>, Error> {
        let (mut commits, mut rejections) = (Vec::new(), Vec::new());
        for op in ops {
            if op.value.len() > threshold(WAITING_BYTES).max(512) {
                self.await_placement(&op, deadline).await;
            }
            let Split { uploads, commit } = match op.rows_per_chunk {
                0 => Split { uploads: Vec::new(), commit: op },
                _ => in_place(true, || deferred::split(op)),
            };
            // The queue rejects such a commit.
            let uploads = if commit.value.len() > MAX_WORK_BYTES { Vec::new() } else { uploads };
            rejections.push(self.upload(uploads, deadline).await.map_err(not_committed)?);
            commits.push(commit);
        }
        let results = self.write_strong(commits, false, deadline).await?;
        let explained = results.into_iter().zip(rejections).map(|(result, rejection)| {
            let has_failed =
                || result_of(result.clone()).is_ok_and(|applied| applied.txn.is_empty());
            rejection
                .filter(|_| has_failed())
                .map_or(result, |error| not_committed(error).to_write_result())
        });
        Ok(explained.collect())
    }

    /// Returns the first rejection. Other writes get into the log between the parts.
    async fn upload(&self, parts: Vec<WriteOp>, deadline: Instant) -> Result<Option<Error>, Error> {
        for part in parts {
            if let Some(Err(error)) =
                self.write_strong(vec![part], false, deadline).await?.pop().map(result_of)
            {
                return Ok(Some(error));
            }
        }
        Ok(None)
    }

    /// Gives the ticks half of the remaining time to place the earlier rows of a write's keys.
    async fn await_placement(&self, op: &WriteOp, deadline: Instant) {
        let placing = || {
            self.cell.with(|summary| {
                let all = summary
                    .namespaces
                    .get(&NamespaceId(op.namespace_id))
                    .into_iter()
                    .flat_map(|it| &it.deferred);
                Vec::from_iter(all.filter(|it| deferred::is_committed(it)).map(|it| it.key.clone()))
            })
        };
        let (mut applied, mut keys) = (self.cell.subscribe(), placing());
        let Some(txn) = keys.first().and_then(|_| op.txn()) else { return };
        keys.retain(|key| txn.ops().any(|op| matches!(op, Op::Put(put) if put.key == key)));
        let placed = async {
            while placing().iter().any(|key| keys.contains(key)) && applied.changed().await.is_ok()
            {
            }
        };
        let until = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let _ = timeout_at(until, placed).during(Phase::Queue).await; // apply places the rest
    }
}

/// An upload has no effect without its commit.
fn not_committed(mut error: Error) -> Error {
    if error.is_unknown() {
        "a large write was interrupted before its commit".clone_into(&mut error.message);
    }
    error.outcome(Outcome::NotApplied)
}
