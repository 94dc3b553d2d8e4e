//! Reads a range in pages, from one storage snapshot.
//!
//! # Invariants
//!
//! - A page holds at most [`PAGE_BYTES`], or a single entry.
//! - A cursor yields at least one page, so an empty result also has a receipt.
//! - Pages end at the same records whether or not [`ScanCursor::read_inline`] began the first.

use super::read::{ReadBarrier, bound_ms};
use super::route::{Route, capture_visibility, expiry_time, resolve_route};
use super::{Region, Waits};
use crate::peer::Peer;
use crate::peer::corruption::ReadKind;
use bytes::{BufMut, Bytes, BytesMut};
use rdb_proto::convert;
use rdb_proto::kv::{self, KeyValue, Receipt};
use rdb_proto::raft::DeferredRows;
use rdb_proto::raft::NamespaceRow;
use rdb_region::layout::user_ranges;
use rdb_region::session::SessionToken;
use rdb_region::sharding::{Bounds, check_range_end};
use rdb_region::state::{namespace_row, region_row};
use rdb_region::txn::needs_types;
use rdb_runtime::error::Error;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, KeyRange, View};
use rdb_types::collection::Kind;
use rdb_types::{Epoch, GlobalKey, Mode, NamespaceId, Reason, Record, Timestamp, VersionVector};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum entry bytes in a page. With its receipt, the page fits a 1 MiB message.
const PAGE_BYTES: usize = (1 << 20) - 1024;
/// The most that is read for one page.
const PAGE_BUDGET: ReadBudget = ReadBudget { records: usize::MAX, bytes: 16 << 20 };
/// The most that is read on a worker of the async runtime, whose other tasks wait meanwhile.
const INLINE_BUDGET: ReadBudget = ReadBudget { records: 512, bytes: 256 << 10 };
/// The size of an entry in addition to its key and value.
const ENTRY_BYTES: usize = 48;

/// Limits on reading, which count omitted values and deleted or expired records too. The last record may exceed `bytes`.
#[derive(Clone, Copy)]
struct ReadBudget {
    records: usize,
    bytes: usize,
}

/// The order and amount of what a scan returns.
#[derive(Clone, Copy, Default)]
pub(crate) struct ScanShape {
    /// Maximum number of entries, or 0 for no limit.
    pub(crate) limit: usize,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    /// Whether a scan for values may return collections.
    pub(crate) knows_types: bool,
    /// Its pages are this many times smaller than usual. Above 1, a full page ends with the [`placeholder`] of the next entry.
    pub(crate) parts: usize,
}

/// Stands for an entry that is still to be read, so that a merge reads it only when its turn has come.
pub(crate) fn placeholder(key: Bytes) -> KeyValue {
    KeyValue { key, ..KeyValue::default() }
}

/// Every stored entry has a version.
pub(crate) fn is_placeholder(entry: &KeyValue) -> bool {
    entry.version == 0
}

impl Region {
    /// Waits until a range of the region's global keys may be read. A [`ScanCursor`] or a [`super::Snapshot`] reads it.
    pub(crate) async fn scan(
        &self,
        regions: &super::Regions,
        row: &NamespaceRow,
        range: KeyRange,
        options: &kv::ReadOptions,
        waits: &mut Waits,
    ) -> Result<Part, Error> {
        let merged = super::merged::merged_token(regions, row, &options.session);
        let (route, readable) =
            self.wait_until_readable(merged.as_ref(), row, options, waits).await?;
        let part = Part::of(route, NamespaceId(row.id), range, readable)?;
        Ok(Part { has_session: !options.session.is_empty(), ..part })
    }

    /// Like a stale [`Region::scan`], but it neither waits nor keeps the region awake.
    pub(crate) fn scan_as_is(&self, row: &NamespaceRow, range: KeyRange) -> Result<Part, Error> {
        let (route, namespace) = (resolve_route(self.peer.clone(), row, 0)?, NamespaceId(row.id));
        // The replicas of a sleeping region agree.
        let age = match route.mode == Mode::Strong || self.peer.is_asleep() {
            true => self.peer.staleness(),
            false => self.peer.eventual().last_staleness(namespace),
        };
        Part::of(route, namespace, range, ReadBarrier { staleness_ms: bound_ms(age), token: None })
    }
}

