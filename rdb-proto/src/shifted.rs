//! Moves the deadlines in the clients' messages between wall time and cluster time. See [`rdb_types::shift`].
//!
//! Invariant: a message is converted once, where it enters or leaves the cluster. Stores exchange cluster time.

use crate::{backup, collections, kv, raft};
use rdb_types::Shift;
use rdb_types::collection::{Header, Kind};
use rdb_types::deadlines::{self, BACKUP_KIND, Deadlines};

/// A message with deadlines of keys or fields.
pub trait Shifted: Sized {
    /// Moves them all.
    fn shift(&mut self, by: Shift);

    /// Like [`Shifted::shift`], by value.
    #[must_use]
    fn shifted(mut self, by: Shift) -> Self {
        if by != Shift(0) {
            self.shift(by);
        }
        self
    }
}

impl Shifted for i64 {
    fn shift(&mut self, by: Shift) {
        *self = by.signed(*self);
    }
}

impl Shifted for u64 {
    fn shift(&mut self, by: Shift) {
        *self = by.unsigned(*self);
    }
}

impl<T: Shifted> Shifted for Vec<T> {
    fn shift(&mut self, by: Shift) {
        self.iter_mut().for_each(|item| item.shift(by));
    }
}

impl<T: Shifted> Shifted for Option<T> {
    fn shift(&mut self, by: Shift) {
        self.iter_mut().for_each(|item| item.shift(by));
    }
}

impl<T: Shifted, E> Shifted for Result<T, E> {
    fn shift(&mut self, by: Shift) {
        self.iter_mut().for_each(|item| item.shift(by));
    }
}

/// Lists the fields of a message that are deadlines or hold some.
macro_rules! fields {
    ($($message:ty: $($field:ident),+;)+) => {$(
        impl Shifted for $message {
            fn shift(&mut self, by: Shift) {
                $(self.$field.shift(by);)+
            }
        }
    )+};
}

/// Lists the variants of a `oneof` that hold deadlines. Each has others too.
macro_rules! variants {
    ($($oneof:ty: $($variant:ident),+;)+) => {$(
        impl Shifted for $oneof {
            fn shift(&mut self, by: Shift) {
                $(if let Self::$variant(inner) = self {
                    inner.shift(by);
                })+
            }
        }
    )+};
}

fields! {
    kv::KeyValue: expires_at_ms;
    kv::GetResponse: expires_at_ms;
    kv::ScanResponse: entries;
    kv::BatchResponse: result, also;
    kv::WatchResponse: events;
    kv::watch_response::Event: kv;
    kv::TxnRequest: success, failure;
    kv::TxnOp: op;
    kv::txn_op::SetExpiry: expires_at_ms;
    kv::TxnResponse: results;
    kv::TxnResult: entries;
    collections::ReadResponse: expires_at_ms, elements;
    collections::ExportResponse: parts;
    collections::Part: expires_at_ms, elements;
    collections::Element: kind;
    collections::element::Field: expires_at_ms;
    raft::Conflict: expires_at_ms;
    raft::forward::FolderPage: entries;
    backup::Block: kind;
    backup::Records: records;
    backup::Conflicts: conflicts;
    backup::Conflict: expires_at_ms;
}

variants! {
    kv::batch_response::Result: Get;
    kv::txn_op::Op: SetExpiry;
    collections::element::Kind: Field;
    backup::block::Kind: Records, Conflicts;
    backup::load_request::Step: Records, Conflicts;
}

impl Shifted for backup::Record {
    fn shift(&mut self, by: Shift) {
        self.expires_at_ms.shift(by);
        if self.kind == BACKUP_KIND {
            self.subkey = deadlines::shift_subkey(&self.subkey, by);
        } else if self.kind == Kind::Hash as u32
            && let Some(header) = Header::decode(self.value.clone())
        {
            let fields = Deadlines::decode(&header.fields).shifted(by).encode();
            self.value = Header { fields, ..header }.encode();
        }
    }
}
