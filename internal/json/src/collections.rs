//! JSON types for collections. An export uses the same form of an element.

use super::kv::Receipt;
use super::{Digits, Number};
use crate::text_or_base64;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use rdb_proto::collections::element::{Field, Kind, StreamId};
use rdb_proto::collections::{self, ReadResponse};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa::openapi::schema::{
    KnownFormat, ObjectBuilder, OneOfBuilder, Schema, SchemaFormat, Type,
};

/// A collection's type, its size and a page of its elements.
#[derive(Debug, Serialize, ToSchema)]
pub struct CollectionPage {
    /// hash, list, set, zset or stream
    #[serde(rename = "type")]
    kind: String,
    /// The number of fields, items, members or stream entries.
    count: Digits,
    version: Digits,
    /// Pages with the same tag show the same state. In a strong namespace, it is the version.
    change_tag: Digits,
    /// The index of the page's first item, if the key is a list.
    #[serde(skip_serializing_if = "Option::is_none")]
    first_index: Option<Digits>,
    /// Unix time; 0: never.
    expires_at_ms: Digits,
    elements: Vec<Element>,
    /// The `cursor` of the next page, or null on the last page.
    #[schema(required = true)]
    pub next_cursor: Option<String>,
    receipt: Receipt,
}

impl CollectionPage {
    /// Decodes a `next_cursor`.
    pub fn parse_cursor(text: &[u8]) -> Option<Bytes> {
        BASE64_URL_SAFE_NO_PAD.decode(text).ok().map(Bytes::from)
    }
}

impl From<&ReadResponse> for CollectionPage {
    fn from(page: &ReadResponse) -> CollectionPage {
        let cursor = Some(&page.next_cursor).filter(|cursor| !cursor.is_empty());
        CollectionPage {
            kind: page.r#type.clone(),
            count: page.count.into(),
            version: page.version.into(),
            change_tag: page.change_tag.into(),
            first_index: (page.r#type == "list").then(|| page.first_index.into()),
            expires_at_ms: page.expires_at_ms.into(),
            elements: page.elements.iter().map(Element::from).collect(),
            next_cursor: cursor.map(|cursor| BASE64_URL_SAFE_NO_PAD.encode(cursor)),
            receipt: Receipt::from(&page.receipt.clone().unwrap_or_default()),
        }
    }
}

/// A change of one element. Its value is that of a field or an item, a score in decimal, or else empty.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ElementEdit {
    /// The type that the key must hold.
    #[serde(rename = "type")]
    #[schema(pattern = "^(hash|list|set|zset|stream)$")]
    pub kind: String,
    /// A field, a member, the index of an item, or the id of a stream entry.
    #[schema(format = Byte)]
    pub name_base64: String,
    /// The value that the element must have. Without it, the element is added, at the end of a list.
    #[schema(format = Byte)]
    pub old_base64: Option<String>,
    /// Without it, the element is removed.
    #[schema(format = Byte)]
    pub new_base64: Option<String>,
    /// The version that the user has seen.
    #[schema(schema_with = version_schema)]
    pub version: Option<Number>,
}

fn version_schema() -> Schema {
    let of_type = |kind: Type| ObjectBuilder::new().schema_type(kind);
    OneOfBuilder::new()
        .description(Some(
            "The `version` of the page that showed the element, which must not have been written since. A list must not have changed at all.",
        ))
        .item(of_type(Type::String).pattern(Some("^0*[0-9]{1,19}$")))
        .item(of_type(Type::Integer).minimum(Some(0)).format(Some(SchemaFormat::KnownFormat(KnownFormat::Int64))))
        .item(of_type(Type::Null))
        .into()
}

/// A change of a whole key.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyEdit {
    /// The change tag from a read of the key, or 0 if the key must not exist.
    #[schema(value_type = super::txn::Unsigned)]
    pub change_tag: Number,
    /// The new string. Without it, the key is deleted.
    #[schema(format = Byte)]
    pub value_base64: Option<String>,
    /// Milliseconds, or a duration such as `1h`; 0: never. Without it, a key keeps its expiry, and a new one gets the namespace's default.
    #[schema(value_type = Option<super::txn::Unsigned>)]
    pub ttl_ms: Option<Number>,
}

/// The result of an edit.
#[derive(Debug, Serialize, ToSchema)]
pub struct Edited {
    /// False if the key or the element was not as expected.
    pub applied: bool,
}

