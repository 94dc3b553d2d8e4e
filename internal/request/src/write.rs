//! A write that has yet to be checked and given a request id.

use crate::operation::Operation;
use bytes::Bytes;
use rdb_diagnostics::usage::{self, Kind as UsageKind};
use rdb_proto::kv::{self, Compare, TxnRequest};
use rdb_proto::raft::CollectionWrites;
use rdb_types::Expiry;

/// A write to one namespace.
#[derive(Clone, Debug)]
pub enum Write {
    /// A key, its value and its expiry.
    Put(Bytes, Bytes, Expiry),
    /// A key.
    Delete(Bytes),
    /// A transaction on strings.
    Txn(kv::TxnRequest),
    /// A transaction, some of whose puts and deletes are those of collections.
    Collections(kv::TxnRequest, CollectionWrites),
}

impl Write {
    /// The operation for grants and metrics.
    pub fn operation(&self) -> Operation {
        match self {
            Write::Put(..) => Operation::Put,
            Write::Delete(_) => Operation::Delete,
            Write::Txn(_) | Write::Collections(..) => Operation::Txn,
        }
    }

    /// The kind for the dry run of a switch.
    pub fn usage(&self) -> Option<UsageKind> {
        match self {
            Write::Put(..) | Write::Delete(_) => Some(UsageKind::Write),
            Write::Txn(request) | Write::Collections(request, _) => usage::of_txn(request),
        }
    }
}

/// A transaction that only adds a log entry to the region of `key`.
pub fn no_op(key: &Bytes) -> TxnRequest {
    TxnRequest::when([Compare::exists(key.clone(), true)], [])
}
