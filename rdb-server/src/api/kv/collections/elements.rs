//! Reads the elements of a collection from a snapshot, and converts them to messages.

use crate::api::walk::PAGE_BYTES;
use crate::region::Snapshot;
use bytes::Bytes;
use rdb_proto::collections::Element as Message;
use rdb_redis::elements::{Element, read_page};
use rdb_redis::reply::Abort;
use rdb_redis_server::elements::to_message;
use rdb_redis_server::from_abort;
use rdb_runtime::error::Error;
use rdb_types::collection::{HASH_FIELD, member_subkey};
use rdb_types::{Reason, Record};
use std::ops::Range;
use std::sync::Arc;

/// Reads a page of the collection whose header is `record`. Returns the cursor of the next page too, if there is one.
pub(in crate::api) fn read(
    snapshot: &Snapshot,
    key: &Bytes,
    record: &Record,
    cursor: &Bytes,
    limit: usize,
) -> Result<(Vec<Message>, Bytes), Error> {
    let corrupt = |text| Error::new(Reason::Corruption, text);
    let header =
        record.header().ok_or_else(|| corrupt("the stored header is corrupt".to_owned()))?;
    let time_ms = snapshot.time_ms(key);
    let rows = |subkeys: Range<Bytes>| {
        let rows = (!subkeys.is_empty()).then(|| snapshot.visible_rows(key, &subkeys, false));
        rows.into_iter().flatten().filter_map(|found| match found {
            Ok((subkey, row)) => (row.timestamp > header.cleared_at && !row.is_expired_at(time_ms))
                .then_some(Ok((subkey, row.value))),
            Err(error) => Some(Err(Abort::Storage(Arc::new(error)))),
        })
    };
    let (mut elements, next) = read_page(record.kind, &header, rows, cursor, (limit, PAGE_BYTES))
        .map_err(|abort| match abort {
        Abort::Storage(_) => from_abort(abort),
        _ => corrupt(abort.to_string()),
    })?;
    for element in elements.iter_mut().take_while(|_| record.deadlines().count > 0) {
        if let Element::Field { name, expires_at_ms, .. } = element {
            *expires_at_ms = snapshot
                .row(key, &member_subkey(HASH_FIELD, name))?
                .map_or(0, |row| row.deadline().postponed(snapshot.clock_lead()).at_ms);
        }
    }
    Ok((elements.into_iter().map(to_message).collect(), next))
}

/// The number of a collection's elements, without the fields that are due.
pub(super) fn count(snapshot: &Snapshot, key: &Bytes, record: &Record) -> Result<u64, Error> {
    let (header, deadlines, time_ms) =
        (record.header().unwrap_or_default(), record.deadlines(), snapshot.time_ms(key));
    let due = deadlines
        .are_due(time_ms)
        .then(|| snapshot.visible_rows(key, &deadlines.subkeys_through(time_ms), false));
    due.into_iter().flatten().try_fold(header.count, |count, row| {
        Ok(count.saturating_sub((row?.1.timestamp > header.cleared_at).into()))
    })
}
