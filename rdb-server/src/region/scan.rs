//! Reads a range in pages, from one storage snapshot of all regions that hold it.
//!
//! # Invariants
//!
//! - A page holds at most [`PAGE_BYTES`], or a single entry.
//! - A cursor yields at least one page, so an empty result also has a receipt.

use super::route::{capture_visibility, expiry_time};
use super::{Region, Waits};
use crate::peer::Peer;
use crate::peer::corruption::ReadKind;
use bytes::{BufMut, Bytes, BytesMut};
use rdb_proto::convert;
use rdb_proto::kv::{self, KeyValue, Receipt};
use rdb_proto::raft::NamespaceRow;
use rdb_region::layout::user_ranges;
use rdb_region::session::SessionToken;
use rdb_region::state::time_and_revision;
use rdb_region::txn::needs_types;
use rdb_runtime::error::Error;
use rdb_storage::{Family, KeyRange, View};
use rdb_types::collection::Kind;
use rdb_types::{Epoch, GlobalKey, Mode, NamespaceId, Record, Timestamp, VersionVector};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum entry bytes in a page. With its receipt, the page fits a 1 MiB message.
const PAGE_BYTES: usize = (1 << 20) - 1024;
/// Maximum bytes read for one page, including omitted values and deleted or expired records.
const READ_BYTES: usize = 16 << 20;
/// The size of an entry in addition to its key and value.
const ENTRY_BYTES: usize = 48;

/// The order and amount of what a scan returns.
#[derive(Clone, Copy, Default)]
pub(crate) struct ScanShape {
    /// Maximum number of entries, or 0 for no limit.
    pub(crate) limit: usize,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    /// Whether a scan for values may return collections.
    pub(crate) knows_types: bool,
}

impl Region {
    /// Waits until a range of the region's global keys may be read. A [`ScanCursor`] or a [`super::Snapshot`] reads it.
    pub(crate) async fn scan(
        &self,
        row: &NamespaceRow,
        range: KeyRange,
        options: &kv::ReadOptions,
        waits: &mut Waits,
    ) -> Result<Part, Error> {
        let namespace = NamespaceId(row.id);
        let (route, readable) = self.wait_until_readable(row, options, waits).await?;
        let installs = match route.mode {
            Mode::Strong => route.peer.begin_read()?,
            Mode::Eventual => route.peer.begin_eventual_read(namespace)?,
        };
        let visibility = capture_visibility(&route, namespace, readable.token.as_ref());
        Ok(Part {
            namespace,
            has_rows: route.peer.has_rows(namespace),
            range,
            installs,
            revision: 0,
            now: expiry_time(&route, namespace),
            receipt: route.receipt(&visibility.token, readable.staleness_ms),
            token: visibility.token,
            since: visibility.since,
            complete_through: visibility.complete_through,
            bound_computed_at: Instant::now(),
            peer: route.peer,
        })
    }
}

/// Takes the snapshot that all of `parts` are read from.
pub(super) fn take_view<'p>(
    parts: impl Iterator<Item = &'p mut Part>,
) -> Result<Arc<dyn View>, Error> {
    let mut parts = parts.peekable();
    let view = parts.peek().ok_or_else(Error::joining)?.peer.snapshot();
    for part in parts {
        part.peer.end_read(part.installs)?;
        // Check expiry against the snapshot's own time.
        if part.receipt.mode == convert::mode_to_wire(Mode::Strong) {
            (part.now, part.revision) = time_and_revision(part.peer.id(), view.as_ref())?;
        }
    }
    Ok(view)
}

/// The piece of a scan that lies in one region.
pub(crate) struct Part {
    /// The region.
    pub(super) peer: Arc<Peer>,
    namespace: NamespaceId,
    /// Whether the rows of collections must be skipped. It may lag the snapshot, so check each record's kind too.
    pub(super) has_rows: bool,
    /// Global keys that are still to be read.
    pub(super) range: KeyRange,
    /// See [`Peer::begin_read`] and [`Peer::begin_eventual_read`].
    installs: u64,
    /// The region's time. Records that have expired by then are hidden.
    pub(super) now: Timestamp,
    /// The region's revision in the snapshot; 0 in an eventual namespace.
    pub(super) revision: u64,
    /// The response metadata for this region.
    pub(super) receipt: Receipt,
    /// The session token for a reader of this part.
    pub(super) token: SessionToken,
    /// See [`super::route::Visibility`].
    since: Option<Epoch>,
    /// See `Visibility::complete_through`.
    complete_through: Option<VersionVector>,
    /// The time at which the receipt's staleness bound was computed.
    bound_computed_at: Instant,
}

impl Part {
    /// Whether the session token may cover this record. It must not if the record came from an unfinished anti-entropy
    /// sync. The token would then cover all earlier writes of that origin, and a watch from it would miss those that
    /// the sync delivers later.
    fn may_advance_token(&self, record: &Record) -> bool {
        let Some(complete_through) = &self.complete_through else {
            return true;
        };
        let origin = record.timestamp.store();
        origin.is_none_or(|origin| record.origin_sequence <= complete_through.get(origin))
    }
}

/// A scan in progress.
pub(crate) struct ScanCursor {
    view: Arc<dyn View>,
    parts: VecDeque<Part>,
    /// Entries that may still be sent.
    entries_left: usize,
    reverse: bool,
    keys_only: bool,
    knows_types: bool,
}

