//! Replicas agree at a seal.
//!
//! Every replica that keeps its local data is a participant, holds exactly the fence, and has the same records as
//! the others.

use bytes::Bytes;
use rdb_types::{Record, StoreId, VersionVector};
use std::collections::{BTreeMap, BTreeSet};

/// The invariant's name in reports.
pub const NAME: &str = "all seal the same";

/// The state of the first replica to apply a seal.
#[derive(Clone, Debug)]
pub struct Sealed {
    /// The replica's store.
    pub by: StoreId,
    /// The fence, from the log entry.
    pub fence: VersionVector,
    /// The stores that promised the fence, from the log entry.
    pub participants: BTreeSet<StoreId>,
    /// The records that take part in the comparison, by user key.
    pub records: BTreeMap<Bytes, Record>,
    /// The time of the first apply, in simulated milliseconds.
    pub at_ms: u64,
}

/// Checks a replica that becomes strong with its local `held` vector and `records`.
///
/// # Errors
/// It is not a participant, its vector is not the fence, or its records differ from those of `first`.
pub fn check(
    store: StoreId,
    held: &VersionVector,
    records: &BTreeMap<Bytes, Record>,
    first: &Sealed,
) -> Result<(), String> {
    if !first.participants.contains(&store) {
        return Err(format!(
            "store {store} became strong with its local data, but the seal excluded it"
        ));
    }
    if *held != first.fence {
        return Err(format!(
            "store {store} became strong with {held}, but the fence is {}",
            first.fence
        ));
    }
    let keys = records.keys().chain(first.records.keys());
    let different = keys.filter(|key| records.get(*key) != first.records.get(*key));
    match different.min() {
        None => Ok(()),
        Some(key) => Err(format!(
            "stores {} and {store} sealed the same writes, but differ at key {}: {:?} and {:?}",
            first.by,
            key.escape_ascii(),
            first.records.get(key),
            records.get(key)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_non_participants_and_differences() {
        let (one, two, three) = (1, 2, 3).into_ids();
        let at = |sequence| [(one, sequence)].into_iter().collect::<VersionVector>();
        let records = BTreeMap::from([(Bytes::from_static(b"k"), Record::default())]);
        let first = Sealed {
            by: one,
            fence: at(4),
            participants: [one, two].into(),
            records: records.clone(),
            at_ms: 0,
        };
        check(two, &at(4), &records, &first).unwrap();
        assert!(check(three, &at(4), &records, &first).is_err());
        assert!(check(two, &at(3), &records, &first).is_err());
        assert!(check(two, &at(4), &BTreeMap::new(), &first).is_err());
    }

    trait IntoIds {
        fn into_ids(self) -> (StoreId, StoreId, StoreId);
    }

    impl IntoIds for (u64, u64, u64) {
        fn into_ids(self) -> (StoreId, StoreId, StoreId) {
            let id = |id| StoreId::new(id).unwrap();
            (id(self.0), id(self.1), id(self.2))
        }
    }
}
