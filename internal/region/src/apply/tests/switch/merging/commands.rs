//! Turns Redis commands into the writes that their jobs commit. Each command also takes a number, as its value or amount.

use super::*;
use crate::apply::tests::collections::commit;
use prost::Message;
use rdb_proto::kv::{TxnOp, TxnRequest};
use rdb_proto::raft::collection_write::Row;
use rdb_proto::raft::{CollectionWrite, CollectionWrites, Edit};
use rdb_types::collection::{decode_score, encode_score, index_subkey, member_subkey};
use std::time::Duration;

/// The last key sorts after its rows, so a sync delivers those first.
pub(super) const KEYS: [&[u8]; 3] = [b"a", b"b", b"\xff\xff\xff\xff\xff"];

/// The fields are an element, or a time to live in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Set,
    SetEx(u64),
    Incr,
    Del,
    Expire(u64),
    Persist,
    Hset(u16),
    Hdel(u16),
    Hincrby(u16),
    Sadd(u16),
    Srem(u16),
    Zadd(u16),
    Zrem(u16),
    Zincrby(u16),
    /// Sets more fields of a hash than a write removes at once.
    Fill,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Put,
    Remove,
    Increment,
}

/// An element of a kind of value. A string has only element 0.
pub(super) type Target = (RecordKind, u16);

/// A key as its readers see it. The members of a set have the number 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Value {
    pub(super) kind: RecordKind,
    pub(super) elements: BTreeMap<u16, u64>,
    pub(super) expires_at_ms: u64,
}

impl Command {
    /// The effect on one element, if it has one.
    pub(super) fn effect(self) -> Option<(Action, Target)> {
        Some(match self {
            Command::Set | Command::SetEx(_) => (Action::Put, (RecordKind::String, 0)),
            Command::Del => (Action::Remove, (RecordKind::String, 0)),
            Command::Incr => (Action::Increment, (RecordKind::String, 0)),
            Command::Hset(it) => (Action::Put, (RecordKind::Hash, it)),
            Command::Hdel(it) => (Action::Remove, (RecordKind::Hash, it)),
            Command::Hincrby(it) => (Action::Increment, (RecordKind::Hash, it)),
            Command::Sadd(it) => (Action::Put, (RecordKind::Set, it)),
            Command::Srem(it) => (Action::Remove, (RecordKind::Set, it)),
            Command::Zadd(it) => (Action::Put, (RecordKind::SortedSet, it)),
            Command::Zrem(it) => (Action::Remove, (RecordKind::SortedSet, it)),
            Command::Zincrby(it) => (Action::Increment, (RecordKind::SortedSet, it)),
            Command::Expire(_) | Command::Persist | Command::Fill => return None,
        })
    }

    /// The write in either mode. `None` if the key has another type, or has no value to give an expiry.
    pub(super) fn to_op(
        self,
        key: &'static [u8],
        number: u64,
        current: Option<Value>,
    ) -> Option<WriteOp> {
        let set = put(key, number.to_string().as_bytes());
        let expire = |ttl: Option<Duration>| txn_of([TxnOp::set_expiry(key, ttl)]);
        match self {
            Command::Set => Some(set),
            Command::SetEx(ttl_ms) => Some(WriteOp { ttl_ms: ttl_ms as i64, ..set }),
            Command::Del => Some(op(Kind::Delete, key, b"")),
            Command::Expire(ttl_ms) => current.map(|_| expire(Some(Duration::from_millis(ttl_ms)))),
            Command::Persist => current.map(|_| expire(None)),
            Command::Incr => current
                .is_none_or(|it| it.kind == RecordKind::String)
                .then(|| txn_of([TxnOp::increment(key, number as i64)])),
            Command::Fill => {
                write_elements(key, (Action::Put, RecordKind::Hash), 2..=261, number, current)
            }
            _ => {
                let (action, (kind, element)) = self.effect()?;
                write_elements(key, (action, kind), element..=element, number, current)
            }
        }
    }
}

pub(super) fn txn_of(ops: impl IntoIterator<Item = TxnOp>) -> WriteOp {
    let request = TxnRequest::of(ops);
    let op = op(Kind::Txn, &request.bounds().0, &request.encode_to_vec());
    WriteOp { max_value_bytes: 1 << 20, ..op }
}

fn write_elements(
    key: &'static [u8],
    (action, kind): (Action, RecordKind),
    written: std::ops::RangeInclusive<u16>,
    number: u64,
    current: Option<Value>,
) -> Option<WriteOp> {
    if current.as_ref().is_some_and(|it| it.kind != kind) {
        return None;
    }
    let is_missing = current.is_none();
    let mut elements = current.map(|it| it.elements).unwrap_or_default();
    let (mut rows, mut edit) = (Vec::new(), Edit { key: key.into(), ..Edit::default() });
    for element in written {
        let (subkey, old) = (subkey_of((kind, element)), elements.remove(&element));
        let new = match action {
            Action::Put => Some(number),
            Action::Remove => None,
            Action::Increment => {
                edit.incremented.push(subkey.clone());
                Some(old.unwrap_or(0) + number)
            }
        };
        elements.extend(new.map(|new| (element, new)));
        rows.push(Row { subkey, value: new.map(|new| stored(kind, new)), ..Row::default() });
        for (score, value) in [(old, None), (new, Some(Bytes::new()))] {
            if let Some(score) = score.filter(|_| kind == RecordKind::SortedSet) {
                let subkey = index_subkey(&stored(kind, score), &element.to_be_bytes());
                rows.push(Row { subkey, value, ..Row::default() });
            }
        }
    }
    let is_emptied = elements.is_empty();
    let write = CollectionWrite {
        key: key.into(),
        r#type: if is_emptied { 0 } else { kind as i32 },
        is_new: is_missing && !is_emptied,
        is_emptied: is_emptied || is_missing,
        rows,
        ..CollectionWrite::default()
    };
    let op = commit(write, elements.len() as u64, None);
    let edits = CollectionWrites { edits: vec![edit], ..Default::default() }.encode_to_vec();
    Some(WriteOp { value: [&op.value[..], &edits[..]].concat().into(), ..op })
}

pub(super) fn subkey_of((kind, element): Target) -> Bytes {
    member_subkey(kind.member_tag().unwrap(), &element.to_be_bytes())
}

/// The stored form of a number.
pub(super) fn stored(kind: RecordKind, number: u64) -> Bytes {
    match kind {
        RecordKind::Set => Bytes::new(),
        RecordKind::SortedSet => Bytes::copy_from_slice(&encode_score(number as f64)),
        _ => number.to_string().into(),
    }
}

/// The inverse of [`stored`].
pub(super) fn number_in(kind: RecordKind, value: &[u8]) -> u64 {
    match kind {
        RecordKind::Set => 0,
        RecordKind::SortedSet => decode_score(value).unwrap() as u64,
        _ => str::from_utf8(value).unwrap().parse().unwrap(),
    }
}
