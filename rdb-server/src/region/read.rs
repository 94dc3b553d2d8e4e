//! Reads one key, after waiting until the replica satisfies the read's consistency level and session.

use super::pause::{Hold, hold, hold_limit};
use super::route::{
    EPOCH_WAIT, Route, await_route, capture_visibility, expiry_time, not_strong, resolve_route,
    wait_for_epoch,
};
use super::{Receipts, Region};
use crate::peer::Peer;
use bytes::Bytes;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::kv::{self, Consistency, Receipt};
use rdb_proto::raft::NamespaceRow;
use rdb_region::meta::shards;
use rdb_region::session::{self, LocalState, SessionToken, Verdict};
use rdb_region::state::Summary;
use rdb_request::context::Recency;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{GlobalKey, Mode, NamespaceId, Reason, Record, VersionVector};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Maximum attempts of a read whose namespace switches mode while it waits.
const MAX_SWITCHES_PER_READ: usize = 8;
/// Maximum re-reads of a record when other writes become visible during the read.
const MAX_REREADS: usize = 3;
/// The longest that a read waits for this replica to catch up with its session.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The staleness bound when it is unknown: no leader has been heard from since startup.
const STALENESS_UNKNOWN_MS: u64 = u64::MAX;

/// One read.
#[derive(Clone, Debug)]
pub(crate) struct Read {
    /// The user's key.
    pub key: Bytes,
    /// Consistency and session options.
    pub options: kv::ReadOptions,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    /// The record, unless absent or expired.
    pub record: Option<Record>,
    /// The response metadata. It may be empty if the caller needs none.
    pub receipt: Receipt,
}

/// A replica that has passed the waits of a read. Reading a key from it is a plain call.
pub(crate) struct Ready {
    route: Route,
    barrier: ReadBarrier,
}

impl Ready {
    /// Whether the replica still serves the namespace in the same way, so that another read of the request need not wait.
    pub(crate) fn is_current(&self, row: &NamespaceRow) -> bool {
        let Route { peer, mode, epoch, sealing, .. } = &self.route;
        let now = resolve_route(peer.clone(), row, 0);
        now.is_ok_and(|now| (now.mode, now.epoch, now.sealing) == (*mode, *epoch, *sealing))
    }

    /// Reads one key of the namespace in `row`.
    pub(crate) fn read(
        &self,
        row: &NamespaceRow,
        key: &[u8],
        receipts: Receipts,
    ) -> Result<Found, Error> {
        let (Ready { route, barrier }, namespace) = (self, NamespaceId(row.id));
        let (peer, global) = (&route.peer, GlobalKey::new(namespace, key));
        let now = expiry_time(route, namespace);
        let current_visibility = || {
            (receipts == Receipts::Build)
                .then(|| capture_visibility(route, namespace, barrier.token.as_ref()))
        };
        let mut before = current_visibility();
        let mut rereads_left = MAX_REREADS;
        let (mut record, mut visibility) = loop {
            let stored = match route.mode {
                Mode::Strong => peer.strong_record(global.as_bytes())?,
                Mode::Eventual => peer.eventual_record(namespace, global.as_bytes())?,
            };
            // The token and the record must be from the same moment. The token must cover a deletion that was observed,
            // but no later write, which a watch from this token has to deliver.
            let after = current_visibility();
            if rereads_left == 0
                || after.iter().zip(&before).all(|(after, before)| after.token == before.token)
            {
                break (stored, after);
            }
            (before, rereads_left) = (after, rereads_left - 1);
        };
        peer.cell().bounds(namespace).check_key(key).map_err(Error::without_outcome)?;
        // The region's summary lags its data, so the record may be newer than the token.
        if let (Some(record), Some(visibility)) = (&record, &mut visibility) {
            visibility.token.saw(record, visibility.since);
        }
        let hidden = record.take_if(|record| record.tombstone || record.is_expired(now));
        let receipt = match visibility {
            Some(visibility) => Receipt {
                hidden_version: hidden.map_or(0, |hidden| hidden.timestamp.0),
                ..route.receipt(&visibility.token, barrier.staleness_ms)
            },
            None => {
                route.count_request();
                Receipt::default()
            }
        };
        Ok(Found { record: record.map(|it| it.with_clock_lead(|| peer.clock_lead())), receipt })
    }
}

impl Region {
    /// Waits until keys of the namespace in `row` can be read with these options.
    pub(crate) async fn ready(
        &self,
        row: &NamespaceRow,
        options: &kv::ReadOptions,
        waits: &mut Waits,
    ) -> Result<Ready, Error> {
        let (route, barrier) = self.wait_until_readable(None, row, options, waits).await?;
        Ok(Ready { route, barrier })
    }

