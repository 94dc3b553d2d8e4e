//! Appends records to segments, syncs them, and recycles the segments that are no longer needed.
//!
//! One thread at a time may append or roll. Any thread may sync or release.
//!
//! # Invariants
//!
//! - A segment is durable before its successor exists, and the successor's name is durable before it gets a record.
//! - A recovered segment gets no more records, because its torn tail may hold valid ones with the same numbers.
//! - Every batch leaves space for a cancellation, and for an end mark or seal after that.
//! - After a failed sync, every append and sync fails.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;

use super::{
    Base, JournalOptions,
    files::{Files, SegmentFile},
    format::{HEADER_BYTES, Header, Kind, Location, Record},
    recovery::Recovered,
    watermark::Watermark,
};
use crate::StorageError;

/// The size of an idle store's segment. Each further segment is twice as large, up to the configured size.
const SMALL_SEGMENT_BYTES: usize = 1 << 20;
const TRAILER_BYTES: usize = 2 * HEADER_BYTES;

#[derive(Clone, Copy)]
struct Segment {
    first: u64,
    bytes: usize,
}

struct State {
    /// The needed segments, oldest first. The last one is `file`.
    segments: VecDeque<Segment>,
    /// Obsolete segments of full size. Overwriting one changes no metadata, so its syncs are faster.
    spares: Vec<Segment>,
    file: Arc<dyn SegmentFile>,
    /// The location of the next record.
    end: Location,
    /// The size of `file`, or 0 if it was recovered.
    capacity: usize,
    next: u64,
    /// `synced < next`.
    synced: u64,
    /// Whether the next sync must raise the watermark.
    needs_watermark: bool,
    failure: Option<StorageError>,
}

impl State {
    fn check(&self) -> Result<(), StorageError> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn fits(&self, record: &Record) -> bool {
        self.end.offset + record.bytes.len() + TRAILER_BYTES <= self.capacity
    }

    fn write_bare(&self, kind: Kind) -> Result<(), StorageError> {
        let header = Header::bare(kind, self.next, self.synced);
        self.file.write_at(self.end.offset, &header.encode(self.end))
    }

    /// The needed segments that hold records after `number`, each with its last record.
    fn after(&self, number: u64) -> impl Iterator<Item = (Segment, u64)> {
        let nexts = self.segments.iter().skip(1).map(|segment| segment.first).chain([self.next]);
        let lasts = nexts.map(|next| next - 1);
        self.segments.iter().copied().zip(lasts).filter(move |(_, last)| *last > number)
    }
}

pub(super) struct Log {
    files: Arc<dyn Files>,
    options: JournalOptions,
    state: Mutex<State>,
    /// Serializes syncs, because the kernel reports a write error to only one of them. Locked before `state`.
    syncing: Mutex<()>,
    /// Locked after `syncing`, and before `state`.
    watermark: Mutex<Watermark>,
}

impl Log {
    /// Creates an empty journal.
    pub(super) fn create(
        files: Arc<dyn Files>,
        options: JournalOptions,
    ) -> Result<Log, StorageError> {
        let bytes = SMALL_SEGMENT_BYTES.min(options.segment_bytes);
        files.create(1, bytes)?;
        files.sync_names()?;
        let empty = Recovered { first: 1, bytes, end: 0, next: 1, is_sealed: false };
        let log = Log::open(files, options, &[empty])?;
        log.state.lock().capacity = bytes;
        Ok(log)
    }

    /// Continues after the `recovered` segments, which must be durable, and removes older ones.
    pub(super) fn open(
        files: Arc<dyn Files>,
        options: JournalOptions,
        recovered: &[Recovered],
    ) -> Result<Log, StorageError> {
        let Some((last, closed)) = recovered.split_last() else {
            return Err(StorageError::corruption(files.describe(1), "the journal is missing"));
        };
        let end_of =
            |it: &Recovered| Location { salt: options.salt, segment: it.first, offset: it.end };
        for segment in closed.iter().filter(|segment| !segment.is_sealed) {
            seal(&*files.open(segment.first)?, end_of(segment), segment.next)?;
        }
        for obsolete in files.list()?.into_iter().filter(|first| *first < recovered[0].first) {
            files.remove(obsolete)?;
        }
        let segments = recovered.iter().map(|it| Segment { first: it.first, bytes: it.bytes });
        let state = State {
            segments: segments.collect(),
            spares: Vec::new(),
            file: files.open(last.first)?,
            end: end_of(last),
            capacity: 0,
            next: last.next,
            synced: last.next.saturating_sub(1),
            needs_watermark: false,
            failure: None,
        };
        let (syncing, watermark) = Default::default();
        Ok(Log { files, options, state: Mutex::new(state), syncing, watermark })
    }

