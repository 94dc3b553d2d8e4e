//! The snapshot format: the sorted records of an engine snapshot, encoded as one byte stream.
//!
//! Records are opaque here. The caller chooses the key ranges, which must include all region
//! metadata.
//!
//! ```text
//! stream = record*      record = length (varint) SnapshotRecord
//! ```
//!
//! # Invariants
//!
//! - A snapshot always yields the same bytes, because the view is frozen and records are ordered by
//!   range and key. A transfer can therefore resume at any offset that it has reached.
//! - Chunks end on record boundaries. Each side holds at most one chunk and one record in memory.

use crate::runtime;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::SnapshotRecord;
use rdb_storage::{Family, KeyRange, StorageError, View};
use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum record size. A larger length is treated as corruption, and nothing is allocated for it.
const MAX_RECORD_BYTES: u64 = 256 << 20;

/// One record of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotItem {
    /// The column family.
    pub family: Family,
    /// The key, as stored.
    pub key: Bytes,
    /// The value, as stored.
    pub value: Bytes,
}

/// The snapshot handle passed through openraft: either local or received from the leader.
#[derive(Debug)]
pub enum SnapshotData {
    /// A frozen view of this store's data.
    Frozen(FrozenSnapshot),
    /// A complete snapshot from the leader.
    Received(ReceivedSnapshot),
}

impl SnapshotData {
    /// Returns the records in order. Iteration reads from disk, and ends after an error.
    pub fn into_records(
        self,
    ) -> Box<dyn Iterator<Item = Result<SnapshotItem, StorageError>> + Send> {
        match self {
            SnapshotData::Frozen(frozen) => Box::new(frozen.into_records()),
            SnapshotData::Received(received) => Box::new(received.into_records()),
        }
    }
}

/// The snapshots that this replica is sending. The log must keep the entries after each one until
/// its receiver catches up, or the receiver would immediately need another snapshot. Stalled
/// transfers are ignored.
#[derive(Clone, Default)]
pub struct InFlightSnapshots(Arc<Mutex<Transfers>>);

#[derive(Default)]
struct Transfers {
    /// The time until which each transfer blocks log compaction.
    until: BTreeMap<u64, Instant>,
    next: u64,
    /// A log compaction was due, but was deferred.
    deferred: bool,
    /// The next log compaction must ignore transfers.
    forced: bool,
}

impl InFlightSnapshots {
    /// Registers a transfer. It blocks log compaction only after it makes progress, and only until the returned guard
    /// is dropped.
    pub fn begin(&self) -> InFlightSnapshot {
        InFlightSnapshot {
            registry: self.clone(),
            number: self.0.lock().number(),
            began: Instant::now(),
        }
    }

    /// Whether the log may be compacted now. If not, the compaction is recorded as deferred.
    pub fn permit_compaction(&self) -> bool {
        let mut transfers = self.0.lock();
        let now = Instant::now();
        transfers.until.retain(|_, until| *until > now);
        transfers.deferred = !std::mem::take(&mut transfers.forced) && !transfers.until.is_empty();
        !transfers.deferred
    }

    /// Whether a deferred log compaction can now run. Returns `true` only once for each.
    pub fn take_deferred_compaction(&self) -> bool {
        let mut transfers = self.0.lock();
        let now = Instant::now();
        let is_due = transfers.deferred && transfers.until.values().all(|until| *until <= now);
        transfers.deferred &= !is_due;
        is_due
    }

    /// Allows the next log compaction despite any transfers, because the disk is full.
    pub fn force(&self) {
        self.0.lock().forced = true;
    }
}

impl Transfers {
    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

/// One outgoing snapshot transfer.
pub struct InFlightSnapshot {
    registry: InFlightSnapshots,
    number: u64,
    began: Instant,
}

impl InFlightSnapshot {
    /// Records progress, and blocks log compaction for `time` from now.
    pub fn hold_log_for(&self, time: Duration) {
        let until = Instant::now() + time;
        self.registry.0.lock().until.insert(self.number, until);
    }

