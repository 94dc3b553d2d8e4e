//! Reads a collection a page at a time. A cursor is the subkey of the next element.

use super::{Decoder, Element, StreamId};
use crate::collection::{Collection, tag};
use crate::commands::streams::format::{self, WHOLE_GROUP};
use crate::db::Db;
use crate::reply::{Abort, Outcome, wrong_type};
use bytes::Bytes;
use rdb_types::Expiry;
use rdb_types::collection::{Header, Kind};
use std::ops::Range;

/// Consecutive elements of a collection.
#[derive(Clone, Debug, PartialEq)]
pub struct Page {
    /// The collection's type.
    pub kind: Kind,
    /// The number of its fields, items, members or stream entries.
    pub count: u64,
    /// Its expiry.
    pub expiry: Expiry,
    /// The elements of this page.
    pub elements: Vec<Element>,
    /// The cursor of the next page. It is empty on the last page.
    pub next_cursor: Bytes,
}

/// Reads from `cursor`, which is empty for the first page. The page ends once it has `limit` elements or `max_bytes`,
/// but not before its first element. A missing key gives `None`, and a string is a wrong-type error.
pub fn read_page(
    db: &mut Db,
    key: &Bytes,
    cursor: &Bytes,
    limit: usize,
    max_bytes: usize,
) -> Outcome<Option<Page>> {
    let of = match db.get_any(key)? {
        None => return Ok(None),
        Some(value) if !value.kind.is_collection() => return wrong_type(),
        Some(value) => Collection::of(key, value)?,
    };
    let header = Header { count: of.count, fields: of.fields.clone(), ..Header::default() };
    let mut decoder = Decoder::new(of.kind, &header)?;
    let mut elements = Vec::from_iter(decoder.first().filter(|_| cursor.is_empty()));
    let (mut bytes, mut next_cursor) = (0, Bytes::new());
    let ranges = ranges(db, &of, &mut decoder)?.into_iter();
    for row in ranges.flat_map(|it| db.rows(&of, it.start.max(cursor.clone())..it.end, false)) {
        let (subkey, value) = row?;
        let Some(element) = decoder.decode(subkey.clone(), value)? else { continue };
        if !elements.is_empty() && (elements.len() >= limit || bytes >= max_bytes) {
            next_cursor = subkey;
            break;
        }
        bytes += element.size();
        db.check_size(bytes)?;
        elements.push(element);
    }
    Ok(Some(Page { kind: of.kind, count: of.count, expiry: of.expiry, elements, next_cursor }))
}

/// The subkeys that can hold elements, in order. The decoder learns of every group and consumer, because the page may
/// start after them.
fn ranges(db: &Db, of: &Collection, decoder: &mut Decoder) -> Result<Vec<Range<Bytes>>, Abort> {
    let mut ranges = vec![decoder.bounds.clone()];
    if of.kind != Kind::Stream {
        return Ok(ranges);
    }
    let mut learn = |decoder: &mut Decoder, keys: Range<Bytes>| {
        ranges.push(keys.clone());
        db.rows(of, keys, false)
            .try_for_each(|row| row.and_then(|(key, value)| decoder.decode(key, value)).map(drop))
    };
    learn(decoder, tag::all(tag::STREAM_GROUP))?;
    let groups = Vec::from_iter(decoder.groups.values().map(|(_, row)| (row.number, row.pending)));
    for &(group, _) in &groups {
        learn(decoder, format::keys_of_group(tag::STREAM_CONSUMER, group))?;
    }
    for (group, pending) in groups.into_iter().filter(|(_, pending)| pending.count > 0) {
        ranges.push(format::pending_keys(group, WHOLE_GROUP, pending.lowest..=StreamId::MAX));
    }
    Ok(ranges)
}
