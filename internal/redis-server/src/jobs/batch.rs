//! Runs jobs in order on one snapshot and one set of changes, and commits them together.
//!
//! A batch first waits for the [earlier writes](rdb_request::order) of the keys that its jobs name, so it does not conflict.
//! Only an expiry, an eviction, a new leader, or a write of a key that a script finds as it runs makes it start over.
//! The commit compares everything that was read, so the first attempt needs no read barrier.
//!
//! The first attempt also reads the [layers](super::layers) of the commits in flight. If it depends on one and fails, its
//! jobs return to the queue.
//!
//! # Invariants
//!
//! - A job that fails in company is rolled back and runs again as a long job, so it affects no other job, and no other job causes its error.
//! - A result is sent only after the commit, or after a snapshot behind a read barrier has confirmed the reads.

mod validation;

use super::client::Host;
use super::errors::{has_switched, panicked, too_contended, too_late};
use super::evaluation::{Evaluation, Verdict};
use super::job::Job;
use super::layers::{LayerSlot, Layers};
use super::limits::{JOB_TIME, first_delay};
use super::tickets::Tickets;
use super::work::{Queued, SMALL, failed};
use crate::Redis;
use crate::reservation::Reservation;
use crate::store::Snapshot;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_proto::raft::job_outcome::Outcome as Answer;
use rdb_redis::changes::Changes;
use rdb_request::admitted::Demand;
use rdb_request::context::RequestContext;
use rdb_request::order::{Role, Scope, Ticket};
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
    among: Option<(Vec<LayerSlot>, LayerSlot)>,
    /// Set if it is one job that runs beside the owner.
    alone: Option<Tickets>,
    /// Otherwise its place among the writes. `None` from a conflict until the next attempt.
    ticket: Option<Ticket>,
    /// What that attempt has read.
    last_read: Scope,
    reservation: Arc<Reservation>,
    conflicts: u32,
    /// The end of the current attempt's wait for its ticket.
    attempt_began: Instant,
    /// The length of the last attempt that had a conflict.
    last_attempt: Duration,
    /// See [`super::limits::is_starving`].
    is_starving: bool,
    needs_barrier: bool,
    /// Whether it has made the region expire an overdue key, which it does once.
    has_advanced_time: bool,
    /// The mode and epoch of the current attempt's snapshot.
    mode: Mode,
    epoch: u64,
}

impl Batch {
    fn new(redis: &Arc<Redis>, jobs: Vec<Queued>) -> Batch {
        // These depend on more than a commit compares: the request id table, or the history of a missing key.
        let needs_barrier =
            jobs.iter().any(|it| it.work.is_resent || !it.work.job.watched.is_empty());
        // An eventual namespace has no barrier to save, except while it is being sealed.
        let needs_barrier = needs_barrier || jobs.iter().any(|it| it.work.mode == Mode::Eventual);
        Batch {
            redis: redis.clone(),
            jobs,
            unreached: Vec::new(),
            among: None,
            alone: None,
            ticket: None,
            last_read: Scope::default(),
            reservation: Arc::new(Reservation::open(&redis.buffers)),
            conflicts: 0,
            attempt_began: Instant::now(),
            last_attempt: Duration::ZERO,
            is_starving: false,
            needs_barrier,
            has_advanced_time: false,
            mode: Mode::Strong,
            epoch: 0,
        }
    }

    /// A batch of the owner. It reads the layers of others, and offers its own in `slot`.
    pub(super) fn among(
        redis: &Arc<Redis>,
        jobs: Vec<Queued>,
        layers: Vec<LayerSlot>,
        slot: LayerSlot,
    ) -> Batch {
        Batch { among: Some((layers, slot)), ..Batch::new(redis, jobs) }
    }