    /// The number of the last record, or 0.
    pub(super) fn last(&self) -> u64 {
        self.state.lock().next - 1
    }

    /// The size of the needed segments that hold records after `number`.
    pub(super) fn bytes_after(&self, number: u64) -> usize {
        self.state.lock().after(number).map(|(segment, _)| segment.bytes).sum()
    }

    /// The last record of the oldest segment that holds records after `number`.
    pub(super) fn segment_end_after(&self, number: u64) -> Option<u64> {
        self.state.lock().after(number).next().map(|(_, last)| last)
    }

    /// Whether the files take no more space than one small segment.
    pub(super) fn is_small(&self) -> bool {
        let state = self.state.lock();
        let all = state.segments.iter().chain(&state.spares);
        all.map(|segment| segment.bytes).sum::<usize>() <= self.small_bytes()
    }

    fn small_bytes(&self) -> usize {
        SMALL_SEGMENT_BYTES.min(self.options.segment_bytes)
    }

    pub(super) fn fits(&self, record: &Record) -> bool {
        self.state.lock().fits(record)
    }

    /// Makes every later append and sync fail. Returns the error that they report, which is never `NoSpace`.
    pub(super) fn fail(&self, error: StorageError) -> StorageError {
        let error = match error {
            StorageError::NoSpace { doing, detail } => StorageError::Io { doing, detail },
            error => error,
        };
        self.state.lock().failure.get_or_insert(error).clone()
    }

    /// Appends a record that [fits](Log::fits), and returns its number.
    pub(super) fn append(&self, record: &mut Record) -> Result<u64, StorageError> {
        let mut state = self.state.lock();
        state.check()?;
        assert!(state.fits(record), "a record leaves space for the trailer, in a new segment");
        assert!(state.synced < state.next, "only appended records are synced");
        let header = Header { number: state.next, synced: state.synced, ..record.header };
        record.bytes[..HEADER_BYTES].copy_from_slice(&header.encode(state.end));
        if let Err(error) = state.file.write_at(state.end.offset, &record.bytes) {
            // A copy-on-write file system can run out of space here. Invalidate the part that was written.
            let _ = state.write_bare(Kind::End);
            return Err(error);
        }
        state.end.offset += record.bytes.len();
        state.next += 1;
        state.needs_watermark |= record.needs_watermark;
        Ok(header.number)
    }

