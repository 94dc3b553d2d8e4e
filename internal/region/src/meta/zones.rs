//! The zones in which leaders and the announced primary should be.

use super::{MetaState, Rows, not_initialised};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::StoreId;
use std::collections::BTreeSet;

/// The longest list of preferred zones.
pub const MAX_PREFERRED: usize = 8;

impl MetaState {
    /// The preferred zones, the best first.
    pub fn preferred_zones(&self) -> &[String] {
        self.cluster.as_ref().map_or(&[], |it| &it.preferred_zones)
    }

    /// The position of a store's zone among the preferred ones. All other zones share the position after the last.
    pub fn preference(&self, store: StoreId) -> usize {
        let preferred = self.preferred_zones();
        preferred.iter().position(|it| it == self.zone(store)).unwrap_or(preferred.len())
    }

    /// Replaces the preferred zones.
    ///
    /// # Errors
    /// The list is too long, repeats a zone, or names one that no store is in.
    pub fn prefer_zones(&mut self, zones: &[String]) -> Result<Rows, Error> {
        let mut cluster = self.cluster.clone().ok_or_else(not_initialised)?;
        let invalid = |why: String| Err(Error::invalid("zones", why).outcome(Outcome::NotApplied));
        let known = self.stores.values().map(|row| &*row.zone).filter(|it| !it.is_empty());
        let known = BTreeSet::from_iter(known);
        if zones.len() > MAX_PREFERRED {
            return invalid(format!("name at most {MAX_PREFERRED} zones"));
        }
        for (position, zone) in zones.iter().enumerate() {
            if known.is_empty() {
                return invalid("no store has a zone: restart the stores with --zone".to_owned());
            }
            if !known.contains(&**zone) {
                let (zone, known) = (format!("{zone:.64}"), Vec::from_iter(known).join(", "));
                return invalid(format!("no store is in zone {zone:?}; the zones are {known}"));
            }
            if zones[..position].contains(zone) {
                return invalid(format!("zone {zone:?} is named twice"));
            }
        }
        let mut rows = Rows::new();
        cluster.preferred_zones = zones.to_vec();
        self.put_cluster(&mut rows, cluster);
        Ok(rows)
    }
}
