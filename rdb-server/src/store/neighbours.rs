//! Logs when other stores become unreachable and when they return.
//!
//! Pure: the store table and the contact ages are arguments. The result is only for operators. Elections, lag and
//! anti-entropy use their own thresholds.
//!
//! Invariant: each outage is logged once when it begins and once when it ends.

use rdb_proto::raft::{MemberState, StoreRow};
use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Silence for this long counts as an outage. Stores probe each other's clocks every second, even when idle.
pub(super) const OUTAGE_THRESHOLD: Duration = Duration::from_secs(3);

/// A change in another store's state.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The store has registered in the cluster metadata.
    Registered,
    /// The store has been silent for this long.
    Silent(Duration),
    /// The store is reachable again.
    Reachable,
}

/// The last logged state of the other stores.
#[derive(Debug, Default)]
pub(super) struct Neighbours {
    members: BTreeSet<StoreId>,
    silent: BTreeSet<StoreId>,
}

impl Neighbours {
    /// Returns the changes of all stores except `me`. `age` gives the time since the last contact, or since contact
    /// became possible if there was none.
    pub(super) fn detect_changes(
        &mut self,
        me: StoreId,
        stores: &BTreeMap<StoreId, StoreRow>,
        age: impl Fn(StoreId) -> Duration,
    ) -> Vec<(StoreId, Change)> {
        let mut changes = Vec::new();
        for (store, row) in stores.iter().filter(|(store, _)| **store != me) {
            if row.registered && self.members.insert(*store) {
                changes.push((*store, Change::Registered));
            }
            let age = age(*store);
            // A joining store may not have been contacted yet.
            if age > OUTAGE_THRESHOLD && row.state() != MemberState::Joining {
                if self.silent.insert(*store) {
                    changes.push((*store, Change::Silent(age)));
                }
            } else if self.silent.remove(store) {
                changes.push((*store, Change::Reachable));
            }
        }
        changes
    }
}

/// Logs the changes.
pub(super) fn log_changes(stores: &BTreeMap<StoreId, StoreRow>, changes: Vec<(StoreId, Change)>) {
    for (store, change) in changes {
        let row = stores.get(&store);
        let address = row.and_then(|row| row.member.as_ref()).map_or("", |member| &*member.address);
        let version = row.map_or("", |row| &*row.version);
        let store = store.get();
        match change {
            Change::Registered => {
                tracing::info!(store, address, version, "discovered a member store")
            }
            Change::Silent(age) => {
                let silent_ms = age.as_millis() as u64;
                tracing::warn!(store, address, silent_ms, "a store is unreachable");
            }
            Change::Reachable => tracing::info!(store, address, "the store is reachable again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_and_recovery_are_each_reported_once() {
        let [one, two] = [1, 2].map(|id| StoreId::new(id).unwrap());
        let row = StoreRow { registered: true, ..Default::default() };
        let stores: BTreeMap<StoreId, StoreRow> = [(one, row.clone()), (two, row)].into();
        let mut neighbours = Neighbours::default();
        let mut detect_changes = |age_ms| {
            neighbours.detect_changes(one, &stores, |store| {
                assert_eq!(store, two, "nobody asks after itself");
                Duration::from_millis(age_ms)
            })
        };
        assert_eq!(detect_changes(10), [(two, Change::Registered)]);
        assert_eq!(detect_changes(2_000), []);
        let silent = Duration::from_millis(4_000);
        assert_eq!(detect_changes(4_000), [(two, Change::Silent(silent))]);
        assert_eq!(detect_changes(9_000), []);
        assert_eq!(detect_changes(20), [(two, Change::Reachable)]);
        assert_eq!(detect_changes(20), []);
    }
}