    /// Waits until the region can serve the read locally. Starts over if the mode changes meanwhile. A read that needs a
    /// strong namespace waits for a seal to end.
    pub(super) async fn wait_until_readable(
        &self,
        merged: Option<&SessionToken>,
        row: &NamespaceRow,
        options: &kv::ReadOptions,
        waits: &mut Waits,
    ) -> Result<(Route, ReadBarrier), Error> {
        self.await_known_epoch(row, 0, waits).await.map_err(Error::without_outcome)?;
        wait_for_epoch(&self.peer, NamespaceId(row.id), options.seen_epoch, waits.epoch_deadline)
            .await;
        let resolved =
            await_route(self.peer.clone(), row, options.seen_epoch, waits.deadline).await;
        let mut route = resolved.map_err(Error::without_outcome)?;
        for _ in 0..MAX_SWITCHES_PER_READ {
            let readable = self.wait_in_mode(merged, &route, row, options, waits).await;
            if readable.as_ref().is_err_and(|error| error.reason == Reason::ModeSwitching)
                && Box::pin(hold(&route, row, 0, waits.hold_limit)).await == Hold::QuorumLost
            {
                return Err(route.peer.quorum().lost(None));
            }
            let now = resolve_route(route.peer.clone(), row, options.seen_epoch)
                .map_err(Error::without_outcome)?;
            if (now.mode, now.epoch) == (route.mode, route.epoch) {
                return Ok((now, readable?));
            }
            // The namespace switched mode during the wait. An earlier barrier still holds in the new mode: this store
            // has applied everything that was committed when the read began.
            route = now;
        }
        Err(Error::new(
            Reason::ModeSwitching,
            "the namespace was switched repeatedly while this read waited; retry it",
        )
        .with("namespace", &row.name)
        .with("region", route.peer.home())
        .with("epoch", route.epoch)
        .with("state", route.state()))
    }

    /// Waits until the region can serve the read locally in its current mode.
    async fn wait_in_mode(
        &self,
        merged: Option<&SessionToken>,
        route: &Route,
        row: &NamespaceRow,
        options: &kv::ReadOptions,
        waits: &mut Waits,
    ) -> Result<ReadBarrier, Error> {
        let (peer, namespace) = (&route.peer, NamespaceId(row.id));
        let bounded_age = match (waits.recency, row.bounds().max_staleness) {
            (Recency::Bounded { written_at }, Some(bound))
                if route.mode == Mode::Strong
                    && options.consistency() == Consistency::default() =>
            {
                peer.age_within(bound, written_at)
            }
            _ => None,
        };
        let linearizable = !is_stale(options)
            && bounded_age.is_none()
            && (route.mode == Mode::Strong || route.sealing);
        if linearizable {
            let region = peer.id().0;
            if let std::collections::btree_map::Entry::Vacant(entry) = waits.barriers.entry(region)
            {
                entry.insert(peer.barrier_by(row.reads(), waits.deadline).await);
            }
            if let Err(error) = &waits.barriers[&region] {
                return Err(error.clone());
            }
        }
        if options.consistency == Consistency::Linearizable as i32 && route.mode == Mode::Eventual {
            return Err(not_strong(
                route,
                row,
                "a linearizable read",
                "read with the default consistency, or use a strong namespace",
            ));
        }
        if route.mode == Mode::Eventual {
            peer.eventual().await_dates(namespace, waits.deadline).await?;
        }
        let token = session::decode_for(peer.cluster(), peer.home(), &options.session)?;
        if let Some(token) = &token {
            let until = waits.deadline.min(Instant::now() + CATCH_UP_TIMEOUT);
            let until = *waits.catch_up.get_or_insert(until);
            Box::pin(self.wait_for_session(row, token, until)).await?;
        }
        if !options.session.is_empty()
            && (merged.is_some() || shards::is_merged(row) || shards::is_automatic(row))
        {
            let is_current = linearizable && route.mode == Mode::Strong;
            Box::pin(self.cover_merged_shards(route, row, merged, is_current, waits)).await?;
        }
        // Computed before the data is read: the bound may be too large, but never too small.
        let staleness_ms = match route.mode {
            Mode::Strong if linearizable => 0,
            Mode::Strong => bound_ms(bounded_age.or_else(|| peer.staleness())),
            Mode::Eventual => bound_ms(peer.eventual().staleness(namespace)),
        };
        Ok(ReadBarrier { staleness_ms, token })
    }

    /// Waits, for a bounded time, until a local write would be newer than everything that the session has seen.
    pub(crate) async fn order_after_session(
        &self,
        row: &NamespaceRow,
        session: &[u8],
        deadline: Instant,
    ) -> Result<(), Error> {
        let route = resolve_route(self.peer.clone(), row, 0)?;
        let token = session::decode_for(route.peer.cluster(), route.peer.home(), session)?;
        let (Mode::Eventual, Some(token)) = (route.mode, token) else {
            return Ok(());
        };
        let until = deadline.min(Instant::now() + CATCH_UP_TIMEOUT);
        match self.wait_for_session(row, &token, until).await {
            Err(error) if error.reason != Reason::SessionLost => {
                Err(error.outcome(Outcome::NotApplied))
            }
            _ => Ok(()),
        }
    }

