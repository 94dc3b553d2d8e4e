//! Gives the commands their budget and channels, and turns their changes into writes.

use crate::channels::Channels;
use crate::reservation::Reservation;
use crate::store::Snapshot;
use bytes::Bytes;
use rdb_proto::kv::txn_op::{Op, Put, SetExpiry};
use rdb_proto::kv::{Compare, Notice, TxnOp, TxnRequest};
use rdb_proto::raft::collection_writes::Date;
use rdb_proto::raft::{
    CollectionWrite, CollectionWrites, Edit, Listing, Predecessor, collection_write,
};
use rdb_redis::changes::{Changes, Message, Read, Rows};
use rdb_redis::pubsub;
use rdb_redis::reply::Abort;
use rdb_redis::storage::{Budget, Value};
use rdb_request::order::Scope;
use rdb_request::read_budget::ReadBudget;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use rdb_runtime::tasks::in_place;
use rdb_storage::KeyRange;
use rdb_types::Expiry;
use rdb_types::collection::{Kind, is_index};
use rdb_types::keyspace::key_id;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// A larger commit is not built on an async worker.
const INLINE_BYTES: usize = 1 << 20;

/// Wraps an error so that it passes through the commands unchanged.
pub fn to_abort(error: Error) -> Abort {
    Abort::Storage(Arc::new(error))
}

/// The inverse of [`to_abort`].
pub fn from_abort(abort: Abort) -> Error {
    let wrapped = match &abort {
        Abort::Storage(error) => error.downcast_ref::<Error>().cloned(),
        Abort::Rejected(_) | Abort::TimeLimit(_) => None,
    };
    wrapped.unwrap_or_else(|| Error::invalid("command", abort.to_string()))
}

impl pubsub::Channels for Channels<'_> {
    fn check_publish(&self, message: &mut Message) -> Result<u64, Abort> {
        self.check_publish(message).map_err(to_abort)
    }

    fn subscribers(&self, kind: pubsub::Kind, name: &Bytes) -> Result<u64, Abort> {
        self.subscribers(kind, name).map_err(to_abort)
    }

    fn names(&self, kind: pubsub::Kind) -> Vec<Bytes> {
        self.names(kind)
    }
}

/// A job's reservation, which also counts against the read budget of its snapshot.
pub(super) struct JobBudget<'a>(pub(super) &'a Reservation, pub(super) &'a ReadBudget);

impl Budget for JobBudget<'_> {
    fn reserved_bytes(&self) -> usize {
        self.0.bytes()
    }

    fn reserve(&self, bytes: usize) -> Result<(), Abort> {
        self.1.check_held(bytes).and_then(|()| self.0.cover(bytes)).map_err(to_abort)
    }

    fn demand(&self, bytes: usize) -> Abort {
        to_abort(self.0.demand(bytes))
    }
}

/// The keys and prefixes that were read.
pub(super) fn read_by(changes: &Changes) -> Scope {
    let ranges = changes.prefixes.iter().map(|it| KeyRange::prefix(it)).collect();
    Scope { ranges, ..Scope::of(changes.reads.keys().cloned()) }
}

/// The conditions under which every read would give the same result.
fn compares_of(changes: &Changes) -> Vec<Compare> {
    let may_expire = |key: &Bytes, read: &Read| {
        changes.expiring.contains(key)
            && matches!((read, changes.writes.get(key)), (Read::Exists(_), Some(None)))
    };
    let reads =
        changes.reads.iter().filter(|(key, read)| !may_expire(key, read)).map(|(key, read)| {
            match *read {
                Read::Version(version) => Compare::version(key.clone(), version),
                Read::Exists(exists) => Compare::exists(key.clone(), exists),
            }
        });
    reads.collect()
}

/// How changes are committed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// As one transaction in a strong namespace.
    Strong,
    /// As one transaction on this replica of an eventual namespace.
    Merging,
    /// Like `Merging`, in a namespace that does not exist. Someone may still create it as strong.
    EitherMode,
}

impl Form {
    pub(super) fn of(snapshot: &dyn Snapshot) -> Form {
        match snapshot.exists() {
            _ if snapshot.is_strong() => Form::Strong,
            true => Form::Merging,
            false => Form::EitherMode,
        }
    }
}

/// One transaction with all reads and writes.
pub(super) fn commit_of(changes: Changes, form: Form, predecessors: Vec<Predecessor>) -> Write {
    in_place(changes.written_bytes() > INLINE_BYTES, || build_commit(changes, form, predecessors))
}

