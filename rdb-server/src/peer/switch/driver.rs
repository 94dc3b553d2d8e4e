//! Runs a region's mode switches while this replica is the leader.
//!
//! Handles polling, request timeouts and the seal timeout. [`super::SwitchMachine`] decides what to send and
//! propose.
//!
//! Invariant: no state outlives leadership. A new leader starts from the committed state.

use super::{Effect, Facts, ReplicaReport, SwitchMachine};
use crate::config::LiveConfig;
use crate::peer::Peer;
use crate::peer::desired_state::{DesiredMode, DesiredState};
use crate::peer::sleep::DORMANT_INTERVAL;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rdb_proto::convert::{skipped, vector};
use rdb_proto::raft::{
    self, AskSealing, SealingReply, SwitchProgress, SwitchStep, command, command_outcome,
    peer_request, peer_response,
};
use rdb_raft::transport::{Lane, SharedTransport};
use rdb_region::state::NamespaceState;
use rdb_region::switching::Members;
use rdb_runtime::error::Error;
use rdb_types::{Digest, Epoch, Mode, NamespaceId, StoreId, Timestamp};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The poll interval while no switch is in progress.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
/// The poll interval during a switch.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
/// The timeout for a replica's report. During a seal, the seal timeout limits the overall wait.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for committing a step.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial and maximum backoff after an aborted seal, which doubles each time. The cause takes a while to fix, and
/// each seal pauses writes.
const ABORT_BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));

/// Namespaces that are fenced at a time when a store leaves. With more, seals would wait for each other and time out.
const CONCURRENT_FENCES: usize = 8;

/// The progress of the switches that this replica drives.
#[derive(Clone, Default)]
pub struct Progress(Arc<Mutex<BTreeMap<NamespaceId, SwitchProgress>>>);

impl Progress {
    /// The progress of a namespace's switch, if this replica drives one.
    pub fn of(&self, namespace: NamespaceId) -> Option<SwitchProgress> {
        self.0.lock().get(&namespace).cloned()
    }
}

/// Dependencies of the switch driver.
pub struct DriverCore {
    /// This store's id.
    pub me: StoreId,
    /// The region's replica. It is dropped with the region.
    pub peer: Weak<Peer>,
    /// The transport to other stores.
    pub transport: SharedTransport,
    /// The desired modes, from the cluster metadata.
    pub desired_state: Arc<DesiredState>,
    /// The live configuration.
    pub config: LiveConfig,
    /// Receives the progress of the switches.
    pub progress: Progress,
    /// Ends the task.
    pub stop: CancellationToken,
}

struct ActiveSwitch {
    machine: SwitchMachine,
    desired: DesiredMode,
    /// The machine is not stepped before this time.
    next_step_at: Instant,
    /// The end of the backoff after an aborted seal.
    backoff_until: Instant,
    /// The backoff after the next aborted seal.
    next_backoff: Duration,
    /// The latency of the slowest response in a round.
    slowest: Duration,
    /// A shard's turn to drain and seal.
    turn: Option<OwnedSemaphorePermit>,
    /// The shard waits for its turn, and may sleep until then.
    is_queued: bool,
}

/// The result of a poll, a proposal or the wait for a turn.
enum Completion {
    Turn {
        namespace: NamespaceId,
        turn: Option<OwnedSemaphorePermit>,
    },
    Answer {
        namespace: NamespaceId,
        from: StoreId,
        round: u64,
        took: Duration,
        answer: Result<ReplicaReport, String>,
    },
    Proposed {
        namespace: NamespaceId,
        result: Result<(), Error>,
        was_abort: bool,
    },
}