impl Part {
    fn of(
        route: Route,
        namespace: NamespaceId,
        range: KeyRange,
        readable: ReadBarrier,
    ) -> Result<Part, Error> {
        let installs = match route.mode {
            Mode::Strong => route.peer.begin_read()?,
            Mode::Eventual => route.peer.begin_eventual_read(namespace)?,
        };
        let visibility = capture_visibility(&route, namespace, readable.token.as_ref());
        Ok(Part {
            deferred: Vec::new(),
            namespace,
            has_rows: route.peer.has_rows(namespace),
            range,
            is_whole: false,
            bounds: Bounds::default(),
            installs,
            revision: 0,
            now: expiry_time(&route, namespace),
            receipt: route.receipt(&visibility.token, readable.staleness_ms),
            token: visibility.token,
            since: visibility.since,
            complete_through: visibility.complete_through,
            has_session: false,
            bound_computed_at: Instant::now(),
            peer: route.peer,
        })
    }
}

impl Part {
    /// Takes the snapshot that the part is read from.
    pub(super) fn take_view(&mut self) -> Result<Arc<dyn View>, Error> {
        let view = self.peer.snapshot();
        self.bind(&*view).map(|()| view)
    }

    /// Checks that the part can be read from a view that was just taken, and adopts that view's state.
    pub(super) fn bind(&mut self, view: &dyn View) -> Result<(), Error> {
        self.peer.check_holds(self.namespace).map_err(Error::without_outcome)?;
        self.peer.end_read(self.installs)?;
        self.bounds = self.peer.cell().bounds(self.namespace);
        if !self.bounds.start.is_empty() {
            let start = GlobalKey::new(self.namespace, &self.bounds.start).into_bytes();
            let start = self.range.end.iter().cloned().fold(start, Ord::min);
            self.range.start = start.max(self.range.start.clone());
        }
        if !self.is_whole && !self.bounds.end.is_empty() {
            let end = self.range.end.clone().and_then(GlobalKey::from_bytes);
            let end = end.filter(|end| end.namespace() == self.namespace).map(|end| end.user_key());
            check_range_end(&self.bounds.end, end.as_deref()).map_err(Error::without_outcome)?;
        }
        // Check expiry against the snapshot's own time.
        if self.receipt.mode == convert::mode_to_wire(Mode::Strong) {
            let region = region_row(self.peer.id(), view)?;
            (self.now, self.revision) = (Timestamp(region.last_timestamp), region.revision);
            if region.has_deferred_rows {
                self.deferred = namespace_row(self.peer.id(), self.namespace, view)?.deferred;
            }
        }
        Ok(())
    }
}

/// A range of a namespace that its region has allowed to be read.
pub(crate) struct Part {
    /// The region.
    pub(super) peer: Arc<Peer>,
    namespace: NamespaceId,
    /// Whether the rows of collections must be skipped. It may lag the snapshot, so check each record's kind too.
    pub(super) has_rows: bool,
    /// Global keys that are still to be read.
    pub(super) range: KeyRange,
    /// Whether it stands for all keys that the shard has. Otherwise the shard must have all of `range`.
    pub(crate) is_whole: bool,
    /// Those of the shard in the snapshot.
    pub(super) bounds: Bounds,
    /// See [`Peer::begin_read`] and [`Peer::begin_eventual_read`].
    pub(super) installs: u64,
    /// The region's time. Records that have expired by then are hidden.
    pub(super) now: Timestamp,
    /// The region's revision in the snapshot; 0 in an eventual namespace.
    pub(super) revision: u64,
    /// The uploads of large writes in the snapshot.
    pub(super) deferred: Vec<DeferredRows>,
    /// The response metadata for this region.
    pub(super) receipt: Receipt,
    /// The session token for a reader of this part.
    pub(super) token: SessionToken,
    /// See [`super::route::Visibility`].
    since: Option<Epoch>,
    /// See `Visibility::complete_through`.
    complete_through: Option<VersionVector>,
    /// Whether the request carried a session token.
    has_session: bool,
    /// The time at which the receipt's staleness bound was computed.
    bound_computed_at: Instant,
}

