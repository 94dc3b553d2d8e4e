//! Pure state machine with which a region's leader drives a mode switch.
//!
//! Chooses the next request or proposal from the region's committed state, the desired mode and the replicas'
//! responses. [`driver`] does the I/O, [`rdb_region::switching`] validates the steps, and [`super::eventual`]
//! responds on each replica.
//!
//! ```text
//! current      desired     step
//! strong       eventual    SetEventual
//! eventual     strong      drain: poll all replicas until the backlog is small, then BeginSeal
//! sealing      strong      report: poll each participant again, now that it rejects writes
//!                          promise: send the fence, and ask each to hold exactly that
//!                          Seal if all agree; AbortSeal on timeout or mismatch
//! sealing      otherwise   AbortSeal
//! eventual     eventual    if a store was retired or a split or merge is due: as for strong, but the Seal reopens the namespace
//! already as desired       AbortSeal, to record the attempt in the region
//! ```
//!
//! # Invariants
//!
//! - All state can be rebuilt from the log and the replicas, except which optional participants failed a seal. A
//!   new leader reaches the same fence, because participants accept no writes.
//! - `BeginSeal` is proposed only when every participant has responded and has a small backlog. Writes continue
//!   until then.
//! - `Seal` is proposed only when every participant has promised the same vector and digest in the seal's epoch.
//!   Only the digest of a partial replica may differ. That replica then quarantines its writes beyond the fence, and resyncs.

pub mod driver;

use super::desired_state::DesiredMode;
use rdb_proto::convert::vector_to_wire;
use rdb_proto::raft::switch_step::Step;
use rdb_proto::raft::{
    AbortSeal, AskSealing, BeginSeal, OriginHolder, Seal, SetEventual, SwitchProgress, SwitchStep,
};
use rdb_region::eventual::reports::is_lost;
use rdb_region::members::stores_to_wire;
use rdb_region::state::NamespaceState;
use rdb_region::switching::Members;
use rdb_types::{
    Digest, Dot, Epoch, Mode, NamespaceId, Skipped, StoreId, Timestamp, VersionVector,
};
use std::collections::{BTreeMap, BTreeSet};

/// The number of writes that a replica may lack when a seal begins: a few milliseconds' worth.
pub(crate) const DRAINED_WRITES: u64 = 2000;
/// The size limit of those writes. A disk can store this much within the seal timeout.
pub(crate) const DRAINED_BYTES: u64 = 16 << 20;

/// The drain rounds after which an optional participant is left out if none of its writes has replicated.
/// They take at least 2.5 s, and must fit in the default `switch_timeout`.
const STALLED_ROUNDS: u32 = 250;

/// A replica's report of its synced state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReplicaReport {
    /// The epoch of the report.
    pub epoch: Epoch,
    /// The replica has each origin's writes up to these sequence numbers.
    pub vector: VersionVector,
    /// The digest of the live records.
    pub digest: Digest,
    /// The time up to which the replica has expired records.
    pub expired_through_ms: u64,
    /// Whether it holds writes beyond its vector.
    pub partial: bool,
    /// An upper bound on the replica's timestamps.
    pub last_timestamp: Timestamp,
    /// The sequence number up to which each origin log is truncated. Those writes cannot be sent individually.
    pub truncated: VersionVector,
    /// The average size of an entry in those logs.
    pub entry_bytes: u64,
    /// An estimate of the hidden rows that it must remove before it can promise.
    pub unswept_rows: u64,
    /// The sequence numbers that have no write.
    pub skipped: Skipped,
}

/// The leader's local inputs to a switch.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'f> {
    /// The namespace's id.
    pub namespace: NamespaceId,
    /// Its committed state.
    pub state: &'f NamespaceState,
    /// Its desired mode.
    pub desired: &'f DesiredMode,
    /// The region's replicas.
    pub members: &'f Members,
}