fn build_commit(mut changes: Changes, form: Form, predecessors: Vec<Predecessor>) -> Write {
    let (compares, notices) = (compares_of(&changes), notices_of(&changes));
    let listings = Vec::from_iter(std::mem::take(&mut changes.listings).into_iter().map(
        |((start, end), it)| Listing {
            start,
            end,
            count: it.count,
            hash: it.hash,
            horizon_ms: it.horizon_ms,
            newest: it.newest,
        },
    ));
    let mut edits = Vec::new();
    if form != Form::Strong {
        changes.prepare_to_merge();
        edits.extend(changes.writes.keys().filter_map(|key| edit_of(&changes, key)));
    }
    let collections = changes.writes.iter().filter_map(|(key, value)| {
        let kind = value.as_ref().map(|value| value.kind);
        let mut rows = changes.rows.remove(key).unwrap_or_default();
        if form == Form::Merging {
            rows.writes.retain(|subkey, _| !is_index(subkey));
        }
        collection_write(key, kind, rows)
    });
    let writes: Vec<_> = collections.collect();
    let dates =
        changes.writes.iter().filter_map(|(key, value)| date_of(key, value.as_ref()?)).collect();
    let ops = changes.writes.into_iter().flat_map(|(key, value)| ops_of(key, value));
    let txn = TxnRequest::when(compares, ops);
    let valid_before_ms = changes.valid_before_ms.unwrap_or(0);
    let collections = CollectionWrites {
        writes,
        edits,
        listings,
        notices,
        valid_before_ms,
        pin_ms: changes.pin_ms,
        timed_keys: changes.timed_keys.into_iter().take_while(|_| changes.pin_ms > 0).collect(),
        predecessors,
        dates,
    };
    match collections == CollectionWrites::default() && form == Form::Strong {
        true => Write::Txn(txn),
        false => Write::Collections(txn, collections),
    }
}

/// A key without events has a notice too, or it would be given the event for its net effect.
fn notices_of(Changes { notices, writes, .. }: &Changes) -> BTreeMap<u64, Notice> {
    let written = writes.keys().take_while(|_| notices.is_on);
    let mut all = BTreeMap::from_iter(written.map(|key| (key_id(key), Notice::default())));
    for (key, event) in &notices.events {
        all.entry(key_id(key)).or_default().events.push(event.0);
    }
    for (key, writer) in &notices.writers {
        all.entry(key_id(key)).or_default().writer = *writer;
    }
    all
}

fn date_of(key: &Bytes, value: &Value) -> Option<Date> {
    let Expiry::At(deadline) = value.expiry else { return None };
    Some(Date { key: key.clone(), lead_ms: deadline.date_lead_ms()? })
}

fn edit_of(changes: &Changes, key: &Bytes) -> Option<Edit> {
    let rows = changes.rows.get(key).into_iter().flat_map(|rows| &rows.incremented);
    let incremented = Vec::from_iter(rows.clone().map(|(subkey, _)| subkey.clone()));
    let with_deadline =
        rows.filter(|(_, has_one)| **has_one).map(|(subkey, _)| subkey.clone()).collect();
    let edit = changes.edits.get(key).copied();
    let edit = edit.or_else(|| (!incremented.is_empty()).then(Default::default))?;
    let (increments, sets_expiry) = (edit.increments, edit.sets_expiry);
    Some(Edit { key: key.clone(), increments, sets_expiry, incremented, with_deadline })
}

/// `kind` is `None` for a delete. Returns `None` if an ordinary put or delete does all that is needed.
fn collection_write(key: &Bytes, kind: Option<Kind>, mut rows: Rows) -> Option<CollectionWrite> {
    let writes = rows.take_writes();
    let Rows { is_new, is_emptied, discarded, .. } = rows;
    let discarded =
        discarded.into_iter().map(|Range { start, end }| collection_write::Range { start, end });
    kind.map_or(is_emptied, Kind::is_collection).then(|| CollectionWrite {
        key: key.clone(),
        r#type: kind.unwrap_or_default() as i32,
        is_new,
        is_emptied,
        discarded: discarded.collect(),
        rows: writes
            .map(|(subkey, value, deadline)| collection_write::Row {
                subkey,
                value,
                expires_at_ms: deadline.at_ms,
                date_lead_ms: deadline.date_lead_ms(),
            })
            .collect(),
        ..CollectionWrite::default()
    })
}

fn ops_of(key: Bytes, value: Option<Value>) -> Vec<TxnOp> {
    let Some(Value { bytes: value, expiry, .. }) = value else {
        return vec![TxnOp::delete(key)];
    };
    let put = |ttl_ms| Op::Put(Put { key: key.clone(), value, ttl_ms }).into();
    let set_expiry = |expires_at_ms| {
        Op::SetExpiry(SetExpiry { key: key.clone(), ttl_ms: 0, expires_at_ms }).into()
    };
    match expiry {
        Expiry::Default => vec![put(0)],
        Expiry::After(ttl_ms) => vec![put(ttl_ms)],
        Expiry::Never => vec![put(0), set_expiry(0)],
        Expiry::At(deadline) => vec![put(0), set_expiry(deadline.signed_ms())],
    }
}