/// Runs the driver until the region stops.
pub async fn run(core: DriverCore) {
    let mut desired_state = core.desired_state.subscribe();
    let Some(mut pacer) = core.peer.upgrade().map(|peer| peer.raft.sleep().pacer()) else { return };
    let mut driver = Driver { core, active: BTreeMap::new(), in_flight: FuturesUnordered::new() };
    loop {
        let is_idle = driver.active.values().all(|active| active.is_queued);
        let delay = if is_idle { IDLE_INTERVAL } else { BUSY_INTERVAL };
        tokio::select! {
            biased;
            () = driver.core.stop.cancelled() => return,
            Some(completion) = driver.in_flight.next(), if !driver.in_flight.is_empty() => {
                let Some(peer) = driver.core.peer.upgrade() else { return };
                driver.on_completion(&peer, completion);
            }
            changed = desired_state.changed() => if changed.is_err() { return },
            () = pacer.wait(delay, DORMANT_INTERVAL) => {}
        }
        let Some(peer) = driver.core.peer.upgrade() else {
            return;
        };
        driver.step_all(&peer);
    }
}

struct Driver {
    core: DriverCore,
    active: BTreeMap<NamespaceId, ActiveSwitch>,
    in_flight: FuturesUnordered<BoxFuture<'static, Completion>>,
}

/// A namespace's committed state and the region's members.
struct CommittedState {
    state: NamespaceState,
    members: Members,
    /// When the seal began to reject writes.
    sealing_since: Option<Instant>,
}

impl CommittedState {
    fn facts<'f>(&'f self, namespace: NamespaceId, desired: &'f DesiredMode) -> Facts<'f> {
        Facts { namespace, state: &self.state, desired, members: &self.members }
    }
}

fn committed_state(peer: &Peer, namespace: NamespaceId) -> Option<CommittedState> {
    let (state, sealing_since) = peer.cell().with(|summary| {
        let state = summary.namespaces.get(&namespace)?.clone();
        let pause = summary.pauses.get(&namespace);
        Some((state, pause.and_then(|pause| pause.since)))
    })?;
    Some(CommittedState {
        state,
        members: Members {
            voters: peer.quorum().voters().into_iter().collect(),
            all: peer.quorum().replicas(),
        },
        sealing_since,
    })
}

impl Driver {
    /// Steps every namespace that has not reached its desired mode.
    fn step_all(&mut self, peer: &Arc<Peer>) {
        if !peer.quorum().is_leader() {
            if !self.active.is_empty() {
                self.active.clear();
                self.core.progress.0.lock().clear();
            }
            return;
        }
        let held = peer.cell().with(|summary| Vec::from_iter(summary.namespaces.keys().copied()));
        let desired_state = self.core.desired_state.of(held.into_iter());
        self.active.retain(|namespace, _| desired_state.contains_key(namespace));
        let mut fences = 0;
        for (namespace, desired) in desired_state {
            let Some(committed) = committed_state(peer, namespace) else {
                continue;
            };
            if committed.facts(namespace, &desired).is_complete() {
                if self.active.remove(&namespace).is_some() {
                    self.core.progress.0.lock().remove(&namespace);
                }
                continue;
            }
            let is_fence = desired.target == Mode::Eventual && committed.state.fence_due.is_some();
            let is_new = !self.active.contains_key(&namespace) && committed.state.sealing.is_none();
            fences += usize::from(is_fence);
            if is_fence && is_new && fences > CONCURRENT_FENCES {
                continue;
            }
            self.step(peer, namespace, desired, &committed);
        }
    }

    fn step(
        &mut self,
        peer: &Arc<Peer>,
        namespace: NamespaceId,
        desired: DesiredMode,
        committed: &CommittedState,
    ) {
        let now = Instant::now();
        let active = self.active.entry(namespace).or_insert_with(|| ActiveSwitch {
            machine: SwitchMachine::default(),
            desired: desired.clone(),
            next_step_at: now,
            backoff_until: now,
            next_backoff: ABORT_BACKOFF.0,
            slowest: Duration::ZERO,
            turn: None,
            is_queued: false,
        });
        if active.desired.attempt != desired.attempt {
            active.next_backoff = ABORT_BACKOFF.0;
        }
        active.desired = desired;
        let facts = committed.facts(namespace, &active.desired);
        let time_limit = self.core.config.load().consistency.seal_timeout;
        let mut effects = Vec::new();
        let is_due = now >= active.next_step_at;
        let needs_turn =
            facts.state.shard.is_some() && facts.needs_drain() && active.turn.is_none();
        let was_queued = std::mem::replace(&mut active.is_queued, needs_turn && is_due);
        if !active.is_queued {
            peer.wake();
        } else if !was_queued {
            let turns = self.core.desired_state.clone();
            self.in_flight.push(Box::pin(async move {
                Completion::Turn { namespace, turn: turns.take_turn().await }
            }));
        }
        if is_due && !needs_turn {
            let since = committed.sealing_since;
            if since.is_some_and(|since| now.saturating_duration_since(since) >= time_limit) {
                effects = active.machine.on_seal_timeout(facts);
            }
            effects.extend(active.machine.advance(facts));
            active.next_step_at = now + BUSY_INTERVAL;
        }
        self.publish(namespace, committed);
        self.perform(peer, namespace, effects);
    }

