//! Groups single-key operations by namespace and kind, and executes a group in one router call.

use crate::api::{ApiError, ApiResult};
use crate::region::{Found, Read, Receipts, Written};
use crate::router::Router;
use rdb_diagnostics::usage;
use rdb_diagnostics::usage::Kind as UsageKind;
use rdb_proto::kv::{self, batch_request, batch_response};
use rdb_proto::raft::OriginPosition;
use rdb_proto::raft::{WriteOp, write_op::Kind};
use rdb_request::admitted::Admitted;
use rdb_request::operation::{Call, Operation};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use std::collections::BTreeMap;

/// The id of an operation and its result.
pub(super) type OpResult = (u64, ApiResult<OpOutput>);

pub(super) enum OpOutput {
    Read(Found),
    Written(Kind, Written),
}

impl OpOutput {
    /// The position of an eventual write in its origin log.
    pub(super) fn position(&self) -> Option<OriginPosition> {
        match self {
            OpOutput::Written(_, written) => written.applied.position,
            OpOutput::Read(_) => None,
        }
    }

    /// Fails for a read of a collection.
    pub(super) fn into_response(self) -> ApiResult<batch_response::Result> {
        match self {
            OpOutput::Read(Found { record: Some(record), .. }) if record.kind.is_collection() => {
                Err(ApiError::idempotent(Error::wrong_type(record.kind)))
            }
            OpOutput::Read(found) => Ok(read_response(found)),
            OpOutput::Written(kind, written) => Ok(write_response(kind, written)),
        }
    }
}

/// The properties that the operations of a group share. Their results are sent together, so the key separates
/// operations that may wait for different things.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupKey {
    pub(super) namespace: String,
    /// 0 selects the default timeout.
    pub(super) timeout_ms: u64,
    writes: bool,
    /// Reads that may have to ask the leader.
    barrier: bool,
    /// Reads that may have to wait for the replica to catch up with their session.
    session: bool,
}

#[derive(Clone)]
pub(super) enum Validated {
    Read { namespace: String, read: Read },
    Write { namespace: String, op: WriteOp, seen_epoch: u64 },
}

pub(super) enum Group {
    Reads { shard: ShardRef, ids: Vec<u64>, reads: Vec<Read> },
    Writes(Writes),
}

/// Writes of one namespace, each with its id and with the latest epoch that its client has seen.
pub(super) struct Writes {
    pub(super) shard: ShardRef,
    pub(super) ids: Vec<u64>,
    pub(super) ops: Vec<(WriteOp, u64)>,
}

impl Writes {
    /// For a caller that has no ids and has seen no epoch.
    pub(super) fn of(shard: ShardRef, ops: impl Iterator<Item = WriteOp>) -> Writes {
        let ops = Vec::from_iter(ops.map(|op| (op, 0)));
        Writes { shard, ids: vec![0; ops.len()], ops }
    }

    /// Returns the results in the same order.
    pub(super) async fn execute(
        self,
        router: &Router,
        receipts: Receipts,
        admitted: &Admitted,
    ) -> Vec<OpResult> {
        let results = write_results(self.ids, &self.ops);
        results(router.write_with(&self.shard, self.ops, receipts, admitted).await)
    }
}

impl Validated {
    pub(super) fn into_group(self) -> Group {
        match self {
            Validated::Read { namespace, read } => {
                Group::Reads { shard: ShardRef::whole(namespace), ids: vec![0], reads: vec![read] }
            }
            Validated::Write { namespace, op, seen_epoch } => Group::Writes(Writes {
                shard: ShardRef::whole(namespace),
                ids: vec![0],
                ops: vec![(op, seen_epoch)],
            }),
        }
    }

