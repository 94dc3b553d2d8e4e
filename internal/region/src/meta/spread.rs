//! Chooses stores for a region's voters, so that they are in as many zones as possible.

use super::MetaState;
use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of pairs of voters that share a zone. Fewer is better.
pub fn crowding(tables: &MetaState, voters: &BTreeSet<StoreId>) -> usize {
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    for voter in voters {
        *zones.entry(tables.zone(*voter)).or_default() += 1;
    }
    zones.into_values().map(|count| count * (count - 1) / 2).sum()
}

/// Adds candidates to `chosen` until it has `count`, or none is left. Each comes from a zone with the fewest voters so
/// far, and has the lowest cost there.
pub fn fill<Cost: Ord>(
    tables: &MetaState,
    mut chosen: BTreeSet<StoreId>,
    candidates: &BTreeSet<StoreId>,
    count: usize,
    cost: impl Fn(StoreId) -> Cost,
) -> BTreeSet<StoreId> {
    while chosen.len() < count {
        let neighbours = |store: StoreId| {
            chosen.iter().filter(|voter| tables.zone(**voter) == tables.zone(store)).count()
        };
        let others = candidates.difference(&chosen).copied();
        let Some(best) = others.min_by_key(|store| (neighbours(*store), cost(*store))) else {
            break;
        };
        chosen.insert(best);
    }
    chosen
}
