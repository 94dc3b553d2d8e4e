//! Builds the writes that restore elements. Performs no I/O.
//!
//! An existing collection keeps its expiry. A new one gets that of the write, or else the namespace's default.

use bytes::Bytes;
use prost::Message;
use rdb_proto::kv::txn_op::{Op, Put, SetExpiry};
use rdb_proto::kv::{Compare, TxnOp, TxnRequest};
use rdb_proto::raft::collection_write::Row;
use rdb_proto::raft::{
    CollectionWrite, CollectionWrites, ConflictRow, JobRecord, WriteOp, write_op,
};
use rdb_region::eventual::conflicts::restore_id;
use rdb_types::Record;
use rdb_types::collection::{Header, Kind, index_of};
use rdb_types::element::Element;
use std::collections::BTreeMap;

/// Writes one element in an eventual namespace, whose applier derives the header and the index. The applier also
/// checks the key's type, because a compare that fails would use up the request id.
pub(super) fn eventual_op(element: &Element, row: &ConflictRow, epoch: u64) -> WriteOp {
    let (key, count) = (&element.owner, u64::from(!row.deletion));
    let rows = vec![write_of(element, row)];
    let (ops, write) =
        header_write(key, element.kind, &Header { count, ..Header::default() }, expiry_of_key(row));
    let op = op(key, TxnRequest::when([], ops), vec![CollectionWrite { rows, ..write }]);
    WriteOp { epoch, request_id: restore_id(row).into(), ..op }
}

/// Writes elements of one key in a strong namespace, if its header has not changed and none was restored before.
pub(super) struct StrongWrite {
    key: Bytes,
    kind: Kind,
    header: Option<Record>,
    epoch: u64,
    expiry: Option<u64>,
    /// The stored row and its write, by subkey.
    changes: BTreeMap<Bytes, (Option<Record>, Row)>,
    jobs: Vec<JobRecord>,
}

impl StrongWrite {
    /// Starts a write to the key of `element`, whose live record is `header`.
    pub(super) fn new(element: &Element, header: Option<Record>, epoch: u64) -> StrongWrite {
        StrongWrite {
            key: element.owner.clone(),
            kind: element.kind,
            expiry: header.as_ref().map(|header| header.expires_at_ms),
            header,
            epoch,
            changes: BTreeMap::new(),
            jobs: Vec::new(),
        }
    }

    /// Adds the write of an element that now has the row `stored`.
    pub(super) fn add(&mut self, element: &Element, row: &ConflictRow, stored: Option<Record>) {
        self.changes.insert(element.subkey.clone(), (stored, write_of(element, row)));
        self.expiry = self.expiry.or(expiry_of_key(row));
        self.jobs.push(JobRecord { id: restore_id(row).into(), result: Bytes::new() });
    }

    pub(super) fn into_op(self) -> WriteOp {
        let StrongWrite { key, kind, header, epoch, expiry, changes, jobs } = self;
        let mut count = header.as_ref().and_then(Record::header).map_or(0, |header| header.count);
        let (mut rows, mut deadlines) =
            (Vec::new(), header.as_ref().map(Record::deadlines).unwrap_or_default());
        for (subkey, (old, new)) in changes {
            count =
                (count + u64::from(new.value.is_some())).saturating_sub(u64::from(old.is_some()));
            deadlines.replace(old.as_ref().map_or(0, |it| it.expires_at_ms), new.expires_at_ms);
            let old_index = old.and_then(|it| index_of(&subkey, &it.value, it.expires_at_ms));
            let new_index =
                new.value.as_ref().and_then(|it| index_of(&subkey, it, new.expires_at_ms));
            for (index, value) in [(old_index, None), (new_index, Some(Bytes::new()))] {
                rows.extend(index.map(|subkey| Row { subkey, value, ..Row::default() }));
            }
            rows.push(new);
        }
        let version = header.as_ref().map_or(0, |header| header.timestamp.0);
        let (mut ops, mut writes) = (Vec::new(), Vec::new());
        if header.is_some() || count > 0 {
            let (header_ops, write) = header_write(
                &key,
                kind,
                &Header { count, fields: deadlines.encode(), ..Header::default() },
                expiry,
            );
            ops = header_ops;
            let (is_new, is_emptied) = (header.is_none(), header.is_none() || write.is_emptied);
            writes.push(CollectionWrite { rows, is_new, is_emptied, ..write });
        }
        let txn = TxnRequest::when([Compare::version(key.clone(), version)], ops);
        let date_lead_ms = header.and_then(|it| it.deadline().date_lead_ms());
        WriteOp { epoch, jobs, date_lead_ms, ..op(&key, txn, writes) }
    }
}