impl Facts<'_> {
    /// Whether the switch is complete: the region has reached the desired mode of this attempt, or has seen a later
    /// attempt.
    pub fn is_complete(&self) -> bool {
        let Facts { state, desired, .. } = self;
        state.attempt > desired.attempt
            || (state.attempt == desired.attempt
                && state.mode == desired.target
                && state.sealing.is_none()
                && state.fence_due.is_none())
    }

    /// Whether a seal is wanted, and has not begun.
    fn needs_drain(&self) -> bool {
        let Facts { state, desired, .. } = self;
        let wants_seal = desired.target == Mode::Strong || state.fence_due.is_some();
        wants_seal && state.mode == Mode::Eventual && state.sealing.is_none()
    }

    /// Whether a seal has yet to begin, and neither a switch nor the departure of a `retired` replica needs it.
    fn drains_only_for_split(&self, retired: &BTreeSet<StoreId>) -> bool {
        self.needs_drain()
            && self.desired.target == Mode::Eventual
            && (self.state.pending_split.as_ref().is_some_and(|split| split.is_due)
                || self.state.closing.is_some())
            && self.members.all.is_disjoint(retired)
    }

    /// Whether the operator has accepted a seal without `store`.
    fn may_leave_out(&self, store: &StoreId) -> bool {
        let for_switch =
            self.desired.target == Mode::Strong && self.desired.accept_missing.contains(store);
        for_switch || self.state.fence_due.iter().any(|missing| missing.contains(store))
    }

    /// Whether partial replicas take part in a seal. They must if a switch goes ahead without a store, because that may be
    /// the source of their sync.
    fn admits_partial(&self, is_present: impl Fn(&StoreId) -> bool) -> bool {
        let DesiredMode { target, accept_missing, .. } = self.desired;
        *target == Mode::Strong && !accept_missing.intersection(&self.members.all).all(is_present)
    }

    /// Finds the writes that only optional participants hold.
    fn unreplicated<'r>(
        &self,
        reports: impl Iterator<Item = (&'r StoreId, &'r ReplicaReport)>,
    ) -> Unreplicated {
        let (optional, required): (Vec<_>, Vec<_>) =
            reports.partition(|(store, _)| self.may_leave_out(store));
        let mut found = Unreplicated::new();
        for (store, held) in optional {
            for (origin, last) in held.vector.iter() {
                let replicated = required.iter().map(|(_, it)| it.vector.get(origin)).max();
                let first =
                    replicated.filter(|it| *it < last).map(|it| Dot { origin, sequence: it + 1 });
                found.extend(first.map(|first| (*store, first)));
            }
        }
        found
    }
}

/// Optional participants, each with the first write of an origin that it holds and no required participant does.
type Unreplicated = Vec<(StoreId, Dot)>;

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Poll a replica, and pass its response and the round to [`SwitchMachine::on_response`].
    Ask {
        /// The replica to poll.
        to: StoreId,
        /// The request.
        ask: AskSealing,
        /// The polling round.
        round: u64,
    },
    /// Propose a step, and call [`SwitchMachine::proposed`] when the proposal ends.
    Propose(SwitchStep),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    /// The next action follows from the committed state.
    #[default]
    Idle,
    /// A polling round is in flight.
    Polling {
        polled: BTreeSet<StoreId>,
        answers: BTreeMap<StoreId, Result<ReplicaReport, String>>,
        /// The fence and expiry cutoff that the replicas must promise. `None` if they only report their state.
        fence: Option<(VersionVector, u64)>,
    },
    /// A proposed step is in flight.
    Proposed,
}

/// The state machine of one namespace's mode switch in one region, while this replica leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SwitchMachine {
    /// The epoch and attempt that the phase belongs to.
    epoch_and_attempt: (u64, u64),
    phase: Phase,
    round: u64,
    /// The backlog seen in the last round, for progress reports.
    remaining_writes: u64,
    waiting_for: BTreeMap<StoreId, String>,
    /// Optional participants that responded but then failed a seal, or whose writes do not replicate. The next seal
    /// excludes them.
    excluded: BTreeSet<StoreId>,
    /// The writes that the drain or the current promises wait for.
    unreplicated: Unreplicated,
    /// The number of drain rounds in which they have stayed the same.
    stalled_rounds: u32,
}