    /// Records that the snapshot is installed. The log is retained for as long again as the transfer took, at least 5
    /// s, so that the receiver can catch up on the entries written meanwhile.
    pub fn record_installed(&self) {
        let took = self.began.elapsed().max(Duration::from_secs(5));
        let mut transfers = self.registry.0.lock();
        let number = transfers.number();
        transfers.until.insert(number, Instant::now() + took);
    }
}

impl Drop for InFlightSnapshot {
    fn drop(&mut self) {
        self.registry.0.lock().until.remove(&self.number);
    }
}

/// A frozen view of some key ranges. Cheap to clone. It prevents compaction from reclaiming the
/// data, so drop it after use.
#[derive(Clone)]
pub struct FrozenSnapshot {
    id: Arc<str>,
    view: Arc<dyn View>,
    ranges: Arc<[(Family, KeyRange)]>,
    snapshots_in_flight: InFlightSnapshots,
}

impl fmt::Debug for FrozenSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrozenSnapshot")
            .field("id", &self.id)
            .field("ranges", &self.ranges)
            .finish_non_exhaustive()
    }
}

impl FrozenSnapshot {
    /// Creates a snapshot of `ranges` in `view`.
    /// `id` identifies its bytes, also to the receiver. Snapshots that could differ must never share an id, even across
    /// a restart.
    pub fn new(
        id: impl Into<Arc<str>>,
        view: Arc<dyn View>,
        ranges: Vec<(Family, KeyRange)>,
    ) -> FrozenSnapshot {
        FrozenSnapshot {
            id: id.into(),
            view,
            ranges: ranges.into(),
            snapshots_in_flight: InFlightSnapshots::default(),
        }
    }

    /// Sets the registry in which senders of this snapshot record their transfers.
    #[must_use]
    pub fn with_in_flight(self, snapshots_in_flight: InFlightSnapshots) -> FrozenSnapshot {
        FrozenSnapshot { snapshots_in_flight, ..self }
    }

    /// The same view with further ranges. Its id changes, because its bytes do.
    #[must_use]
    pub fn with_ranges(
        self,
        extra_ranges: Vec<(Family, KeyRange)>,
        id_suffix: u64,
    ) -> FrozenSnapshot {
        FrozenSnapshot {
            id: format!("{}-{id_suffix:016x}", self.id).into(),
            ranges: self.ranges.iter().cloned().chain(extra_ranges).collect(),
            ..self
        }
    }

    /// The view that it reads.
    pub fn view(&self) -> &dyn View {
        self.view.as_ref()
    }

    /// The registry in which senders record their transfers.
    pub fn snapshots_in_flight(&self) -> &InFlightSnapshots {
        &self.snapshots_in_flight
    }

    /// The id that identifies the snapshot's bytes.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns a reader at the start of the stream.
    pub fn reader(&self) -> SnapshotReader {
        SnapshotReader {
            snapshot: self.clone(),
            at: Position::start(&self.ranges),
            previous_start: None,
        }
    }

    fn into_records(self) -> impl Iterator<Item = Result<SnapshotItem, StorageError>> + Send {
        // A scan borrows its view, so each batch starts a new scan after the previous batch's last key.
        const SCAN_BATCH_RECORDS: usize = 256;
        let mut at = Some(Position::start(&self.ranges));
        let mut batch = Vec::new().into_iter();
        std::iter::from_fn(move || {
            loop {
                if let Some(item) = batch.next() {
                    return Some(Ok(item));
                }
                let mut items = Vec::new();
                let read = self.walk(at.take()?, |item, _| {
                    items.push(item);
                    items.len() < SCAN_BATCH_RECORDS
                });
                match read {
                    Ok(next) => at = next,
                    Err(error) => return Some(Err(error)),
                }
                batch = items.into_iter();
            }
        })
    }