    /// Waits until this replica has caught up with a session.
    pub(super) async fn wait_for_session(
        &self,
        row: &NamespaceRow,
        token: &SessionToken,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (peer, namespace) = (&*self.peer, NamespaceId(row.id));
        let mut applied = peer.cell().subscribe();
        let mut batches = peer.eventual().subscribe();
        loop {
            // Read the vector before the log's state: it may be older than that state, but never newer.
            let vector = match peer.cell().with(|summary| {
                let state = summary.namespaces.get(&namespace);
                state.is_some_and(|state| state.mode == Mode::Eventual)
            }) {
                true => peer.eventual().vector(namespace),
                false => VersionVector::new(),
            };
            let rejection = |missing| {
                peer.cell().with(|summary| {
                    let local = local_state(peer, summary, namespace, &vector);
                    session::not_seen(peer.store_id(), local, missing)
                })
            };
            peer.check_holds(namespace)?;
            let verdict = peer.cell().with(|summary| {
                let local = local_state(peer, summary, namespace, &vector);
                // A shard began with all that its ancestors had, but a seal may have quarantined the session's writes.
                let mut ancestors = row.shard.iter().flat_map(|shard| &shard.ancestors);
                if ancestors.any(|it| it.id == token.namespace().0 && token.epoch().0 < it.epoch) {
                    let (region, namespace) = (token.region(), token.namespace());
                    return match session::evaluate(token, LocalState { region, namespace, ..local })
                    {
                        Verdict::Wait(_) => Verdict::Ready,
                        verdict => verdict,
                    };
                }
                // After a split, the revisions of two namespaces with one home are unrelated.
                let is_child = peer.id() != peer.home();
                if token.namespace() != namespace
                    && (is_child || summary.splits.contains_key(&token.namespace()))
                {
                    return Verdict::Ready;
                }
                session::evaluate(token, local)
            });
            let missing = match verdict {
                Verdict::Ready => return Ok(()),
                Verdict::Lost { fresh, writes } => {
                    let fresh = fresh.issued_by(peer.cluster());
                    return Err(session::lost(peer.home(), &row.name, &fresh, writes));
                }
                Verdict::Wait(missing) => missing,
            };
            let changed = async {
                tokio::select! {
                    biased;
                    changed = applied.changed() => changed.is_ok(),
                    changed = batches.changed() => changed.is_ok(),
                }
            };
            if !timeout_at(deadline, changed).during(Phase::Session).await.unwrap_or(false) {
                return Err(rejection(&missing));
            }
        }
    }
}

/// Barriers and deadlines shared by the reads of one request, so that together they wait no longer than one read.
pub(crate) struct Waits {
    /// The barrier result of each region, filled on first use.
    barriers: BTreeMap<u64, Result<u64, Error>>,
    /// The deadline for this replica to learn of a mode change.
    pub(super) epoch_deadline: Instant,
    /// The deadline for catching up with sessions, set on first use.
    catch_up: Option<Instant>,
    /// The result of catching up with the other replicas of each merged shard.
    pub(super) caught_up: BTreeMap<NamespaceId, Result<(), Error>>,
    /// The deadline for a seal to end.
    pub(super) hold_limit: Instant,
    pub(super) deadline: Instant,
    recency: Recency,
}

impl Waits {
    pub(crate) fn until(deadline: Instant) -> Waits {
        Waits::accepting(Recency::Latest, deadline)
    }

    pub(crate) fn accepting(recency: Recency, deadline: Instant) -> Waits {
        let now = Instant::now();
        Waits {
            barriers: BTreeMap::new(),
            epoch_deadline: deadline.min(now + EPOCH_WAIT),
            catch_up: None,
            caught_up: BTreeMap::new(),
            hold_limit: hold_limit(now, deadline),
            deadline,
            recency,
        }
    }
}

/// The result of waiting until a read can be served.
pub(super) struct ReadBarrier {
    pub(super) staleness_ms: u64,
    /// The session's token. Everything that it covers is readable here.
    pub(super) token: Option<SessionToken>,
}

pub(super) fn bound_ms(age: Option<Duration>) -> u64 {
    age.map_or(STALENESS_UNKNOWN_MS, |age| age.as_millis() as u64 + 1)
}

fn local_state<'h>(
    peer: &Peer,
    summary: &'h Summary,
    namespace: NamespaceId,
    vector: &'h VersionVector,
) -> LocalState<'h> {
    LocalState {
        region: peer.home(),
        namespace,
        state: summary.namespaces.get(&namespace),
        revision: summary.revision,
        vector,
    }
}

/// Whether the read accepts stale data, and so needs no quorum.
pub(crate) fn is_stale(options: &kv::ReadOptions) -> bool {
    options.consistency == Consistency::Stale as i32
}
