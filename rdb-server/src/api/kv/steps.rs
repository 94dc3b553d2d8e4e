//! Commits one large Redis command in steps, in an eventual namespace. Every replica would otherwise merge it in one.
//! `rdb_region::eventual::applier::steps` makes the later steps merge as a part of the first.
//!
//! # Invariants
//!
//! - The quota admits the whole command or none of it.
//! - Only the last step deletes another key, so an interrupted `RENAME` keeps its source.
//! - Each step has at least a request timeout, so a command that makes progress is not cut short.

use super::KeyService;
use super::txn::response_of;
use crate::region::{Receipts, Region};
use bytes::Bytes;
use rdb_proto::convert::vector_to_wire;
use rdb_proto::kv::{TxnOp, TxnRequest, TxnResponse};
use rdb_proto::raft::{CollectionWrite, CollectionWrites, JobRecord, LaterStep, WriteOp};
use rdb_region::deferred::runs;
use rdb_request::access::Principal;
use rdb_request::claims::Claim;
use rdb_request::context::RequestContext;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks::in_place;
use rdb_types::{NamespaceId, Reason};

const STEP_ROWS: usize = 4096;
const STEP_BYTES: usize = 1 << 20;

impl KeyService {
    /// Like [`KeyService::commit_jobs`]. After the first step, any failure is an unknown outcome, so the job does not run again.
    pub(in crate::api) async fn commit_in_steps(
        &self,
        context: &RequestContext,
        (shard, region): (&ShardRef, &Region),
        write: Write,
        epoch: u64,
        fence: Option<Claim>,
    ) -> Result<TxnResponse, Error> {
        let (txn, collections) = match write {
            Write::Collections(txn, all) if all.writes.len() == 1 => (txn, all),
            whole => {
                let (jobs, id) = (vec![JobRecord::default()], self.new_request_id());
                return self.commit_jobs(context, shard, whole, jobs, (epoch, id)).await;
            }
        };
        let deadline = context.deadline.unwrap_or_else(|| self.gate.default_deadline());
        let policy = Policy::persistent(deadline);
        let op_of =
            |write| self.checked_write(context, &Principal::Unrestricted, shard.name(), write);
        let (root, mut rejection) = (self.namespaces.find(shard.name(), deadline).await?, [None]);
        let _reservation = match root.quota {
            Some(_) => {
                let whole = [(
                    op_of(in_place(true, || Write::Collections(txn.clone(), collections.clone())))?,
                    0,
                )];
                self.reserve(&root, &whole, &mut rejection, policy).await
            }
            None => None,
        };
        if let [Some(error)] = rejection {
            return Err(error);
        }
        let row = shard.row(&self.namespaces.tables()).unwrap_or(&root).clone();
        let commit = async |(txn, collections): Step| {
            let is_later = collections.later_step.is_some();
            let must_finish_here = || is_later && region.check_serving(true).is_err();
            let deadline = deadline.max(self.gate.default_deadline());
            let policy = Policy::persistent(deadline).here_only();
            // A write would create the namespace again if it has been deleted.
            self.namespaces.find(shard.name(), deadline).await?;
            let (jobs, request_id) = (vec![JobRecord::default()], self.new_request_id());
            let op =
                WriteOp { jobs, epoch, request_id, ..op_of(Write::Collections(txn, collections))? };
            let routed = match must_finish_here() {
                true => None,
                false => self
                    .router
                    .write_with(shard, vec![(op.clone(), 0)], Receipts::Omit, policy)
                    .await
                    .pop(),
            };
            let written = match routed.filter(|it| it.is_ok() || !must_finish_here()) {
                Some(written) => written?,
                None => self.router.write_leaving((region, &row), op, deadline).await?,
            };
            context.record_positions(written.applied.position);
            response_of(written)
        };
        let id = NamespaceId(row.id);
        let target = collections.writes[0].key.clone();
        let source = txn.success.iter().map(key_of).find(|key| *key != target);
        let has_source = source.is_some();
        // The first step's compares show that the keys have not changed between their snapshot and this vector.
        let (_running, seen) = region.begin_steps(id, target, source).await?;
        let step_rows = if self.is_eager() { 1 } else { STEP_ROWS };
        let (first, later) = in_place(true, || divide((txn, collections), step_rows));
        let response = commit(first).await?;
        drop(fence);
        let step =
            LaterStep { timestamp: response.version, seen: vector_to_wire(&seen), has_source };
        for (txn, collections) in later.into_iter().take_while(|_| response.succeeded) {
            let later_step = Some(step.clone());
            if let Err(Error { reason, .. }) =
                commit((txn, CollectionWrites { later_step, ..collections })).await
            {
                let text = format!(
                    "a large command stopped between two of its steps ({reason}): check its keys"
                );
                return Err(Error::new(Reason::OutcomeUnknown, text).outcome(Outcome::Unknown));
            }
        }
        Ok(response)
    }
}

type Step = (TxnRequest, CollectionWrites);

fn key_of(op: &TxnOp) -> Bytes {
    op.op.as_ref().map(|op| op.bounds().0).unwrap_or_default()
}

/// Divides the write of one collection. The first step has all compares, and creates the collection if it is new.
fn divide((txn, mut all): Step, step_rows: usize) -> (Step, Vec<Step>) {
    let mut written = all.writes.remove(0);
    let (own, others): (Vec<_>, Vec<_>) =
        txn.success.into_iter().partition(|op| key_of(op) == written.key);
    let mut rows = std::mem::take(&mut written.rows).into_iter();
    // Only a later step can date a removal by the version that it removes, or excuse its size in a cache.
    let mut next = Some(Vec::from_iter(rows.by_ref().take(written.is_new.into())));
    let mut runs = runs(rows, step_rows, STEP_BYTES);
    let (mut compares, mut steps) = (txn.compare, Vec::new());
    while let Some(rows) = std::mem::replace(&mut next, runs.next()) {
        let mut notices = all.notices.clone();
        if next.is_some() {
            notices.values_mut().for_each(|it| it.events.clear());
        }
        let writes = vec![CollectionWrite { rows, ..written.clone() }];
        let step = TxnRequest::when(std::mem::take(&mut compares), own.clone());
        steps.push((step, CollectionWrites { writes, notices, ..Default::default() }));
    }
    if !others.is_empty() {
        steps.push((
            TxnRequest::of(others),
            CollectionWrites { notices: all.notices, ..Default::default() },
        ));
    }
    (steps.remove(0), steps)
}