    /// Visits records from `at` until `visit` returns `false`. Returns the position at which to resume, or `None` at
    /// the end.
    fn walk(
        &self,
        mut at: Position,
        mut visit: impl FnMut(SnapshotItem, u64) -> bool,
    ) -> Result<Option<Position>, StorageError> {
        while let Some((family, range)) = self.ranges.get(at.range) {
            let remaining = KeyRange { start: at.key.clone(), end: range.end.clone() };
            for found in self.view.scan(*family, &remaining, false) {
                let (key, value) = found?;
                let item = SnapshotItem { family: *family, key, value };
                at.offset += encoded_len(&item) as u64;
                at.key = successor(&item.key);
                if !visit(item, at.offset) {
                    return Ok(Some(at));
                }
            }
            at.range += 1;
            at.key =
                self.ranges.get(at.range).map(|(_, range)| range.start.clone()).unwrap_or_default();
        }
        Ok(None)
    }
}

/// A position in the stream, between two records.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Position {
    /// The byte offset in the stream.
    offset: u64,
    /// The index of the current range.
    range: usize,
    /// The key at which that range resumes.
    key: Bytes,
}

impl Position {
    fn start(ranges: &[(Family, KeyRange)]) -> Position {
        let key = ranges.first().map(|(_, range)| range.start.clone()).unwrap_or_default();
        Position { offset: 0, range: 0, key }
    }
}

/// A chunk of the snapshot stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The chunk's byte offset in the stream.
    pub offset: u64,
    /// Whole records.
    pub data: Bytes,
    /// Whether this is the last chunk.
    pub done: bool,
}

/// Reads a snapshot stream in chunks.
pub struct SnapshotReader {
    snapshot: FrozenSnapshot,
    /// The start of the next chunk.
    at: Position,
    /// The start of the previous chunk, at which a transfer resumes if that chunk was lost.
    previous_start: Option<Position>,
}

impl SnapshotReader {
    /// Reads the chunk at `offset` from disk. It has about `max_bytes`, which its last record may exceed. Returns
    /// `None` if no chunk can start at `offset`.
    ///
    /// Reading at the start or end of the previous chunk costs one seek. Any other offset reads the stream from the
    /// beginning.
    ///
    /// # Errors
    /// The disk read failed.
    pub fn read(&mut self, offset: u64, max_bytes: usize) -> Result<Option<Chunk>, StorageError> {
        let Some(start) = self.seek(offset)? else {
            return Ok(None);
        };
        let mut data = BytesMut::new();
        let next = self.snapshot.walk(start.clone(), |item, _| {
            encode(&item, &mut data);
            data.len() < max_bytes
        })?;
        let done = next.is_none();
        let end = Position { offset: start.offset + data.len() as u64, ..start.clone() };
        self.at = next.unwrap_or(end);
        self.previous_start = Some(start);
        Ok(Some(Chunk { offset, data: data.freeze(), done }))
    }

    fn seek(&self, offset: u64) -> Result<Option<Position>, StorageError> {
        let known = [Some(&self.at), self.previous_start.as_ref()];
        if let Some(position) =
            known.into_iter().flatten().find(|position| position.offset == offset)
        {
            return Ok(Some(position.clone()));
        }
        let start = Position::start(&self.snapshot.ranges);
        if offset == 0 {
            return Ok(Some(start));
        }
        let found = self.snapshot.walk(start, |_, reached| reached < offset)?;
        Ok(found.filter(|position| position.offset == offset))
    }

    /// Like [`SnapshotReader::read`], but on a blocking thread. Also returns the reader.
    ///
    /// # Errors
    /// As [`SnapshotReader::read`], or the thread ended early.
    pub(crate) async fn read_async(
        mut self,
        offset: u64,
        max_bytes: usize,
    ) -> (Option<SnapshotReader>, Result<Option<Chunk>, StorageError>) {
        let read = move || {
            let chunk = self.read(offset, max_bytes);
            (self, chunk)
        };
        match runtime::blocking(read).await {
            Ok((reader, chunk)) => (Some(reader), chunk),
            Err(error) => (None, Err(io_error("reading a snapshot", &error))),
        }
    }
}

/// The complete stream of a leader's snapshot.
pub struct ReceivedSnapshot {
    id: String,
    stream: Box<dyn Read + Send + Sync>,
}

impl fmt::Debug for ReceivedSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceivedSnapshot").field("id", &self.id).finish_non_exhaustive()
    }
}