impl SwitchMachine {
    /// Compares the committed state with the desired mode, and returns the next actions.
    pub fn advance(&mut self, facts: Facts<'_>) -> Vec<Effect> {
        let epoch_and_attempt = (facts.state.epoch.0, facts.desired.attempt);
        if self.epoch_and_attempt != epoch_and_attempt {
            if self.epoch_and_attempt.1 != epoch_and_attempt.1 {
                self.excluded.clear();
            }
            self.epoch_and_attempt = epoch_and_attempt;
            self.unreplicated.clear();
            self.phase = Phase::Idle;
        }
        if self.phase != Phase::Idle || facts.is_complete() {
            return Vec::new();
        }
        let Facts { state, desired, members, .. } = facts;
        let is_superseded = desired.attempt > state.attempt;
        let wants_seal = desired.target == Mode::Strong || state.fence_due.is_some();
        match (&state.sealing, state.mode, desired.target) {
            (Some(_), _, _) if is_superseded || !wants_seal => {
                self.propose(facts, abort("the switch was cancelled or superseded"))
            }
            (Some(sealing), _, _) => self.ask(facts, sealing.participants.clone(), None),
            (None, Mode::Strong, Mode::Eventual) => {
                self.propose(facts, Step::SetEventual(SetEventual {}))
            }
            (None, Mode::Eventual, Mode::Strong) => self.ask(facts, members.all.clone(), None),
            (None, Mode::Eventual, Mode::Eventual) if wants_seal && !is_superseded => {
                self.ask(facts, members.all.clone(), None)
            }
            (None, _, _) => self.propose(facts, abort("")),
        }
    }

    /// Whether the last round has ended, and found a store that is not ready.
    fn is_held_up(&self) -> bool {
        self.phase == Phase::Idle && !self.waiting_for.is_empty()
    }

    /// Whether responses to `round` are still awaited.
    pub(crate) fn awaits(&self, round: u64) -> bool {
        matches!(self.phase, Phase::Polling { .. }) && self.round == round
    }

    /// Handles a replica's response, or its failure to respond.
    pub fn on_response(
        &mut self,
        facts: Facts<'_>,
        from: StoreId,
        round: u64,
        answer: Result<ReplicaReport, String>,
    ) -> Vec<Effect> {
        if self.epoch_and_attempt != (facts.state.epoch.0, facts.desired.attempt)
            || round != self.round
        {
            return self.advance(facts);
        }
        let Phase::Polling { polled, answers, fence } = &mut self.phase else {
            return Vec::new();
        };
        if !polled.contains(&from) {
            return Vec::new();
        }
        // Round numbers restart with each leadership, so an old response may carry this round's number. It describes
        // the state before the seal began. The real response to this round will also arrive.
        if answer.as_ref().is_ok_and(|held| held.epoch != facts.state.epoch) {
            return Vec::new();
        }
        answers.insert(from, answer);
        if answers.len() < polled.len() {
            return Vec::new();
        }
        let (answers, fence) = (std::mem::take(answers), fence.take());
        self.phase = Phase::Idle;
        match &facts.state.sealing {
            None => self.on_drain_round(facts, answers),
            Some(_) => self.on_seal_round(facts, answers, fence),
        }
    }

    /// Records that a proposal was committed, rejected or has an unknown outcome. The committed state decides what
    /// follows.
    pub fn proposed(&mut self) {
        if self.phase == Phase::Proposed {
            self.phase = Phase::Idle;
        }
    }

    /// Aborts a seal that has timed out.
    pub fn on_seal_timeout(&mut self, facts: Facts<'_>) -> Vec<Effect> {
        if facts.state.sealing.is_none() || self.phase == Phase::Proposed {
            return Vec::new();
        }
        if let Phase::Polling { polled, answers, .. } = &self.phase {
            for store in polled.iter().filter(|store| !answers.contains_key(*store)) {
                self.waiting_for.entry(*store).or_insert_with(|| "it does not answer".to_owned());
            }
        }
        let excluded = self.waiting_for.keys();
        let excluded = excluded.filter(|store| facts.may_leave_out(store));
        self.excluded.extend(excluded);
        let why = match self.why().as_str() {
            "" => "it took too long".to_owned(),
            why => why.to_owned(),
        };
        self.propose(facts, abort(&why))
    }

    /// The progress of the switch.
    pub fn progress(&self, facts: Facts<'_>) -> SwitchProgress {
        let step = match (&facts.state.sealing, facts.state.mode, facts.desired.target) {
            (Some(_), _, _) => "sealing",
            (None, Mode::Eventual, Mode::Strong) => "draining",
            _ => "installing",
        };
        SwitchProgress {
            step: step.to_owned(),
            remaining_writes: self.remaining_writes,
            waiting_for: self.waiting_for.keys().map(|id| u32::from(id.get())).collect(),
            why: self.why(),
            attempt: facts.desired.attempt,
            estimated_write_pause_us: 0,
        }
    }

    fn why(&self) -> String {
        let parts = self.waiting_for.iter();
        let parts: Vec<_> = parts.map(|(store, why)| format!("store {store}: {why}")).collect();
        parts.join("; ")
    }

