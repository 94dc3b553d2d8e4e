//! A committed entry never changes (Ongaro and Ousterhout, section 5.4, Leader Completeness and State Machine
//! Safety).

use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "committed entries never change";

/// Term and content of each entry that some store knows to be committed.
#[derive(Default)]
pub struct Committed(BTreeMap<(RegionId, u64), (u64, u64, StoreId)>);

impl Committed {
    /// Records an entry that `store` knows to be committed. `content` is a hash of the entry.
    ///
    /// # Errors
    /// A different entry was committed at this index.
    pub fn record(
        &mut self,
        region: RegionId,
        index: u64,
        term: u64,
        content: u64,
        store: StoreId,
    ) -> Result<(), String> {
        let (known_term, known_content, by) =
            *self.0.entry((region, index)).or_insert((term, content, store));
        if (known_term, known_content) == (term, content) {
            return Ok(());
        }
        Err(format!(
            "entry {index} of region {region} was committed in term {known_term} (seen at store {by}), but store {store} committed a different entry of term {term}"
        ))
    }

    /// The highest index seen in a region.
    pub fn last(&self, region: RegionId) -> Option<u64> {
        let region_entries = self.0.range((region, 0)..=(region, u64::MAX));
        region_entries.last().map(|((_, index), _)| *index)
    }

    /// The number of entries recorded.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_changed_entry() {
        let (one, two) = (StoreId::new(1).unwrap(), StoreId::new(2).unwrap());
        let mut committed = Committed::default();
        committed.record(RegionId(1), 7, 2, 99, one).unwrap();
        committed.record(RegionId(1), 7, 2, 99, two).unwrap();
        assert!(committed.record(RegionId(1), 7, 3, 99, two).is_err());
        assert!(committed.record(RegionId(1), 7, 2, 98, two).is_err());
        assert_eq!(committed.last(RegionId(1)), Some(7));
        assert_eq!(committed.last(RegionId(2)), None);
    }
}
