//! A write with a unique id takes effect once if it was acknowledged, and never if it was rejected.

use std::collections::BTreeSet;

/// The ids of the commands whose outcome is known.
#[derive(Clone, Debug, Default)]
pub struct Outcomes {
    /// These have been applied.
    pub acknowledged: BTreeSet<u64>,
    /// These will never be applied.
    pub rejected: BTreeSet<u64>,
}

impl Outcomes {
    /// Checks the ids that a read found. `required` were acknowledged before it began.
    ///
    /// # Errors
    /// An id is missing, repeated, or was rejected.
    pub fn check(&self, what: &str, required: &BTreeSet<u64>, found: &[u64]) -> Result<(), String> {
        let mut distinct = BTreeSet::new();
        if let Some(id) = found.iter().find(|id| !distinct.insert(**id)) {
            return Err(format!("{what} {id} was applied twice"));
        }
        if let Some(id) = required.difference(&distinct).next() {
            return Err(format!("{what} {id} was acknowledged, but is missing"));
        }
        match self.rejected.intersection(&distinct).next() {
            Some(id) => Err(format!("{what} {id} was reported as not applied, but is present")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_lost_repeated_or_rejected_id() {
        let outcomes = Outcomes { acknowledged: [1, 3].into(), rejected: [4].into() };
        let check = |found: &[u64]| outcomes.check("push", &outcomes.acknowledged, found);
        check(&[1, 3, 2]).unwrap();
        for wrong in [&[1][..], &[1, 3, 3], &[1, 3, 4]] {
            assert!(check(wrong).is_err(), "{wrong:?}");
        }
    }
}
