//! Bounds the memory of small writes that store a large value again, such as a pipeline of appends.
//!
//! Only apply knows the size of those values. Once a batch has stored enough of them, it postpones the others, and the router
//! sends them again.
//!
//! # Invariants
//!
//! - The writes that follow a rewrite in one request share its budget, so none overtakes it.
//! - The first of them in a batch is never postponed.

use rdb_proto::kv::txn_op::Op;
use rdb_proto::kv::{TxnOp, TxnRequest};
use rdb_proto::raft::WriteOp;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::Reason;

/// A batch holds each value about five times.
pub const BUDGET_BYTES: u32 = 8 << 20;

/// Whether a transaction can store a value that it does not contain.
pub fn is_rewrite(request: &TxnRequest) -> bool {
    let rewrites = |ops: &[TxnOp]| {
        let mut last_put = None;
        ops.iter().flat_map(|it| &it.op).any(|op| match op {
            Op::Put(put) => {
                last_put = Some(&put.key);
                false
            }
            Op::SetExpiry(set) => last_put != Some(&set.key),
            op => matches!(op, Op::Append(_)),
        })
    };
    rewrites(&request.success) || rewrites(&request.failure)
}

/// The error of a postponed write. A client sees it only at its deadline.
pub fn postponed() -> Error {
    let text = "too many changes of large values arrived at once; try again";
    Error::new(Reason::Overloaded, text).kind(Kind::Postponed).outcome(Outcome::NotApplied)
}

/// The bytes that the writes with a budget have stored in one log entry, or one eventual batch.
#[derive(Default)]
pub(crate) struct Rewritten(usize);

impl Rewritten {
    pub(crate) fn admit(&self, op: &WriteOp) -> Result<(), Error> {
        let fits = op.rewrite_budget == 0 || self.0 < op.rewrite_budget as usize;
        if fits { Ok(()) } else { Err(postponed()) }
    }

    pub(crate) fn add(&mut self, op: &WriteOp, bytes: usize) {
        self.0 += if op.rewrite_budget == 0 { 0 } else { bytes };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::kv::txn_op::SetExpiry;

    #[test]
    fn the_expiry_of_a_value_that_was_just_put_is_no_rewrite() {
        let expire = || Op::SetExpiry(SetExpiry { key: "k".into(), ..Default::default() }).into();
        let after_put = |key| is_rewrite(&TxnRequest::of([TxnOp::put(key, "v", None), expire()]));
        assert_eq!([after_put("k"), after_put("other")], [false, true]);
        assert!(is_rewrite(&TxnRequest {
            failure: vec![TxnOp::append("k", "v")],
            ..Default::default()
        }));
    }
}
