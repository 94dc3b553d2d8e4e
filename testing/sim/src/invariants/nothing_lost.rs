//! Every acknowledged put is present, and every present key comes from a put that may have been applied.
//!
//! The check uses write-once keys, so each key has a single outcome.

use rdb_check::set;
use std::collections::BTreeSet;

/// The invariant's name in reports.
pub const NAME: &str = "nothing lost, nothing from nowhere";

/// The outcomes of puts to write-once keys.
#[derive(Default)]
pub struct Puts {
    /// Keys that must exist.
    pub acknowledged: BTreeSet<u64>,
    /// Keys that may exist.
    pub unknown: BTreeSet<u64>,
}

impl Puts {
    /// Checks the keys that a linearizable scan found.
    ///
    /// # Errors
    /// An acknowledged key is missing, or an unexpected key exists.
    pub fn check(&self, found: &BTreeSet<u64>) -> Result<(), String> {
        let report = set::check(&self.acknowledged, &self.unknown, found);
        if let Some(key) = report.missing.first() {
            return Err(format!(
                "{} of {} acknowledged keys are missing, including key {key}",
                report.missing.len(),
                self.acknowledged.len()
            ));
        }
        if let Some(key) = report.unexpected.first() {
            return Err(format!("key {key} exists, but no put of it can have been applied"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_lost_and_unexpected_keys() {
        let puts = Puts { acknowledged: [1, 2].into(), unknown: [3].into() };
        puts.check(&[1, 2].into()).unwrap();
        puts.check(&[1, 2, 3].into()).unwrap();
        assert!(puts.check(&[1].into()).is_err());
        assert!(puts.check(&[1, 2, 4].into()).is_err());
    }
}
