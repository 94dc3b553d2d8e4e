//! Writes batches to the journal and the tables, and keeps both within their limits.
//!
//! | Limit reached | Action |
//! |---|---|
//! | the overlay's memory | spill the oldest segment's rows into the base |
//! | half of the journal is unspilled | the same |
//! | three quarters of the journal | start a flush of the base |
//! | the whole journal | wait for a flush |

use std::sync::Arc;

use super::{JournalOptions, Position, format::Record, log::Log, tables::Tables};
use crate::{StorageError, WriteBatch};

/// The state of the one thread that may write.
pub(super) struct Writer {
    log: Arc<Log>,
    tables: Arc<Tables>,
    options: JournalOptions,
    /// No record up to this one has a row in the overlay.
    spilled: u64,
    /// `spilled` when a flush was last started.
    spilled_at_flush: u64,
    /// The number of attempts to spill.
    pub(super) spills: u64,
    /// Whether the base had no space for the last batch. It is then probed first, so that retries do not fill the journal.
    is_blocked: bool,
}

impl Writer {
    pub(super) fn new(
        log: Arc<Log>,
        tables: Arc<Tables>,
        options: JournalOptions,
        spilled: u64,
    ) -> Writer {
        let hooked = Arc::clone(&log);
        tables.base.before_flush(Box::new(move || hooked.sync_before_flush()));
        Writer { log, tables, options, spilled, spilled_at_flush: 0, spills: 0, is_blocked: false }
    }

    fn position(&self, applied: u64) -> Position {
        assert!(self.spilled <= applied, "only applied records are spilled");
        Position { applied, spilled: self.spilled, salt: self.options.salt }
    }

    /// Returns `false`, with nothing applied, if the write would wait and `may_wait` is false.
    pub(super) fn write(
        &mut self,
        batch: &WriteBatch,
        may_wait: bool,
    ) -> Result<bool, StorageError> {
        if !self.tables.base.admit(batch.size_bytes(), may_wait)? {
            return Ok(false);
        }
        let mut record = Record::of(batch).ok_or_else(|| StorageError::Internal {
            doing: "writing the journal",
            detail: "the batch exceeds 4 GiB".into(),
        })?;
        if self.is_blocked || self.is_overlay_full() || !self.log.fits(&record) {
            if !may_wait {
                return Ok(false);
            }
            self.make_space(&record)?;
        }
        // The record comes first, because the base may be flushed as soon as it has the batch.
        let number = self.log.append(&mut record)?;
        let applied = self.tables.apply(batch, number, self.position(number), may_wait);
        self.is_blocked = applied.is_err();
        match &applied {
            Ok(true) => {}
            Ok(false) => self.log.cancel()?,
            Err(error) if error.is_no_space() => {
                self.log.cancel()?;
                self.log.sync()?;
            }
            // The record stays, so nothing may follow it.
            Err(error) => return Err(self.log.fail(error.clone())),
        }
        applied
    }

    fn is_overlay_full(&self) -> bool {
        self.tables.memory_bytes() > self.options.memory_bytes
    }

    fn make_space(&mut self, record: &Record) -> Result<(), StorageError> {
        if self.is_blocked {
            self.spill(self.spilled)?;
        }
        // Truncation has usually removed the oldest rows already.
        self.spilled = self.tables.oldest().map_or(self.log.last(), |oldest| oldest - 1);
        let limit = self.options.journal_bytes;
        while (self.is_overlay_full() || self.log.bytes_after(self.spilled) > limit / 2)
            && let Some(through) = self.log.segment_end_after(self.spilled)
        {
            self.spill(through)?;
        }
        if self.log.fits(record) {
            return Ok(());
        }
        let flushed = self.release(limit / 4)?;
        let bytes = self.log.bytes_after(flushed);
        let must_wait = bytes > limit;
        if must_wait || (bytes > limit / 4 * 3 && flushed >= self.spilled_at_flush) {
            self.spill(self.spilled)?;
            match self.tables.base.flush_all(must_wait) {
                Ok(()) => self.spilled_at_flush = self.spilled,
                // RocksDB declines a flush while it is stalled or resuming. The next segment tries again.
                Err(StorageError::Internal { .. }) => {}
                Err(StorageError::NoSpace { .. }) if !must_wait => {}
                Err(error) => return Err(error),
            }
            self.release(limit / 4)?;
        }
        self.roll(Some(record))
    }

    fn spill(&mut self, through: u64) -> Result<(), StorageError> {
        assert!(through <= self.log.last(), "only appended records are spilled");
        self.spills += 1;
        self.tables.spill(self.position(self.log.last()), through)?;
        self.spilled = through;
        Ok(())
    }

    fn roll(&self, record: Option<&Record>) -> Result<(), StorageError> {
        self.log.roll(record, &|bytes| self.tables.base.admit(bytes, true).map(drop))
    }

    fn release(&self, spare_bytes: usize) -> Result<u64, StorageError> {
        self.log.release(&*self.tables.base, spare_bytes)
    }

    /// Spills the oldest unspilled segment that starts at or before record `last`. Returns whether there was one.
    pub(super) fn spill_segment(&mut self, last: u64) -> Result<bool, StorageError> {
        match self.log.segment_end_after(self.spilled).filter(|_| self.spilled < last) {
            Some(through) => self.spill(through).map(|()| true),
            None => Ok(false),
        }
    }

    /// Moves everything into the base and starts a small segment. The next flush makes all others obsolete.
    pub(super) fn empty(&mut self) -> Result<(), StorageError> {
        self.spill(self.log.last())?;
        match self.roll(None) {
            Err(error) if error.is_no_space() => Ok(()),
            rolled => rolled,
        }
    }
}