    /// One job that runs beside the owner. It needs a barrier because no commit would confirm its error.
    pub(super) fn alone(redis: &Arc<Redis>, job: Queued) -> Batch {
        Batch {
            alone: Some(Tickets::default()),
            needs_barrier: true,
            ..Batch::new(redis, vec![job])
        }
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
            let attempt = async {
                self.await_ticket(&last.shard, last.deadline).await?;
                self.attempt_began = Instant::now();
                self.attempt(&last.shard, last.deadline).await
            };
            if let Err(error) = attempt.await {
                let answer = self.answer_to(error);
                self.jobs.drain(..).for_each(|queued| queued.answer(answer.clone()));
            }
        }
    }

    /// Waits for the earlier writes of its keys, unless it has done that already.
    async fn await_ticket(&mut self, shard: &ShardRef, deadline: Instant) -> Result<(), Error> {
        if let (Some(tickets), [queued]) = (&mut self.alone, &mut self.jobs[..]) {
            queued.enter(Phase::Queue, Instant::now());
            let taken = tickets.take(&self.redis, (shard, &queued.work.job), deadline).await;
            queued.enter(Phase::Other, Instant::now());
            return taken;
        }
        if self.ticket.is_some() {
            return Ok(());
        }
        let (store, mut scope) = (&self.redis.store, std::mem::take(&mut self.last_read));
        scope.keys.extend(self.jobs.iter().flat_map(|it| it.work.job.read_keys()));
        if self.conflicts == 0 {
            scope.max_delay = first_delay(store.commit_round_trip(shard).unwrap_or_default());
        }
        let ticket = store.take_ticket(shard, Role::Batch, scope);
        if !ticket.is_due() {
            self.enter(Phase::Queue);
            ticket.pass(deadline).await;
            self.enter(Phase::Other);
        }
        self.ticket = Some(ticket);
        Ok(())
    }

    /// An error that one job may have caused, such as an exceeded quota, is not given to all.
    fn answer_to(&self, error: Error) -> Answer {
        if error.is_unknown() {
            failed(&error)
        } else if error.is_denial() {
            Answer::Declined(SMALL)
        } else if error.is_transient()
            || rdb_request::locate::is_out_of_range(&error)
            || self.alone.is_some()
        {
            failed(&error.outcome(Outcome::NotApplied))
        } else {
            Answer::Long(SMALL)
        }
    }

    /// Leaves the jobs that must run again.
    async fn attempt(&mut self, shard: &ShardRef, deadline: Instant) -> Result<(), Error> {
        let redis = self.redis.clone();
        // A layer that has ended is in the snapshot, where a later write may have changed its keys.
        let (slots, slot) = self.among.take().unzip();
        let layers = Vec::from_iter(slots.iter().flatten().filter_map(|it| it.lock().clone()));
        let snapshot = redis.store.leader_snapshot(shard, self.needs_barrier, deadline).await?;
        if !snapshot.exists() {
            self.jobs.drain(..).for_each(|queued| queued.answer(Answer::Declined(SMALL)));
            return Ok(());
        }
        let is_strong = snapshot.is_strong();
        let mode = if is_strong { Mode::Strong } else { Mode::Eventual };
        (self.mode, self.epoch) = (mode, snapshot.epoch());
        let misplaced = self.jobs.extract_if(.., |queued| queued.work.mode != mode);
        misplaced.for_each(|queued| queued.answer(failed(&has_switched())));
        self.enter(Phase::Execution);
        let (layers, slot) = (Layers::new(layers, self.epoch), slot.filter(|_| is_strong));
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
                    self.alone.iter_mut().for_each(Tickets::release);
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
            redis.store.advance_time(shard, key, deadline).await;
            return Ok(());
        }
        // It is held until the messages are sent.
        let turn = timeout_at(deadline, redis.jobs.commit_order.turn(shard, &results));
        let _turn = turn.await.map_err(|_| too_late())?;
        if self.validate(shard, (changes, overlap), &mut results, deadline).await? {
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
        let is_alone = self.alone.is_some();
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
