//! Gives each write of this replica its place in the [order](rdb_request::order).

use super::Peer;
use rdb_proto::kv::txn_op::{self, Op};
use rdb_proto::raft::{WriteOp, write_op::Kind};
use rdb_request::order::{Role, Scope, Ticket, WriteOrder};
use rdb_storage::KeyRange;
use tokio::time::Instant;

impl Peer {
    pub(crate) fn order(&self) -> &WriteOrder {
        self.eventual.order()
    }

    /// Waits for the Redis jobs that are reading the keys of these writes, which are of one namespace. Later jobs wait until
    /// the ticket is dropped.
    pub(super) async fn take_ticket(&self, ops: &mut [WriteOp], deadline: Instant) -> Ticket {
        let mut written = Scope::default();
        for op in ops.iter_mut() {
            // It needs another if it is forwarded to the leader.
            if !std::mem::take(&mut op.has_ticket) {
                add_keys(&mut written, op);
            }
        }
        let namespace = ops.first().map_or(0, |op| op.namespace_id);
        let ticket = self.order().enter(namespace, Role::Write, written);
        // The commit of those jobs may be waiting for this eviction.
        if !ops.iter().all(|op| op.is_eviction) {
            ticket.pass(deadline).await;
        }
        ticket
    }
}

fn add_keys(written: &mut Scope, op: &WriteOp) {
    match op.kind() {
        Kind::Put | Kind::Delete | Kind::CasPut | Kind::CasDelete => {
            written.keys.push(op.key.clone())
        }
        Kind::Clear => written.ranges.push(KeyRange::all()),
        Kind::Upload => {}
        Kind::Txn | Kind::Collections => {
            op.txn().iter().flat_map(|txn| txn.ops()).for_each(|op| add_txn_keys(written, op))
        }
    }
}

fn add_txn_keys(written: &mut Scope, op: &Op) {
    match op {
        Op::Get(_) | Op::Range(_) => {}
        Op::DeleteRange(range) => {
            let (start, end) = range.bounds();
            written.ranges.push(KeyRange { start, end });
        }
        Op::Put(txn_op::Put { key, .. })
        | Op::Delete(txn_op::Delete { key })
        | Op::Increment(txn_op::Increment { key, .. })
        | Op::Append(txn_op::Append { key, .. })
        | Op::SetExpiry(txn_op::SetExpiry { key, .. }) => written.keys.push(key.clone()),
    }
}