    pub(super) fn add_to_group(
        self,
        groups: &mut BTreeMap<GroupKey, Group>,
        id: u64,
        timeout_ms: u64,
    ) {
        match self {
            Validated::Read { namespace, read } => {
                let key = GroupKey {
                    namespace: namespace.clone(),
                    timeout_ms,
                    writes: false,
                    barrier: read.options.consistency != kv::Consistency::Stale as i32,
                    session: !read.options.session.is_empty(),
                };
                let group = groups.entry(key).or_insert_with(|| Group::Reads {
                    shard: ShardRef::whole(namespace),
                    ids: Vec::new(),
                    reads: Vec::new(),
                });
                if let Group::Reads { ids, reads, .. } = group {
                    ids.push(id);
                    reads.push(read);
                }
            }
            Validated::Write { namespace, op, seen_epoch } => {
                let key = GroupKey {
                    namespace: namespace.clone(),
                    timeout_ms,
                    writes: true,
                    barrier: false,
                    session: false,
                };
                let group = groups.entry(key).or_insert_with(|| {
                    Group::Writes(Writes {
                        shard: ShardRef::whole(namespace),
                        ids: Vec::new(),
                        ops: Vec::new(),
                    })
                });
                if let Group::Writes(Writes { ids, ops, .. }) = group {
                    ids.push(id);
                    ops.push((op, seen_epoch));
                }
            }
        }
    }
}

/// The kind under which an operation counts for the dry run of a switch.
pub(super) fn usage_of(op: &batch_request::Op) -> Option<UsageKind> {
    use batch_request::Op;
    match op {
        Op::Get(get) => usage::of_read(get.read.as_ref()),
        Op::Put(_) | Op::Delete(_) => Some(UsageKind::Write),
        Op::CompareAndSwap(_) => Some(UsageKind::CompareAndSwap),
    }
}

pub(super) fn call_of(op: &batch_request::Op) -> Call<'_> {
    use batch_request::Op;
    match op {
        Op::Get(get) => Operation::Get.on(&get.namespace).prefix(&get.key),
        Op::Put(put) => Operation::Put.on(&put.namespace).prefix(&put.key),
        Op::Delete(delete) => Operation::Delete.on(&delete.namespace).prefix(&delete.key),
        Op::CompareAndSwap(cas) => Operation::CompareAndSwap.on(&cas.namespace).prefix(&cas.key),
    }
}

impl Group {
    /// Like [`usage_of`], for each operation.
    pub(super) fn usage(&self) -> Vec<Option<UsageKind>> {
        match self {
            Group::Reads { reads, .. } => {
                reads.iter().map(|read| usage::of_read(Some(&read.options))).collect()
            }
            Group::Writes(Writes { ops, .. }) => {
                ops.iter().map(|(op, _)| Some(usage::of_write(op.kind()))).collect()
            }
        }
    }

    /// Removes the operations from a position on, and returns their ids.
    pub(super) fn split_off(&mut self, at: usize) -> Vec<u64> {
        match self {
            Group::Reads { ids, reads, .. } => {
                reads.truncate(at);
                ids.split_off(at)
            }
            Group::Writes(Writes { ids, ops, .. }) => {
                ops.truncate(at);
                ids.split_off(at)
            }
        }
    }

    pub(super) fn first_key(&self) -> &[u8] {
        match self {
            Group::Reads { reads, .. } => reads.first().map_or(&[], |read| &read.key),
            Group::Writes(Writes { ops, .. }) => ops.first().map_or(&[], |(op, _)| &op.key),
        }
    }

    /// The kind of each operation, in order.
    pub(super) fn operations(&self) -> Vec<Operation> {
        match self {
            Group::Reads { reads, .. } => vec![Operation::Get; reads.len()],
            Group::Writes(Writes { ops, .. }) => ops
                .iter()
                .map(|(op, _)| match Kind::try_from(op.kind) {
                    Ok(Kind::Delete | Kind::Clear) => Operation::Delete,
                    Ok(Kind::CasPut | Kind::CasDelete) => Operation::CompareAndSwap,
                    Ok(Kind::Txn | Kind::Collections | Kind::Upload) => Operation::Txn,
                    Ok(Kind::Put) | Err(_) => Operation::Put,
                })
                .collect(),
        }
    }
}

