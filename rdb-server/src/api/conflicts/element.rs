//! The public form of an element in the conflict log. It never shows the key of a row.

use crate::region::Region;
use bytes::Bytes;
use prost::Message;
use rdb_proto::collections::LoadRequest;
use rdb_proto::raft::{ConflictElement, ConflictRow};
use rdb_redis::float;
use rdb_runtime::error::Error;
use rdb_types::collection::{Kind, decode_score};
use rdb_types::element::Element;
use rdb_types::{Mode, NamespaceId, Record};

/// Describes a write to an element, without the key's current state. Returns `None` for a write of a whole key.
pub fn element_of(row: &ConflictRow) -> Option<ConflictElement> {
    let element = Element::of_key(&row.key)?;
    Some(ConflictElement {
        r#type: element.kind.as_str().to_owned(),
        name: element.name(),
        value: (!row.deletion).then(|| shown(element.kind, row.value.clone())),
        key: element.owner,
        ..ConflictElement::default()
    })
}

/// Reads the type of an element's key, and the element's value and change tag, from this store's replica.
pub(super) fn current(
    region: &Region,
    namespace: NamespaceId,
    element: &Element,
    now_ms: u64,
) -> Result<(&'static str, Option<Bytes>, u64), Error> {
    let is_live = |it: &Record| is_live(it, now_ms);
    let Some(owner) = region.current_record(namespace, &element.owner)?.filter(is_live) else {
        return Ok(("none", None, 0));
    };
    let row = region.current_record(namespace, &element.key())?.filter(is_live);
    let row = row.filter(|row| is_visible(row, element, &owner));
    let is_strong = region.mode(namespace) == Some(Mode::Strong);
    let tag = row.as_ref().map_or(0, |row| row.compared_tag(is_strong));
    Ok((owner.kind.as_str(), row.map(|row| shown(element.kind, row.value)), tag))
}

pub(super) fn is_live(record: &Record, now_ms: u64) -> bool {
    !record.tombstone && !(1..=now_ms).contains(&record.expires_at_ms)
}

/// Whether an element's row is part of the key's live record.
pub(super) fn is_visible(row: &Record, element: &Element, owner: &Record) -> bool {
    owner.kind == element.kind && owner.header().is_some_and(|it| row.timestamp > it.cleared_at)
}

fn shown(kind: Kind, stored: Bytes) -> Bytes {
    if !kind.merges() {
        let count = LoadRequest::decode(stored).unwrap_or_default().elements.len();
        return format!("elements: {count}").into();
    }
    let score = decode_score(&stored).filter(|_| kind == Kind::SortedSet);
    score.map_or(stored, |score| float::format(score).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::collection::{SORTED_MEMBER, encode_score, member_subkey, row_key};

    #[test]
    fn a_score_is_shown_as_a_number_and_a_removal_has_no_value() {
        let row = ConflictRow {
            key: row_key(b"rank", &member_subkey(SORTED_MEMBER, b"ada")),
            value: encode_score(-1.5).to_vec().into(),
            ..ConflictRow::default()
        };
        let shown = element_of(&row).unwrap();
        assert_eq!((&shown.key[..], &shown.name[..]), (&b"rank"[..], &b"ada"[..]));
        assert_eq!((&shown.r#type[..], shown.value), ("zset", Some("-1.5".into())));
        assert_eq!(element_of(&ConflictRow { deletion: true, ..row.clone() }).unwrap().value, None);
        assert_eq!(element_of(&ConflictRow { key: "rank".into(), ..row }), None);
    }
}
