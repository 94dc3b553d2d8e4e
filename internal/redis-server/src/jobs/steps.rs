//! Divides the commit of one large command in an eventual namespace. Every replica would otherwise merge it in one step.
//!
//! Invariant: only the last step deletes another key, so an interrupted `RENAME` keeps its source.

use rdb_proto::kv::{TxnOp, TxnRequest};
use rdb_proto::raft::{CollectionWrite, CollectionWrites};
use rdb_region::deferred::runs;
use rdb_request::write::Write;

/// The commands that write one collection, and lose nothing if they stop halfway.
pub(super) const COMMANDS: &[&str] =
    &["copy", "rename", "zremrangebylex", "zremrangebyrank", "zremrangebyscore"];
const STEP_ROWS: usize = 4096;
const STEP_BYTES: usize = 1 << 20;

/// The commits to make, in order. The first has all compares.
pub(super) fn divide(write: Write) -> Vec<Write> {
    let (txn, mut written) = match write {
        Write::Collections(txn, mut all) if all.writes.len() == 1 => (txn, all.writes.remove(0)),
        other => return vec![other],
    };
    let is_own = |op: &TxnOp| op.op.as_ref().is_some_and(|op| op.bounds().0 == written.key);
    let (own, others): (Vec<_>, Vec<_>) = txn.success.into_iter().partition(is_own);
    let (mut compares, mut steps) = (txn.compare.clone(), Vec::new());
    for rows in runs(std::mem::take(&mut written.rows).into_iter(), STEP_ROWS, STEP_BYTES) {
        let writes = vec![CollectionWrite { rows, ..written.clone() }];
        let step = TxnRequest::when(std::mem::take(&mut compares), own.clone());
        steps.push(Write::Collections(step, CollectionWrites { writes, ..Default::default() }));
        written.is_new = false;
    }
    if !others.is_empty() {
        let compares = txn.compare.into_iter().filter(|it| it.key != written.key);
        steps.push(Write::Collections(
            TxnRequest::when(compares, others),
            CollectionWrites::default(),
        ));
    }
    steps
}
