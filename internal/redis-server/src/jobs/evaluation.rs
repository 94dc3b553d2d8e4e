//! Evaluates the jobs of a batch in order, each after a savepoint and with its own caller's grants.

use super::client::Host;
use super::errors::too_late;
use super::job::{self, Done, Setting};
use super::layers::Layers;
use super::limits::{JOB_TIME, LINKED_RESULT_BYTES, MAX_JOB_BYTES, is_full, misfit};
use super::storage::{JobBudget, to_abort};
use super::work::{SMALL, Work, failed};
use crate::reservation::Reservation;
use crate::store::Snapshot;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::JobResult;
use rdb_proto::raft::job_outcome::{Outcome as Answer, Size};
use rdb_redis::changes::{Changes, Read};
use rdb_redis::reply::{Abort, Reply};
use rdb_redis::storage::{Budget, MAX_BYTES};
use rdb_runtime::error::{Error, Kind as ErrorKind, Outcome};
use rdb_types::Reason;
use rdb_types::collection::{Header, Kind};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::Instant;

/// The metadata key of the error that stops a script whose reply is too large to travel.
const OVERSIZED: &str = "oversized";

/// The outcome of evaluating a job.
pub(super) enum Verdict {
    /// The result holds if the batch's reads do.
    Tentative(JobResult),
    Final(Answer),
    /// The job runs alone, and failed.
    Failed(Error),
}

/// Makes the connection of a linked job run its commands in the usual way.
fn unlinked(why: &str) -> Verdict {
    Verdict::Final(failed(&Error::new(Reason::Refused, why).outcome(Outcome::NotApplied)))
}

/// One pass over the jobs of a batch. Only its result has an effect, so it can be repeated.
pub(super) struct Evaluation<'a> {
    pub(super) host: &'a Host,
    pub(super) snapshot: &'a mut dyn Snapshot,
    /// The snapshot shows them.
    pub(super) layers: &'a Layers,
    pub(super) reservation: &'a Reservation,
    pub(super) changes: Changes,
    pub(super) is_alone: bool,
    /// The conflict may have been another attempt of one of the jobs.
    pub(super) has_conflicted: bool,
}

