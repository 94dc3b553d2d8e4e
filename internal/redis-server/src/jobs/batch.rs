//! Runs jobs in order on one snapshot and one set of changes, and commits them together.
//!
//! The first attempt needs no read barrier, because the commit compares everything that was read. After a conflict, the
//! batch fences those keys against other writes and starts over. In an eventual namespace, the writes that other stores
//! push are among those.
//!
//! The first attempt also reads the [layers](super::layers) of the commits in flight. If it depends on one and fails, its
//! jobs return to the queue.
//!
//! # Invariants
//!
//! - A job that fails in company is rolled back and moved, so it affects no other job, and no other job causes its error.
//! - A result is sent only after the commit, or after a snapshot behind a read barrier has confirmed the reads.

use super::evaluation::{Evaluation, Verdict};
use super::executor::{Queued, failed, moved};
use super::job::too_late;
use super::layers::{Layer, LayerSlot, Layers};
use super::limits::{BATCH_CONFLICTS, DIVISIBLE, JOB_TIME, is_divided, is_starving, protection};
use super::local::{commit_succeeded, is_outdated, panicked, too_contended};
use super::storage::{Form, commit_of};
use super::{Host, Job, Reservation, from_abort};
use crate::Redis;
use crate::store::Snapshot;
use rdb_request::context::RequestContext;

use prost::Message;
use rdb_diagnostics::timeline::{Phase, Timing};

use rdb_proto::raft::job::Placement;
use rdb_proto::raft::job_outcome::Outcome as Answer;
use rdb_proto::raft::{JobRecord, JobResult};
use rdb_redis::changes::{Changes, Read};
use rdb_request::claims::{Claim, Scope};
use rdb_request::read_budget::try_within_budget;
use rdb_request::retry::timed_out;
use rdb_request::shard::ShardRef;

use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks;
use rdb_types::{Mode, Reason};

use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A batch with more arguments, or with more bytes in them, is evaluated on a blocking thread.
const SHORT_ARGUMENTS: usize = 256;
const SHORT_BYTES: usize = 64 << 10;

/// Calls `read` on this task if it is short, and otherwise on a thread that does not wait for other clients' large reads.
async fn read_snapshot<T: Send + 'static>(
    mut snapshot: Box<dyn Snapshot>,
    is_short: bool,
    read: impl Fn(&mut Box<dyn Snapshot>) -> T + Send + 'static,
) -> Result<T, Error> {
    if is_short && let Some(result) = try_within_budget(&mut snapshot, &read) {
        return Ok(result);
    }
    tasks::blocking(move || read(&mut snapshot)).during(Phase::Execution).await.map_err(panicked)
}

/// Whether these jobs probably take less time than a switch of threads.
fn is_short<'a>(mut jobs: impl Iterator<Item = &'a Job> + Clone) -> bool {
    let arguments = jobs.clone().flat_map(|job| &job.commands).flat_map(|(_, args)| args.iter());
    arguments.clone().nth(SHORT_ARGUMENTS).is_none()
        && arguments.map(|it| it.len()).sum::<usize>() <= SHORT_BYTES
        && !jobs.any(Job::may_be_slow)
}

/// What an attempt needs in order to overlap with other batches.
struct Overlap {
    layers: Arc<Layers>,
    slot: Option<LayerSlot>,
    has_default_ttl: bool,
}

pub(super) struct Batch {
    redis: Arc<Redis>,
    jobs: Vec<Queued>,
    /// The jobs that return to the queue, in order.
    unreached: Vec<Queued>,
    /// Taken by the first attempt: the layers of other batches, and the place for its own.
    among: Option<(Vec<Arc<Layer>>, LayerSlot)>,
    /// Held by a job that runs alone.
    claim: Option<Claim>,
    fence: Option<Claim>,
    /// Held from the start of a commit until its messages are sent.
    turn: Option<tokio::sync::OwnedMutexGuard<()>>,
    reservation: Arc<Reservation>,
    conflicts: u32,
    last_attempt: Duration,
    is_starving: bool,
    needs_barrier: bool,
    has_advanced_time: bool,
    /// The mode and epoch of the current attempt's snapshot.
    mode: Mode,
    epoch: u64,
}

impl Batch {
    pub(super) fn new(redis: &Arc<Redis>, jobs: Vec<Queued>, claim: Option<Claim>) -> Batch {
        // These depend on more than a commit compares: an error, the request id table, or the history of a missing key.
        let needs_barrier = claim.is_some()
            || jobs.iter().any(|it| it.work.is_resent || !it.work.job.watched.is_empty());
        // An eventual namespace has no barrier to save, except while it is being sealed.
        let needs_barrier = needs_barrier || jobs.iter().any(|it| it.work.mode == Mode::Eventual);
        Batch {
            redis: redis.clone(),
            jobs,
            unreached: Vec::new(),
            among: None,
            claim,
            fence: None,
            turn: None,
            reservation: Arc::new(Reservation::open(&redis.buffers)),
            conflicts: 0,
            last_attempt: Duration::ZERO,
            is_starving: false,
            needs_barrier,
            has_advanced_time: false,
            mode: Mode::Strong,
            epoch: 0,
        }
    }

