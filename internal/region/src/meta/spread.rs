//! Chooses stores for a region's voters, so that they are in as many zones as possible, and in the preferred ones.

use super::MetaState;
use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet};

/// How badly a region's voters are spread. Less is better, and the default is the best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Crowding {
    /// The number of pairs of voters that share a zone.
    pub pairs: usize,
    /// One bit for each preferred zone without a voter, the best zone highest.
    pub missing: u32,
}

/// Rates a set of voters.
pub fn crowding(tables: &MetaState, voters: &BTreeSet<StoreId>) -> Crowding {
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    for voter in voters {
        *zones.entry(tables.zone(*voter)).or_default() += 1;
    }
    let preferred = tables.preferred_zones().iter();
    Crowding {
        missing: preferred.fold(0, |bits, it| bits << 1 | u32::from(!zones.contains_key(&**it))),
        pairs: zones.into_values().map(|count| count * (count - 1) / 2).sum(),
    }
}

/// Adds candidates to `chosen` until it has `count`, or none is left. Each comes from a zone with the fewest voters so
/// far, first from the preferred zones without one, and has the lowest cost there.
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
        let order = |store: &StoreId| match neighbours(*store) {
            0 => (0, tables.preference(*store), cost(*store)),
            count => (count, 0, cost(*store)),
        };
        let Some(best) = others.min_by_key(order) else { break };
        chosen.insert(best);
    }
    chosen
}
