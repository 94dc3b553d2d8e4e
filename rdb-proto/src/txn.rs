//! Constructors of transactions, and the keys that they touch.

use crate::kv::compare::{Relation, Target};
use crate::kv::txn_op::{self, Op};
use crate::kv::{Compare, TxnOp, TxnRequest};
use crate::raft::{CollectionWrite, CollectionWrites, write_op::Kind};
use prost::bytes::Bytes;
use rdb_types::key::prefix_end;
use std::time::Duration;

/// The first key of a range, and the first key after it if there is one.
type Bounds = (Bytes, Option<Bytes>);

fn bounds_of_key(key: &Bytes) -> Bounds {
    (key.clone(), Some([key, &b"\0"[..]].concat().into()))
}

fn millis(ttl: Duration) -> i64 {
    i64::try_from(ttl.as_millis().max(1)).unwrap_or(i64::MAX)
}

impl Compare {
    fn equal(key: impl Into<Bytes>, target: Target) -> Compare {
        Compare { key: key.into(), relation: Relation::Equal.into(), target: Some(target) }
    }

    /// The key has this version, or does not exist if that is 0.
    pub fn version(key: impl Into<Bytes>, version: u64) -> Compare {
        Compare::equal(key, Target::Version(version))
    }

    /// The key has this value.
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Compare {
        Compare::equal(key, Target::Value(value.into()))
    }

    /// The key exists, or does not.
    pub fn exists(key: impl Into<Bytes>, exists: bool) -> Compare {
        Compare::equal(key, Target::Exists(exists))
    }

    /// This many keys start with the prefix.
    pub fn count(prefix: impl Into<Bytes>, count: u64) -> Compare {
        Compare::equal(prefix, Target::Count(count))
    }

    /// The key range that the compare reads.
    pub fn bounds(&self) -> Bounds {
        match self.target {
            Some(Target::Count(_)) => (self.key.clone(), prefix_end(&self.key)),
            _ => bounds_of_key(&self.key),
        }
    }
}

impl From<Op> for TxnOp {
    fn from(op: Op) -> TxnOp {
        TxnOp { op: Some(op) }
    }
}

impl TxnOp {
    /// Reads a key.
    pub fn get(key: impl Into<Bytes>) -> TxnOp {
        Op::Get(txn_op::Get { key: key.into() }).into()
    }

    /// Reads up to `limit` keys with a prefix, or all if that is 0.
    pub fn get_prefix(prefix: impl Into<Bytes>, limit: u32) -> TxnOp {
        Op::Range(txn_op::Range::of_prefix(prefix.into(), limit)).into()
    }

    /// Writes a key. Without `ttl`, the namespace's default applies.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Option<Duration>) -> TxnOp {
        Op::Put(txn_op::Put { key: key.into(), value: value.into(), ttl_ms: ttl.map_or(0, millis) })
            .into()
    }

    /// Deletes a key.
    pub fn delete(key: impl Into<Bytes>) -> TxnOp {
        Op::Delete(txn_op::Delete { key: key.into() }).into()
    }

    /// Deletes up to `limit` keys with a prefix, or all if that is 0.
    pub fn delete_prefix(prefix: impl Into<Bytes>, limit: u32) -> TxnOp {
        Op::DeleteRange(txn_op::Range::of_prefix(prefix.into(), limit)).into()
    }

    /// Adds to a decimal integer.
    pub fn increment(key: impl Into<Bytes>, by: i64) -> TxnOp {
        Op::Increment(txn_op::Increment { key: key.into(), by }).into()
    }

    /// Appends to a value.
    pub fn append(key: impl Into<Bytes>, value: impl Into<Bytes>) -> TxnOp {
        Op::Append(txn_op::Append { key: key.into(), value: value.into() }).into()
    }

    /// Makes a key expire after `ttl`, or never.
    pub fn set_expiry(key: impl Into<Bytes>, ttl: Option<Duration>) -> TxnOp {
        Op::SetExpiry(txn_op::SetExpiry {
            key: key.into(),
            ttl_ms: ttl.map_or(0, millis),
            expires_at_ms: 0,
        })
        .into()
    }
}

impl txn_op::Range {
    fn of_prefix(prefix: Bytes, limit: u32) -> txn_op::Range {
        txn_op::Range { prefix, limit, ..Default::default() }
    }

    /// The key range that this selects.
    pub fn bounds(&self) -> Bounds {
        match self.prefix.is_empty() {
            true => (self.start.clone(), Some(self.end.clone()).filter(|end| !end.is_empty())),
            false => (self.prefix.clone(), prefix_end(&self.prefix)),
        }
    }
}