struct Page {
    entries: Vec<KeyValue>,
    receipt: Receipt,
    /// The remaining range of the part, or `None` if it is exhausted.
    remaining: Option<KeyRange>,
}

impl ScanCursor {
    /// Opens a cursor that reads `parts` in order, from one storage snapshot.
    pub(crate) fn open(mut parts: Vec<Part>, shape: ScanShape) -> Result<ScanCursor, Error> {
        Ok(ScanCursor {
            view: take_view(parts.iter_mut())?,
            parts: parts.into(),
            entries_left: if shape.limit == 0 { usize::MAX } else { shape.limit },
            reverse: shape.reverse,
            keys_only: shape.keys_only,
            knows_types: shape.knows_types,
        })
    }

    /// The next page; `None` after the last. Blocks on disk I/O.
    pub(crate) fn next(&mut self) -> Result<Option<kv::ScanResponse>, Error> {
        while let Some(part) = self.parts.pop_front() {
            let Page { entries, receipt, remaining } = self.read(&part)?;
            self.entries_left -= entries.len();
            let has_remaining = remaining.is_some();
            if self.entries_left == 0 {
                self.parts.clear();
            } else if let Some(range) = remaining {
                self.parts.push_front(Part { range, ..part });
            }
            // Send an empty page too: the reader learns that the scan is alive, and the sender learns whether the
            // reader is.
            let has_results = !entries.is_empty() || receipt.hidden_version > 0;
            if has_results || self.parts.is_empty() || has_remaining {
                return Ok(Some(kv::ScanResponse { entries, receipt: Some(receipt) }));
            }
        }
        Ok(None)
    }

    fn read(&self, part: &Part) -> Result<Page, Error> {
        let mut token = part.token.clone();
        let mut page = self.read_entries(part, &mut token)?;
        if page.receipt.mode == convert::mode_to_wire(Mode::Strong) {
            page.receipt.revision = token.revision();
        }
        page.receipt.session = token.encode();
        Ok(page)
    }

    fn read_entries(&self, part: &Part, token: &mut SessionToken) -> Result<Page, Error> {
        let mut page = Page { entries: Vec::new(), receipt: part.receipt.clone(), remaining: None };
        // A linearizable scan keeps a bound of 0: it is defined as of its start.
        let bound_ms = &mut page.receipt.staleness_bound_ms;
        if *bound_ms > 0 {
            *bound_ms =
                bound_ms.saturating_add(part.bound_computed_at.elapsed().as_millis() as u64);
        }
        let (mut bytes, mut read) = (0, 0);
        let corruption = part.peer.corruption();
        let mut ranges = user_ranges(part.namespace, part.range.clone(), part.has_rows);
        if self.reverse {
            ranges.reverse();
        }
        for item in
            ranges.iter().flat_map(|range| self.view.scan(Family::Data, range, self.reverse))
        {
            let (key, value) = corruption.check(ReadKind::Scan, item)?;
            if read >= READ_BYTES {
                page.remaining = Some(remaining_range(&part.range, key, self.reverse));
                return Ok(page);
            }
            read += key.len() + value.len();
            let record =
                Record::decode(value).map_err(|error| corruption.record(ReadKind::Scan, &error))?;
            if record.kind == Kind::Row {
                continue;
            }
            let is_live = !record.tombstone && !record.is_expired(part.now);
            let value_bytes = if self.keys_only { 0 } else { record.value.len() };
            let entry_bytes = key.len() + value_bytes + ENTRY_BYTES;
            if is_live && !page.entries.is_empty() && bytes + entry_bytes > PAGE_BYTES {
                page.remaining = Some(remaining_range(&part.range, key, self.reverse));
                return Ok(page);
            }
            // The region's summary lags its data, so the record may be newer than the token. Observing a deletion also
            // counts as a read.
            token.saw(&record, part.since.filter(|_| part.may_advance_token(&record)));
            if !is_live {
                page.receipt.hidden_version = page.receipt.hidden_version.max(record.timestamp.0);
                continue;
            }
            let Some(global) = GlobalKey::from_bytes(key.clone()) else {
                continue;
            };
            if record.kind.is_collection() && !self.keys_only && !self.knows_types {
                return Err(needs_types(record.kind));
            }
            let mut entry = convert::key_value(global.user_key(), record);
            if self.keys_only {
                entry.value = Bytes::new();
            }
            bytes += entry_bytes;
            page.entries.push(entry);
            if page.entries.len() == self.entries_left {
                return Ok(page);
            }
        }
        Ok(page)
    }
}

/// The remainder of `range` when `key` is the next key to read.
fn remaining_range(range: &KeyRange, key: Bytes, reverse: bool) -> KeyRange {
    if !reverse {
        return KeyRange { start: key, end: range.end.clone() };
    }
    let mut end = BytesMut::with_capacity(key.len() + 1);
    end.put_slice(&key);
    end.put_u8(0);
    KeyRange { start: range.start.clone(), end: Some(end.freeze()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_resumes_at_first_key_that_did_not_fit() {
        let range = KeyRange::new("a", "d");
        let remaining = remaining_range(&range, Bytes::from_static(b"b"), false);
        assert!(
            !remaining.contains(b"a\xff") && remaining.contains(b"b") && remaining.contains(b"c")
        );
        let remaining = remaining_range(&range, Bytes::from_static(b"b"), true);
        assert!(
            remaining.contains(b"a") && remaining.contains(b"b") && !remaining.contains(b"b\0")
        );
    }
}
