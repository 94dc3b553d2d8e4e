//! Commits one large Redis command in steps, in an eventual namespace. Every replica would otherwise merge it in one.
//!
//! # Invariants
//!
//! - The quota admits the whole command or none of it.
//! - Only the last step deletes another key, so an interrupted `RENAME` keeps its source.
//! - Each step has at least a request timeout, so a command that makes progress is not cut short.

use super::KeyService;
use super::txn::response_of;
use crate::region::Receipts;
use rdb_proto::kv::{TxnOp, TxnRequest, TxnResponse};
use rdb_proto::raft::{CollectionWrite, CollectionWrites, JobRecord, WriteOp};
use rdb_region::deferred::runs;
use rdb_request::access::Principal;
use rdb_request::context::RequestContext;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks::in_place;
use rdb_types::Reason;
use tokio::time::Instant;

const STEP_ROWS: usize = 4096;
const STEP_BYTES: usize = 1 << 20;

impl KeyService {
    /// Like [`KeyService::commit_jobs`]. After the first step, any failure is an unknown outcome, so the job does not run again.
    pub(in crate::api) async fn commit_in_steps(
        &self,
        shard: &ShardRef,
        write: Write,
        epoch: u64,
        deadline: Instant,
    ) -> Result<TxnResponse, Error> {
        let (context, policy) = (RequestContext::forwarded(deadline), Policy::persistent(deadline));
        let op_of =
            |write| self.checked_write(&context, &Principal::Unrestricted, shard.name(), write);
        let (root, mut rejection) = (self.namespaces.find(shard.name(), deadline).await?, [None]);
        let _reservation = match root.quota {
            Some(_) => {
                let whole = [(op_of(in_place(true, || write.clone()))?, 0)];
                self.reserve(&root, &whole, &mut rejection, policy).await
            }
            None => None,
        };
        if let [Some(error)] = rejection {
            return Err(error);
        }
        let commit = async |step| {
            let deadline = deadline.max(self.gate.default_deadline());
            let policy = Policy::persistent(deadline);
            // A write would create the namespace again if it has been deleted.
            self.namespaces.find(shard.name(), deadline).await?;
            let (jobs, request_id) = (vec![JobRecord::default()], self.new_request_id());
            let op = WriteOp { jobs, epoch, request_id, ..op_of(step)? };
            let mut written =
                self.router.write_with(shard, vec![(op, 0)], Receipts::Omit, policy).await;
            response_of(written.swap_remove(0)?)
        };
        for (done, step) in in_place(true, || divide(write)).into_iter().enumerate() {
            let why = match commit(step).await {
                Ok(response) if response.succeeded => continue,
                failed if done == 0 => return failed,
                Ok(_) => "its source has changed".to_owned(),
                Err(error) => error.reason.to_string(),
            };
            let text =
                format!("a large command stopped between two of its steps ({why}): check its keys");
            return Err(Error::new(Reason::OutcomeUnknown, text).outcome(Outcome::Unknown));
        }
        Ok(TxnResponse { succeeded: true, ..TxnResponse::default() })
    }
}

/// The commits to make, in order. The first has all compares.
fn divide(write: Write) -> Vec<Write> {
    let (txn, mut written, notices) = match write {
        Write::Collections(txn, mut all) if all.writes.len() == 1 => {
            (txn, all.writes.remove(0), all.notices)
        }
        other => return vec![other],
    };
    let is_own = |op: &TxnOp| op.op.as_ref().is_some_and(|op| op.bounds().0 == written.key);
    let (own, others): (Vec<_>, Vec<_>) = txn.success.into_iter().partition(is_own);
    let (mut compares, mut steps) = (txn.compare.clone(), Vec::new());
    let mut runs =
        runs(std::mem::take(&mut written.rows).into_iter(), STEP_ROWS, STEP_BYTES).peekable();
    while let Some(rows) = runs.next() {
        let mut notices = notices.clone();
        if runs.peek().is_some() {
            notices.values_mut().for_each(|it| it.events.clear());
        }
        let writes = vec![CollectionWrite { rows, ..written.clone() }];
        let step = TxnRequest::when(std::mem::take(&mut compares), own.clone());
        steps.push(Write::Collections(
            step,
            CollectionWrites { writes, notices, ..Default::default() },
        ));
        written.is_new = false;
    }
    if !others.is_empty() {
        let compares = txn.compare.into_iter().filter(|it| it.key != written.key);
        steps.push(Write::Collections(
            TxnRequest::when(compares, others),
            CollectionWrites { notices, ..Default::default() },
        ));
    }
    steps
}
