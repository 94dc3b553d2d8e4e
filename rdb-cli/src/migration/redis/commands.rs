//! Turns records into the commands that write them to a server.
//!
//! Invariant: a key of one record is replaced atomically. A larger one grows, and has its expiry from the first part on.

use super::server::Node;
use crate::records::Record;
use crate::records::now_ms;
use bytes::Bytes;
use rdb_proto::collections::element::Kind as Contents;
use rdb_redis::dump::Payload;
use rdb_redis::elements::Element;
use rdb_redis_server::elements::from_message;
use rdb_types::collection::Kind;

/// Servers disagree on how a stream stores a string of one of these lengths.
const AMBIGUOUS_LENGTHS: [usize; 2] = [(1 << 14) - 6, (1 << 21) - 6];

/// The server adds its time to a TTL, and rejects an overflow. This leaves a second for the latency.
const MAX_DEADLINE_MS: u64 = i64::MAX.unsigned_abs() - 1000;

/// The time until a deadline, so that the server's clock does not matter.
fn ttl(expires_at_ms: u64) -> Option<Vec<u8>> {
    (expires_at_ms != 0).then(|| {
        expires_at_ms.min(MAX_DEADLINE_MS).saturating_sub(now_ms()).max(1).to_string().into()
    })
}

/// Says why only some servers can read the serialized form of a record. The others crash.
pub(crate) fn check_encoding(record: &Record) -> Result<(), &'static str> {
    let entries = record.elements().iter().filter_map(|it| match &it.kind {
        Some(Contents::Entry(entry)) => Some(&entry.fields),
        _ => None,
    });
    match entries
        .flatten()
        .flat_map(|it| [it.name.len(), it.value.len()])
        .any(|it| AMBIGUOUS_LENGTHS.contains(&it))
    {
        true => Err(
            "an entry has a string of exactly 16,378 or 2,097,146 bytes, which needs Redis 8.8 to 8.10, or Valkey 9.1",
        ),
        false => Ok(()),
    }
}

/// Says why the server cannot take a record.
pub(super) fn check(node: &Node, record: &Record) -> Result<(), &'static str> {
    if !node.has_field_expiry && record.has_field_expiry() {
        return Err("fields that expire need Redis 7.4 or Valkey 9");
    }
    check_encoding(record).or_else(|why| {
        let is_readable = node.info.version("valkey_version") >= Some((9, 1))
            || matches!(node.info.version("redis_version"), Some((8, 8..=10)));
        is_readable.then_some(()).ok_or(why)
    })
}

/// Queues a record's commands. `stream` collects the parts of a stream, because only `RESTORE` can set all of its state.
pub(super) fn queue(node: &mut Node, record: &Record, stream: &mut Vec<Element>) {
    let (key, ttl) = (&record.key[..], ttl(record.expires_at_ms));
    match (record.kind(), &ttl) {
        (Kind::String, None) => node.connection.queue_write(&[b"SET", key, &record.value]),
        (Kind::String, Some(ttl)) => {
            node.connection.queue_write(&[b"SET", key, &record.value, b"PX", ttl])
        }
        (Kind::Stream, _) => {
            stream.truncate(if record.is_continuation() { usize::MAX } else { 0 });
            stream.extend(record.elements().iter().cloned().filter_map(from_message));
            if !record.has_more() {
                let payload = Payload::of(Kind::Stream, &std::mem::take(stream), |oldest| {
                    oldest.min(node.dump_version())
                });
                node.connection.queue_write(&[
                    b"RESTORE",
                    key,
                    ttl.as_deref().unwrap_or(b"0"),
                    &payload,
                    b"REPLACE",
                ]);
            }
        }
        _ => {
            let is_alone = !node.connection.is_watching;
            if is_alone {
                node.connection.queue(&[b"MULTI"]);
            }
            if !record.is_continuation() {
                node.connection.queue_write(&[b"UNLINK", key]);
            }
            queue_elements(node, record);
            ttl.iter().for_each(|ttl| node.connection.queue_write(&[b"PEXPIRE", key, ttl]));
            if is_alone {
                node.connection.queue(&[b"EXEC"]);
            }
        }
    }
}

fn queue_elements(node: &mut Node, record: &Record) {
    let name = match record.kind() {
        _ if record.elements().is_empty() => return,
        Kind::Hash => "HSET",
        Kind::List => "RPUSH",
        Kind::Set => "SADD",
        _ => "ZADD",
    };
    let (mut args, mut ttls) = (vec![Bytes::from(name), record.key.clone()], Vec::new());
    for element in record.elements().iter().filter_map(|it| it.kind.clone()) {
        match element {
            Contents::Field(it) => {
                ttls.extend(ttl(it.expires_at_ms).map(|ttl| (it.name.clone(), ttl)));
                args.extend([it.name, it.value]);
            }
            Contents::Item(it) | Contents::Member(it) => args.push(it),
            Contents::Scored(it) => {
                args.extend([rdb_redis::float::format(it.score).into(), it.member])
            }
            _ => {}
        }
    }
    node.connection.queue_write(&Vec::from_iter(args.iter().map(|it| &it[..])));
    for (field, ttl) in ttls {
        node.connection.queue_write(&[b"HPEXPIRE", &record.key, &ttl, b"FIELDS", b"1", &field]);
    }
}
