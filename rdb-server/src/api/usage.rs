//! Classifies operations by what a mode switch does to them, and counts them in [`crate::usage`].
//!
//! Invariant: an operation counts once, on the store that received it, and only if it succeeded. A read that asks for
//! stale consistency does not count, because no switch affects it.

use super::operation::name_of;
use super::{Api, Operation, Principal, RequestContext};
use crate::usage::{Counts, Kind};
use rdb_proto::kv::{Consistency, ReadOptions, TxnRequest, txn_op::Op};
use rdb_proto::raft::write_op;
use tokio::time::Instant;

impl Api {
    /// Counts operations that have succeeded.
    pub(super) fn count_usage(
        &self,
        caller: &Principal,
        namespace: &str,
        kinds: impl IntoIterator<Item = Kind>,
    ) {
        self.count_usage_at(caller, namespace, kinds, Instant::now());
    }

    /// Like [`Api::count_usage`], for the hot paths, which have already read the clock.
    pub(super) fn count_usage_at(
        &self,
        caller: &Principal,
        namespace: &str,
        kinds: impl IntoIterator<Item = Kind>,
        started: Instant,
    ) {
        let counts: Counts = kinds.into_iter().collect();
        if counts != Counts::default()
            && let Some(row) = self.namespaces.tables().namespace(name_of(namespace))
        {
            let token = caller.token().map(|token| token.row.name.as_str());
            self.store.usage().add(row.id, token, &counts, started);
        }
    }

    /// Like [`Api::count_usage`], where the caller was identified at a lower level.
    pub(super) fn count_usage_of(
        &self,
        context: &RequestContext,
        namespace: &str,
        kinds: impl IntoIterator<Item = Kind>,
    ) {
        // A token that has just been revoked goes unnamed.
        let caller = self.access.authenticate(context, Operation::Metrics);
        self.count_usage(&caller.unwrap_or(Principal::Unrestricted), namespace, kinds);
    }
}

pub(super) fn of_read(options: Option<&ReadOptions>) -> Option<Kind> {
    match options.map_or(Consistency::Default, ReadOptions::consistency) {
        Consistency::Default => Some(Kind::Read),
        Consistency::Linearizable => Some(Kind::LinearizableRead),
        Consistency::Stale => None,
    }
}

pub(super) fn of_write(kind: write_op::Kind) -> Kind {
    match kind {
        write_op::Kind::Put | write_op::Kind::Delete => Kind::Write,
        write_op::Kind::CasPut | write_op::Kind::CasDelete => Kind::CompareAndSwap,
        _ => Kind::Transaction,
    }
}

/// Returns `None` for a transaction without operations, which the store itself uses to advance a region's time.
pub(super) fn of_txn(request: &TxnRequest) -> Option<Kind> {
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
    use crate::api::kv::no_op;
    use rdb_proto::kv::{Compare, TxnOp};

    #[test]
    fn only_an_unconditional_increment_counts_as_one() {
        let increment = || TxnOp::increment("k", 1);
        assert_eq!(of_txn(&TxnRequest::of([increment()])), Some(Kind::Increment));
        let conditional = TxnRequest::when([Compare::exists("k", true)], [increment()]);
        assert_eq!(of_txn(&conditional), Some(Kind::Transaction));
        assert_eq!(of_txn(&TxnRequest::of([increment(), increment()])), Some(Kind::Transaction));
        assert_eq!(of_txn(&TxnRequest::of([TxnOp::append("k", "v")])), Some(Kind::ReadModifyWrite));
        assert_eq!(of_txn(&no_op(&"k".into())), None);
    }
}
