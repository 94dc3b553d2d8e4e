//! On the meta region's leader, collects the stores' reports and carries out what
//! [`rdb_region::placement::allocator`] decides. It keeps no state but timers, so any leader can continue.

use super::StoreCore;
use futures::future::join_all;
use rdb_proto::raft::change_placement::Change;
use rdb_proto::raft::{MoveLeader, peer_request};
use rdb_raft::transport::Lane;
use rdb_region::meta::MetaState;
use rdb_region::placement::allocator::{Action, Limits, Observed, decide};
use rdb_region::placement::{self, Role};
use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between rounds, unless the tables change.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest pause, for each store that a round asks.
const PAUSE_PER_STORE: Duration = Duration::from_millis(40);
const ACTION_TIMEOUT: Duration = Duration::from_secs(3);

impl StoreCore {
    pub(super) async fn allocate(&self) {
        // Measured by this leader, so a new one waits for the whole of `dead_after` again.
        let mut silent_since: BTreeMap<StoreId, Instant> = BTreeMap::new();
        loop {
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            if !self.leads_meta() {
                silent_since.clear();
                self.namespaces.changed(index, IDLE_INTERVAL / 10).await;
                continue;
            }
            let (stores, query) = (self.stores(), crate::stores::Query::brief());
            let statuses = stores.query(tables.stores.keys().copied(), &query).await;
            let now = Instant::now();
            silent_since.retain(|store, _| statuses.get(store).is_some_and(Result::is_err));
            let observed = Observed::of(statuses.iter().map(|(store, status)| {
                let silence = |_| now - *silent_since.entry(*store).or_insert(now);
                (*store, status.as_ref().map_err(silence))
            }));
            let config = self.config.load().placement.clone();
            let limits = Limits {
                dead_after: config.dead_after,
                region_bytes: config.region_size.as_bytes(),
            };
            let actions = decide(&tables, &observed, limits);
            let is_busy = !actions.is_empty() || is_moving(&tables, &observed);
            join_all(actions.into_iter().map(|action| self.act(action))).await;
            sleep(PAUSE_PER_STORE * tables.stores.len() as u32).await;
            if !is_busy {
                self.namespaces.changed(index, IDLE_INTERVAL.min(limits.dead_after / 4)).await;
            }
        }
    }

    async fn act(&self, action: Action) {
        let change = match action {
            Action::SetVoters(set, cause) => {
                tracing::info!(region = set.region_id, voters = ?set.voters, ?cause, "planning new voters");
                Change::SetVoters(set)
            }
            Action::Dedicate(namespace) => Change::Dedicate(namespace),
            Action::MoveLeader(region, from, to) => {
                let request =
                    peer_request::Body::MoveLeader(MoveLeader { to_store: to.get().into() });
                // The next round shows whether it worked.
                let _ =
                    self.stores().ask(from, Lane::Control, region, request, ACTION_TIMEOUT).await;
                return;
            }
        };
        let deadline = Instant::now() + ACTION_TIMEOUT;
        if let Err(error) = self.namespaces.change_placement(change, deadline).await {
            tracing::debug!(%error, "could not change the map of regions");
        }
    }
}

/// Whether a region with a leader is on its way to its planned voters, which ends without a change of the tables.
fn is_moving(tables: &MetaState, observed: &Observed) -> bool {
    tables.plans.iter().any(|(id, plan)| {
        let state = observed.regions.get(id).filter(|state| state.leader.is_some());
        let lacks = |store| state.is_some_and(|state| !state.voters.contains(&store));
        placement::members(plan).any(|(store, it)| it.role() == Role::Voter && lacks(store))
    })
}
