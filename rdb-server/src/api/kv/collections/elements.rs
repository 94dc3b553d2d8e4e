//! Reads the elements of a collection from a snapshot, and converts them to messages.

use crate::api::walk::PAGE_BYTES;
use crate::region::Snapshot;
use bytes::Bytes;
use rdb_proto::collections::Element as Message;
use rdb_proto::collections::element::{self, Kind};
use rdb_redis::elements::{Element, StreamId, read_page};
use rdb_redis::reply::Abort;
use rdb_redis_server::from_abort;
use rdb_runtime::error::Error;
use rdb_types::{Reason, Record};
use std::ops::Range;
use std::sync::Arc;

/// Reads a page of the collection whose header is `record`. Returns the cursor of the next page too, if there is one.
pub(super) fn read(
    snapshot: &Snapshot,
    key: &Bytes,
    record: &Record,
    cursor: &Bytes,
    limit: usize,
) -> Result<(Vec<Message>, Bytes), Error> {
    let corrupt = |text| Error::new(Reason::Corruption, text);
    let header =
        record.header().ok_or_else(|| corrupt("the stored header is corrupt".to_owned()))?;
    let rows = |subkeys: Range<Bytes>| {
        let rows = (!subkeys.is_empty()).then(|| snapshot.visible_rows(key, &subkeys, false));
        rows.into_iter().flatten().filter_map(|found| match found {
            Ok((subkey, row)) => {
                (row.timestamp > header.cleared_at).then_some(Ok((subkey, row.value)))
            }
            Err(error) => Some(Err(Abort::Storage(Arc::new(error)))),
        })
    };
    match read_page(record.kind, &header, rows, cursor, (limit, PAGE_BYTES)) {
        Ok((elements, next)) => Ok((elements.into_iter().map(to_message).collect(), next)),
        Err(abort @ Abort::Storage(_)) => Err(from_abort(abort)),
        Err(abort) => Err(corrupt(abort.to_string())),
    }
}

fn to_message(element: Element) -> Message {
    let wire = |StreamId { ms, sequence }| Some(element::StreamId { ms, sequence });
    let kind = match element {
        Element::Field { name, value } => Kind::Field(element::Field { name, value }),
        Element::Item(item) => Kind::Item(item),
        Element::Member(member) => Kind::Member(member),
        Element::Scored { member, score } => Kind::Scored(element::Scored { member, score }),
        Element::State { last_id, max_deleted_id, entries_added } => {
            let (last_id, max_deleted_id) = (wire(last_id), wire(max_deleted_id));
            Kind::State(element::StreamState { last_id, max_deleted_id, entries_added })
        }
        Element::Entry { id, fields } => {
            let fields = fields.into_iter().map(|(name, value)| element::Field { name, value });
            Kind::Entry(element::Entry { id: wire(id), fields: fields.collect() })
        }
        Element::Group { name, last_delivered_id, entries_read } => {
            let last_delivered_id = wire(last_delivered_id);
            Kind::Group(element::Group { name, last_delivered_id, entries_read })
        }
        Element::Consumer { group, name, seen_at_ms, active_at_ms } => {
            Kind::Consumer(element::Consumer { group, name, seen_at_ms, active_at_ms })
        }
        Element::Pending { group, id, consumer, delivered_at_ms, deliveries } => {
            let id = wire(id);
            Kind::Pending(element::Pending { group, id, consumer, delivered_at_ms, deliveries })
        }
    };
    Message { kind: Some(kind) }
}