impl Op {
    /// The key range that the operation reads or writes.
    pub fn bounds(&self) -> Bounds {
        match self {
            Op::Range(range) | Op::DeleteRange(range) => range.bounds(),
            Op::Get(txn_op::Get { key })
            | Op::Put(txn_op::Put { key, .. })
            | Op::Delete(txn_op::Delete { key })
            | Op::Increment(txn_op::Increment { key, .. })
            | Op::Append(txn_op::Append { key, .. })
            | Op::SetExpiry(txn_op::SetExpiry { key, .. }) => bounds_of_key(key),
        }
    }

    /// Whether it may change a key.
    pub fn writes(&self) -> bool {
        !matches!(self, Op::Get(_) | Op::Range(_))
    }

    /// Whether it may store a new value.
    pub fn stores(&self) -> bool {
        matches!(self, Op::Put(_) | Op::Increment(_) | Op::Append(_))
    }
}

impl TxnRequest {
    /// A transaction without compares.
    pub fn of(ops: impl IntoIterator<Item = TxnOp>) -> TxnRequest {
        TxnRequest::when([], ops)
    }

    /// A transaction that runs `success` if every compare holds.
    pub fn when(
        compare: impl IntoIterator<Item = Compare>,
        success: impl IntoIterator<Item = TxnOp>,
    ) -> TxnRequest {
        TxnRequest {
            compare: compare.into_iter().collect(),
            success: success.into_iter().collect(),
            ..Default::default()
        }
    }

    /// Sets the operations that run if a compare does not hold.
    #[must_use]
    pub fn or_else(self, failure: impl IntoIterator<Item = TxnOp>) -> TxnRequest {
        TxnRequest { failure: failure.into_iter().collect(), ..self }
    }

    /// Whether the range deletes of one list cover all keys. Applications often end such a range at the byte 0xff, so the
    /// keys from there on do not count.
    pub fn deletes_all_keys(&self) -> bool {
        [&self.success, &self.failure].into_iter().any(|ops| {
            let mut ranges = Vec::from_iter(ops.iter().filter_map(|op| match &op.op {
                Some(Op::DeleteRange(range)) => Some(range.bounds()),
                _ => None,
            }));
            ranges.sort_unstable();
            let (mut first_kept, last) = (Bytes::from_static(&[0]), Bytes::from_static(&[0xff]));
            for (start, end) in ranges {
                if start <= first_kept {
                    first_kept = first_kept.max(end.unwrap_or_else(|| last.clone()));
                }
            }
            first_kept >= last
        })
    }

    /// The operations of both lists.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure).flat_map(|op| &op.op)
    }

    /// The smallest range that contains all its keys.
    pub fn bounds(&self) -> Bounds {
        let all = self.compare.iter().map(Compare::bounds).chain(self.ops().map(Op::bounds));
        let join = |a: Bounds, b: Bounds| (a.0.min(b.0), a.1.zip(b.1).map(|(a, b)| a.max(b)));
        all.reduce(join).unwrap_or_else(|| bounds_of_key(&Bytes::new()))
    }
}

impl CollectionWrite {
    /// Whether the transaction puts a header at the key. Otherwise it deletes the key.
    pub fn is_header(&self) -> bool {
        self.r#type() != crate::kv::ValueType::String
    }

    /// Whether it may add data, estimated without the stored rows. A removal may rewrite a few small rows, as `XACK` does
    /// those of the group and the consumer.
    pub fn may_grow(&self) -> bool {
        const REWRITTEN_BYTES_PER_REMOVAL: usize = 256;
        let sizes =
            self.rows.iter().filter_map(|row| Some(row.subkey.len() + row.value.as_ref()?.len()));
        let (puts, bytes) = (sizes.clone().count(), sizes.sum::<usize>());
        let removals = self.rows.len() - puts + self.discarded.len();
        self.is_new || puts > 2 * removals || bytes > REWRITTEN_BYTES_PER_REMOVAL * removals
    }
}

impl crate::raft::WriteOp {
    /// Whether this write is a transaction, with or without collections.
    pub fn is_txn(&self) -> bool {
        matches!(self.kind(), Kind::Txn | Kind::Collections)
    }

    /// Decodes the transaction, if this write is one.
    pub fn txn(&self) -> Option<TxnRequest> {
        self.is_txn().then(|| prost::Message::decode(self.value.clone()).ok())?
    }

    /// Decodes the transaction's writes of collections. Returns `None` if they are malformed.
    pub fn collections(&self) -> Option<Vec<CollectionWrite>> {
        self.collection_writes().map(|all| all.writes)
    }

    /// Like [`Self::collections`], with the edits and listings.
    pub fn collection_writes(&self) -> Option<CollectionWrites> {
        if self.kind() != Kind::Collections {
            return Some(CollectionWrites::default());
        }
        prost::Message::decode(self.value.clone()).ok()
    }

    /// Decodes the value of an upload. Returns `None` if it is malformed.
    pub fn upload(&self) -> Option<crate::raft::Upload> {
        prost::Message::decode(self.value.clone()).ok()
    }
}