    fn publish(&self, namespace: NamespaceId, committed: &CommittedState) {
        if let Some(active) = self.active.get(&namespace) {
            let mut progress = active.machine.progress(committed.facts(namespace, &active.desired));
            // A seal takes two polling rounds and two log entries, each of which is also a round trip.
            progress.estimated_write_pause_us = active.slowest.as_micros() as u64 * 4;
            self.core.progress.0.lock().insert(namespace, progress);
        }
    }

    fn on_completion(&mut self, peer: &Arc<Peer>, completion: Completion) {
        match completion {
            Completion::Turn { namespace, turn } => {
                if let Some(active) = self.active.get_mut(&namespace).filter(|it| it.is_queued) {
                    (active.turn, active.is_queued) = (turn, false);
                }
            }
            Completion::Answer { namespace, from, round, took, answer } => {
                let (Some(committed), Some(active)) =
                    (committed_state(peer, namespace), self.active.get_mut(&namespace))
                else {
                    return;
                };
                active.slowest = took.max(active.slowest / 2);
                // A late response for an aborted seal must not shorten the backoff.
                if Instant::now() < active.backoff_until && !active.machine.awaits(round) {
                    return;
                }
                let facts = committed.facts(namespace, &active.desired);
                // A replica that is disconnected during a seal rejects writes until it reconnects, and a split can wait.
                let must_wait = !peer.contacts.is_steady(from)
                    && peer.cell().with(|summary| facts.drains_only_for_split(&summary.retired));
                let answer = match answer {
                    Ok(_) if must_wait => Err("it was unreachable a moment ago".to_owned()),
                    answer => answer,
                };
                let effects = active.machine.on_response(facts, from, round, answer);
                // A shard that waits for a store must not hold up those that do not.
                if active.turn.is_some() && facts.needs_drain() && active.machine.is_held_up() {
                    (active.turn, active.next_step_at) = (None, Instant::now() + IDLE_INTERVAL);
                }
                self.publish(namespace, &committed);
                self.perform(peer, namespace, effects);
            }
            Completion::Proposed { namespace, result, was_abort } => {
                if let Err(error) = &result {
                    tracing::debug!(
                        region = peer.id().0,
                        namespace_id = namespace.0,
                        %error,
                        "could not commit a mode switch step"
                    );
                }
                if let Some(active) = self.active.get_mut(&namespace) {
                    active.machine.proposed();
                    // A step that was just rejected would be rejected again if retried immediately.
                    let delay = match result {
                        Ok(()) if was_abort => {
                            let delay = active.next_backoff;
                            (active.backoff_until, active.turn) = (Instant::now() + delay, None);
                            active.next_backoff = (delay * 2).min(ABORT_BACKOFF.1);
                            delay
                        }
                        Ok(()) => Duration::ZERO,
                        Err(_) => BUSY_INTERVAL,
                    };
                    active.next_step_at = Instant::now() + delay;
                }
            }
        }
    }

    fn perform(&mut self, peer: &Arc<Peer>, namespace: NamespaceId, effects: Vec<Effect>) {
        for effect in effects {
            let completion = match effect {
                Effect::Ask { to, ask, round } => self.ask(peer, namespace, to, ask, round),
                Effect::Propose(step) => propose(peer.clone(), namespace, step),
            };
            self.in_flight.push(completion);
        }
    }