    /// Lets the batch read the layers of others, and offer its own.
    pub(super) fn among(self, layers: Vec<Arc<Layer>>, slot: LayerSlot) -> Batch {
        Batch { among: Some((layers, slot)), ..self }
    }

    /// Answers the jobs, except for those that it returns.
    pub(super) async fn run(mut self) -> Vec<Queued> {
        loop {
            let now = Instant::now();
            self.jobs.retain(|queued| !queued.is_abandoned());
            self.jobs.iter_mut().for_each(|queued| queued.enter(Phase::Other, now));
            let late = self.jobs.extract_if(.., |queued| queued.work.deadline <= now);
            late.for_each(|queued| queued.answer(failed(&too_late())));
            let Some(last) = self.jobs.iter().map(|it| &it.work).max_by_key(|it| it.deadline)
            else {
                return self.unreached;
            };
            let last = last.clone();
            if let Err(error) = self.attempt(&last.shard, last.deadline).await {
                let answer = self.answer_to(error);
                self.jobs.drain(..).for_each(|queued| queued.answer(answer.clone()));
            }
            self.last_attempt = now.elapsed();
        }
    }

    /// An error that one job may have caused, such as an exceeded quota, is not given to all.
    fn answer_to(&self, error: Error) -> Answer {
        if error.is_unknown() {
            failed(&error)
        } else if error.is_denial() {
            moved(Placement::Local, 0)
        } else if error.is_transient()
            || rdb_request::locate::is_out_of_range(&error)
            || self.claim.is_some()
        {
            failed(&error.outcome(Outcome::NotApplied))
        } else {
            moved(Placement::Alone, 0)
        }
    }

    /// Leaves the jobs that must run again.
    async fn attempt(&mut self, shard: &ShardRef, deadline: Instant) -> Result<(), Error> {
        let redis = self.redis.clone();
        let snapshot = redis.store.leader_snapshot(shard, self.needs_barrier, deadline).await?;
        if !snapshot.exists() {
            self.jobs.drain(..).for_each(|queued| queued.answer(moved(Placement::Local, 0)));
            return Ok(());
        }
        let is_strong = snapshot.is_strong();
        let mode = if is_strong { Mode::Strong } else { Mode::Eventual };
        (self.mode, self.epoch) = (mode, snapshot.epoch(&[]));
        let misplaced = self.jobs.extract_if(.., |queued| queued.work.mode != mode);
        misplaced.for_each(|queued| queued.answer(failed(&has_switched())));
        self.enter(Phase::Execution);
        let (layers, slot) = self.among.take().filter(|_| is_strong).unzip();
        let layers = Layers::new(layers.unwrap_or_default(), self.epoch);
        let overlap =
            Overlap { layers, slot, has_default_ttl: snapshot.default_ttl_ms().is_some() };
        let evaluated = self.evaluate(snapshot, overlap.layers.clone(), deadline).await;
        self.enter(Phase::Other);
        let (verdicts, mut changes) = evaluated?;
        redis.pin_fields(&mut changes, is_strong, self.conflicts, self.last_attempt);
        let mut unreached = self.jobs.split_off(verdicts.len());
        unreached.iter_mut().for_each(|queued| queued.enter(Phase::Queue, Instant::now()));
        self.unreached.splice(..0, unreached);
        let mut results = Vec::new();
        for (queued, verdict) in std::mem::take(&mut self.jobs).into_iter().zip(verdicts) {
            match verdict {
                Verdict::Final(answer) => queued.answer(answer),
                Verdict::Tentative(result) => {
                    self.jobs.push(queued);
                    results.push(result);
                }
                Verdict::Failed(error) => {
                    self.jobs.push(queued);
                    drop(changes);
                    return self.reservation.recover(error, redis.last_start(deadline)).await;
                }
            }
        }
        if self.jobs.is_empty() {
            return Ok(());
        }
        if let Some(key) = changes.overdue.as_ref().filter(|_| is_strong && !self.has_advanced_time)
        {
            self.has_advanced_time = true;
            // If this fails, the key expires a little later.
            redis.store.flush_writes(shard, key, true, deadline).await;
            return Ok(());
        }
        let turn = timeout_at(deadline, redis.jobs.commit_order.turn(shard, &results));
        self.turn = turn.await.map_err(|_| too_late())?;
        let is_valid = self.validate(shard, (changes, overlap), &mut results, deadline).await;
        let _turn = self.turn.take();
        if is_valid? {
            redis.send_in_order(shard, &mut results);
            for (queued, result) in self.jobs.drain(..).zip(results) {
                queued.answer(Answer::Result(result));
            }
        }
        Ok(())
    }

