//! A write that was rejected as not applied never takes effect, whatever the reason for the rejection.
//!
//! This check covers write-once keys for which every attempt was rejected in that way. [`super::linearizable`]
//! covers overwritten keys, because a rejected write cannot appear in any linearization.

use std::collections::BTreeSet;

/// The invariant's name in reports.
pub const NAME: &str = "refused means not applied";

/// Checks the keys that a linearizable scan found against those whose puts were rejected.
///
/// # Errors
/// A rejected key exists.
pub fn check(refused: &BTreeSet<u64>, found: &BTreeSet<u64>) -> Result<(), String> {
    match refused.intersection(found).next() {
        None => Ok(()),
        Some(key) => Err(format!("key {key} exists, but its put was rejected as not applied")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_rejected_put_that_took_effect() {
        let refused = [4, 5].into();
        check(&refused, &[1, 2].into()).unwrap();
        assert!(check(&refused, &[1, 4].into()).is_err());
    }
}
