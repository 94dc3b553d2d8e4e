//! Makes one attempt of a [call](super::call) that this store's replica cannot serve. `api::forwarded` is the other end.
//!
//! This store is among the destinations, because its own replica may be about to open. [`crate::region::Search`] chooses
//! them, [`affinity`] keeps to one, and [`answer`] reads the reply.
//!
//! Invariant: in an eventual namespace, a request goes to another replica than the last only after a
//! [handover](Router::hand_over).

mod affinity;
mod answer;
mod leaders;

pub(super) use affinity::Affinities;
pub(crate) use answer::Answer;

use super::Router;
use crate::region::{Region, Search};
use affinity::{Affinity, Sent};
use bytes::Bytes;
use prost::Message;
use rdb_proto::kv::{self, Consistency};
use rdb_proto::raft::forward::{Inspect, Replica, Request, inspect::Subject};
use rdb_proto::raft::{Forward, NamespaceRow, WriteOp, peer_request};
use rdb_raft::transport::{Lane, TransportError};
use rdb_request::locate::is_moved;
use rdb_request::retry::{Effect, Source};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{NamespaceId, Reason, RequestId, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The longest that a handover waits for the old replica to open, for its position, and for the new one to catch up.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time until a store tries again to turn to its own replica, which has not caught up. Each try delays its requests.
const HANDOVER_INTERVAL: Duration = Duration::from_secs(10);
/// How often a follower that has sent a job to its leader checks for another.
const LEADER_INTERVAL: Duration = Duration::from_millis(25);
/// A request id that is further in the future is rejected, so that one client's clock cannot put all writes in doubt.
const MAX_ID_LEAD_MS: u64 = 5000;

/// The request ids with which a client may send these writes again.
fn request_ids(request: &Request) -> Vec<&Bytes> {
    match request {
        Request::Writes(writes) => writes.ops.iter().map(|op| &op.request_id).collect(),
        Request::LocalJob(job) => job.request_id.iter().collect(),
        _ => Vec::new(),
    }
}

/// The properties of a request that decide where it goes, and whether it may be sent again.
#[derive(Clone, Copy, Default)]
struct Shape {
    writes: bool,
    needs_leader: bool,
    /// Any replica of a strong namespace serves it equally well.
    is_local: bool,
    is_bulk: bool,
}

impl Shape {
    fn of(request: &Request) -> Shape {
        let read = Shape::default();
        let write = Shape { writes: true, ..read };
        let is_stale = |options: &Option<kv::ReadOptions>| {
            options.as_ref().is_some_and(|it| it.consistency() == Consistency::Stale)
        };
        match request {
            Request::StrongJobs(_) | Request::SyncWaiters(_) => {
                Shape { needs_leader: true, ..write }
            }
            Request::Writes(_) | Request::EventualJobs(_) | Request::RestoreConflicts(_) => write,
            // The sender gives an id to a job that may write.
            Request::LocalJob(local) if local.job.iter().any(|job| !job.id.is_empty()) => {
                Shape { needs_leader: local.is_for_leader, ..write }
            }
            Request::Reads(all) => {
                Shape { is_local: all.reads.iter().all(|it| is_stale(&it.read)), ..read }
            }
            Request::Scan(scan) => {
                let is_local = scan.request.iter().all(|it| is_stale(&it.read));
                Shape { is_local, is_bulk: true, ..read }
            }
            Request::Export(it) => Shape { is_local: is_stale(&it.read), is_bulk: true, ..read },
            Request::ListConflicts(_) => Shape { is_bulk: true, ..read },
            Request::Watch(_) => Shape { is_local: true, ..read },
            Request::Inspect(it) => Shape { is_local: it.subject() == Subject::Estimate, ..read },
            _ => read,
        }
    }
}

pub(crate) fn effect_of(request: &Request) -> Effect {
    let writes = Shape::of(request).writes;
    Effect { writes, is_single_use: writes, is_for_one_epoch: false }
}

/// The result of [`Router::deliver`].
pub(super) enum Delivery {
    Answered(StoreId, Box<Answer>),
    Failed(StoreId, Source, TransportError),
    /// The search has paused, or the replica has changed. Choose again.
    Unsent,
}

impl Router {
    /// Whether this store's replica serves its clients' requests for a namespace. It may still answer `Kind::Moved`.
    pub(crate) fn is_local(&self, row: &NamespaceRow) -> bool {
        if row.region_id == 0 && !self.affinities.is_used() {
            return true;
        }
        let state = self.affinities.state(row);
        let Ok(region) = self.regions.serving(row) else { return self.regions.is_starting() };
        // Only a forwarded request carries the epoch. The replica checks the row itself.
        let is_outdated = state.epoch > 0 && region.is_outdated(row, state.epoch);
        !is_outdated && (region.is_strong(row) || state.store == self.me)
    }

    /// How often this store has turned to another replica of a namespace.
    pub(super) fn replica_changes(&self, row: &NamespaceRow) -> u64 {
        self.affinities.state(row).changes
    }

    /// The cluster time in a request id, if it has one.
    fn id_time_ms(&self, id: &Bytes) -> Option<u64> {
        RequestId::new(id.clone())?.cluster_ms(self.clock_lead())
    }

    /// Whether this store's replica must check that it has seen these writes before it accepts them.
    pub(super) fn has_doubts(&self, row: &NamespaceRow, ops: &[&WriteOp]) -> bool {
        let state = self.affinities.state(row);
        let replica = (state.stored_ms > 0).then(|| self.regions.serving(row).ok()).flatten();
        let lacks_ms = replica.map_or(0, |it| it.unanswered_through_ms(row));
        let doubt_ms = state.doubt_ms.max(lacks_ms.min(state.stored_ms));
        doubt_ms > 0
            && ops.iter().any(|op| self.id_time_ms(&op.request_id).is_some_and(|ms| ms <= doubt_ms))
    }

    /// Whether a namespace is strong, by this store's replica if it is up to date, or else by the last reply or the metadata.
    pub(crate) fn is_strong(&self, row: &NamespaceRow) -> bool {
        let state = self.affinities.state(row);
        if let Some(region) = self.regions.of_namespace(row)
            && !region.is_outdated(row, state.epoch)
        {
            return region.is_strong(row);
        }
        let replied = state.mode.filter(|(attempt, _)| *attempt == row.settled_attempt);
        replied.map_or(row.mode() == kv::Mode::Strong, |(_, is_strong)| is_strong)
    }

    /// Sends a request to the next replica of a search. The `unanswered` stores may still apply an earlier attempt.
    pub(super) async fn deliver(
        &self,
        search: &mut Search<'_>,
        row: &NamespaceRow,
        mut request: Request,
        unanswered: &BTreeSet<StoreId>,
        deadline: Instant,
    ) -> Result<Delivery, Error> {
        let tables = self.namespaces.tables();
        tables.check_not_merged(&row.name, NamespaceId(row.id))?;
        // The replica checks the caller's idea of the shard's range.
        let current = tables.row(NamespaceId(row.id)).unwrap_or(row);
        if current.generation != row.generation {
            return Err(rdb_region::meta::loads::replaced(&row.name));
        }
        let row = &NamespaceRow { shard: row.shard.clone(), ..current.clone() };
        if row.deleted {
            return Err(rdb_region::meta::not_found(&row.name));
        }
        let (affinity, shape) = (self.affinities.of(row, &tables), Shape::of(&request));
        let corrupt = affinity.state.lock().corrupt.take();
        search.avoided = corrupt.or_else(|| self.affinities.stopping());
        let is_strong = self.is_strong(row);
        let (region, current) = (self.regions.region_of(row), affinity.state.lock().store);
        let may_stay = || !is_strong && search.may_offer(region, current);
        let preferred = match self.regions.serving(row) {
            Ok(_) if affinity.state.lock().is_staying() && may_stay() => Some(current),
            Ok(own) if is_strong && shape.needs_leader => own.leader().or(Some(self.me)),
            Ok(_) => Some(self.me),
            Err(_) if (is_strong && shape.is_local) || corrupt == Some(current) => None,
            Err(_) => Some(current),
        };
        let Some(store) = search.next(region, preferred).await? else {
            return Ok(Delivery::Unsent);
        };
        let is_sticky = !is_strong && !shape.needs_leader;
        if is_sticky && store != current {
            let change = self.hand_over(row, &affinity, (current, store), search, deadline);
            let failed = |failure| Delivery::Failed(store, Source::Replica, failure);
            return Ok(change.await.map_or_else(failed, |()| Delivery::Unsent));
        }
        let _shared = match is_sticky {
            true => Some(timeout_at(deadline, affinity.gate.read()).await.map_err(|_| late())?),
            false => None,
        };
        let state = *affinity.state.lock();
        if is_sticky && state.store != store {
            return Ok(Delivery::Unsent);
        }
        let now_ms = self.id_clock_ms();
        let latest_id_ms = now_ms + MAX_ID_LEAD_MS;
        let times = request_ids(&request).into_iter().filter_map(|id| self.id_time_ms(id));
        let id_ms = times.filter(|ms| *ms <= latest_id_ms).max().unwrap_or(0);
        let doubt_ms = match unanswered.iter().any(|other| *other != store) {
            true => u64::MAX,
            false => state.doubt_ms,
        };
        // A job runs in whichever mode it finds.
        let is_job = matches!(request, Request::LocalJob(_));
        if (is_sticky || is_job) && store != self.me {
            let stored =
                affinity.store_bound(&self.regions.context().committer, row, id_ms, now_ms);
            timeout_at(deadline, stored).await.map_err(|_| late())??;
        }
        let bounds = (doubt_ms, (store != self.me).then_some(latest_id_ms));
        let mut sent = Sent { affinity: &affinity, store, id_ms, is_answered: false };
        // No bound is stored for a strong write, so a switch must not turn it into an eventual one. All writes of the
        // message name the epoch, or the others would overtake those that are rejected.
        if let Request::Writes(writes) = &mut request
            && is_strong
            && store != self.me
            && writes.ops.iter().any(|op| !op.request_id.is_empty())
        {
            let ops = writes.ops.iter_mut().filter(|op| op.epoch == 0);
            ops.for_each(|op| op.epoch = state.strong_epoch(row));
        }
        let follows_leader = is_strong && !shape.is_local;
        if follows_leader && state.store != store {
            affinity.state.lock().move_to(store, true);
        }
        let is_at_leader = |own: &Region| shape.needs_leader && own.leader() == Some(store);
        let replaced = async {
            match self.regions.serving(row).ok().filter(is_at_leader) {
                Some(own) => own.until_replaced(store, deadline, LEADER_INTERVAL).await,
                None => std::future::pending().await,
            }
        };
        let result = tokio::select! {
            biased;
            result = self.send(row, &affinity, store, request, bounds, deadline) => result,
            error = replaced => Err(TransportError::NoAnswer { to: store, why: error.message }),
            leader = affinity.until_replaced(store), if shape.needs_leader => {
                if follows_leader {
                    affinity.state.lock().follow(leader, state.epoch);
                }
                let why = format!("store {leader} has become the leader");
                Err(TransportError::NoAnswer { to: store, why })
            }
        };
        match result {
            Ok((answer, leader)) => {
                sent.is_answered = id_ms == 0 || is_job || answer.decides_all_writes();
                drop(sent);
                if let Some(leader) = leader.filter(|it| follows_leader && *it != store) {
                    affinity.state.lock().follow(leader, state.epoch);
                }
                Ok(Delivery::Answered(store, answer.into()))
            }
            Err(failure) => {
                match &failure {
                    TransportError::Unreachable { .. } => sent.id_ms = 0,
                    TransportError::Refused(it) if !it.is_unknown() || is_moved(it) => {
                        sent.id_ms = 0;
                    }
                    _ => {}
                }
                let is_kept = is_sticky && matches!(failure, TransportError::Refused(_));
                let source = if is_kept { Source::KeptReplica } else { Source::Replica };
                Ok(Delivery::Failed(store, source, failure))
            }
        }
    }

    /// Turns away from a store that is shutting down, while it can still hand over. It rejects each of these requests.
    pub(crate) async fn leave_store(&self, store: StoreId, deadline: Instant) {
        let (tables, mut handovers) = (self.namespaces.tables(), Vec::new());
        for id in self.affinities.note_stopping(store) {
            let has_others = |row: &&NamespaceRow| {
                tables.holders(self.regions.region_of(row)).iter().any(|it| *it != store)
            };
            if let Some(row) = tables.row(id).filter(|row| !row.deleted).filter(has_others) {
                handovers.push(self.forward(row, Request::CatchUp(Default::default()), deadline));
            }
        }
        // After a failure, the namespace's next request changes the replica.
        futures::future::join_all(handovers).await;
    }

    /// Changes the replica of an eventual namespace, once the requests in flight have ended. While the old replica
    /// answers, the store turns only to one that has caught up with it, so clients keep seeing their own writes. Until
    /// then it stays with the old one, or fails the request if that one no longer serves.
    async fn hand_over(
        &self,
        row: &NamespaceRow,
        affinity: &Arc<Affinity>,
        (from, to): (StoreId, StoreId),
        search: &Search<'_>,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let is_patient = search.started.elapsed() < HANDOVER_TIMEOUT;
        let is_optional = to == self.me && search.may_offer(self.regions.region_of(row), from);
        let exclusive = timeout_at(deadline, affinity.gate.write()).await;
        let _exclusive = exclusive.map_err(|_| TransportError::Refused(late()))?;
        let state = *affinity.state.lock();
        if state.store != from || (is_optional && state.is_staying()) {
            return Ok(());
        }
        let ask = async |store, request| {
            let until = deadline.min(Instant::now() + HANDOVER_TIMEOUT);
            self.send(row, affinity, store, request, (0, None), until)
                .await
                .map(|(answer, _)| answer)
        };
        let position = Request::Inspect(Inspect { subject: Subject::Position.into() });
        let position = match self.regions.is_silent(from) {
            true => None,
            false => match ask(from, position).await {
                Ok(answer) => answer.only::<Replica>().await.ok().map(|replica| replica.session),
                // It holds writes, and its replica is about to open.
                Err(TransportError::Refused(error)) if is_moved(&error) && is_patient => {
                    return Err(TransportError::Refused(error));
                }
                Err(_) => None,
            },
        };
        match ask(to, Request::CatchUp(position.clone().unwrap_or_default())).await {
            Ok(_) => {}
            Err(TransportError::Refused(it))
                if it.reason == Reason::StaleReplica && is_optional =>
            {
                affinity.state.lock().stays_until = Some(Instant::now() + HANDOVER_INTERVAL);
                return Ok(());
            }
            // The caller's request was not sent.
            Err(TransportError::NoAnswer { to, why }) => {
                return Err(TransportError::Unreachable { to, why });
            }
            Err(failure) => return Err(failure),
        }
        let state = &mut *affinity.state.lock();
        // Writes to this store's own replica are not recorded.
        if from == self.me && position.as_ref().is_none_or(|token| !token.is_empty()) {
            state.sent_ms = state.sent_ms.max(self.id_clock_ms());
        }
        state.move_to(to, position.is_some());
        Ok(())
    }

    /// Makes one attempt. Also returns the leader of a strong namespace, if this store can reach it.
    async fn send(
        &self,
        row: &NamespaceRow,
        affinity: &Arc<Affinity>,
        store: StoreId,
        request: Request,
        (doubt_through_ms, latest_id_ms): (u64, Option<u64>),
        deadline: Instant,
    ) -> Result<(Answer, Option<StoreId>), TransportError> {
        let shape = Shape::of(&request);
        let lane = if shape.is_bulk { Lane::Bulk } else { Lane::Forward };
        let message = peer_request::Body::Forward(Forward {
            namespace_id: row.id,
            generation: row.generation,
            row: row.encode_to_vec().into(),
            metadata_index: self.namespaces.applied_index(),
            doubt_through_ms,
            latest_id_ms,
            min_epoch: affinity.state.lock().epoch,
            request: Some(request),
            ..Forward::default()
        });
        let timeout = deadline.saturating_duration_since(Instant::now());
        let response =
            self.regions.call(store, lane, self.regions.region_of(row), message, timeout);
        let reply = answer::reply_of(response.await?)?;
        if !shape.writes && store != self.me {
            self.regions.note_read_elsewhere(row);
        }
        let is_strong = reply.mode() == kv::Mode::Strong;
        if reply.mode() != kv::Mode::Unspecified {
            let state = &mut *affinity.state.lock();
            if reply.epoch >= state.epoch {
                state.mode = Some((row.settled_attempt, is_strong));
            }
            state.epoch = state.epoch.max(reply.epoch);
        }
        if let Some(error) = reply.error {
            return Err(TransportError::Refused(Error::from_wire(error)));
        }
        let leader = StoreId::new(reply.leader.into());
        let leader = leader.filter(|leader| is_strong && !self.regions.is_silent(*leader));
        Ok((Answer::new(self.regions.clone(), affinity.clone(), store, lane, reply), leader))
    }
}

fn late() -> Error {
    let text = "the deadline passed before this store could forward the request to a replica";
    Error::new(Reason::DeadlineExceeded, text).outcome(Outcome::NotApplied)
}
