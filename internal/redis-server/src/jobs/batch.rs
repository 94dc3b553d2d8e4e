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

mod validation;

use super::client::Host;
use super::errors::{has_switched, panicked, too_contended, too_late};
use super::evaluation::{Evaluation, Verdict};
use super::job::Job;
use super::layers::{Layer, LayerSlot, Layers};
use super::limits::JOB_TIME;
use super::work::{Queued, failed, moved};
use crate::Redis;
use crate::reservation::Reservation;
use crate::store::Snapshot;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::job::Placement;
use rdb_proto::raft::job_outcome::Outcome as Answer;
use rdb_redis::changes::Changes;
use rdb_request::admitted::Demand;
use rdb_request::claims::Claim;
use rdb_request::context::RequestContext;
use rdb_request::read_budget::try_within_budget;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks;
use rdb_types::Mode;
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
        (self.mode, self.epoch) = (mode, snapshot.epoch());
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
        if changes.has_flushed {
            redis
                .store
                .admit(&RequestContext::forwarded(deadline), Demand::flush(shard.name()))
                .await?;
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
        let horizon_ms = self.is_starving.then(|| {
            let left = deadline.saturating_duration_since(Instant::now());
            self.redis.store.cluster_ms().unsigned_abs() + left.as_millis() as u64
        });
        let works: Vec<_> = self.jobs.iter().map(|queued| queued.work.clone()).collect();
        let is_short = !is_alone && is_short(works.iter().map(|work| &*work.job));
        let (host, reservation) =
            (Host { redis: self.redis.clone(), script_timeout }, self.reservation.clone());
        let (has_conflicted, snapshot) = (self.conflicts > 0, layers.over(snapshot));
        let evaluate = move |snapshot: &mut Box<dyn Snapshot>| {
            let mut changes = Changes::default();
            changes.horizon_ms = horizon_ms.unwrap_or(0);
            let (host, snapshot, reservation) = (&host, &mut **snapshot, &*reservation);
            let layers = &*layers;
            Evaluation { host, snapshot, layers, reservation, changes, is_alone, has_conflicted }
                .run(&works)
        };
        read_snapshot(snapshot, is_short, evaluate).await
    }
}
