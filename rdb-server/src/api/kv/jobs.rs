//! The commits of Redis jobs.
//!
//! Each job was admitted and counted by the store that received it, and its grants were checked as it ran. Only the size
//! quota is left to check.

use super::KeyService;
use super::group::OpOutput;
use super::txn::response_of;
use crate::region::Receipts;
use bytes::Bytes;
use rdb_proto::kv::TxnResponse;
use rdb_proto::raft::{JobRecord, TokenRow, WriteOp};
use rdb_request::access::Principal;
use rdb_request::admitted::Admitted;
use rdb_request::context::RequestContext;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_request::write::{Write, no_op};
use rdb_runtime::error::Error;
use tokio::time::Instant;

impl KeyService {
    /// Commits a transaction in one epoch, together with the records of its jobs. An eventual namespace does not store them.
    pub(in crate::api) async fn commit_jobs(
        &self,
        context: &RequestContext,
        shard: &ShardRef,
        write: Write,
        jobs: Vec<JobRecord>,
        (epoch, request_id): (u64, Bytes),
    ) -> Result<TxnResponse, Error> {
        let deadline = context.deadline.unwrap_or_else(|| self.gate.default_deadline());
        let op = self.checked_write(context, &Principal::Unrestricted, shard.name(), write)?;
        let op = WriteOp { jobs, epoch, request_id, has_ticket: true, ..op };
        // A caller without grants cannot create the namespace again if it has just been deleted.
        let caller = Principal::of(TokenRow::default());
        #[expect(clippy::disallowed_methods, reason = "each job was admitted")]
        let admitted = Admitted::unchecked(caller, Policy::persistent(deadline));
        match self.execute_checked(context, &admitted, shard, vec![Ok(op)]).await.pop() {
            Some(Ok(OpOutput::Written(_, written))) => response_of(written),
            Some(Err(error)) => Err(error),
            _ => unreachable!("a write has a write's result"),
        }
    }

    /// Advances the time of a strong region, with a write that changes nothing. It may fail unnoticed.
    pub(in crate::api) async fn advance_time(
        &self,
        shard: &ShardRef,
        key: &Bytes,
        deadline: Instant,
    ) {
        let op = self.txn_op(no_op(key));
        #[expect(clippy::disallowed_methods, reason = "it changes no key")]
        let admitted = Admitted::unchecked(Principal::Unrestricted, Policy::until(deadline));
        self.router.write_with(shard, vec![(op, 0)], Receipts::Omit, &admitted).await;
    }
}
