//! Every Redis job takes effect once or not at all, and a collection holds exactly its current elements.
//!
//! Each push and increment has a unique id, and the ids of one client ascend.

use std::collections::{BTreeMap, BTreeSet};

/// The name in reports for increments and pushes.
pub const ONCE: &str = "jobs run once";
/// The name in reports for moves and the order of the queue.
pub const QUEUE: &str = "queue in order";
/// The name in reports for the set.
pub const ELEMENTS: &str = "only current elements";

/// A client's ids start at its number times this.
pub const IDS_PER_CLIENT: u64 = 1_000_000_000;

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

    /// Checks that each client's acknowledged items are in the order of their pushes.
    ///
    /// # Errors
    /// One has overtaken another.
    pub fn check_order(&self, items: &[u64]) -> Result<(), String> {
        let mut latest = BTreeMap::new();
        for item in items.iter().filter(|item| self.acknowledged.contains(item)) {
            if let Some(earlier) = latest.insert(item / IDS_PER_CLIENT, item)
                && earlier > item
            {
                return Err(format!("item {earlier} has overtaken item {item}"));
            }
        }
        Ok(())
    }
}

/// Checks the items that have left the queue. `received` were returned by moves before the read began, and at most
/// `possible` moves can have been applied.
///
/// # Errors
/// A move was undone, or took more than one item.
pub fn check_moves(done: &[u64], received: &BTreeSet<u64>, possible: usize) -> Result<(), String> {
    if done.len() > possible {
        return Err(format!("at most {possible} moves took {} items", done.len()));
    }
    match received.difference(&done.iter().copied().collect()).next() {
        Some(item) => Err(format!("item {item} was moved, but is not in the destination")),
        None => Ok(()),
    }
}

/// Checks a set against the range of members that was written last.
///
/// # Errors
/// They differ.
pub fn check_members(members: &[u64], written: std::ops::Range<u64>) -> Result<(), String> {
    if let Some(member) = members.iter().find(|member| !written.contains(member)) {
        return Err(format!("removed member {member} is back in the set {written:?}"));
    }
    let distinct: BTreeSet<_> = members.iter().collect();
    match written.clone().find(|member| !distinct.contains(member)) {
        Some(member) => Err(format!("member {member} is missing from the set {written:?}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_lost_repeated_rejected_or_reordered_id() {
        let outcomes = Outcomes { acknowledged: [1, 3].into(), rejected: [4].into() };
        let check = |found: &[u64]| outcomes.check("push", &outcomes.acknowledged, found);
        check(&[1, 3, 2]).unwrap();
        for wrong in [&[1][..], &[1, 3, 3], &[1, 3, 4]] {
            assert!(check(wrong).is_err(), "{wrong:?}");
        }
        outcomes.check_order(&[1, 3, 2]).unwrap();
        assert!(outcomes.check_order(&[3, 1]).is_err());
    }

    #[test]
    fn detects_an_extra_or_undone_move() {
        check_moves(&[1, 2], &[1].into(), 2).unwrap();
        assert!(check_moves(&[1, 2], &[1].into(), 1).is_err());
        assert!(check_moves(&[2], &[1].into(), 2).is_err());
    }

    #[test]
    fn detects_a_removed_or_missing_member() {
        check_members(&[6, 5], 5..7).unwrap();
        assert!(check_members(&[4, 5, 6], 5..7).is_err());
        assert!(check_members(&[5], 5..7).is_err());
    }
}
