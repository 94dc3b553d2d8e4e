//! Classifies operations by what a mode switch does to them.

use super::Kind;
use rdb_proto::kv::{Consistency, ReadOptions, TxnRequest, txn_op::Op};
use rdb_proto::raft::write_op;

/// Returns `None` for a stale read, which no switch affects.
pub fn of_read(options: Option<&ReadOptions>) -> Option<Kind> {
    match options.map_or(Consistency::Default, ReadOptions::consistency) {
        Consistency::Default => Some(Kind::Read),
        Consistency::Linearizable => Some(Kind::LinearizableRead),
        Consistency::Stale => None,
    }
}

/// Classifies a write.
pub fn of_write(kind: write_op::Kind) -> Kind {
    match kind {
        write_op::Kind::Put | write_op::Kind::Delete => Kind::Write,
        write_op::Kind::CasPut | write_op::Kind::CasDelete => Kind::CompareAndSwap,
        _ => Kind::Transaction,
    }
}

/// Returns `None` for a transaction without operations, which the store itself uses to advance a region's time.
pub fn of_txn(request: &TxnRequest) -> Option<Kind> {
    let mut ops = request.ops();
    let first = ops.next()?;
    let is_alone = request.compare.is_empty() && ops.next().is_none();
    Some(match first {
        Op::Increment(_) if is_alone => Kind::Increment,
        Op::Append(_) | Op::SetExpiry(_) if is_alone => Kind::ReadModifyWrite,
        _ => Kind::Transaction,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::kv::{Compare, TxnOp};

    #[test]
    fn only_an_unconditional_increment_counts_as_one() {
        let increment = || TxnOp::increment("k", 1);
        assert_eq!(of_txn(&TxnRequest::of([increment()])), Some(Kind::Increment));
        let conditional = TxnRequest::when([Compare::exists("k", true)], [increment()]);
        assert_eq!(of_txn(&conditional), Some(Kind::Transaction));
        assert_eq!(of_txn(&TxnRequest::of([increment(), increment()])), Some(Kind::Transaction));
        assert_eq!(of_txn(&TxnRequest::of([TxnOp::append("k", "v")])), Some(Kind::ReadModifyWrite));
        assert_eq!(of_txn(&TxnRequest::when([Compare::exists("k", true)], [])), None);
    }
}