    fn enter(&mut self, phase: Phase) {
        let now = Instant::now();
        self.jobs.iter_mut().for_each(|queued| queued.enter(phase, now));
    }

    async fn evaluate(
        &self,
        snapshot: Box<dyn Snapshot>,
        layers: Arc<Layers>,
        deadline: Instant,
    ) -> Result<(Vec<Verdict>, Changes), Error> {
        let is_alone = self.claim.is_some();
        let _permit = match is_alone {
            true => {
                let permit = timeout_at(deadline, self.redis.jobs.threads.acquire());
                Some(permit.during(Phase::Queue).await.map_err(|_| too_contended())?)
            }
            false => None,
        };
        let script_timeout = if is_alone { Duration::MAX } else { JOB_TIME };
        let is_eager = self.jobs.len() == 1 && self.redis.store.settings().divides_eagerly;
        let may_divide = (is_alone || is_eager)
            && self.mode == Mode::Eventual
            && self.jobs.iter().all(|it| it.work.job.only(DIVISIBLE).is_some());
        let horizon_ms = self.is_starving.then(|| {
            let left = deadline.saturating_duration_since(Instant::now());
            self.redis.store.unix_ms().unsigned_abs() + left.as_millis() as u64
        });
        let works: Vec<_> = self.jobs.iter().map(|queued| queued.work.clone()).collect();
        let is_short = !is_alone && is_short(works.iter().map(|work| &*work.job));
        let (host, reservation) =
            (Host { redis: self.redis.clone(), script_timeout }, self.reservation.clone());
        let (has_conflicted, snapshot) = (self.conflicts > 0, layers.over(snapshot));
        let evaluate = move |snapshot: &mut Box<dyn Snapshot>| {
            let mut changes = Changes::default();
            (changes.may_divide, changes.horizon_ms) = (may_divide, horizon_ms.unwrap_or(0));
            let (host, snapshot, reservation) = (&host, &mut **snapshot, &*reservation);
            let layers = &*layers;
            Evaluation { host, snapshot, layers, reservation, changes, is_alone, has_conflicted }
                .run(&works)
        };
        read_snapshot(snapshot, is_short, evaluate).await
    }

    /// Commits the changes or confirms the reads. Returns false if the jobs must run again.
    async fn validate(
        &mut self,
        shard: &ShardRef,
        (mut changes, overlap): (Changes, Overlap),
        results: &mut [JobResult],
        deadline: Instant,
    ) -> Result<bool, Error> {
        let commit = (self.epoch, self.redis.store.new_request_id());
        let mut records = self.records(results);
        let Overlap { layers, slot, has_default_ttl } = overlap;
        let slot = slot.filter(|_| self.unreached.is_empty() && self.redis.has_layers(shard));
        let layer = slot
            .as_ref()
            .and_then(|_| layers.add(&changes, &records, commit.clone(), has_default_ttl));
        let predecessors =
            layers.predecessors(&mut changes, self.jobs.iter().map(|it| &it.work.follows));
        let is_ahead = !predecessors.is_empty();
        if is_ahead && layers.has_listed() {
            self.return_to_queue(shard);
            return Ok(false);
        }
        // Only a commit can confirm what was read from a layer.
        if is_ahead && records.is_empty() {
            records.push(record_of(&self.jobs[0], &results[0]));
        }
        if records.is_empty() {
            if std::mem::replace(&mut self.needs_barrier, true) {
                return Ok(true);
            }
            let now = self.redis.store.leader_snapshot(shard, true, deadline).await?;
            let is_short = changes.reads.len() <= SHORT_ARGUMENTS;
            return read_snapshot(now, is_short, move |now| reads_hold(&changes, &**now)).await?;
        }
        if Instant::now() >= deadline {
            return Err(too_late());
        }
        let bytes =
            changes.written_bytes() + records.iter().map(|it| it.result.len()).sum::<usize>();
        let _charge = self.reservation.account.charge(bytes);
        let keys = Scope {
            keys: changes.reads.keys().cloned().collect(),
            prefixes: changes.prefixes.iter().cloned().collect(),
            max_delay: protection(self.last_attempt),
        };
        let used_keys = changes.reads.len()
            + changes.listings.values().map(|it| it.count as usize).sum::<usize>();
        let is_divided = changes.may_divide
            && (is_divided(&changes) || self.redis.store.settings().divides_eagerly);
        let form = if self.mode == Mode::Strong { Form::Strong } else { Form::Merging };
        let write = commit_of(changes, form, predecessors);
        let context = RequestContext::forwarded(deadline).with_positions(Arc::default());
        let committed = match is_divided {
            true => {
                // The task finishes the steps even if the client has gone or timed out.
                let (store, shard, epoch) = (self.redis.store.clone(), shard.clone(), self.epoch);
                let (context, fence) = (context.clone(), self.fence.take());
                let steps = async move {
                    store.commit_in_steps(&context, &shard, write, epoch, fence).await
                };
                self.redis.tasks.spawn(steps).await.unwrap_or_else(|_| Err(timed_out()))
            }
            false => {
                let committing =
                    self.redis.store.commit_jobs(&context, shard, write, records, commit);
                match slot.zip(layer) {
                    Some((slot, layer)) => layer.offer(&slot, committing).await,
                    None => committing.await,
                }
            }
        };
        self.fence = None;
        let was_outdated = committed.as_ref().is_err_and(is_outdated);
        if commit_succeeded(vec![committed])? {
            results
                .iter_mut()
                .filter(|it| it.has_written)
                .for_each(|it| it.positions = context.positions());
            return Ok(true);
        }
        if is_ahead {
            self.return_to_queue(shard);
            return Ok(false);
        }
        if was_outdated {
            self.needs_barrier = true;
            return Ok(false);
        }
        self.turn = None;
        self.is_starving |= self.claim.is_some() && is_starving(self.conflicts + 1, used_keys);
        self.protect(shard, keys, deadline).await.map(|()| false)
    }

