//! Finds a store that serves a region. A [`Search`] offers the replicas in turn, and decides when to give up.
//!
//! # Invariants
//!
//! - A store that is joining is never offered.
//! - A search ends before its deadline, so that its caller learns that the request was not applied.

use super::Regions;
use super::pause::hold_limit;
use rdb_proto::raft::{MemberState, peer_request, peer_response};
use rdb_raft::transport::{Lane, PeerHandler, TransportError};
use rdb_region::placement::Role;
use rdb_request::locate::is_moved;
use rdb_request::retry::{Attempt, Backoff, Earlier, Effect, Policy, Source, Step, next_step};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Silent replicas end a search only once its pauses have grown to this, because the map may be stale.
const STALE_MAP_PAUSE: Duration = Duration::from_millis(32);

/// The attempts of one request.
pub(crate) struct Search<'a> {
    regions: &'a Regions,
    is_repeatable: bool,
    deadline: Instant,
    /// No attempt but the first starts after this.
    limit: Instant,
    backoff: Backoff,
    pub(crate) started: Instant,
    /// The failures since the last pause.
    failures: BTreeMap<StoreId, TransportError>,
    /// The leader that the last failure named.
    leader: Option<StoreId>,
    /// A store that is offered only after the others.
    pub(crate) avoided: Option<StoreId>,
    /// The effect of the attempts that were passed to [`Search::failed`].
    pub(crate) earlier: Earlier,
}

impl<'a> Search<'a> {
    pub(crate) fn new(regions: &'a Regions, is_repeatable: bool, deadline: Instant) -> Search<'a> {
        Search {
            regions,
            is_repeatable,
            deadline,
            limit: hold_limit(Instant::now(), deadline),
            backoff: Backoff::until(deadline),
            started: Instant::now(),
            failures: BTreeMap::new(),
            leader: None,
            avoided: None,
            earlier: Earlier::NotApplied,
        }
    }

    /// Returns the store to try next. Once all have failed, it pauses and returns `None`: the map may have changed.
    pub(crate) async fn next(
        &mut self,
        region: RegionId,
        preferred: Option<StoreId>,
    ) -> Result<Option<StoreId>, Error> {
        let mut stores = self.regions.candidates(region);
        stores.sort_by_key(|it| (self.regions.is_silent(*it), Some(*it) == self.avoided));
        let first = [self.leader.take(), preferred].into_iter().flatten();
        // An attempt at a store behind a partition would take until the deadline.
        let first = first.filter(|it| stores.contains(it) && !self.regions.is_silent(*it));
        let mut in_order = first.chain(stores.iter().copied());
        let next = in_order.find(|store| !self.failures.contains_key(store));
        let now = Instant::now();
        if next.is_some() && (self.failures.is_empty() || now < self.limit) {
            return Ok(next);
        }
        if let Some(error) = verdict(&self.failures) {
            return Err(error.clone());
        }
        let is_lost = |(store, failure): (&StoreId, &TransportError)| {
            !matches!(failure, TransportError::Refused(_)) && self.regions.is_silent(*store)
        };
        let is_lost = !self.failures.is_empty() && self.failures.iter().all(is_lost);
        let pause = self.backoff.next_pause();
        if now + pause >= self.limit || (is_lost && pause >= STALE_MAP_PAUSE) {
            return Err(self.unserved(region, is_lost));
        }
        let until = now + pause;
        if let Some(meta) = self.regions.get(RegionId::META) {
            // It only hastens the map's arrival.
            let _ = meta.barrier(until).await;
        }
        sleep_until(until).await;
        self.failures.clear();
        Ok(None)
    }

    /// Whether nothing speaks against a store, so that [`Search::next`] returns it if it is preferred.
    pub(crate) fn may_offer(&self, region: RegionId, store: StoreId) -> bool {
        self.regions.candidates(region).contains(&store)
            && !self.regions.is_silent(store)
            && !self.failures.contains_key(&store)
            && self.avoided != Some(store)
            && self.leader.is_none()
    }

    /// The error of a failed attempt.
    pub(crate) fn error_of(&self, failure: &TransportError) -> Error {
        match failure {
            TransportError::Refused(error) => error.clone(),
            TransportError::Unreachable { .. } => Error::new(Reason::NotReady, failure.to_string()),
            TransportError::NoAnswer { .. } => {
                let is_late = Instant::now() >= self.deadline;
                let reason =
                    if is_late { Reason::DeadlineExceeded } else { Reason::OutcomeUnknown };
                Error::new(reason, failure.to_string()).outcome(Outcome::Unknown)
            }
        }
    }

    /// Leaves a store out until the next pause.
    pub(crate) fn record(&mut self, store: StoreId, failure: TransportError) {
        let error = self.error_of(&failure);
        let leader = error.metadata.get("leader").filter(|_| error.reason == Reason::NotLeader);
        self.leader = leader.and_then(|id| StoreId::new(id.parse().ok()?));
        self.failures.insert(store, failure);
    }

    /// Decides and records a failure, for a message that the router does not carry. Fails if it must not be sent again.
    pub(crate) fn failed(&mut self, store: StoreId, failure: TransportError) -> Result<(), Error> {
        let (error, policy) = (self.error_of(&failure), Policy::until(self.deadline));
        let effect =
            Effect { writes: true, is_single_use: !self.is_repeatable, ..Effect::default() };
        let attempt = Attempt {
            effect,
            source: Source::Replica,
            earlier: self.earlier,
            ..Attempt::default()
        };
        if next_step(policy, attempt, &error, &self.backoff, Instant::now()) == Step::Return {
            return Err(error);
        }
        self.earlier = self.earlier.max(Earlier::of(&error));
        self.record(store, failure);
        Ok(())
    }

    fn unserved(&self, region: RegionId, is_lost: bool) -> Error {
        let describe = |(store, failure): (&StoreId, &TransportError)| match failure {
            TransportError::Refused(error) => format!("store {store}: {}", error.message),
            failure => failure.to_string(),
        };
        let causes = Vec::from_iter(self.failures.iter().map(describe)).join("; ");
        let stores = Vec::from_iter(self.failures.keys().map(StoreId::to_string));
        let (me, names) = (self.regions.context().me, stores.join(", "));
        let error = match is_lost {
            true => {
                let text = format!(
                    "store {me} can reach no replica of region {region}, which is on stores {names} ({causes}). Check those stores and the network with `flaredb status`"
                );
                let error = Error::new(Reason::NoQuorum, text).with("leader", "none");
                error.with("reached", 0).with("needed", stores.len() / 2 + 1)
            }
            false => {
                let text = format!("no replica of region {region} answered in time ({causes})");
                Error::new(Reason::NotReady, text + "; try again")
            }
        };
        let error = error.with("region", self.regions.home_of(region));
        error.with("stores", stores.join(",")).outcome(Outcome::NotApplied)
    }
}

/// The error of a replica that holds the region and cannot serve it, unless an election may change that.
fn verdict(failures: &BTreeMap<StoreId, TransportError>) -> Option<&Error> {
    let mut errors = failures.values().filter_map(|failure| match failure {
        TransportError::Refused(error) => Some(error),
        _ => None,
    });
    let is_election = |it: &Error| matches!(it.reason, Reason::NotLeader | Reason::OutcomeUnknown);
    let has_election = errors.clone().any(is_election);
    errors.find(|error| !is_moved(error) && !has_election)
}

impl Regions {
    /// Sends a request to one store, which may be this one.
    pub(crate) async fn call(
        &self,
        store: StoreId,
        lane: Lane,
        region: RegionId,
        request: peer_request::Body,
        timeout: Duration,
    ) -> Result<peer_response::Body, TransportError> {
        if store != self.context().me {
            return self.context().transport.call(store, lane, region, request, timeout).await;
        }
        self.manager.handle(store, region, request, timeout).await.map_err(TransportError::Refused)
    }