    fn ask(
        &self,
        peer: &Arc<Peer>,
        namespace: NamespaceId,
        to: StoreId,
        ask: AskSealing,
        round: u64,
    ) -> BoxFuture<'static, Completion> {
        let sent_at = Instant::now();
        let request = peer_request::Body::AskSealing(ask);
        let answer: BoxFuture<'static, Result<peer_response::Body, String>> = if to == self.core.me
        {
            let answer = peer.handle(to, request, POLL_TIMEOUT);
            Box::pin(async move { answer.await.map_err(|error| error.to_string()) })
        } else {
            let answer =
                self.core.transport.call(to, Lane::Control, peer.id(), request, POLL_TIMEOUT);
            Box::pin(async move { answer.await.map_err(|error| error.to_string()) })
        };
        Box::pin(async move {
            let answer = match tokio::time::timeout(POLL_TIMEOUT, answer).await {
                Ok(Ok(peer_response::Body::Sealing(reply))) => decode_reply(&reply),
                Ok(Ok(_)) => Err("unexpected response".to_owned()),
                Ok(Err(why)) => Err(why),
                Err(_) => Err(format!("no answer within {} ms", POLL_TIMEOUT.as_millis())),
            };
            Completion::Answer { namespace, from: to, round, took: sent_at.elapsed(), answer }
        })
    }
}

fn decode_reply(reply: &SealingReply) -> Result<ReplicaReport, String> {
    let invalid = || "invalid response".to_owned();
    Ok(ReplicaReport {
        epoch: Epoch(reply.epoch),
        vector: vector(&reply.vector).ok_or_else(invalid)?,
        digest: Digest::from_bytes(&reply.digest).ok_or_else(invalid)?,
        expired_through_ms: reply.expired_through_ms,
        partial: reply.partial,
        last_timestamp: Timestamp(reply.last_timestamp),
        truncated: vector(&reply.truncated).ok_or_else(invalid)?,
        entry_bytes: reply.entry_bytes,
        unswept_rows: reply.unswept_rows,
        skipped: skipped(&reply.skipped).ok_or_else(invalid)?,
    })
}

fn propose(
    peer: Arc<Peer>,
    namespace: NamespaceId,
    step: SwitchStep,
) -> BoxFuture<'static, Completion> {
    use rdb_proto::raft::switch_step::Step;
    let message = match &step.step {
        Some(Step::SetEventual(_)) => "the namespace becomes eventual",
        Some(Step::BeginSeal(_)) => "the namespace is being sealed: writes are paused",
        Some(Step::Seal(seal)) if seal.reopen => {
            "fenced the namespace for a move, a split or a merge"
        }
        Some(Step::Seal(_)) => "the namespace becomes strong",
        Some(Step::AbortSeal(_)) | None => "",
    };
    let why = match &step.step {
        Some(Step::AbortSeal(abort)) => abort.why.clone(),
        _ => String::new(),
    };
    Box::pin(async move {
        let (attempt, epoch) = (step.attempt, step.expected_epoch);
        let command = raft::Command { kind: Some(command::Kind::SwitchStep(step)) };
        let result = match peer.command(command, Instant::now() + PROPOSE_TIMEOUT).await {
            Ok(command_outcome::Outcome::Error(error)) => Err(Error::from_wire(error)),
            Ok(_) => Ok(()),
            Err(error) => Err(error),
        };
        let (region, term) = (peer.id().0, peer.position().term);
        let namespace_id = namespace.0;
        match &result {
            Ok(()) if !why.is_empty() => {
                tracing::warn!(
                    region,
                    term,
                    namespace_id,
                    epoch,
                    attempt,
                    why,
                    "seal aborted: the namespace stays eventual"
                );
            }
            Ok(()) if !message.is_empty() => {
                tracing::info!(region, term, namespace_id, epoch, attempt, "{message}");
            }
            _ => {}
        }
        Completion::Proposed { namespace, result, was_abort: !why.is_empty() }
    })
}
