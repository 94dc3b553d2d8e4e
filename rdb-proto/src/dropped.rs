//! Counts the conflicts of a namespace that are gone, and that no operator has acknowledged.

use crate::raft::{DroppedConflicts, NamespaceRow, StoreStatus};
use std::collections::BTreeMap;

impl DroppedConflicts {
    /// Whether both are totals of one replica.
    pub fn is_of_replica(&self, other: &DroppedConflicts) -> bool {
        (self.region_id, self.store_id) == (other.region_id, other.store_id)
    }
}

impl NamespaceRow {
    /// The totals of its replicas in these stores' statuses.
    pub fn dropped_by_replica<'a>(
        &self,
        statuses: impl Iterator<Item = (u32, &'a StoreStatus)>,
    ) -> Vec<DroppedConflicts> {
        let mut totals = Vec::new();
        for (store_id, status) in statuses {
            for region in &status.regions {
                let own = region.namespaces.iter().filter(|it| it.namespace_id == self.id);
                let (region_id, count) = (region.region_id, own.map(|it| it.conflicts_dropped));
                totals.extend(count.max().map(|count| DroppedConflicts {
                    region_id,
                    store_id,
                    count,
                }));
            }
        }
        totals
    }

    /// How many have been dropped since the last acknowledgement. A region counts as its replica that has dropped the most.
    pub fn unacknowledged(&self, totals: &[DroppedConflicts]) -> u64 {
        let mut by_region = BTreeMap::<u64, u64>::new();
        for total in totals {
            let acknowledged = || self.acknowledged_dropped.iter();
            // A new replica has copied its total from another.
            let of_region = acknowledged().filter(|it| it.region_id == total.region_id);
            let known = acknowledged()
                .find(|it| it.is_of_replica(total))
                .or(of_region.max_by_key(|it| it.count));
            let new = total.count.saturating_sub(known.map_or(0, |it| it.count));
            let most = by_region.entry(total.region_id).or_default();
            *most = new.max(*most);
        }
        by_region.values().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_counts_from_its_own_acknowledged_total_or_else_from_the_largest() {
        let total = |store_id, count| DroppedConflicts { region_id: 2, store_id, count };
        let acknowledged_dropped = vec![total(1, 0), total(2, 12)];
        let row = NamespaceRow { acknowledged_dropped, ..NamespaceRow::default() };
        assert_eq!(row.unacknowledged(&[total(1, 7)]), 7);
        assert_eq!(row.unacknowledged(&[total(1, 0), total(2, 12), total(4, 12)]), 0);
    }
}