impl Evaluation<'_> {
    /// Returns a verdict for the first job, and for as many more as fit.
    pub(super) fn run(mut self, works: &[Arc<Work>]) -> (Vec<Verdict>, Changes) {
        let (started, mut verdicts, mut result_bytes) = (Instant::now(), Vec::new(), 0);
        let mut linked = BTreeSet::new();
        for work in works {
            let verdict = self.verdict(work, &linked).unwrap_or_else(|error| match self.is_alone {
                _ if error.is_unknown()
                    || matches!(
                        error.kind,
                        Some(ErrorKind::OutOfRange | ErrorKind::CrossGroup)
                    ) =>
                {
                    Verdict::Final(failed(&error))
                }
                // Its store then starts with the reservation that a large script needs.
                _ if error.metadata.contains_key(OVERSIZED) => {
                    Verdict::Final(Answer::Declined(Size {
                        result_bytes: MAX_BYTES as u64,
                        ..SMALL
                    }))
                }
                // A job that runs by itself waits for a switch that has begun.
                _ if error.reason == Reason::WrongMode => Verdict::Final(Answer::Declined(SMALL)),
                true => Verdict::Failed(error),
                false if error.is_denial() => Verdict::Final(Answer::Declined(SMALL)),
                // A disk error does not entitle a job to the longer timeout of a large one.
                false if matches!(error.reason, Reason::NotReady | Reason::Corruption) => {
                    Verdict::Final(Answer::Long(SMALL))
                }
                false => Verdict::Final(Answer::Long(Size { is_large: true, ..SMALL })),
            });
            if let Verdict::Tentative(result) | Verdict::Final(Answer::Result(result)) = &verdict {
                result_bytes += result.encoded_len();
            }
            if work.job.is_linked && matches!(verdict, Verdict::Tentative(_)) {
                linked.insert(&work.id);
            }
            verdicts.push(verdict);
            let keys = self.changes.reads.len() + self.changes.writes.len();
            if is_full(self.changes.written_bytes() + result_bytes, keys, started.elapsed()) {
                break;
            }
        }
        (verdicts, self.changes)
    }

    /// `linked` has the ids of the earlier linked jobs in this commit.
    fn verdict(&mut self, work: &Work, linked: &BTreeSet<&Bytes>) -> Result<Verdict, Error> {
        if (work.is_resent || self.has_conflicted)
            && self.snapshot.is_strong()
            && let Some(result) = job::recorded(&*self.snapshot, &work.id)?
        {
            return Ok(Verdict::Final(Answer::Result(result)));
        }
        let is_in_order = work.follows.is_empty()
            || linked.contains(&work.follows)
            || self.layers.has_job(&work.follows)
            || self.snapshot.job_result(&work.follows)?.is_some();
        if !is_in_order {
            return Ok(unlinked("the connection's previous command has not been applied"));
        }
        let mut by_digest = work.job.commands.iter().filter(|it| it.0.name.starts_with("evalsha"));
        if by_digest.any(|(_, args)| self.host.redis.jobs.scripts.find(&args[1]).is_none()) {
            return Ok(Verdict::Final(Answer::NeedsScripts(true)));
        }
        self.snapshot.set_caller(work.caller.clone());
        let written_before = self.changes.written_bytes();
        let (mut done, is_behind_others) = match self.wait_behind_others(work) {
            Some(done) => (done, true),
            None => (self.evaluate(work)?, false),
        };
        self.host.redis.set_arrival(&mut done);
        if !done.published.is_empty() && self.snapshot.is_strong() {
            done.first_message_id = super::messages::first_id(&work.id);
        }
        let written = self.changes.written_bytes().saturating_sub(written_before);
        let mut result_bytes: usize = done.replies.iter().flatten().map(Reply::size).sum();
        // A resent job must be recorded, so that its earlier attempt cannot apply later.
        let most_linked = LINKED_RESULT_BYTES + work.job.commands.len() * size_of::<Reply>();
        if work.job.is_linked && !work.is_resent && result_bytes > most_linked {
            self.changes.roll_back();
            return Ok(unlinked("the replies are too large for a linked job"));
        }
        // Encoding copies the replies, which the reservation does not cover if they are too large to travel.
        let mut result = JobResult::default();
        if result_bytes <= MAX_JOB_BYTES {
            result = done.into_wire();
            result_bytes = result.encoded_len();
        }
        let Some(answer) = misfit(result_bytes, written, work.is_long, work.is_shared) else {
            return Ok(Verdict::Tentative(result));
        };
        if !is_behind_others {
            self.changes.roll_back();
        }
        Ok(Verdict::Final(answer))
    }

    fn evaluate(&mut self, work: &Work) -> Result<Done, Error> {
        let until = (!self.is_alone).then(|| Instant::now() + JOB_TIME);
        let setting = Setting {
            redis: &self.host.redis,
            server: self.host,
            snapshot: &*self.snapshot,
            budget: &TimeBudget {
                memory: JobBudget(self.reservation, (*self.snapshot).as_ref()),
                until,
            },
            deadline: work.deadline,
        };
        work.job.evaluate(setting, &mut self.changes).inspect_err(|_| self.changes.roll_back())
    }

    /// Blocks a pop although its keys have elements, if earlier waiters may be about to take all of them.
    fn wait_behind_others(&mut self, work: &Work) -> Option<Done> {
        // A turn ends with its leader or session.
        let has_waited = work.job.waiter != 0;
        let has_turn = || self.host.redis.has_turn(&work.shard, (work.from, work.job.waiter));
        if !work.job.may_block || (has_waited && has_turn()) {
            return None;
        }
        let (mut emptied, mut kinds) = (Changes::default(), Vec::new());
        for key in work.job.keys() {
            let waiters = |kind| match has_waited {
                true => u64::MAX,
                false => self.host.redis.waiting_pops(&work.shard, &key, kind),
            };
            if waiters(None) > 0
                && let (kind, elements) = self.elements(&key)?
                && elements <= waiters(kind)
            {
                kinds.extend(kind);
                emptied.writes.insert(key, None);
            } else if self.changes.writes.contains_key(&key) {
                return None;
            }
        }
        if emptied.writes.is_empty() {
            return None;
        }
        // The record of a resent job keeps its earlier attempt from popping, so it must commit in the shard of its keys.
        for key in emptied.writes.keys().filter(|_| work.is_resent) {
            let exists = self.snapshot.get(key).ok()?.is_some();
            self.changes.reads.entry(key.clone()).or_insert(Read::Exists(exists));
        }
        let changes = std::mem::replace(&mut self.changes, emptied);
        let done = self.evaluate(work);
        self.changes = changes;
        let done = done.ok().filter(|done| !done.has_written)?;
        // A key of another type is an error, except for a client that is already waiting.
        let wanted = done.blocked.as_ref()?.r#type;
        (has_waited || kinds.iter().all(|kind| *kind as i32 == wanted)).then_some(done)
    }

    /// The kind and size of a list or sorted set. A missing key has no kind. Returns `None` for any other type.
    fn elements(&self, key: &Bytes) -> Option<(Option<Kind>, u64)> {
        let value = match self.changes.writes.get(key) {
            Some(value) => value.as_ref().map(|it| (it.kind, it.bytes.clone())),
            None => self.snapshot.get(key).ok()?.map(|it| (it.kind, it.value)),
        };
        match value {
            Some((kind @ (Kind::List | Kind::SortedSet), header)) => {
                Some((Some(kind), Header::decode(header)?.count))
            }
            Some(_) => None,
            None => Some((None, 0)),
        }
    }
}

/// Stops a command that is slow for a batch when it next accounts for memory, and a script whose reply cannot travel.
struct TimeBudget<'a> {
    memory: JobBudget<'a>,
    until: Option<Instant>,
}

impl Budget for TimeBudget<'_> {
    fn reserved_bytes(&self) -> usize {
        self.memory.reserved_bytes()
    }

    fn reserve(&self, bytes: usize) -> Result<(), Abort> {
        match self.until.is_some_and(|until| Instant::now() >= until) {
            true => Err(to_abort(too_late())),
            false => self.memory.reserve(bytes),
        }
    }

    fn demand(&self, bytes: usize) -> Abort {
        self.memory.demand(bytes)
    }

    fn check_reply(&self, bytes: usize) -> Result<(), Abort> {
        if bytes <= MAX_JOB_BYTES {
            return Ok(());
        }
        let error = Error::new(Reason::Refused, "the reply is too large to travel between stores");
        Err(to_abort(error.with(OVERSIZED, true)))
    }
}