impl ReceivedSnapshot {
    /// Reads from `stream`, which should be buffered.
    pub fn new(id: String, stream: Box<dyn Read + Send + Sync>) -> ReceivedSnapshot {
        ReceivedSnapshot { id, stream }
    }

    /// The raw stream, from the current read position.
    #[cfg(test)]
    pub(crate) fn into_stream(self) -> Box<dyn Read + Send + Sync> {
        self.stream
    }

    fn into_records(self) -> impl Iterator<Item = Result<SnapshotItem, StorageError>> + Send {
        let ReceivedSnapshot { id, mut stream } = self;
        let mut ended = false;
        std::iter::from_fn(move || {
            if ended {
                return None;
            }
            let item =
                read_record(&mut stream).map_err(|why| snapshot_corruption(&id, why)).transpose();
            ended = !matches!(item, Some(Ok(_)));
            item
        })
    }
}

fn record_to_wire(item: &SnapshotItem) -> SnapshotRecord {
    // Cloning `Bytes` copies no data.
    SnapshotRecord {
        family: family_to_wire(item.family),
        key: item.key.clone(),
        value: item.value.clone(),
    }
}

fn encoded_len(item: &SnapshotItem) -> usize {
    let len = record_to_wire(item).encoded_len();
    len + prost::length_delimiter_len(len)
}

fn encode(item: &SnapshotItem, into: &mut BytesMut) {
    into.extend_from_slice(&record_to_wire(item).encode_length_delimited_to_vec());
}

/// Reads the next record, or `None` at the end of the stream.
fn read_record(stream: &mut impl Read) -> Result<Option<SnapshotItem>, String> {
    let Some(len) = read_length(stream)? else {
        return Ok(None);
    };
    if len > MAX_RECORD_BYTES {
        return Err(format!("a record claims to have {len} bytes"));
    }
    let mut bytes = Vec::new();
    let read = stream.take(len).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if (read as u64) < len {
        return Err("it ends in the middle of a record".to_owned());
    }
    let record = SnapshotRecord::decode(Bytes::from(bytes)).map_err(|error| error.to_string())?;
    let family =
        family(record.family).ok_or_else(|| format!("there is no family {}", record.family))?;
    Ok(Some(SnapshotItem { family, key: record.key, value: record.value }))
}

fn read_length(stream: &mut impl Read) -> Result<Option<u64>, String> {
    let mut length = 0u64;
    for shift in (0..64).step_by(7) {
        let mut byte = [0u8];
        let read = stream.read_exact(&mut byte);
        match read {
            Ok(()) => {}
            Err(error) if shift == 0 && error.kind() == std::io::ErrorKind::UnexpectedEof => {
                return Ok(None);
            }
            Err(error) => return Err(format!("invalid record length: {error}")),
        }
        length |= u64::from(byte[0] & 0x7f).checked_shl(shift).unwrap_or(0);
        if byte[0] & 0x80 == 0 {
            return Ok(Some(length));
        }
    }
    Err("unterminated record length".to_owned())
}

/// A family's number in the stream. It is part of the wire format, and independent of the enum's order.
fn family_to_wire(family: Family) -> u32 {
    match family {
        Family::Data => 1,
        Family::RaftLog => 2,
        Family::RaftState => 3,
        Family::OriginLog => 4,
        Family::Region => 5,
        Family::Conflicts => 6,
        Family::Expiry => 7,
        Family::RequestIds => 8,
    }
}

fn family(wire: u32) -> Option<Family> {
    Family::ALL.into_iter().find(|family| family_to_wire(*family) == wire)
}

/// The first key after `key`.
fn successor(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.extend_from_slice(&[0]);
    next.freeze()
}

fn snapshot_corruption(id: &str, why: String) -> StorageError {
    StorageError::Corruption { at: format!("snapshot {id}").into(), detail: why.into() }
}

pub(crate) fn io_error(doing: &'static str, error: &std::io::Error) -> StorageError {
    let detail = error.to_string().into();
    match error.kind() {
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
            StorageError::NoSpace { doing, detail }
        }
        _ => StorageError::Io { doing, detail },
    }
}

#[cfg(test)]
mod tests;
