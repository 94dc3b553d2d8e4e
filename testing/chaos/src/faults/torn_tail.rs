//! Simulates power loss by appending half a record, zeros or garbage to the write-ahead log. Garbage is also written
//! after the last record of the journal, if the store has one.
//!
//! Synced records stay intact, since no store can detect a record that vanished entirely. After half
//! a record or zeros, the store must start and lose nothing. It may treat garbage as corruption and
//! exit with a clear error.

use super::{Context, Fault, Injected, Step, clean_exit, millis};
use crate::testbed::STORES;
use rdb_testkit::Error;
use rdb_testkit::rng::Rng;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tail {
    HalfARecord,
    Zeros,
    Garbage,
}

pub(super) struct TornTail {
    store: usize,
    tail: Tail,
    bytes: u64,
    rng: Rng,
    lasts: Duration,
    /// The torn file and its original length.
    torn: Option<(PathBuf, u64)>,
}

impl TornTail {
    pub(super) fn new(rng: &mut Rng) -> TornTail {
        TornTail {
            store: rng.below(STORES as u64) as usize,
            tail: *rng.one_of(&[Tail::HalfARecord, Tail::Zeros, Tail::Garbage]),
            bytes: rng.between(1, 5000),
            rng: Rng::new(rng.draw()),
            lasts: millis(rng, 500, 3000),
            torn: None,
        }
    }

    /// The bytes to append to `log`.
    fn tail(&mut self, log: &[u8]) -> Vec<u8> {
        match self.tail {
            Tail::HalfARecord => half_a_record(log),
            Tail::Zeros => vec![0; self.bytes as usize],
            Tail::Garbage => (0..self.bytes.min(400)).map(|_| self.rng.below(256) as u8).collect(),
        }
    }
}

/// The size of a RocksDB log record's header: checksum (4 bytes), length (2) and type (1). The payload follows.
const HEADER: usize = 7;
/// The log's block size. No record crosses a block boundary, and a trailer too short for a header is zero-filled.
const BLOCK: usize = 32 << 10;

/// A partial record, as an interrupted writer would leave at the end of `log`: the first record's header, with its
/// length capped to fit the block, and half of that payload. A writer never produces a length that exceeds the block,
/// so a store would rightly treat one as corruption.
fn half_a_record(log: &[u8]) -> Vec<u8> {
    let Some((header, rest)) = log.split_at_checked(HEADER) else {
        return Vec::new();
    };
    let left = BLOCK - log.len() % BLOCK;
    let (zeros, space) = if left < HEADER { (left, BLOCK) } else { (0, left) };
    let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
    let length = length.min(space - HEADER).min(rest.len());
    let mut tail = vec![0; zeros];
    if length == 0 {
        // There is no payload to halve, so truncate the header.
        tail.extend(&header[..HEADER / 2]);
        return tail;
    }
    tail.extend(&header[..4]);
    tail.extend((length as u16).to_le_bytes());
    tail.push(header[6]);
    tail.extend(&rest[..length / 2]);
    tail
}

/// The newest write-ahead log of a store.
fn newest_log(data_dir: &Path) -> Result<PathBuf, Error> {
    let db = data_dir.join("db");
    let entries = fs::read_dir(&db).map_err(|error| Error::because(db.display(), error))?;
    let logs = entries.flatten().map(|entry| entry.path());
    // File numbers are padded to six digits, so names sort in numeric order.
    logs.filter(|path| path.extension().is_some_and(|it| it == "log"))
        .max()
        .ok_or_else(|| Error::Harness(format!("{} has no write-ahead log", db.display())))
}

/// The size of a journal record's header. It ends with the payload length and the kind, and has the record number at byte 16.
const JOURNAL_HEADER: usize = 40;

/// Overwrites up to `bytes` after the last record of the newest journal segment. Segments are preallocated, so a torn write
/// does not extend the file.
fn tear_journal(data_dir: &Path, bytes: usize, rng: &mut Rng) -> std::io::Result<()> {
    let paths = fs::read_dir(data_dir.join("db"))?.flatten().map(|entry| entry.path());
    let Some(path) = paths.filter(|path| path.extension().is_some_and(|it| it == "journal")).max()
    else {
        return Ok(());
    };
    let mut segment = fs::read(&path)?;
    let word = |at: usize| Some(u64::from_le_bytes(*segment.get(at..)?.first_chunk::<8>()?));
    let mut number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
    let mut end = 0;
    // Kinds 1 and 2 are numbered records.
    while word(end + 16) == number
        && let Some(last) = word(end + 32).filter(|last| matches!(last >> 32, 1 | 2))
    {
        end += (JOURNAL_HEADER + last as u32 as usize).next_multiple_of(8);
        number = number.map(|number| number + 1);
    }
    segment.iter_mut().skip(end).take(bytes).for_each(|byte| *byte = rng.below(256) as u8);
    fs::write(path, segment)
}