impl Part {
    /// Whether this replica has all earlier writes of the record's origin. It may not during an anti-entropy sync.
    fn is_in_order(&self, record: &Record) -> bool {
        let Some(complete_through) = &self.complete_through else {
            return true;
        };
        // This store's own writes are always in order.
        let origin = record.timestamp.store().filter(|origin| *origin != self.peer.store_id());
        origin.is_none_or(|origin| record.origin_sequence <= complete_through.get(origin))
    }
}

/// A scan in progress.
pub(crate) struct ScanCursor {
    view: Arc<dyn View>,
    /// What is still to be read. `None` after the last page.
    part: Option<Part>,
    /// The page that [`ScanCursor::read_inline`] left unfinished.
    unfinished: Option<Page>,
    /// Entries that may still be sent.
    entries_left: usize,
    reverse: bool,
    keys_only: bool,
    knows_types: bool,
    page_bytes: usize,
    is_merged: bool,
    /// Whether an entry that is larger than a page must wait for the next page.
    defers_large_entry: bool,
}

/// A page that is being read.
struct Page {
    entries: Vec<KeyValue>,
    /// The size of `entries`.
    bytes: usize,
    records_read: usize,
    bytes_read: usize,
    /// Covers the records read.
    token: SessionToken,
    /// The newest version among the deleted and expired records read.
    hidden_version: u64,
    /// In a merged scan, the key of the entry that did not fit.
    next_key: Option<Bytes>,
}

impl Page {
    fn of(part: &Part) -> Page {
        Page {
            entries: Vec::new(),
            bytes: 0,
            records_read: 0,
            bytes_read: 0,
            token: part.token.clone(),
            hidden_version: 0,
            next_key: None,
        }
    }

    fn into_response(mut self, part: &Part) -> kv::ScanResponse {
        let mut receipt = Receipt {
            session: self.token.encode(),
            hidden_version: self.hidden_version,
            ..part.receipt.clone()
        };
        if receipt.mode == convert::mode_to_wire(Mode::Strong) {
            receipt.revision = self.token.revision();
        }
        // A linearizable scan keeps a bound of 0: it is defined as of its start.
        let bound_ms = &mut receipt.staleness_bound_ms;
        if *bound_ms > 0 {
            *bound_ms =
                bound_ms.saturating_add(part.bound_computed_at.elapsed().as_millis() as u64);
        }
        self.entries.extend(self.next_key.map(placeholder));
        kv::ScanResponse { entries: self.entries, receipt: Some(receipt) }
    }
}

impl ScanCursor {
    /// Takes the snapshot that `part` is read from.
    pub(crate) fn open(mut part: Part, shape: ScanShape) -> Result<ScanCursor, Error> {
        Ok(ScanCursor {
            view: part.take_view()?,
            part: Some(part),
            unfinished: None,
            entries_left: if shape.limit == 0 { usize::MAX } else { shape.limit },
            reverse: shape.reverse,
            keys_only: shape.keys_only,
            knows_types: shape.knows_types,
            page_bytes: threshold(PAGE_BYTES) / shape.parts.max(1),
            is_merged: shape.parts > 1,
            defers_large_entry: shape.parts > 1,
        })
    }

    /// Begins the scan within [`INLINE_BUDGET`]. Returns its only page if that finishes it. Otherwise
    /// [`ScanCursor::next`] continues from there.
    pub(crate) fn read_inline(&mut self) -> Result<Option<kv::ScanResponse>, Error> {
        let Some(part) = self.part.take() else { return Ok(None) };
        let mut page = Page::of(&part);
        let Some(range) = self.fill(&mut page, &part, INLINE_BUDGET)? else {
            return Ok(Some(page.into_response(&part)));
        };
        self.part = Some(Part { range, ..part });
        self.unfinished = Some(page);
        Ok(None)
    }

