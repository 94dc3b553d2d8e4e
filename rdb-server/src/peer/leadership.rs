//! Leadership transfers: what the other stores report of their health, and the rule that moves a leader to a preferred zone.
//!
//! [`rdb_region::leaders`] chooses the target. No guarantee depends on any of this.

use super::Peer;
use crate::config::LiveConfig;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rdb_proto::raft::ClockReading;
use rdb_region::leaders::{self, Obstacle, Successor};
use rdb_region::meta::MetaState;
use rdb_region::placement::Role;
use rdb_runtime::error::Error;
use rdb_types::StoreId;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A store moves at most this many leaderships to a preferred zone in a second.
const MOVES_PER_SECOND: usize = 4;
/// A follower is behind if it lacks an entry that was committed this long ago, plus its round trip.
const MAX_LAG: Duration = Duration::from_millis(250);

/// What a store has last reported.
#[derive(Default)]
struct Health {
    reading: ClockReading,
    /// Since when it has answered every probe, without an impairment or a restart.
    healthy_since: Option<Instant>,
}

/// What the replicas of a store know of the other stores.
pub(crate) struct Leadership {
    config: LiveConfig,
    tables: Arc<ArcSwap<MetaState>>,
    health: Mutex<BTreeMap<StoreId, Health>>,
    /// The starts of the transfers to a preferred zone in the last second.
    moves: Mutex<VecDeque<Instant>>,
}

impl Leadership {
    pub(crate) fn new(config: LiveConfig, tables: Arc<ArcSwap<MetaState>>) -> Arc<Leadership> {
        Arc::new(Leadership { config, tables, health: Mutex::default(), moves: Mutex::default() })
    }

    /// Records a store's answer to a probe, or `None` if the probe failed.
    pub(crate) fn record(&self, store: StoreId, reading: Option<&ClockReading>) {
        let mut all = self.health.lock();
        let health = all.entry(store).or_default();
        let Some(reading) = reading else { return health.healthy_since = None };
        let since = health.healthy_since.filter(|_| reading.uptime_ms >= health.reading.uptime_ms);
        health.healthy_since =
            reading.impairment.is_empty().then(|| since.unwrap_or_else(Instant::now));
        health.reading = ClockReading { roster: None, ..reading.clone() };
    }

    /// Whether another store answered its last probe, with a working disk and clock.
    pub(crate) fn is_healthy(&self, store: StoreId) -> bool {
        self.health.lock().get(&store).is_some_and(|it| it.healthy_since.is_some())
    }

    /// Whether another store rejects requests because its disk is slow.
    pub(crate) fn is_withdrawn(&self, store: StoreId) -> bool {
        self.health.lock().get(&store).is_some_and(|it| it.reading.is_withdrawn)
    }

    fn admit_move(&self) -> bool {
        let mut moves = self.moves.lock();
        moves.retain(|at| at.elapsed() < Duration::from_secs(1));
        let is_admitted = moves.len() < MOVES_PER_SECOND;
        moves.extend(is_admitted.then(Instant::now));
        is_admitted
    }
}

/// A replica's last transfer to a preferred zone: the list that asked for it, its target and its start.
pub(super) type LastMove = Option<(Vec<String>, StoreId, Instant)>;

impl Peer {
    /// Transfers leadership, if this replica leads, to the given store or to the best other voter.
    ///
    /// # Errors
    /// The given store is not a voter. A transfer to it would leave the leader accepting no writes.
    pub async fn transfer_leader(&self, to: Option<StoreId>) -> Result<bool, Error> {
        if !self.quorum.is_leader() {
            return Ok(false);
        }
        if let Some(to) = to {
            if to == self.me {
                return Ok(true);
            }
            if !self.quorum.voters().contains(&to) {
                let why = format!("store {to} is not a voter in region {}", self.id());
                return Err(Error::invalid("to_store", why).with("region", self.id()));
            }
        }
        let Some(target) = to.or_else(|| Some(leaders::choose(self.successors())?.store)) else {
            return Ok(false);
        };
        self.raft.transfer_leader(target).await?;
        Ok(true)
    }

    /// Whether another store would keep the leadership, as far as its disk is concerned.
    pub(super) fn is_fit_to_lead(&self, store: StoreId) -> bool {
        let all = self.leadership.health.lock();
        let reading = all.get(&store).map(|it| &it.reading);
        reading.is_none_or(|it| !it.is_withdrawn && !it.corrupt_regions.contains(&self.id().0))
            && self.disk_health.withdrawn().is_none_or(|it| it.substitutes.contains(&store))
    }