impl Fault for TornTail {
    fn plan(&self) -> String {
        let what = match self.tail {
            Tail::HalfARecord => "half a record".to_owned(),
            Tail::Zeros => format!("{} zeros", self.bytes),
            Tail::Garbage => format!("{} bytes of garbage", self.bytes.min(400)),
        };
        format!("store {} killed, {what} at the end of its write-ahead log", self.store + 1)
    }

    fn lasts(&self) -> Duration {
        self.lasts
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, Injected> {
        Box::pin(async move {
            let at = Instant::now();
            ctx.cluster.kill(self.store);
            let path = newest_log(ctx.cluster.node(self.store).data_dir())?;
            let cannot = |error| Error::because(path.display(), error);
            let log = fs::read(&path).map_err(cannot)?;
            let tail = self.tail(&log);
            let mut file = File::options().append(true).open(&path).map_err(cannot)?;
            file.write_all(&tail).map_err(cannot)?;
            let data_dir = ctx.cluster.node(self.store).data_dir();
            tear_journal(data_dir, self.bytes as usize, &mut self.rng)
                .map_err(|error| Error::because(data_dir.display(), error))?;
            let description = format!(
                "{} bytes appended at offset {} of {}",
                tail.len(),
                log.len(),
                path.display()
            );
            self.torn = Some((path, log.len() as u64));
            ctx.cluster.launch(self.store)?;
            Ok(Injected { at, description })
        })
    }

    fn watch<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, String> {
        Box::pin(async move {
            match ctx.cluster.wait_ready(self.store).await {
                Ok(()) => Ok("it truncated the tail and is serving".to_owned()),
                Err(error) if ctx.cluster.node(self.store).is_running() => Err(error),
                Err(error) => {
                    let log = ctx.cluster.node(self.store).log_since_start();
                    let clear = !log.contains("panicked at") && !log.trim().is_empty();
                    if self.tail == Tail::Garbage && clear {
                        let said = log.lines().last().unwrap_or_default().trim().to_owned();
                        return Ok(format!("it reported corruption and exited: {said}"));
                    }
                    Err(error)
                }
            }
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut Context<'_>) -> Step<'a, ()> {
        Box::pin(async move {
            if let Some(status) = ctx.cluster.node_mut(self.store).ended()? {
                clean_exit(ctx.cluster, self.store, status)?;
            }
            if ctx.cluster.node(self.store).is_running() {
                return Ok(());
            }
            if let Some((path, length)) = self.torn.take() {
                let cut =
                    File::options().write(true).open(&path).and_then(|file| file.set_len(length));
                cut.map_err(|error| Error::because(path.display(), error))?;
            }
            ctx.cluster.launch(self.store)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_a_record_has_its_whole_header() {
        let mut log = vec![1, 2, 3, 4, 10, 0, 1];
        log.extend([7; 10]);
        assert_eq!(half_a_record(&log), &log[..12]);
        assert_eq!(half_a_record(&[]), [0u8; 0]);
    }

    /// A partial record of 32 KiB that starts 4 KiB before the end of a block is corruption, not a torn write. A store
    /// may reject it, so the fault must not produce it.
    #[test]
    fn half_a_record_fits_its_block_and_is_incomplete() {
        let first = BLOCK - HEADER;
        let mut log = vec![1, 2, 3, 4];
        log.extend((first as u16).to_le_bytes());
        log.push(2);
        log.resize(BLOCK, 7);
        for left in (1..40).chain([100, 4_251, BLOCK - 1, BLOCK]) {
            log.resize(3 * BLOCK - left, 7);
            let mut whole = log.clone();
            whole.extend(half_a_record(&log));
            let begin = if left < HEADER { 3 * BLOCK } else { log.len() };
            let there = whole.len() - begin;
            assert_eq!(begin / BLOCK, (whole.len() - 1) / BLOCK, "{left} bytes left");
            let Some(length) = whole.get(begin + 4..begin + 6) else {
                continue; // truncated in its header
            };
            let says = HEADER + usize::from(u16::from_le_bytes([length[0], length[1]]));
            assert!(says > there && says <= BLOCK - begin % BLOCK, "{left} bytes left");
        }
    }

    #[test]
    fn the_newest_log_is_found() {
        let dir = tempfile::tempdir().unwrap();
        assert!(newest_log(dir.path()).is_err());
        fs::create_dir(dir.path().join("db")).unwrap();
        for name in ["000009.log", "000012.log", "000013.sst", "LOG"] {
            fs::write(dir.path().join("db").join(name), "").unwrap();
        }
        assert!(newest_log(dir.path()).unwrap().ends_with("000012.log"));
    }
}