    /// The stores that may serve a region, the most promising first.
    fn candidates(&self, region: RegionId) -> Vec<StoreId> {
        let (tables, me) = (self.manager.tables(), self.context().me);
        // A child has no members in the map yet, and starts on the stores of its parent.
        let parent = tables.plans.get(&region).filter(|plan| plan.is_splitting);
        let planned = parent.and_then(rdb_region::meta::shards::parent_region).unwrap_or(region);
        let mut stores = tables.holders(planned);
        stores.retain(|it| {
            tables.stores.get(it).is_some_and(|it| it.state() != MemberState::Joining)
        });
        stores.sort_by_cached_key(|store| {
            let is_leaving = tables.role(planned, *store) == Some(Role::Leaving);
            let is_far = tables.zone(*store) != tables.zone(me);
            // Different stores and regions prefer different replicas.
            let spread = u64::from(store.get() ^ me.get()) ^ planned.0;
            (self.is_silent(*store), is_leaving, *store != me, is_far, spread)
        });
        stores
    }

    /// The id by which clients know a region.
    pub(crate) fn home_of(&self, region: RegionId) -> RegionId {
        let home = self.manager.tables().plans.get(&region).map(|plan| plan.home_id);
        home.filter(|id| *id != 0).map_or(region, RegionId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_waits_for_moves_and_elections_but_not_for_a_lost_quorum() {
        let verdict_of = |errors: &[Error]| {
            let stores = (1..).filter_map(StoreId::new);
            let failures = stores.zip(errors.iter().cloned().map(TransportError::Refused));
            verdict(&failures.collect()).map(|error| error.reason)
        };
        let (moved, of) = (Error::moved(RegionId(2)), |reason| Error::new(reason, ""));
        assert_eq!(verdict_of(std::slice::from_ref(&moved)), None);
        assert_eq!(verdict_of(&[of(Reason::NoQuorum), of(Reason::NotLeader)]), None);
        assert_eq!(verdict_of(&[moved, of(Reason::NoQuorum)]), Some(Reason::NoQuorum));
    }
}