    /// Gives up an attempt that has read a layer. Its successors fail too, and would conflict if each tried again by itself.
    fn return_to_queue(&mut self, shard: &ShardRef) {
        self.redis.jobs.executor.note_conflict(shard);
        self.enter(Phase::Queue);
        self.unreached.splice(..0, self.jobs.drain(..));
    }

    /// The records that the commit carries. There are none if no commit is needed.
    fn records(&self, results: &[JobResult]) -> Vec<JobRecord> {
        if self.mode == Mode::Eventual {
            return Vec::from_iter(
                results.iter().any(|it| it.has_written).then(JobRecord::default),
            );
        }
        // A job that was sent again is recorded even without writes, so that its earlier attempt cannot apply later.
        let is_recorded = |(Queued { work, .. }, result): &(&Queued, &JobResult)| {
            result.has_written || work.is_resent || work.job.is_linked
        };
        let recorded = self.jobs.iter().zip(results).filter(is_recorded);
        recorded.map(|(queued, result)| record_of(queued, result)).collect()
    }

    /// Keeps other writers away from the keys of a batch that has had a conflict.
    async fn protect(
        &mut self,
        shard: &ShardRef,
        mut keys: Scope,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (redis, id) = (&self.redis, self.redis.namespace_id(shard));
        (self.conflicts, self.needs_barrier) = (self.conflicts + 1, true);
        redis.jobs.executor.note_conflict(shard);
        if self.is_starving {
            keys.max_delay = deadline.saturating_duration_since(Instant::now());
        }
        let last_start = redis.last_start(deadline);
        if Instant::now() >= last_start
            || (self.claim.is_none() && self.conflicts >= BATCH_CONFLICTS)
        {
            return Err(too_contended());
        }
        if let Some(claim) = &mut self.claim {
            // A script may have read keys that it did not name.
            *claim = redis.jobs.executor.claims.add(id, keys.clone(), true);
            timeout_at(last_start, claim.granted()).await.map_err(|_| too_contended())?;
        }
        // Only a listing of an unsharded namespace reads no key.
        let any = (!keys.prefixes.is_empty()).then(|| "*".into());
        let Some(first) = keys.keys.first().cloned().or(any) else {
            return Ok(());
        };
        self.fence = Some(redis.store.fence(shard, id, keys)?);
        redis.store.flush_writes(shard, &first, self.mode == Mode::Strong, deadline).await;
        Ok(())
    }
}

fn record_of(queued: &Queued, result: &JobResult) -> JobRecord {
    JobRecord { id: queued.work.id.clone(), result: result.encode_to_vec().into() }
}

/// Makes a job's store send it to the place for the new mode.
fn has_switched() -> Error {
    Error::new(Reason::ModeChanged, "the namespace has switched its mode")
        .outcome(Outcome::NotApplied)
}

fn reads_hold(changes: &Changes, now: &dyn Snapshot) -> Result<bool, Error> {
    for (key, read) in &changes.reads {
        let version = now.get(key).map_err(from_abort)?.map(|record| record.timestamp.0);
        match *read {
            Read::Version(seen) if seen == version.unwrap_or(0) => {}
            Read::Exists(existed) if existed == version.is_some() => {}
            _ => return Ok(false),
        }
    }
    Ok(changes.prefixes.is_empty() && now.exists() && now.is_strong())
}
