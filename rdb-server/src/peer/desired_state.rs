//! The desired mode of each namespace, according to the meta region.
//!
//! The store updates it from its local copy of the cluster metadata. It is level-triggered: a region leader whose
//! state differs takes the next step.
//!
//! Invariant: of two targets for one namespace, the one with the higher attempt is newer.

use rdb_runtime::watch;
use rdb_types::{Mode, NamespaceId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The desired mode of one namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredMode {
    /// In which mode.
    pub target: Mode,
    /// Grows with every change of the target; what regions were told under a lower one does not count.
    pub attempt: u64,
    /// Stores without which it may become strong; what only they hold is set aside.
    pub accept_missing: BTreeSet<StoreId>,
}

/// The desired modes of all namespaces.
pub struct DesiredState(watch::Sender<BTreeMap<NamespaceId, DesiredMode>>);

impl Default for DesiredState {
    fn default() -> Self {
        DesiredState(watch::channel(BTreeMap::new()).0)
    }
}

impl DesiredState {
    /// Takes up what the cluster's tables say; wakes who waits if anything is new.
    pub fn set(&self, orders: BTreeMap<NamespaceId, DesiredMode>) {
        self.0.send_if_modified(|known| {
            let changed = *known != orders;
            *known = orders;
            changed
        });
    }

    /// All orders as they are now.
    pub fn all(&self) -> BTreeMap<NamespaceId, DesiredMode> {
        self.0.borrow().clone()
    }

    /// Tells of changes.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<NamespaceId, DesiredMode>> {
        self.0.subscribe()
    }
}
