//! Converts the elements of collections to and from their messages.

use rdb_proto::collections::Element as Message;
use rdb_proto::collections::element::{self, Kind};
use rdb_redis::elements::{Element, StreamId};

/// The expiry time of a collection whose last part is yet to be loaded: the last millisecond but one of the year 9999.
pub const UNFINISHED_AT_MS: i64 = 253_402_300_799_998;

/// The message of an element.
pub fn to_message(element: Element) -> Message {
    let wire = |StreamId { ms, sequence }| Some(element::StreamId { ms, sequence });
    let kind = match element {
        Element::Field { name, value, expires_at_ms } => {
            Kind::Field(element::Field { name, value, expires_at_ms })
        }
        Element::Item(item) => Kind::Item(item),
        Element::Member(member) => Kind::Member(member),
        Element::Scored { member, score } => Kind::Scored(element::Scored { member, score }),
        Element::State { last_id, max_deleted_id, entries_added } => {
            let (last_id, max_deleted_id) = (wire(last_id), wire(max_deleted_id));
            Kind::State(element::StreamState { last_id, max_deleted_id, entries_added })
        }
        Element::Entry { id, fields } => {
            let fields = fields.into_iter().map(|(name, value)| element::Field {
                name,
                value,
                expires_at_ms: 0,
            });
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

/// Returns `None` if the message is empty.
pub fn from_message(message: Message) -> Option<Element> {
    let id_of = |id: Option<element::StreamId>| {
        id.map_or_else(StreamId::default, |id| StreamId { ms: id.ms, sequence: id.sequence })
    };
    Some(match message.kind? {
        Kind::Field(element::Field { name, value, expires_at_ms }) => {
            Element::Field { name, value, expires_at_ms }
        }
        Kind::Item(item) => Element::Item(item),
        Kind::Member(member) => Element::Member(member),
        Kind::Scored(element::Scored { member, score }) => Element::Scored { member, score },
        Kind::State(element::StreamState { last_id, max_deleted_id, entries_added }) => {
            let (last_id, max_deleted_id) = (id_of(last_id), id_of(max_deleted_id));
            Element::State { last_id, max_deleted_id, entries_added }
        }
        Kind::Entry(element::Entry { id, fields }) => {
            let fields = fields.into_iter().map(|field| (field.name, field.value)).collect();
            Element::Entry { id: id_of(id), fields }
        }
        Kind::Group(element::Group { name, last_delivered_id, entries_read }) => {
            Element::Group { name, last_delivered_id: id_of(last_delivered_id), entries_read }
        }
        Kind::Consumer(element::Consumer { group, name, seen_at_ms, active_at_ms }) => {
            Element::Consumer { group, name, seen_at_ms, active_at_ms }
        }
        Kind::Pending(element::Pending { group, id, consumer, delivered_at_ms, deliveries }) => {
            Element::Pending { group, id: id_of(id), consumer, delivered_at_ms, deliveries }
        }
    })
}
