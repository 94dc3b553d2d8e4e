//! Applies a transaction that holds the writes of Redis jobs.
//!
//! # Invariants
//!
//! - A job takes effect at most once, in whichever transaction reaches the log first.
//! - A transaction that was evaluated on the writes of others succeeds only after them, and only while those writes stand.

use super::Applier;
use crate::request_ids::{IdentifiedWrite, fingerprint, job_write};
use prost::Message;
use rdb_proto::kv::TxnResponse;
use rdb_proto::raft::{Predecessor, RequestIdRow, WriteOp, write_result::Applied};
use rdb_runtime::error::Error;
use rdb_storage::StorageError;
use rdb_types::{GlobalKey, NamespaceId, RequestId, Timestamp};

impl Applier<'_> {
    /// A job that has been applied before has the effect of a compare that does not hold.
    pub(super) fn txn_of_jobs(
        &mut self,
        op: &WriteOp,
        (timestamp, time): (Timestamp, Timestamp),
    ) -> Result<Result<Applied, Error>, StorageError> {
        let (region, namespace) = (self.state.home(), NamespaceId(op.namespace_id));
        for job in &op.jobs {
            if self.request_row(namespace, &job.id)?.is_some() {
                let revision = self.state.revision;
                return Ok(Ok(Applied { revision, epoch: op.epoch, ..Applied::default() }));
            }
        }
        let applied = self.txn(op, (timestamp, time))?;
        let response = applied.as_ref().ok().and_then(|it| TxnResponse::decode(&it.txn[..]).ok());
        for job in op.jobs.iter().filter(|_| response.as_ref().is_some_and(|it| it.succeeded)) {
            let Some(id) = RequestId::new(job.id.clone()) else {
                continue;
            };
            let fingerprint = fingerprint(&job_write(namespace, &job.id));
            let asked = IdentifiedWrite {
                region,
                namespace,
                fingerprint,
                op: None,
                id: &id,
                now: timestamp,
            };
            let result = Applied { txn: job.result.clone(), ..Applied::default() };
            self.state.ids.record_result(
                &mut self.batch,
                &mut self.fresh_ids,
                (asked, &[]),
                result,
            );
        }
        Ok(applied)
    }

    /// Whether each predecessor has succeeded, and its keys still have its version.
    pub(super) fn predecessors_hold(
        &self,
        namespace: NamespaceId,
        predecessors: &[Predecessor],
    ) -> Result<bool, StorageError> {
        for Predecessor { request_id, keys } in predecessors {
            let applied = self.request_row(namespace, request_id)?.and_then(|it| it.applied);
            let response = applied.and_then(|it| TxnResponse::decode(it.txn).ok());
            let Some(response) = response.filter(|it| it.succeeded) else { return Ok(false) };
            for key in keys {
                let record = self.record(&GlobalKey::new(namespace, key))?;
                if record.is_none_or(|it| it.timestamp.0 != response.version) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn request_row(
        &self,
        namespace: NamespaceId,
        id: &[u8],
    ) -> Result<Option<RequestIdRow>, StorageError> {
        self.state.ids.find(self.view, &self.fresh_ids, (self.state.home(), namespace), id)
    }
}
