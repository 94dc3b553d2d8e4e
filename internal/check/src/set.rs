//! Checks that a set contains every acknowledged element, and none that no client added.
//!
//! The final read must be complete. The caller has to treat a failed scan as a failure.

use crate::Outcome;
use std::collections::BTreeSet;
use std::fmt;

/// The maximum number of elements printed for each category.
const SHOWN: usize = 10;

/// The result of a set check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report<T> {
    /// The number of acknowledged additions. A check with none proves nothing.
    pub acknowledged: usize,
    /// Acknowledged but not found: lost.
    pub missing: BTreeSet<T>,
    /// Found, but never added by any client.
    pub unexpected: BTreeSet<T>,
    /// Found, after an addition with an unknown outcome.
    pub recovered: BTreeSet<T>,
}

/// Compares the elements that clients added with those found at the end.
///
/// An element that is both acknowledged and unknown, as after a retry, counts as acknowledged.
pub fn check<T: Ord + Clone>(
    acknowledged: &BTreeSet<T>,
    unknown: &BTreeSet<T>,
    found: &BTreeSet<T>,
) -> Report<T> {
    let unacknowledged = || found.difference(acknowledged).cloned();
    Report {
        acknowledged: acknowledged.len(),
        missing: acknowledged.difference(found).cloned().collect(),
        unexpected: unacknowledged().filter(|element| !unknown.contains(element)).collect(),
        recovered: unacknowledged().filter(|element| unknown.contains(element)).collect(),
    }
}

impl<T> Report<T> {
    /// Whether nothing is missing and nothing unexpected.
    pub fn is_ok(&self) -> bool {
        self.missing.is_empty() && self.unexpected.is_empty()
    }
}

impl<T: fmt::Debug> fmt::Display for Report<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { acknowledged, missing, unexpected, recovered } = self;
        write!(f, "{acknowledged} acknowledged, {} of them missing", missing.len())?;
        some_of(f, missing)?;
        write!(f, "; {} found that nobody added", unexpected.len())?;
        some_of(f, unexpected)?;
        write!(f, "; {} of unknown outcome found", recovered.len())
    }
}

fn some_of<T: fmt::Debug>(f: &mut fmt::Formatter<'_>, elements: &BTreeSet<T>) -> fmt::Result {
    if elements.is_empty() {
        return Ok(());
    }
    let shown: Vec<_> = elements.iter().take(SHOWN).collect();
    let more = if elements.len() > SHOWN { ", the first ones" } else { "" };
    write!(f, " ({shown:?}{more})")
}

/// Keys that were each written once, grouped by the outcome that the client saw.
#[derive(Debug, Clone, Default)]
pub struct Writes {
    /// Must be present.
    pub acknowledged: BTreeSet<String>,
    /// May be present.
    pub unknown: BTreeSet<String>,
    /// Must be absent.
    pub rejected: BTreeSet<String>,
}

impl Writes {
    /// Records the outcome of writing `key`.
    pub fn record(&mut self, key: String, outcome: Outcome) {
        match outcome {
            Outcome::Done => self.acknowledged.insert(key),
            Outcome::Unknown => self.unknown.insert(key),
            _ => self.rejected.insert(key),
        };
    }

    /// Runs [`check`] against a complete scan. Also fails if no write was acknowledged.
    pub fn verify(&self, found: &BTreeSet<String>) -> Result<Report<String>, String> {
        let report = check(&self.acknowledged, &self.unknown, found);
        if let Some(key) = self.rejected.intersection(found).next() {
            Err(format!("{key} was rejected but is present; {report}"))
        } else if report.acknowledged == 0 {
            Err("nothing was acknowledged: this proves nothing".to_owned())
        } else if report.is_ok() {
            Ok(report)
        } else {
            Err(report.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_slices(acknowledged: &[u64], unknown: &[u64], found: &[u64]) -> Report<u64> {
        let set = |elements: &[u64]| elements.iter().copied().collect();
        check(&set(acknowledged), &set(unknown), &set(found))
    }

    #[test]
    fn classifies_missing_unexpected_and_recovered() {
        //                 acknowledged, unknown, found -> missing, unexpected, recovered
        type Three = [&'static [u64]; 3];
        let table: [(Three, Three); 8] = [
            ([&[], &[], &[]], [&[], &[], &[]]),
            ([&[1, 2], &[], &[1, 2]], [&[], &[], &[]]),
            ([&[1, 2], &[], &[1]], [&[2], &[], &[]]),
            ([&[1], &[2, 3], &[1, 3]], [&[], &[], &[3]]),
            ([&[1], &[2], &[1, 4]], [&[], &[4], &[]]),
            ([&[1], &[1], &[]], [&[1], &[], &[]]),
            ([&[1], &[1], &[1]], [&[], &[], &[]]),
            ([&[1, 2], &[3], &[3, 4]], [&[1, 2], &[4], &[3]]),
        ];
        for ([acknowledged, unknown, found], expected) in table {
            let report = check_slices(acknowledged, unknown, found);
            let kinds = [&report.missing, &report.unexpected, &report.recovered];
            let kinds = kinds.map(|kind| kind.iter().copied().collect::<Vec<_>>());
            assert_eq!(kinds, expected, "{acknowledged:?} {unknown:?} {found:?}");
            assert_eq!(report.is_ok(), kinds[0].is_empty() && kinds[1].is_empty());
            assert_eq!(report.acknowledged, acknowledged.len());
        }
    }

    #[test]
    fn long_lists_are_truncated() {
        let all: Vec<u64> = (0..50).collect();
        let text = check_slices(&all, &[], &[77]).to_string();
        assert!(text.contains("50 of them missing ([0, 1, 2"), "{text}");
        assert!(!text.contains("10,") && text.contains("the first ones"), "{text}");
        assert!(text.contains("1 found that nobody added ([77])"), "{text}");
    }
}
