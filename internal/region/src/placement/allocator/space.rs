//! Estimates whether the disks have space for a split or a removal, before it begins. Sizes are those of keys and values.

use super::Observed;
use crate::meta::MetaState;
use crate::placement::{ALL, voters};
use rdb_types::{RegionId, StoreId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

fn mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

impl Observed {
    fn bytes_of(&self, region: u64) -> u64 {
        self.regions.get(&RegionId(region)).map_or(0, |it| it.total_bytes())
    }

    /// The space above a store's reserve. A disk of unknown size counts as unlimited.
    fn free_bytes(&self, store: StoreId) -> u64 {
        self.stores.get(&store).and_then(|it| it.disk_bytes).map_or(u64::MAX, |(_, free)| free)
    }

    /// Checks that each replica's store can hold a second copy of the region, and of the others that it is splitting.
    ///
    /// # Errors
    /// A description of the first store that cannot.
    pub fn check_split(&self, tables: &MetaState, region: RegionId) -> Result<(), String> {
        for store in tables.holders(region) {
            let parents =
                tables.plans.values().filter(|it| it.is_splitting).map(|it| RegionId(it.parent_id));
            let parents = parents.filter(|it| *it != region && tables.role(*it, store).is_some());
            let (needed, free) = (
                parents.chain([region]).map(|it| self.bytes_of(it.0)).sum(),
                self.free_bytes(store),
            );
            if free <= needed {
                return Err(format!(
                    "splitting region {region} needs up to {} MiB on store {store}, which has {} MiB above its reserve",
                    mib(needed),
                    free >> 20
                ));
            }
        }
        Ok(())
    }

    /// Checks that the stores which stay can take the replicas of `leaving`, and those of the stores that are leaving already.
    ///
    /// # Errors
    /// A description of the first replica of `leaving` that fits nowhere.
    pub fn check_drain(&self, tables: &MetaState, leaving: StoreId) -> Result<(), String> {
        let staying = tables.voters().into_iter().filter(|it| *it != leaving);
        let mut free = BTreeMap::from_iter(staying.map(|it| (it, self.free_bytes(it))));
        let mut holders = BTreeMap::from_iter(
            tables.plans.values().filter(|it| it.replicas != ALL).map(|it| (it.id, voters(it))),
        );
        let replicas = holders
            .iter()
            .flat_map(|(region, stores)| stores.iter().map(|store| (*region, *store)));
        let mut moving = Vec::from_iter(replicas.filter(|(_, store)| !free.contains_key(store)));
        moving.sort_by_key(|(region, store)| (*store == leaving, Reverse(self.bytes_of(*region))));
        for (region, from) in moving {
            let (bytes, holders) = (self.bytes_of(region), holders.entry(region).or_default());
            let targets = free.iter_mut().filter(|(store, _)| !holders.contains(store));
            let Some((to, space)) = targets.max_by_key(|(_, space)| **space) else { continue };
            if *space > bytes.saturating_mul(2) {
                *space -= bytes;
                holders.insert(*to);
            } else if from == leaving {
                return Err(format!(
                    "no store has disk space for its replica of region {region}: a move needs {} MiB, and store {to} would have {} MiB above its reserve",
                    mib(2 * bytes),
                    *space >> 20
                ));
            }
        }
        Ok(())
    }
}