    /// Withdraws the record that was just appended.
    pub(super) fn cancel(&self) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        assert!(
            state.end.offset + TRAILER_BYTES <= state.capacity,
            "a cancellation follows its record"
        );
        let written = state.write_bare(Kind::Cancel);
        if written.is_ok() {
            state.end.offset += HEADER_BYTES;
            state.next += 1;
        }
        drop(state);
        written.map_err(|error| self.fail(error))
    }

    /// Makes all appended records durable.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        let _syncing = self.syncing.lock();
        let mut state = self.state.lock();
        state.check()?;
        let (file, last) = (Arc::clone(&state.file), state.next - 1);
        if last == state.synced {
            return Ok(());
        }
        let needs_watermark = std::mem::take(&mut state.needs_watermark);
        drop(state);
        file.sync().map_err(|error| self.fail(error))?;
        let mut state = self.state.lock();
        state.synced = last;
        // Without the mark, corruption in the records just synced would pass for a torn tail. Nothing else depends on it.
        let _ = state.write_bare(Kind::End);
        drop(state);
        if needs_watermark { self.raise_watermark() } else { Ok(()) }
    }

    pub(super) fn synced(&self) -> u64 {
        self.state.lock().synced
    }

    /// Raises the watermark to the last synced record.
    pub(super) fn raise_watermark(&self) -> Result<(), StorageError> {
        let mut watermark = self.watermark.lock();
        let state = self.state.lock();
        let synced = state.check().map(|()| state.synced)?;
        drop(state);
        match watermark.raise(&*self.files, synced, self.options.salt) {
            // A store with a full disk must still vote, so that deletes can commit. The next call tries again.
            Err(error) if error.is_no_space() => Ok(()),
            raised => raised.map_err(|error| self.fail(error)),
        }
    }

    /// Syncs for a flush of the base, which goes ahead whatever happens here. A failure is kept, and fails the next write.
    pub(super) fn sync_before_flush(&self) {
        if self.sync().is_err() {
            // The failure may not be this file's. Recovery refuses a journal that ends before the base.
            let file = Arc::clone(&self.state.lock().file);
            let _ = file.sync();
        }
    }

    /// Starts a segment that fits `record`, or a small one without a record. `admit` checks for disk space.
    pub(super) fn roll(
        &self,
        record: Option<&Record>,
        admit: &dyn Fn(usize) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.sync()?;
        let needed = record.map_or(0, |record| record.bytes.len()) + TRAILER_BYTES;
        let mut state = self.state.lock();
        let (first, capacity) = (state.next, state.capacity);
        let spare = state.spares.pop_if(|spare| record.is_some() && spare.bytes >= needed);
        drop(state);
        let least = needed.max(self.small_bytes());
        let create = |bytes: usize| -> Result<usize, StorageError> {
            admit(bytes)?;
            self.files.create(first, bytes).map(|()| bytes)
        };
        let bytes = match spare {
            Some(spare) => {
                let renamed = self.files.rename(spare.first, first);
                renamed.inspect_err(|_| self.state.lock().spares.push(spare))?;
                spare.bytes
            }
            None if record.is_none() => create(least)?,
            None => match create(least.max(self.options.segment_bytes.min(2 * capacity))) {
                Err(error) if error.is_no_space() => create(least)?,
                created => created?,
            },
        };
        // The successor exists, so the old segment must not get another record.
        self.switch_to(Segment { first, bytes }).map_err(|error| self.fail(error))
    }

    fn switch_to(&self, segment: Segment) -> Result<(), StorageError> {
        self.files.sync_names()?;
        let file = self.files.open(segment.first)?;
        let _syncing = self.syncing.lock();
        let mut state = self.state.lock();
        assert_eq!(segment.first, state.next, "segments leave no gap");
        assert_eq!(state.synced + 1, state.next, "a segment is durable before its successor");
        let (old_file, old_end) = (std::mem::replace(&mut state.file, file), state.end);
        // An empty segment has the same name as its successor, which has replaced it.
        let is_replaced = old_end.segment == segment.first;
        if is_replaced {
            state.segments.pop_back();
        }
        state.segments.push_back(segment);
        state.end = Location { segment: segment.first, offset: 0, ..old_end };
        state.capacity = segment.bytes;
        drop(state);
        if is_replaced { Ok(()) } else { seal(&*old_file, old_end, segment.first) }
    }

    /// Gives up the segments that a recovery would not read, and keeps up to `spare_bytes` of them for reuse. Returns the
    /// last record that it would skip.
    pub(super) fn release(&self, base: &dyn Base, spare_bytes: usize) -> Result<u64, StorageError> {
        let number = base.flushed_position()?.map_or(0, |position| position.spilled);
        let mut state = self.state.lock();
        let mut removed = Vec::new();
        while state.segments.get(1).is_some_and(|successor| successor.first - 1 <= number) {
            match state.segments.pop_front() {
                Some(old) if old.bytes == self.options.segment_bytes => state.spares.push(old),
                old => removed.extend(old),
            }
        }
        let kept = state.spares.len().min(spare_bytes / self.options.segment_bytes);
        removed.extend(state.spares.drain(kept..));
        drop(state);
        removed.into_iter().try_for_each(|segment| self.files.remove(segment.first))?;
        Ok(number)
    }
}

/// Records that the segment has a successor, so that recovery notices its loss.
fn seal(file: &dyn SegmentFile, end: Location, next: u64) -> Result<(), StorageError> {
    let header = Header::bare(Kind::Seal, next, next.saturating_sub(1));
    match file.write_at(end.offset, &header.encode(end)) {
        // The next recovery tries again.
        Err(error) if error.is_no_space() => Ok(()),
        written => written.and_then(|()| file.sync()),
    }
}