fn write_of(element: &Element, row: &ConflictRow) -> Row {
    let expires_at_ms = if row.is_field_expiry { row.expires_at_ms } else { 0 };
    Row {
        subkey: element.subkey.clone(),
        value: (!row.deletion).then(|| row.value.clone()),
        expires_at_ms,
        date_lead_ms: None,
    }
}

fn expiry_of_key(row: &ConflictRow) -> Option<u64> {
    Some(row.expires_at_ms).filter(|at_ms| *at_ms != 0 && !row.is_field_expiry)
}

/// Stores a header, or deletes it if its count is 0. Its empty fields mean that a sorted set's bounds are unknown.
fn header_write(
    key: &Bytes,
    kind: Kind,
    header: &Header,
    expires_at_ms: Option<u64>,
) -> (Vec<TxnOp>, CollectionWrite) {
    let write = CollectionWrite { key: key.clone(), ..CollectionWrite::default() };
    if header.count == 0 {
        return (vec![TxnOp::delete(key.clone())], CollectionWrite { is_emptied: true, ..write });
    }
    let value = header.encode();
    let mut ops: Vec<TxnOp> = vec![Op::Put(Put { key: key.clone(), value, ttl_ms: 0 }).into()];
    if let Some(at_ms) = expires_at_ms {
        let expires_at_ms = i64::try_from(at_ms).unwrap_or(i64::MAX);
        ops.push(Op::SetExpiry(SetExpiry { key: key.clone(), ttl_ms: 0, expires_at_ms }).into());
    }
    (ops, CollectionWrite { r#type: kind as i32, ..write })
}

fn op(key: &Bytes, txn: TxnRequest, writes: Vec<CollectionWrite>) -> WriteOp {
    commit(key, &txn, &CollectionWrites { writes, ..Default::default() })
}

/// A transaction on one key, in the form that the commit of a Redis job has.
pub(super) fn commit(key: &Bytes, txn: &TxnRequest, collections: &CollectionWrites) -> WriteOp {
    WriteOp {
        kind: write_op::Kind::Collections.into(),
        key: key.clone(),
        value: [txn.encode_to_vec(), collections.encode_to_vec()].concat().into(),
        ..WriteOp::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::collection::{SORTED_MEMBER, member_subkey};

    /// The write of one member's score to a sorted set with `count` members.
    fn write(count: u64, old: Option<&'static str>, new: Option<&'static str>) -> WriteOp {
        let subkey = member_subkey(SORTED_MEMBER, b"m");
        let element = Element { owner: "z".into(), kind: Kind::SortedSet, subkey };
        let value = Header { count, ..Header::default() }.encode();
        let header = (count > 0).then(|| Record { kind: element.kind, value, ..Record::default() });
        let value = new.unwrap_or_default().into();
        let row = ConflictRow { value, deletion: new.is_none(), ..ConflictRow::default() };
        let mut write = StrongWrite::new(&element, header, 1);
        write.add(&element, &row, old.map(|it| Record { value: it.into(), ..Record::default() }));
        write.into_op()
    }

    fn count_of(op: &WriteOp) -> Option<u64> {
        match op.txn()?.success.first()?.op.clone()? {
            Op::Put(put) => Header::decode(put.value).map(|header| header.count),
            _ => Some(0),
        }
    }

    #[test]
    fn a_strong_write_keeps_the_count_and_the_index() {
        let (a, b) = (Some("a"), Some("b"));
        for (count, old, new, after) in [
            (0, None, b, Some(1)),
            (2, None, b, Some(3)),
            (2, a, b, Some(2)),
            (2, a, None, Some(1)),
            (2, None, None, Some(2)),
            (1, a, None, Some(0)),
            (0, None, None, None),
        ] {
            assert_eq!(count_of(&write(count, old, new)), after, "{count} {old:?} {new:?}");
        }
        let moved = write(2, a, b).collections().unwrap().remove(0);
        let rows: Vec<_> =
            moved.rows.iter().map(|it| (&it.subkey[..], it.value.is_some())).collect();
        assert_eq!(rows[..2], [(&b"iam"[..], false), (&b"ibm"[..], true)]);
        assert!(!moved.is_new && write(0, None, b).collections().unwrap()[0].is_new);
        assert!(write(1, a, None).collections().unwrap()[0].is_emptied);
    }
}
