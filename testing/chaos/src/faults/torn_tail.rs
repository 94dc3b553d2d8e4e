//! Simulates power loss by writing zeros or garbage after the last record of the journal.
//!
//! Synced records stay intact, so the store must start and lose nothing.

use super::{Context, Fault, Injected, Step, millis};
use crate::testbed::STORES;
use rdb_testkit::Error;
use rdb_testkit::rng::Rng;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// The size of a record's header. It has the record number at byte 16, and ends with the payload length and the kind.
const HEADER_BYTES: usize = 40;

pub(super) struct TornTail {
    store: usize,
    is_garbage: bool,
    bytes: u64,
    rng: Rng,
    lasts: Duration,
}

impl TornTail {
    pub(super) fn new(rng: &mut Rng) -> TornTail {
        TornTail {
            store: rng.below(STORES as u64) as usize,
            is_garbage: *rng.one_of(&[true, false]),
            bytes: rng.between(1, 5000),
            rng: Rng::new(rng.draw()),
            lasts: millis(rng, 500, 3000),
        }
    }

    /// Tears the segment at `path`, and describes the result. Segments are preallocated, so the file does not grow.
    fn tear(&mut self, path: &Path) -> io::Result<String> {
        let segment = fs::read(path)?;
        let first = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        let first = first.ok_or_else(|| io::Error::other("its name is not a record number"))?;
        let end = end_of_records(&segment, first);
        // The switch to the journal may be incomplete, and nothing is written before that.
        let space = if (first, end) == (1, 0) { 0 } else { segment.len().saturating_sub(end) };
        let bound = if self.is_garbage { 256 } else { 1 };
        let tail: Vec<u8> =
            (0..self.bytes.min(space as u64)).map(|_| self.rng.below(bound) as u8).collect();
        File::options().write(true).open(path)?.write_all_at(&tail, end as u64)?;
        Ok(format!("{} bytes written at offset {end} of {}", tail.len(), path.display()))
    }
}

/// The offset after the last record of a segment that begins with record `number`.
fn end_of_records(segment: &[u8], mut number: u64) -> usize {
    let word = |at: usize| Some(u64::from_le_bytes(*segment.get(at..)?.first_chunk::<8>()?));
    let mut end = 0;
    // Kinds 1 and 2 are numbered records.
    while word(end + 16) == Some(number)
        && let Some(last) = word(end + 32).filter(|last| matches!(last >> 32, 1 | 2))
    {
        end += (HEADER_BYTES + last as u32 as usize).next_multiple_of(8);
        number += 1;
    }
    end
}

impl Fault for TornTail {
    fn plan(&self) -> String {
        let (store, what) = (self.store + 1, if self.is_garbage { "garbage" } else { "zeros" });
        format!("store {store} killed, {} bytes of {what} at the end of its journal", self.bytes)
    }

    fn lasts(&self) -> Duration {
        self.lasts
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected> {
        Box::pin(async move {
            let at = Instant::now();
            ctx.cluster.kill(self.store);
            let newest = ctx.cluster.node(self.store).journal_segments().pop();
            let path = newest.ok_or_else(|| Error::Broken("the journal is gone".to_owned()))?;
            let description =
                self.tear(&path).map_err(|error| Error::because(path.display(), error))?;
            ctx.cluster.launch(self.store)?;
            Ok(Injected { at, description })
        })
    }

    fn watch<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, String> {
        Box::pin(async move {
            ctx.cluster.wait_ready(self.store).await?;
            Ok("it dropped the tail and is serving".to_owned())
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()> {
        Box::pin(async move { ctx.cluster.node_mut(self.store).check_running() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u64, kind: u64, length: u64) -> Vec<u8> {
        let words = [0, 0, number, 0, (kind << 32) | length];
        let mut record = words.map(u64::to_le_bytes).concat();
        record.resize((HEADER_BYTES + length as usize).next_multiple_of(8), 7);
        record
    }

    #[test]
    fn only_the_bytes_after_the_last_record_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0005.journal");
        let records = [record(5, 1, 13), record(6, 2, 0)].concat();
        // An end mark, and a stale record of a reused segment.
        for rest in [record(7, 3, 0), record(2, 1, 8)] {
            let segment = [&records[..], &rest[..]].concat();
            fs::write(&path, &segment).unwrap();
            let mut fault = TornTail { bytes: 5000, ..TornTail::new(&mut Rng::new(1)) };
            fault.tear(&path).unwrap();
            let torn = fs::read(&path).unwrap();
            assert_eq!(torn.len(), segment.len());
            assert!(torn.starts_with(&records) && torn != segment);
        }
    }
}