    fn propose(&mut self, facts: Facts<'_>, step: Step) -> Vec<Effect> {
        self.phase = Phase::Proposed;
        vec![Effect::Propose(SwitchStep {
            namespace_id: facts.namespace.0,
            attempt: facts.desired.attempt,
            expected_epoch: facts.state.epoch.0,
            step: Some(step),
        })]
    }

    fn ask(
        &mut self,
        facts: Facts<'_>,
        polled: BTreeSet<StoreId>,
        fence: Option<(VersionVector, u64, Vec<OriginHolder>)>,
    ) -> Vec<Effect> {
        self.round += 1;
        let ask = AskSealing {
            namespace_id: facts.namespace.0,
            epoch: facts.state.epoch.0,
            promise: fence.is_some(),
            ..AskSealing::default()
        };
        let ask = match &fence {
            None => ask,
            Some((fence, cutoff_ms, holders)) => AskSealing {
                fence: vector_to_wire(fence),
                expiry_cutoff_ms: *cutoff_ms,
                holders: holders.clone(),
                ..ask
            },
        };
        let effects = polled
            .iter()
            .map(|to| Effect::Ask { to: *to, ask: ask.clone(), round: self.round })
            .collect();
        self.phase = Phase::Polling {
            polled,
            answers: BTreeMap::new(),
            fence: fence.map(|(fence, cutoff_ms, _)| (fence, cutoff_ms)),
        };
        effects
    }

    /// Handles a complete drain round, with writes still enabled. Begins the seal if the backlog is small enough.
    fn on_drain_round(
        &mut self,
        facts: Facts<'_>,
        answers: BTreeMap<StoreId, Result<ReplicaReport, String>>,
    ) -> Vec<Effect> {
        self.excluded.retain(|store| facts.may_leave_out(store));
        let included = answers.iter().filter(|(store, _)| !self.excluded.contains(store));
        let included = Vec::from_iter(
            included.filter_map(|(store, answer)| Some((store, answer.as_ref().ok()?))),
        );
        let logs = || included.iter().map(|(_, held)| (&held.vector, &held.truncated));
        let sizes = answers.values().flatten().map(|held| held.entry_bytes);
        let entry_bytes = sizes.max().unwrap_or_default();
        let (mut all_writes, mut skipped) = (VersionVector::new(), Skipped::default());
        for (_, held) in &included {
            all_writes.join(&held.vector);
            skipped.join(&held.skipped);
        }
        let admits_partial = facts.admits_partial(|store| included.iter().any(|it| it.0 == store));
        let (mut missing, mut left_out) = (0, BTreeSet::new());
        self.waiting_for.clear();
        for (store, answer) in &answers {
            let why = match answer {
                Err(why) => Some(why.clone()),
                Ok(held) if held.partial && !admits_partial => {
                    Some("it is running an anti-entropy sync".to_owned())
                }
                Ok(held) if held.unswept_rows > DRAINED_WRITES => {
                    Some("it is removing the elements of a deleted collection, or running a large command".to_owned())
                }
                Ok(held) if is_lost(&held.vector, logs()) => {
                    missing += skipped.writes(&held.vector, &all_writes);
                    Some(
                        "it lacks writes that are no longer in any log, and needs an anti-entropy sync first"
                            .to_owned(),
                    )
                }
                Ok(held) => {
                    let writes = skipped.writes(&held.vector, &all_writes);
                    missing += writes;
                    let max_missing = DRAINED_WRITES.min(DRAINED_BYTES / entry_bytes.max(1));
                    (writes > max_missing).then(|| format!("{writes} writes are missing there"))
                }
            };
            match why {
                Some(_) if facts.may_leave_out(store) => {
                    left_out.insert(*store);
                }
                Some(why) => {
                    self.waiting_for.insert(*store, why);
                }
                None if self.excluded.contains(store) => {
                    left_out.insert(*store);
                }
                None => {}
            }
        }
        self.remaining_writes = missing;
        if !self.waiting_for.is_empty() {
            // A store that is down or syncing shows no progress for reasons of its own.
            let is_receiving = |store| answers[store].as_ref().is_ok_and(|held| !held.partial);
            let are_receiving = self.waiting_for.keys().all(is_receiving);
            self.exclude_if_stalled(
                facts.unreplicated(included.into_iter().filter(|_| are_receiving)),
            );
            return Vec::new();
        }
        // A store that failed in an earlier seal is tried again if there is no quorum without it.
        if !self.excluded.is_empty() && !facts.members.is_quorum(&(&facts.members.all - &left_out))
        {
            self.excluded.clear();
            return Vec::new();
        }
        let begin = BeginSeal { accept_missing: stores_to_wire(&left_out) };
        self.propose(facts, Step::BeginSeal(begin))
    }

