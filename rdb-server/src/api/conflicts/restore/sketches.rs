//! Restores a HyperLogLog as a union with the one that its key holds. That is idempotent, so it needs no request id.

use super::{ATTEMPTS, CONTENDED, Restore};
use crate::api::conflicts::merge::MergedRow;
use crate::region::Receipts;
use prost::Message;
use rdb_proto::kv::txn_op::{Op, SetExpiry};
use rdb_proto::kv::{Compare, TxnOp, TxnRequest, TxnResponse};
use rdb_proto::raft::{CollectionWrites, Edit, WriteOp};
use rdb_region::txn::Records;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::Reason;
use rdb_types::collection::Kind;
use rdb_types::sketch::Sketch;

impl Restore<'_> {
    /// Returns the row if there is no sketch to merge it with, so that it is restored like any string.
    pub(super) async fn merge_sketch(
        &mut self,
        merged: MergedRow,
    ) -> Result<Option<MergedRow>, Error> {
        let (router, key, shard) =
            (self.router, merged.row.key.clone(), ShardRef::of(&self.logs.namespace));
        for _ in 0..ATTEMPTS {
            let snapshot = router.snapshot(&shard, &self.admitted).await?;
            if snapshot.bounds().check_key(&key).is_err() {
                self.skip(&merged, "a split has moved its key; try again");
                return Ok(None);
            }
            let current =
                snapshot.get(&key)?.filter(|it| it.kind == Kind::String).unwrap_or_default();
            let [Some(mut union), Some(lost)] =
                [&current.value, &merged.row.value].map(|it| Sketch::decode(it))
            else {
                return Ok(Some(merged));
            };
            let existing = self.key_state(&merged, false)?;
            if let Err(why) = self.op(&merged, &existing, false)? {
                self.skip(&merged, &why);
                return Ok(None);
            }
            union.merge(&lost);
            let version = current.compared_tag(snapshot.is_strong());
            let expiry = SetExpiry {
                key: key.clone(),
                ttl_ms: 0,
                expires_at_ms: current.expires_at_ms.cast_signed(),
            };
            let ops = [TxnOp::put(key.clone(), union.encode(), None), Op::SetExpiry(expiry).into()];
            let txn = TxnRequest::when([Compare::version(key.clone(), version)], ops);
            // In an eventual namespace, a put would discard the concurrent additions of other stores.
            let edits = vec![Edit { key: key.clone(), increments: true, ..Edit::default() }];
            let op = super::element_ops::commit(
                &key,
                &txn,
                &CollectionWrites { edits, ..Default::default() },
            );
            let date_lead_ms = current.deadline().date_lead_ms();
            let ops = vec![(WriteOp { epoch: snapshot.epoch(), date_lead_ms, ..op }, 0)];
            drop(snapshot);
            let mut written = router.write_with(&shard, ops, Receipts::Omit, &self.admitted).await;
            match written.swap_remove(0).map(|it| TxnResponse::decode(it.applied.txn)) {
                Ok(Ok(TxnResponse { succeeded: true, version, .. })) => {
                    self.finish(merged, Some((existing.before, version)));
                    return Ok(None);
                }
                Err(error) if error.reason != Reason::ModeChanged => return Err(error),
                _ => {}
            }
        }
        self.skip(&merged, CONTENDED);
        Ok(None)
    }
}