    /// Returns the first page of a merged scan if [`ScanCursor::read_inline`] has filled it. Does not block.
    pub(crate) fn take_full_page(&mut self) -> Result<Option<kv::ScanResponse>, Error> {
        let is_full = self.unfinished.as_ref().is_some_and(|page| page.next_key.is_some());
        if is_full { self.next() } else { Ok(None) }
    }

    /// The next page; `None` after the last. Blocks on disk I/O.
    pub(crate) fn next(&mut self) -> Result<Option<kv::ScanResponse>, Error> {
        let Some(part) = self.part.take() else { return Ok(None) };
        let mut page = self.unfinished.take().unwrap_or_else(|| Page::of(&part));
        let remaining = match page.next_key {
            // It was already full when it was read inline.
            Some(_) => Some(part.range.clone()),
            None => self.fill(&mut page, &part, PAGE_BUDGET)?,
        };
        self.entries_left -= page.entries.len();
        self.defers_large_entry = false;
        // Send an empty page too: the reader learns that the scan is alive, and the sender learns whether the reader is.
        let response = page.into_response(&part);
        self.part = remaining.filter(|_| self.entries_left > 0).map(|range| Part { range, ..part });
        Ok(Some(response))
    }

    /// Adds records to `page` until it is full or has used up `budget`. Returns the remaining range of the part, or
    /// `None` at its end or at the scan's limit.
    fn fill(
        &self,
        page: &mut Page,
        part: &Part,
        budget: ReadBudget,
    ) -> Result<Option<KeyRange>, Error> {
        let corruption = part.peer.corruption();
        let mut ranges = user_ranges(part.namespace, part.range.clone(), part.has_rows);
        if self.reverse {
            ranges.reverse();
        }
        for item in
            ranges.iter().flat_map(|range| self.view.scan(Family::Data, range, self.reverse))
        {
            let (key, value) = corruption.check(ReadKind::Scan, item)?;
            if page.records_read >= budget.records || page.bytes_read >= budget.bytes {
                return Ok(Some(remaining_range(&part.range, key, self.reverse)));
            }
            page.records_read += 1;
            page.bytes_read += key.len() + value.len();
            let record =
                Record::decode(value).map_err(|error| corruption.record(ReadKind::Scan, &error))?;
            if record.kind == Kind::Row {
                continue;
            }
            let is_live = !record.tombstone && !record.is_expired(part.now);
            let value_bytes = if self.keys_only { 0 } else { record.value.len() };
            let entry_bytes = key.len() + value_bytes + ENTRY_BYTES;
            let may_end = !page.entries.is_empty() || self.defers_large_entry;
            if is_live && may_end && page.bytes + entry_bytes > self.page_bytes {
                // The key may share its buffer with a large value.
                let key = Bytes::copy_from_slice(&key);
                if self.is_merged {
                    page.next_key = GlobalKey::from_bytes(key.clone()).map(|it| it.user_key());
                }
                return Ok(Some(remaining_range(&part.range, key, self.reverse)));
            }
            let is_in_order = part.is_in_order(&record);
            if part.has_session && !is_in_order {
                // The session's next reads here would otherwise wait for the whole sync.
                let text = format!(
                    "store {} is running an anti-entropy sync; ask another one or try again",
                    part.peer.store_id()
                );
                return Err(Error::new(Reason::StaleReplica, text).with("region", part.peer.home()));
            }
            // The region's summary lags its data, so the record may be newer than the token. Observing a deletion also
            // counts as a read.
            match is_in_order {
                true => page.token.saw(&record, part.since),
                false => page.token.saw_ahead(&record, part.since),
            }
            if !is_live {
                page.hidden_version = page.hidden_version.max(record.timestamp.0);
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
            page.bytes += entry_bytes;
            page.entries.push(entry);
            if page.entries.len() == self.entries_left {
                break;
            }
        }
        Ok(None)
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