    fn exclude_if_stalled(&mut self, unreplicated: Unreplicated) {
        let is_stalled = !unreplicated.is_empty() && unreplicated == self.unreplicated;
        self.stalled_rounds = if is_stalled { self.stalled_rounds + 1 } else { 0 };
        if self.stalled_rounds >= STALLED_ROUNDS {
            self.excluded.extend(unreplicated.iter().map(|(store, _)| *store));
        }
        self.unreplicated = unreplicated;
    }

    /// Handles a complete round of a seal, in which no participant accepts writes.
    fn on_seal_round(
        &mut self,
        facts: Facts<'_>,
        answers: BTreeMap<StoreId, Result<ReplicaReport, String>>,
        fence: Option<(VersionVector, u64)>,
    ) -> Vec<Effect> {
        let admits_partial = facts.admits_partial(|store| answers.contains_key(store));
        let mut held = BTreeMap::new();
        self.waiting_for.clear();
        for (store, answer) in answers {
            match answer {
                Ok(answer) if answer.partial && !admits_partial => {
                    self.waiting_for
                        .insert(store, "its anti-entropy sync is incomplete".to_owned());
                }
                Ok(answer) => {
                    held.insert(store, answer);
                }
                Err(why) => {
                    self.waiting_for.insert(store, why);
                }
            }
        }
        let unreplicated = std::mem::take(&mut self.unreplicated);
        if held.keys().all(|store| facts.may_leave_out(store)) {
            // No required participant could fetch these writes for its promise.
            self.excluded.extend(unreplicated.into_iter().map(|(store, _)| store));
        }
        if !self.waiting_for.is_empty() {
            return Vec::new();
        }
        let Some((fence, cutoff_ms)) = fence else {
            return self.ask_promises(facts, &held);
        };
        // If all are partial, the seal keeps the records beyond the fence that the first one has.
        let digest = held
            .values()
            .min_by_key(|held| held.partial)
            .map(|held| held.digest)
            .unwrap_or_default();
        if held
            .values()
            .any(|held| held.vector != fence || (held.digest != digest && !held.partial))
        {
            let stores: Vec<_> = held.keys().map(StoreId::to_string).collect();
            let why = format!(
                "stores {} have seen the same writes and hold different data; it is compared and repaired while the namespace is eventual",
                stores.join(", ")
            );
            return self.propose(facts, abort(&why));
        }
        let last_timestamp = held.values().map(|held| held.last_timestamp).max();
        let seal = Seal {
            fence: vector_to_wire(&fence),
            digest: digest.to_bytes().to_vec().into(),
            expiry_cutoff_ms: cutoff_ms,
            last_timestamp: last_timestamp.unwrap_or_default().0,
            participants: stores_to_wire(&held.keys().copied().collect()),
            reopen: facts.desired.target == Mode::Eventual,
        };
        self.propose(facts, Step::Seal(seal))
    }

    fn ask_promises(
        &mut self,
        facts: Facts<'_>,
        held: &BTreeMap<StoreId, ReplicaReport>,
    ) -> Vec<Effect> {
        let (mut fence, mut cutoff_ms) = (VersionVector::new(), 0);
        for held in held.values() {
            fence.join(&held.vector);
            cutoff_ms = cutoff_ms.max(held.expired_through_ms);
        }
        // Among the replicas with all of an origin's writes, picks the one whose log goes back furthest.
        let holder_of = |origin, last| {
            let holders = held.iter().filter(|(_, held)| held.vector.get(origin) == last);
            let holder = holders.min_by_key(|(_, held)| held.truncated.get(origin));
            holder.map(|(store, _)| u32::from(store.get()))
        };
        let holders = fence
            .iter()
            .filter_map(|(origin, last)| {
                Some(OriginHolder {
                    origin: u32::from(origin.get()),
                    store_id: holder_of(origin, last)?,
                })
            })
            .collect();
        self.unreplicated = facts.unreplicated(held.iter());
        let polled = held.keys().copied().collect();
        self.ask(facts, polled, Some((fence, cutoff_ms, holders)))
    }
}

fn abort(why: &str) -> Step {
    Step::AbortSeal(AbortSeal { why: why.to_owned() })
}

#[cfg(test)]
mod tests;
