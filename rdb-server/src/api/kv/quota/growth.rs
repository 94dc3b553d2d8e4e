//! Estimates how much writes add to a namespace and remove from it, and which of them fit.

use crate::region::Snapshot;
use bytes::Bytes;
use rdb_proto::kv::txn_op::Op;
use rdb_proto::raft::{WriteOp, collection_write::Row, write_op::Kind};
use rdb_region::deferred::put_bytes;
use rdb_region::eviction::Size;
use rdb_region::txn::{Entries, Records};
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::Reason;
use rdb_types::collection::{SORTED_MEMBER, row_key};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn plus(one: Size, other: Size) -> Size {
    [0, 1].map(|at| one[at] + other[at])
}

pub(super) fn minus(one: Size, other: Size) -> Size {
    [0, 1].map(|at| one[at] - other[at])
}

/// Each write was checked against the state before all. That misses what an earlier one frees, and counts a repeated key again.
pub(super) fn first_doubtful(
    ops: &[(WriteOp, u64)],
    errors: &[Option<Error>],
    shrinking: &BTreeSet<usize>,
) -> Option<usize> {
    let (mut written, mut is_inexact) = (BTreeSet::new(), false);
    for (at, ((op, _), error)) in ops.iter().zip(errors).enumerate() {
        match error {
            None => {
                is_inexact |=
                    op.kind() != Kind::Put || shrinking.contains(&at) || !written.insert(&op.key)
            }
            Some(it)
                if it.reason == Reason::QuotaExceeded
                    && (is_inexact || written.contains(&op.key)) =>
            {
                return Some(at);
            }
            Some(_) => {}
        }
    }
    None
}

/// Admits operations in order, each with all its puts. Returns their total growth, and for each rejected one the index of the
/// limit that it exceeds.
pub(super) fn admit_in_order(
    growth: &[(usize, Size)],
    used: Size,
    limit: Size,
) -> (Size, BTreeMap<usize, usize>) {
    let mut by_op = BTreeMap::<usize, Size>::new();
    for (op, size) in growth {
        let sum = by_op.entry(*op).or_default();
        *sum = plus(*sum, *size);
    }
    let (mut total, mut rejected) = ([0; 2], BTreeMap::new());
    for (op, size) in by_op {
        match (0..2).find(|at| size[*at] > 0 && used[*at] + total[*at] + size[*at] > limit[*at]) {
            Some(limit_index) => drop(rejected.insert(op, limit_index)),
            None => total = plus(total, size),
        }
    }
    (total, rejected)
}

/// A value that a write may store.
pub(super) struct PlannedPut {
    pub(super) key: Bytes,
    pub(super) value_bytes: usize,
    pub(super) appends: bool,
    pub(super) is_header: bool,
}

/// The number of stored rows for each of these. An eventual namespace adds the index of a sorted set itself.
fn copies_of(rows: &[Row]) -> u64 {
    1 + u64::from(rows.iter().all(|row| row.subkey.first() == Some(&SORTED_MEMBER)))
}

/// The size of the rows that a write stores.
pub(super) fn row_bytes(write: &WriteOp) -> u64 {
    let collections = write.collections().unwrap_or_default().into_iter();
    collections.map(|it| copies_of(&it.rows) * put_bytes(&it.key, &it.rows)).sum()
}

/// A lower bound on the keys that a write of collections deletes, and on the bytes of those keys and of the rows that it
/// replaces or removes. It stops reading rows once it has found `enough_bytes`.
pub(super) fn freed_by(
    write: &WriteOp,
    stored: &Snapshot,
    enough_bytes: u64,
) -> Result<Size, Error> {
    let collections = write.collections().unwrap_or_default().into_iter();
    let edits = collections.filter(|it| it.is_emptied || (it.is_header() && !it.is_new));
    let edits: BTreeMap<_, _> = edits.map(|it| (it.key, it.rows)).collect();
    let (txn, mut freed) = (write.txn().unwrap_or_default(), [0; 2]);
    for op in txn.ops() {
        let key = match op {
            Op::Put(put) => &put.key,
            Op::Delete(delete) => &delete.key,
            _ => continue,
        };
        let Some(old) = stored.get(key)? else { continue };
        if matches!(op, Op::Delete(_)) {
            freed = plus(freed, [1, old.size_bytes(key)]);
        }
        let Some(header) = old.header() else { continue };
        let copies = edits.get(key).map_or(1, |rows| copies_of(rows));
        let mut rows: Entries<'_, Error> = match edits.get(key) {
            None => stored.rows(key, &KeyRange::all(), false),
            Some(rows) => Box::new(rows.iter().filter_map(|row| {
                let found = stored.row(key, &row.subkey).transpose()?;
                Some(found.map(|found| (row.subkey.clone(), found)))
            })),
        };
        while freed[1] < enough_bytes
            && let Some((subkey, row)) = rows.next().transpose()?
        {
            // An older row belongs to a value that is already removed, and may have offset that write.
            if row.timestamp > header.cleared_at {
                freed[1] += copies * row.size_bytes(&row_key(key, &subkey));
            }
        }
    }
    Ok(freed)
}

/// For a transaction, counts both lists and ignores its deletes.
pub(super) fn planned_puts(write: &WriteOp) -> Vec<PlannedPut> {
    let headers = write.collections().unwrap_or_default().into_iter().map(|it| it.key);
    let headers: BTreeSet<Bytes> = headers.collect();
    let stored = |key: &Bytes, value_bytes, appends| PlannedPut {
        key: key.clone(),
        value_bytes,
        appends,
        is_header: headers.contains(key),
    };
    let put_of_op = |op: &Op| match op {
        Op::Put(put) => Some(stored(&put.key, put.value.len(), false)),
        Op::Append(append) => Some(stored(&append.key, append.value.len(), true)),
        Op::Increment(increment) => {
            Some(stored(&increment.key, increment.by.to_string().len(), false))
        }
        _ => None,
    };
    match write.kind() {
        Kind::Put | Kind::CasPut => vec![stored(&write.key, write.value.len(), false)],
        Kind::Delete | Kind::CasDelete | Kind::Upload | Kind::Clear => Vec::new(),
        Kind::Txn | Kind::Collections => {
            write.txn().unwrap_or_default().ops().filter_map(put_of_op).collect()
        }
    }
}
