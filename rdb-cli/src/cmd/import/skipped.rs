//! Finds and reports the lines whose records an import does not keep.

use crate::records::Parsed;
use std::ops::RangeInclusive;
use xxhash_rust::xxh3::xxh3_64;

const RANGES_PER_NOTE: usize = 20;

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

/// The lines whose key appears again later. Takes 16 bytes of memory per record.
pub(super) fn overwritten(records: impl Iterator<Item = Parsed>) -> Result<Lines, String> {
    let records =
        records.filter(|parsed| !parsed.as_ref().is_ok_and(|(_, it)| it.is_continuation()));
    let hashed = records.map(|parsed| parsed.map(|(line, record)| (xxh3_64(&record.key), line)));
    let mut keys = hashed.collect::<Result<Vec<_>, _>>()?;
    keys.sort_unstable();
    let repeated = keys.windows(2).filter(|pair| pair[0].0 == pair[1].0);
    let mut earlier: Vec<u64> = repeated.map(|pair| pair[0].1).collect();
    earlier.sort_unstable();
    let mut lines = Lines::default();
    earlier.into_iter().for_each(|line| lines.add(line));
    Ok(lines)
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
