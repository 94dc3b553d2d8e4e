//! The desired mode of each namespace, according to the meta region.
//!
//! The store updates it from its local copy of the cluster metadata. It is level-triggered: a region leader whose
//! state differs takes the next step.
//!
//! Invariant: of two targets for one namespace, the one with the higher attempt is newer.

use rdb_runtime::watch;
use rdb_types::{Mode, NamespaceId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A store seals this many shards at a time. With more, each would pause its writes for longer.
const CONCURRENT_SEALS: usize = 8;

/// The desired mode of one namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredMode {
    /// The mode to reach.
    pub target: Mode,
    /// Increases with every change of the target. It supersedes whatever regions received under a lower attempt.
    pub attempt: u64,
    /// Stores that a switch to strong does not wait for. Writes that only they hold are quarantined.
    pub accept_missing: BTreeSet<StoreId>,
}

/// The desired modes of all namespaces, and the store's turns to seal shards.
pub struct DesiredState(watch::Sender<BTreeMap<NamespaceId, DesiredMode>>, Arc<Semaphore>);

impl Default for DesiredState {
    fn default() -> Self {
        DesiredState(watch::channel(BTreeMap::new()).0, Arc::new(Semaphore::new(CONCURRENT_SEALS)))
    }
}

impl DesiredState {
    /// Replaces the desired modes, and wakes subscribers if anything changed.
    pub fn set(&self, desired_state: BTreeMap<NamespaceId, DesiredMode>) {
        self.0.send_if_modified(|known| {
            let changed = *known != desired_state;
            *known = desired_state;
            changed
        });
    }

    /// Waits for a turn to seal a shard. Turns are given in the order of arrival.
    pub(super) async fn take_turn(&self) -> Option<OwnedSemaphorePermit> {
        self.1.clone().acquire_owned().await.ok()
    }

    /// The desired modes of those of these namespaces that exist.
    pub(super) fn of(
        &self,
        namespaces: impl Iterator<Item = NamespaceId>,
    ) -> BTreeMap<NamespaceId, DesiredMode> {
        let all = self.0.borrow();
        namespaces.filter_map(|id| Some((id, all.get(&id)?.clone()))).collect()
    }

    /// The current desired modes.
    pub fn all(&self) -> BTreeMap<NamespaceId, DesiredMode> {
        self.0.borrow().clone()
    }

    /// Subscribes to changes.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<NamespaceId, DesiredMode>> {
        self.0.subscribe()
    }
}