/// Returns a function that pairs the results of these writes with their ids.
pub(super) fn write_results(
    ids: Vec<u64>,
    ops: &[(WriteOp, u64)],
) -> impl FnOnce(Vec<Result<Written, Error>>) -> Vec<OpResult> + use<> {
    let kinds = Vec::from_iter(ops.iter().map(|(op, _)| (op.kind(), !op.request_id.is_empty())));
    move |written| {
        let results =
            written.into_iter().zip(kinds).map(|(written, (kind, has_id))| match written {
                Ok(written) => Ok(OpOutput::Written(kind, written)),
                Err(error) => Err(ApiError::new(error, has_id)),
            });
        ids.into_iter().zip(results).collect()
    }
}

fn read_response(found: Found) -> batch_response::Result {
    let is_strong = found.receipt.mode == kv::Mode::Strong as i32;
    let receipt = Some(found.receipt);
    batch_response::Result::Get(match found.record {
        None => kv::GetResponse { receipt, ..Default::default() },
        Some(record) => kv::GetResponse {
            found: true,
            change_tag: Some(record.compared_tag(is_strong)).filter(|it| *it != record.timestamp.0),
            value: record.value,
            version: record.timestamp.0,
            expires_at_ms: i64::try_from(record.expires_at_ms).unwrap_or(i64::MAX),
            receipt,
        },
    })
}

fn write_response(kind: Kind, written: Written) -> batch_response::Result {
    let (applied, receipt) = (written.applied, Some(written.receipt));
    match kind {
        Kind::Put => {
            batch_response::Result::Put(kv::PutResponse { version: applied.version, receipt })
        }
        Kind::Delete => batch_response::Result::Delete(kv::DeleteResponse {
            existed: applied.existed,
            version: applied.version,
            receipt,
        }),
        Kind::Txn | Kind::Collections | Kind::Upload | Kind::Clear => {
            unreachable!("a batch carries only writes of one key")
        }
        Kind::CasPut | Kind::CasDelete => {
            let new_version =
                if applied.swapped && kind == Kind::CasPut { applied.version } else { 0 };
            let current_version = if applied.swapped { 0 } else { applied.version };
            batch_response::Result::CompareAndSwap(kv::CompareAndSwapResponse {
                success: applied.swapped,
                current_version,
                new_version,
                receipt,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Grouping must not change an operation's timeout, including the default of a stale read that gives none.
    #[test]
    fn groups_keep_the_requested_timeouts() {
        let mut groups = BTreeMap::new();
        let read = |consistency: kv::Consistency, session: &'static [u8]| Validated::Read {
            namespace: "n".to_owned(),
            read: Read {
                key: "k".into(),
                options: kv::ReadOptions {
                    consistency: consistency as i32,
                    session: session.into(),
                    ..Default::default()
                },
            },
        };
        let write = || Validated::Write {
            namespace: "n".to_owned(),
            op: WriteOp::default(),
            seen_epoch: 0,
        };
        read(kv::Consistency::Stale, b"").add_to_group(&mut groups, 1, 0);
        read(kv::Consistency::Stale, b"token").add_to_group(&mut groups, 2, 0);
        read(kv::Consistency::Default, b"").add_to_group(&mut groups, 3, 500);
        read(kv::Consistency::Linearizable, b"").add_to_group(&mut groups, 4, 500);
        write().add_to_group(&mut groups, 5, 500);
        write().add_to_group(&mut groups, 6, 500);
        let grouped_ids: Vec<(u64, Vec<u64>)> = groups
            .into_iter()
            .map(|(key, group)| match group {
                Group::Reads { ids, .. } | Group::Writes(Writes { ids, .. }) => {
                    (key.timeout_ms, ids)
                }
            })
            .collect();
        assert_eq!(grouped_ids, [(0, vec![1]), (0, vec![2]), (500, vec![3, 4]), (500, vec![5, 6])]);
    }
}
