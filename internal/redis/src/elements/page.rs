//! Reads a collection a page at a time. A cursor is the subkey of the next element.

use super::{Decoder, Element, StreamId};
use crate::collection::{Collection, tag};
use crate::commands::lists::list::List;
use crate::commands::streams::format::{self, WHOLE_GROUP};
use crate::reply::Abort;
use crate::storage::Value;
use bytes::Bytes;
use rdb_types::collection::{Header, Kind};
use rdb_types::{Expiry, Record};
use std::ops::Range;

/// Returns the elements from `cursor` on, and the cursor of the next page. A cursor is empty for the first page and after
/// the last. The page ends once it has `limit` elements or `max_bytes`, but not before its first element.
///
/// `rows` yields the subkeys and values in a range, which may be empty, except those that `cleared_at` hides.
pub fn read_page<Rows: Iterator<Item = Result<(Bytes, Bytes), Abort>>>(
    kind: Kind,
    header: &Header,
    rows: impl Fn(Range<Bytes>) -> Rows,
    cursor: &Bytes,
    (limit, max_bytes): (usize, usize),
) -> Result<(Vec<Element>, Bytes), Abort> {
    let mut decoder = Decoder::new(kind, header)?;
    let mut elements = Vec::from_iter(decoder.first().filter(|_| cursor.is_empty()));
    let (mut bytes, mut next_cursor) = (0, Bytes::new());
    let ranges = ranges(kind, &rows, &mut decoder)?.into_iter();
    for row in ranges.flat_map(|it| rows(it.start.max(cursor.clone())..it.end)) {
        let (subkey, value) = row?;
        let Some(element) = decoder.decode(subkey.clone(), value)? else { continue };
        if !elements.is_empty() && (elements.len() >= limit || bytes >= max_bytes) {
            next_cursor = subkey;
            break;
        }
        bytes += element.size();
        elements.push(element);
    }
    Ok((elements, next_cursor))
}

/// The index of the item with which a list's page starts, or 0 for another type. It changes as the list does, although the
/// cursor stays.
pub fn first_index(record: &Record, cursor: &[u8]) -> u64 {
    if record.kind != Kind::List {
        return 0;
    }
    let value = Value { kind: record.kind, bytes: record.value.clone(), expiry: Expiry::Never };
    let list = Collection::of(&Bytes::new(), value).and_then(List::of);
    list.ok().and_then(|list| list.position_from(cursor)).unwrap_or(0)
}

/// The subkeys that can hold elements, in order. The decoder learns of every group and consumer, because the page may
/// start after them.
fn ranges<Rows: Iterator<Item = Result<(Bytes, Bytes), Abort>>>(
    kind: Kind,
    rows: impl Fn(Range<Bytes>) -> Rows,
    decoder: &mut Decoder,
) -> Result<Vec<Range<Bytes>>, Abort> {
    let mut ranges = vec![decoder.bounds.clone()];
    if kind != Kind::Stream {
        return Ok(ranges);
    }
    let mut learn = |decoder: &mut Decoder, keys: Range<Bytes>| {
        ranges.push(keys.clone());
        rows(keys)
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
