//! Finds a store that serves a region. A [`Search`] offers the replicas in turn, and decides when to give up.
//!
//! # Invariants
//!
//! - A store that is joining is never offered.
//! - A request that may have been applied is sent again only if it is repeatable, and its later errors stay unknown.
//! - A search ends before its deadline, so that its caller learns that the request was not applied.

use super::Regions;
use super::pause::hold_limit;
use rdb_proto::raft::{MemberState, peer_request, peer_response};
use rdb_raft::transport::{Lane, PeerHandler, TransportError};
use rdb_region::placement::Role;
use rdb_request::locate::is_moved;
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

const FIRST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// Silent replicas end a search only once its pauses have grown to this, because the map may be stale.
const STALE_MAP_PAUSE: Duration = Duration::from_millis(32);

/// Whether the error describes the replica that gave it, rather than the request.
pub(crate) fn is_about_replica(error: &Error) -> bool {
    use Reason::{Compacted, NoQuorum, NotLeader, NotReady, OutcomeUnknown, StaleReplica};
    matches!(
        error.reason,
        NotReady | NotLeader | OutcomeUnknown | NoQuorum | StaleReplica | Compacted
    )
}

/// The effect that earlier attempts of a request may have had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Earlier {
    #[default]
    NotApplied,
    /// A former replica could not tell. The response of a current one is final.
    Undecided,
    /// An attempt may still be applied.
    Unanswered,
}

impl Earlier {
    pub(crate) fn of(error: &Error) -> Earlier {
        match (error.is_unknown(), is_moved(error)) {
            (false, _) => Earlier::NotApplied,
            (true, true) => Earlier::Undecided,
            (true, false) => Earlier::Unanswered,
        }
    }

    /// Converts the error of the last attempt to that of the request.
    pub(crate) fn conclude(self, mut error: Error) -> Error {
        error.kind.take_if(|kind| *kind == Kind::Moved);
        let is_unknown = match self {
            Earlier::NotApplied => false,
            Earlier::Undecided => error.is_transient() || error.reason == Reason::DeadlineExceeded,
            // `WRONG_MODE` comes only after a search for the earlier attempt.
            Earlier::Unanswered => error.reason != Reason::WrongMode,
        };
        if is_unknown { error.outcome(Outcome::Unknown) } else { error }
    }
}

/// The attempts of one request.
pub(crate) struct Search<'a> {
    regions: &'a Regions,
    is_repeatable: bool,
    deadline: Instant,
    /// No attempt but the first starts after this.
    limit: Instant,
    pause: Duration,
    /// The failures since the last pause.
    failures: BTreeMap<StoreId, TransportError>,
    /// The leader that the last failure named.
    leader: Option<StoreId>,
    /// The stores that may still apply the request.
    pub(crate) unanswered: BTreeSet<StoreId>,
    pub(crate) earlier: Earlier,
}

impl<'a> Search<'a> {
    pub(crate) fn new(regions: &'a Regions, is_repeatable: bool, deadline: Instant) -> Search<'a> {
        Search {
            regions,
            is_repeatable,
            deadline,
            limit: hold_limit(Instant::now(), deadline),
            pause: FIRST_PAUSE,
            failures: BTreeMap::new(),
            leader: None,
            unanswered: BTreeSet::new(),
            earlier: Earlier::NotApplied,
        }
    }

    /// Returns the store to try next. Once all have failed, it pauses and returns `None`: the map may have changed.
    pub(crate) async fn next(
        &mut self,
        region: RegionId,
        preferred: Option<StoreId>,
    ) -> Result<Option<StoreId>, Error> {
        let stores = self.regions.candidates(region);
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
        if now + self.pause >= self.limit || (is_lost && self.pause >= STALE_MAP_PAUSE) {
            return Err(self.unserved(region, is_lost));
        }
        let until = now + self.pause;
        if let Some(meta) = self.regions.get(RegionId::META) {
            // It only hastens the map's arrival.
            let _ = meta.barrier(until).await;
        }
        sleep_until(until).await;
        self.pause = LONGEST_PAUSE.min(2 * self.pause);
        self.failures.clear();
        Ok(None)
    }

    /// Records a failed attempt. Returns an error if the request must not be sent again.
    pub(crate) fn failed(&mut self, store: StoreId, failure: TransportError) -> Result<(), Error> {
        let error = match &failure {
            TransportError::Refused(error) => error.clone(),
            TransportError::Unreachable { .. } => Error::new(Reason::NotReady, ""),
            TransportError::NoAnswer { .. } => {
                let is_late = Instant::now() >= self.deadline;
                let reason =
                    if is_late { Reason::DeadlineExceeded } else { Reason::OutcomeUnknown };
                Error::new(reason, failure.to_string()).outcome(Outcome::Unknown)
            }
        };
        if !is_about_replica(&error) || (error.is_unknown() && !self.is_repeatable) {
            return Err(error);
        }
        self.earlier = self.earlier.max(Earlier::of(&error));
        if Earlier::of(&error) == Earlier::Unanswered {
            self.unanswered.insert(store);
        }
        let leader = error.metadata.get("leader").filter(|_| error.reason == Reason::NotLeader);
        self.leader = leader.and_then(|id| StoreId::new(id.parse().ok()?));
        self.failures.insert(store, failure);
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
    fn errors_after_an_unanswered_attempt_stay_unknown() {
        use Earlier::{NotApplied, Unanswered, Undecided};
        for (earlier, reason, is_unknown) in [
            (NotApplied, Reason::NoQuorum, false),
            (Undecided, Reason::NoQuorum, true),
            (Undecided, Reason::InvalidArgument, false),
            (Unanswered, Reason::InvalidArgument, true),
            (Unanswered, Reason::WrongMode, false),
        ] {
            let error = earlier.conclude(Error::new(reason, "").outcome(Outcome::NotApplied));
            assert_eq!(error.is_unknown(), is_unknown, "{earlier:?}, then {reason:?}");
        }
        assert!(
            !is_moved(&NotApplied.conclude(Error::moved(RegionId(2)))),
            "clients see no redirect"
        );
    }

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