    /// Whether this replica leads, although a majority of the voters answers that it cannot call this store.
    pub(super) fn leads_unreachably(&self) -> bool {
        if !self.quorum.is_leader() {
            return false;
        }
        let (voters, all) = (self.quorum.voters(), self.leadership.health.lock());
        let misses_me = |it: &&Health| {
            it.healthy_since.is_some() && it.reading.silent_stores.contains(&self.me.get().into())
        };
        voters.iter().filter_map(|store| all.get(store)).filter(misses_me).count() * 2
            > voters.len()
    }

    /// On the leader, the other voters.
    pub(super) fn successors(&self) -> Vec<Successor> {
        let (tables, voters) = (self.leadership.tables.load(), self.quorum.voters());
        let followers = self.raft.status().followers().into_iter();
        let followers = followers.filter(|(store, _)| voters.contains(store));
        let successor = |(store, matched)| Successor {
            obstacle: self.obstacle(&tables, store, matched),
            matched,
            ..Successor::new(&tables, store)
        };
        followers.map(successor).collect()
    }

    fn obstacle(
        &self,
        tables: &MetaState,
        store: StoreId,
        matched: Option<u64>,
    ) -> Option<Obstacle> {
        // An unreachable store may have the whole log, but cannot take over.
        if self.is_silent(store) {
            return Some(Obstacle::Silent);
        }
        if !self.is_fit_to_lead(store) {
            return Some(Obstacle::Impaired("has a slow or corrupt disk".to_owned()));
        }
        let is_leaving = self.cell.with(|it| it.retired.contains(&store))
            || tables.stores.get(&store).is_some_and(|row| row.non_voting || row.is_draining)
            || tables.role(self.id(), store).is_some_and(|role| role != Role::Voter);
        let max_lag = MAX_LAG + self.contacts.round_trip(store).unwrap_or_default();
        let (_, lacks_since) = self.commits.lock().missing(matched);
        let is_behind = matched.is_none() || lacks_since.is_some_and(|at| at.elapsed() > max_lag);
        let period = self.leadership.config.load().placement.return_after;
        let mut reached = self.quorum.voters().to_vec();
        reached.retain(|it| *it != self.me && !self.is_silent(*it));
        let mut all = self.leadership.health.lock();
        let Health { reading, healthy_since } = all.entry(store).or_default();
        let unreached = reached.iter().find(|it| reading.silent_stores.contains(&it.get().into()));
        if !reading.impairment.is_empty() {
            Some(Obstacle::Impaired(reading.impairment.clone()))
        } else if let Some(voter) = unreached {
            Some(Obstacle::Impaired(format!("cannot reach store {voter}")))
        } else if is_leaving {
            Some(Obstacle::Leaving)
        } else if is_behind || reading.lagging_regions.contains(&self.id().0) {
            Some(Obstacle::Behind)
        } else {
            healthy_since.is_none_or(|at| at.elapsed() < period).then_some(Obstacle::Recent(period))
        }
    }

    /// The tables, if this replica leads outside the first preferred zone.
    fn tables_if_misplaced(&self) -> Option<Arc<MetaState>> {
        let tables = self.leadership.tables.load_full();
        (tables.preference(self.me) > 0 && self.quorum.is_leader()).then_some(tables)
    }

    fn is_sealing(&self) -> bool {
        self.cell.with(|it| it.namespaces.values().any(|state| state.sealing.is_some()))
    }

    /// Hands over to a voter in a better zone. If that fails, or the leadership comes back, it waits before it tries again.
    pub(super) async fn move_to_preferred_zone(&self, last: &mut LastMove) {
        last.take_if(|(zones, _, at)| {
            zones != self.leadership.tables.load().preferred_zones()
                || at.elapsed() >= self.leadership.config.load().placement.return_after
        });
        let Some(tables) = self.tables_if_misplaced() else { return };
        let mut all = self.successors();
        all.retain(|it| last.as_ref().is_none_or(|(_, store, _)| *store != it.store));
        let Some(target) = leaders::preferred(&tables, self.me, all) else { return };
        if self.is_sealing() || !self.quorum.available() || !self.leadership.admit_move() {
            return;
        }
        *last = Some((tables.preferred_zones().to_vec(), target, Instant::now()));
        let (region, to, zone) = (self.id().0, target.get(), tables.zone(target));
        match self.transfer_leader(Some(target)).await {
            Ok(_) => {
                tracing::info!(region, to, zone, "transferring leadership to a preferred zone")
            }
            Err(error) => tracing::debug!(region, %error, "could not transfer leadership"),
        }
    }

    /// Why this replica leads although it is outside the first preferred zone.
    pub(super) fn unmet_preference(&self) -> Option<String> {
        self.tables_if_misplaced()?;
        let otherwise =
            if self.is_sealing() { "a namespace is being sealed" } else { "the move is pending" };
        Some(leaders::why_unmet(&self.successors()).unwrap_or_else(|| otherwise.to_owned()))
    }
}