/// Defines an object whose properties are all optional.
macro_rules! optional {
    ($(#[$outer:meta])* $visibility:vis $object:ident { $($(#[$doc:meta])* $name:ident: $kind:ty,)* }) => {
        $(#[$outer])*
        #[derive(Debug, Default, Serialize, ToSchema)]
        $visibility struct $object {
            $($(#[$doc])* #[serde(skip_serializing_if = "Option::is_none")] $name: Option<$kind>,)*
        }
    };
}

optional! {
    /// An element. A hash's has `field` and `value`, a list's `value`, a set's `member`, and a sorted set's `member` and
    /// `score`. A stream's has a `kind`. Bytes that are not UTF-8 are in the property whose name ends in `_base64`.
    pub Element {
        /// entry, state, group, consumer or pending
        kind: String,
        /// A stream entry's id, in an entry and in a pending one.
        id: String,
        field: String,
        field_base64: String,
        value: String,
        value_base64: String,
        member: String,
        member_base64: String,
        /// Unix time at which a hash's field expires, if it does.
        expires_at_ms: Digits,
        /// A decimal number, `inf` or `-inf`.
        score: String,
        /// An entry's fields, in order.
        fields: Vec<StreamField>,
        /// The state: the highest id that was added.
        last_id: String,
        /// The state: the highest id that was deleted.
        max_deleted_id: String,
        /// The state: the number of entries that were ever added.
        entries_added: Digits,
        group: String,
        group_base64: String,
        consumer: String,
        consumer_base64: String,
        /// A group's position.
        last_delivered_id: String,
        /// The number of entries that a group has read, if it is known.
        entries_read: Digits,
        /// Unix time of a consumer's last attempt to read.
        seen_at_ms: Digits,
        /// Unix time of a consumer's last successful read, if any.
        active_at_ms: Digits,
        /// Unix time of a pending entry's last delivery.
        delivered_at_ms: Digits,
        /// The number of a pending entry's deliveries.
        deliveries: Digits,
    }
}

optional! {
    /// A field of a stream entry.
    pub StreamField {
        field: String,
        field_base64: String,
        value: String,
        value_base64: String,
    }
}

impl From<&Field> for StreamField {
    fn from(it: &Field) -> StreamField {
        let (field, field_base64) = text_or_base64(&it.name);
        let (value, value_base64) = text_or_base64(&it.value);
        StreamField { field, field_base64, value, value_base64 }
    }
}

fn id(id: Option<StreamId>) -> Option<String> {
    let StreamId { ms, sequence } = id.unwrap_or_default();
    Some(format!("{ms}-{sequence}"))
}

impl From<&collections::Element> for Element {
    fn from(element: &collections::Element) -> Element {
        let mut out = Element::default();
        match &element.kind {
            None => {}
            Some(Kind::Field(it)) => {
                (out.field, out.field_base64) = text_or_base64(&it.name);
                (out.value, out.value_base64) = text_or_base64(&it.value);
                out.expires_at_ms = (it.expires_at_ms != 0).then(|| it.expires_at_ms.into());
            }
            Some(Kind::Item(it)) => (out.value, out.value_base64) = text_or_base64(it),
            Some(Kind::Member(it)) => (out.member, out.member_base64) = text_or_base64(it),
            Some(Kind::Scored(it)) => {
                (out.member, out.member_base64) = text_or_base64(&it.member);
                // `Debug` prints the shortest exact form, with an exponent where that is shorter.
                out.score = Some(format!("{:?}", it.score).trim_end_matches(".0").to_owned());
            }
            Some(Kind::Entry(it)) => {
                out.kind = Some("entry".to_owned());
                out.id = id(it.id);
                out.fields = Some(it.fields.iter().map(StreamField::from).collect());
            }
            Some(Kind::State(it)) => {
                out.kind = Some("state".to_owned());
                (out.last_id, out.max_deleted_id) = (id(it.last_id), id(it.max_deleted_id));
                out.entries_added = Some(it.entries_added.into());
            }
            Some(Kind::Group(it)) => {
                out.kind = Some("group".to_owned());
                (out.group, out.group_base64) = text_or_base64(&it.name);
                out.last_delivered_id = id(it.last_delivered_id);
                out.entries_read = it.entries_read.map(Digits::from);
            }
            Some(Kind::Consumer(it)) => {
                out.kind = Some("consumer".to_owned());
                (out.group, out.group_base64) = text_or_base64(&it.group);
                (out.consumer, out.consumer_base64) = text_or_base64(&it.name);
                out.seen_at_ms = Some(it.seen_at_ms.into());
                out.active_at_ms = it.active_at_ms.map(Digits::from);
            }
            Some(Kind::Pending(it)) => {
                out.kind = Some("pending".to_owned());
                out.id = id(it.id);
                (out.group, out.group_base64) = text_or_base64(&it.group);
                (out.consumer, out.consumer_base64) = text_or_base64(&it.consumer);
                out.delivered_at_ms = Some(it.delivered_at_ms.into());
                out.deliveries = Some(it.deliveries.into());
            }
        }
        out
    }
}
