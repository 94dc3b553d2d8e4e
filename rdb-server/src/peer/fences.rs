//! Holds back writes to keys that a batch of Redis jobs is reading, so that they cannot starve it.

use super::Peer;
use bytes::Bytes;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::kv::txn_op::Op;
use rdb_proto::raft::{WriteOp, write_op::Kind};
use rdb_request::claims::{Claim, Scope};

use tokio::time::{Instant, timeout_at};

impl Peer {
    /// Delays new writes to these keys on this replica, other than commits of jobs, until the result is dropped. In an
    /// eventual namespace, it also delays all pushes from other stores.
    pub(crate) fn fence(&self, namespace: u32, keys: Scope) -> Claim {
        self.fences.add(namespace, keys, true)
    }

    pub(super) async fn pass_fences(&self, ops: &[WriteOp], deadline: Instant) {
        if !self.fences.has_exclusive() {
            return;
        }
        let direct = ops.iter().filter(|op| op.jobs.is_empty() && op.kind() != Kind::Upload);
        let written: Vec<_> = direct.map(|op| (op.namespace_id, written_keys(op))).collect();
        let overlaps = |namespace, fenced: &Scope| {
            let mut of_namespace = written.iter().filter(|(id, _)| *id == namespace);
            of_namespace.any(|(_, keys)| keys.iter().any(|key| fenced.contains(key)))
        };
        let now = Instant::now();
        let until = now + deadline.saturating_duration_since(now) / 2;
        // After that, the write goes ahead and the batch conflicts again.
        let _ = timeout_at(until, self.fences.pass(overlaps)).during(Phase::Queue).await;
    }
}

/// Leaves out the keys of a range deletion.
fn written_keys(op: &WriteOp) -> Vec<Bytes> {
    let Some(txn) = op.txn() else {
        return vec![op.key.clone()];
    };
    let key_of = |op: &Op| match op {
        Op::Put(it) => Some(it.key.clone()),
        Op::Delete(it) => Some(it.key.clone()),
        Op::Increment(it) => Some(it.key.clone()),
        Op::Append(it) => Some(it.key.clone()),
        Op::SetExpiry(it) => Some(it.key.clone()),
        Op::Get(_) | Op::Range(_) | Op::DeleteRange(_) => None,
    };
    txn.ops().filter_map(key_of).collect()
}
