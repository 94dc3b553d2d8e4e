//! Finds and reports the lines whose records an import does not keep.

use crate::records::Parsed;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::ops::RangeInclusive;
use xxhash_rust::xxh3::xxh3_128;

const RANGES_PER_NOTE: usize = 20;
const FILES: usize = 128;
/// A temporary file stays in memory up to this size.
const SPOOLED_BYTES: usize = 64 << 10;

/// A set of line numbers, added in ascending order.
#[derive(Default)]
pub(super) struct Lines(Vec<RangeInclusive<u64>>);

impl Lines {
    pub(super) fn add(&mut self, line: u64) {
        match self.0.last_mut() {
            Some(last) if line <= last.end() + 1 => *last = *last.start()..=line,
            _ => self.0.push(line..=line),
        }
    }

    /// Messages that together name every line.
    pub(super) fn notes(&self, why: &str) -> impl Iterator<Item = String> {
        self.0.chunks(RANGES_PER_NOTE).map(move |ranges| {
            let shown = ranges.iter().map(|range| match range.start() == range.end() {
                true => range.start().to_string(),
                false => format!("{}-{}", range.start(), range.end()),
            });
            let shown = shown.collect::<Vec<_>>().join(", ");
            let plural = if shown.contains([',', '-']) { "s" } else { "" };
            format!("line{plural} {shown}: {why}")
        })
    }
}

/// Finds the keys that appear again later. Returns their positions in descending order, and their lines.
///
/// The hashes of the keys are divided among temporary files, so that only a small part of them is in memory.
pub(super) fn replaced(records: impl Iterator<Item = Parsed>) -> Result<(Vec<u64>, Lines), String> {
    let failed = |error: io::Error| format!("cannot use a temporary file: {error}");
    let mut files = Vec::from_iter(
        (0..FILES).map(|_| BufWriter::new(tempfile::spooled_tempfile(SPOOLED_BYTES))),
    );
    let records =
        records.filter(|parsed| !parsed.as_ref().is_ok_and(|(_, it)| it.is_continuation()));
    for (position, parsed) in (0_u64..).zip(records) {
        let (line, record) = parsed?;
        let hash = xxh3_128(&record.key);
        let entry = [(hash >> 64) as u64, hash as u64, position, line].map(u64::to_be_bytes);
        files[hash as usize % FILES].write_all(entry.as_flattened()).map_err(failed)?;
    }
    let mut earlier = Vec::new();
    for file in files {
        let (mut file, mut bytes) =
            (file.into_inner().map_err(|it| failed(it.into_error()))?, Vec::new());
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).map_err(failed)?;
        let entries = bytes.as_chunks_mut::<8>().0.as_chunks_mut::<4>().0;
        entries.sort_unstable_by_key(|entry| entry.map(u64::from_be_bytes));
        let repeated = entries.windows(2).filter(|pair| pair[0][..2] == pair[1][..2]);
        earlier.extend(repeated.map(|pair| [pair[0][2], pair[0][3]].map(u64::from_be_bytes)));
    }
    earlier.sort_unstable();
    let mut lines = Lines::default();
    earlier.iter().for_each(|[_, line]| lines.add(*line));
    Ok((earlier.into_iter().rev().map(|[position, _]| position).collect(), lines))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_is_named_however_many_there_are() {
        let mut lines = Lines::default();
        [1, 1, 2, 3].into_iter().for_each(|line| lines.add(line));
        (5..=43).step_by(2).for_each(|line| lines.add(line));
        let notes: Vec<String> = lines.notes("expired").collect();
        assert!(notes[0].starts_with("lines 1-3, 5, 7, ") && notes[0].ends_with(" 41: expired"));
        assert_eq!(notes[1..], ["line 43: expired"]);
    }
}
