//! Describes writes for keyspace notifications. A Redis job names its own events, and those of other writes are derived here.
//!
//! Invariant: a notice changes no record and no digest.

use rdb_proto::kv::txn_op::Op;
use rdb_proto::kv::{Notice, TxnRequest};
use rdb_proto::raft::{WriteOp, write_op::Kind};
use rdb_types::keyspace::{Event, key_id};
use std::collections::BTreeMap;

/// By [`key_id`].
pub(crate) type Notices = BTreeMap<u64, Notice>;

/// A key's state before a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Before {
    Missing,
    /// Its deadline has passed, and no change has reported that.
    Overdue,
    Live,
}

impl Before {
    pub(crate) fn new(is_stored: bool, is_live: bool) -> Before {
        match is_stored {
            _ if is_live => Before::Live,
            true => Before::Overdue,
            false => Before::Missing,
        }
    }
}

fn events(names: &[&str], position: usize) -> impl Iterator<Item = u64> {
    names.iter().filter_map(move |name| Some(Event::new(name, position)?.0))
}

pub(crate) fn named(names: &[&str]) -> Notice {
    Notice { events: events(names, 0).collect(), ..Notice::default() }
}

/// The notice of a put that is not in a transaction.
pub(crate) fn of_put(op: &WriteOp, before: Before) -> Option<Notice> {
    let has_expiry = op.ttl_ms > 0 || op.expires_at_ms > 0;
    op.notifies.then(|| {
        complete(named(if has_expiry { &["set", "expire"] } else { &["set"] }), before, true)
    })
}

/// The notices of a transaction. A job has `given` its own.
pub(crate) fn of_txn(
    op: &WriteOp,
    request: &TxnRequest,
    has_succeeded: bool,
    given: Notices,
) -> Notices {
    if !op.notifies || op.kind() != Kind::Txn {
        return given;
    }
    let (ops, mut notices) =
        (if has_succeeded { &request.success } else { &request.failure }, given);
    for (position, op) in ops.iter().flat_map(|it| &it.op).enumerate() {
        let names: &[&str] = match op {
            Op::Put(put) if put.ttl_ms > 0 => &["set", "expire"],
            Op::Put(_) => &["set"],
            Op::Increment(_) => &["incrby"],
            Op::Append(_) => &["append"],
            Op::SetExpiry(it) if it.ttl_ms > 0 || it.expires_at_ms > 0 => &["expire"],
            Op::SetExpiry(_) => &["persist"],
            Op::Delete(_) => &["del"],
            _ => continue,
        };
        notices.entry(key_id(&op.bounds().0)).or_default().events.extend(events(names, position));
    }
    notices
}

/// Removes and completes the notice of a key, which `exists` after the transaction or not.
pub(crate) fn take(
    notices: &mut Notices,
    key: &[u8],
    before: Before,
    exists: bool,
) -> Option<Notice> {
    let notice = if notices.is_empty() { None } else { notices.remove(&key_id(key)) };
    notice.map(|notice| complete(notice, before, exists))
}

/// Adds the events that depend on the stored key, which the writer may not have read.
fn complete(mut notice: Notice, before: Before, exists: bool) -> Notice {
    if before == Before::Live {
        return notice;
    }
    let position = notice.events.first().map_or(0, |it| Event(*it).position());
    let void = notice
        .events
        .iter()
        .take_while(|it| matches!(Event(**it).name(), "del" | "expired" | "new"))
        .count();
    let is_created = void < notice.events.len();
    let added =
        &["expired", "new"][usize::from(before == Before::Missing)..=usize::from(is_created)];
    notice.events.splice(..void, events(added, position));
    Notice { is_transient: is_created && !exists && before == Before::Missing, ..notice }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_key_decides_whether_a_write_expires_creates_or_deletes_it() {
        for (given, before, expected) in [
            (&["set"][..], Before::Live, &["set"][..]),
            (&["set"], Before::Overdue, &["expired", "new", "set"]),
            (&["del"], Before::Overdue, &["expired"]),
            (&["del"], Before::Missing, &[]),
            (&["expired"], Before::Missing, &[]),
            (&["del", "new", "sadd"], Before::Missing, &["new", "sadd"]),
        ] {
            assert_eq!(complete(named(given), before, true), named(expected), "{given:?}");
        }
    }
}
