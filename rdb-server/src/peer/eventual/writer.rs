//! The single task that writes the data of a region's eventual namespaces.
//!
//! Queued jobs form one batch, which is written atomically and then synced. The next batch starts once this one is
//! readable. A relaxed write is acknowledged when written, and everything else when synced. [`job`] defines the
//! jobs, [`inbox`] selects them, [`round`] validates them and [`EventualApplier`] applies them.
//!
//! # Invariants
//!
//! - A rejected write has no effect. If its batch fails partway, its outcome is `unknown`.
//! - One batch is built at a time, and it sees all earlier writes.
//! - Watches see a batch only after its sync, unless durability is relaxed.

mod dates;
mod inbox;
mod job;
mod round;

use super::Shared;
use crate::peer::corruption::ReadKind;
use bytes::Bytes;
use inbox::{Inbox, SyncGuard};
use job::PendingResponse;
pub(super) use job::{Job, SealWork, SyncPiece};
use parking_lot::Mutex;
use rdb_diagnostics::timeline::Phase;
use rdb_region::eventual::applier::RESERVED_NUMBERS;
use rdb_region::eventual::checkpoints::Checkpoints;
use rdb_region::eventual::state::load_ids;
use rdb_region::eventual::{EventualApplier, EventualState};
use rdb_region::request_ids::IdTable;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::prefetch::{Readers, prefetch};
use rdb_storage::{Durability, StorageError, Submission, WriteBatch};
use rdb_types::{Epoch, NamespaceId, Shift, Timestamp};
use round::Round;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// A rendezvous between a batch's sync and the responses that wait for it. Either may come first.
#[derive(Default)]
struct SyncWaiters(Mutex<SyncState>);

#[derive(Default)]
struct SyncState {
    responses: Vec<PendingResponse>,
    /// The result of the sync, once it has finished.
    result: Option<Result<(), StorageError>>,
}

impl SyncWaiters {
    /// Records the result of the sync, and sends the waiting responses.
    fn synced(&self, shared: &Shared, result: Result<(), StorageError>) {
        let responses = {
            let mut state = self.0.lock();
            state.result = Some(result.clone());
            std::mem::take(&mut state.responses)
        };
        Self::respond(shared, responses, &result);
    }

    fn wait(&self, shared: &Shared, responses: Vec<PendingResponse>) {
        let result = {
            let mut state = self.0.lock();
            match &state.result {
                Some(result) => result.clone(),
                None => {
                    state.responses = responses;
                    return;
                }
            }
        };
        Self::respond(shared, responses, &result);
    }

    fn respond(
        shared: &Shared,
        responses: Vec<PendingResponse>,
        result: &Result<(), StorageError>,
    ) {
        match result {
            Ok(()) => responses.into_iter().for_each(|response| response.send(shared)),
            Err(error) => {
                let rejection = Error::from(error.clone()).outcome(Outcome::Unknown);
                responses.into_iter().for_each(|response| response.job.refuse(&rejection));
            }
        }
    }
}

/// State carried from one batch to the next.
struct WriterState {
    ids: IdTable,
    checkpoints: Checkpoints,
    /// The index rows of the dates that have just arrived with too small a clock lead.
    stale_dates: BTreeMap<NamespaceId, BTreeSet<Bytes>>,
}

/// Runs the writer until the region stops.
pub(super) async fn run(shared: Arc<Shared>, receiver: mpsc::Receiver<Job>) {
    let mut writer_state = match load_ids(shared.region, shared.core.engine.as_ref()) {
        Ok(ids) => {
            WriterState { ids, checkpoints: Checkpoints::default(), stale_dates: BTreeMap::new() }
        }
        Err(error) => return stop_store(&shared, &error.to_string()),
    };
    for namespace in shared.served().into_keys() {
        let jobs = vec![barrier_job(namespace)];
        if let Err(error) = do_batch(&shared, &mut writer_state, jobs, None).await {
            return stop_store(&shared, &error);
        }
    }
    let mut inbox = Inbox::new(receiver);
    loop {
        let next = tokio::select! {
            biased;
            () = shared.stop.cancelled() => None,
            next = inbox.next_batch() => next,
        };
        let Some((mut batch, guard)) = next else {
            return inbox.reject_all();
        };
        let now = Instant::now();
        for job in &mut batch {
            if let Job::Writes { reply, .. } = job {
                reply.progress.enter(Phase::Disk, now);
            }
        }
        let loaded =
            prefetch(&shared.core.engine, &mut batch.iter().flat_map(Job::keys), Readers::Many);
        loaded.await;
        let mut guard = Some(guard);
        // Other stores' writes may bring dates that must move before a client's write finds them expired.
        if shared.core.clock.lead() != Shift(0) && batch.iter().any(Job::is_merge) {
            let merges = Vec::from_iter(batch.extract_if(.., |job| job.is_merge()));
            let guard = guard.take_if(|_| batch.is_empty());
            if let Err(error) = do_batch(&shared, &mut writer_state, merges, guard).await {
                return stop_store(&shared, &error);
            }
        }
        let timed = batch.iter().filter(|job| job.depends_on_time());
        let expiring = timed.map(Job::namespace).collect();
        if let Err(error) = dates::postpone(&shared, &mut writer_state, expiring).await {
            return stop_store(&shared, &error);
        }
        let mut written_to: BTreeMap<NamespaceId, u64> = BTreeMap::new();
        for job in &batch {
            if let Some(namespace) = job.written_to() {
                *written_to.entry(namespace).or_default() += job.writes();
            }
        }
        if let Err(error) = reserve(&shared, &mut writer_state, written_to).await {
            return stop_store(&shared, &error);
        }
        if let Err(error) = do_batch(&shared, &mut writer_state, batch, guard).await {
            return stop_store(&shared, &error);
        }
    }
}

/// Ensures that the next writes (`written_to` counts them per namespace) get sequence numbers below the durable bound
/// that a restart resumes from, because readers see numbers before they are synced. Only a very large batch, or the
/// first write after a start, creation or seal, has to wait for this.
async fn reserve(
    shared: &Arc<Shared>,
    writer_state: &mut WriterState,
    written_to: BTreeMap<NamespaceId, u64>,
) -> Result<(), String> {
    let unreserved = written_to
        .into_iter()
        .filter(|(namespace, count)| !has_reserved_numbers(shared, *namespace, *count));
    let jobs: Vec<Job> = unreserved
        .map(|(namespace, count)| Job::Reserve { namespace, count, reply: oneshot::channel().0 })
        .collect();
    if jobs.is_empty() {
        return Ok(());
    }
    do_batch(shared, writer_state, jobs, None).await?;
    let committer = &shared.core.committer;
    // If this sync fails, the writes fail too.
    let _ = committer.commit(WriteBatch::new(), Durability::Synced).await;
    Ok(())
}

/// Whether the synced bound covers `count` more writes. Also true if the namespace accepts no writes.
fn has_reserved_numbers(shared: &Shared, namespace: NamespaceId, count: u64) -> bool {
    let Some(served) = shared.serving_state(namespace).filter(|served| served.open) else {
        return true;
    };
    let bound = {
        let durable = shared.durable.read();
        durable.get(&namespace).map_or(0, |state| state.sequence_bound)
    };
    shared.written.read().get(&namespace).is_some_and(|state| {
        let last = state.vector.get(shared.core.me);
        state.last_seal == served.last_seal
            && state.accounted_for
            && last + count.max(RESERVED_NUMBERS / 4) <= bound
    })
}

/// A job with no effect other than that of entering the namespace.
fn barrier_job(namespace: NamespaceId) -> Job {
    Job::Seal { namespace, epoch: Epoch(0), work: SealWork::Barrier, reply: oneshot::channel().0 }
}

fn stop_store(shared: &Shared, why: &str) {
    if shared.stop.is_cancelled() {
        return;
    }
    tracing::error!(region = shared.region.0, why, "the region has stopped");
    let _ = shared.core.fatal.send(Some(
        format!("the eventual namespaces of region {} have stopped: {why}", shared.region).into(),
    ));
}

/// Runs `jobs` as one batch, and keeps `guard` until it is synced. An `Err` is fatal to the store.
async fn do_batch(
    shared: &Arc<Shared>,
    writer_state: &mut WriterState,
    jobs: Vec<Job>,
    guard: Option<SyncGuard>,
) -> Result<(), String> {
    // No namespace moves to or from the Raft log's ownership until this batch is readable.
    let _owner = shared.core.cell.lock_owner().await;
    let began = Instant::now();
    let count: u64 = jobs.iter().map(Job::timestamps).sum();
    let records = jobs.iter().map(Job::records).sum();
    let bytes = jobs.iter().map(Job::bytes).sum();
    // Replicated writes go first. A client write in the same batch claims to have seen them, so it needs a later
    // timestamp.
    let is_write = |job: &Job| {
        matches!(job, Job::Writes { .. } | Job::Finalize { .. } | Job::MoveDates { .. })
    };
    let (writes, others): (Vec<_>, Vec<_>) = jobs.into_iter().partition(is_write);
    let engine = shared.core.engine.clone();
    let mut applier =
        EventualApplier::new(shared.core.me, shared.home, engine.as_ref(), writer_state.ids);
    applier.within(&shared.core.cell);
    applier.clock_lead = shared.core.clock.lead();
    applier.list_hidden_within(shared.core.queue_budgets.pushes.max_bytes());
    applier.resume(std::mem::take(&mut writer_state.checkpoints));
    applier.use_log_ids(shared.core.cell.with(|summary| summary.ids));
    applier.expect(records, bytes);
    let mut round = Round {
        shared,
        applier: &mut applier,
        timestamps: Ok(Timestamp::ZERO),
        converged: BTreeMap::new(),
    };
    let mut responses = Vec::with_capacity(writes.len() + others.len());
    let written_to: BTreeSet<NamespaceId> = writes.iter().filter_map(Job::written_to).collect();
    let mut after: Vec<Timestamp> = writes.iter().flat_map(Job::after).collect();
    let mut jobs = others.into_iter().chain(writes);
    let mut has_timestamps = false;
    while let Some(job) = jobs.next() {
        if is_write(&job) && !std::mem::replace(&mut has_timestamps, true) {
            shared.core.clock.observe(round.applier.largest());
            // New timestamps must exceed all that the namespace has seen, including those of its strong periods.
            for namespace in &written_to {
                round.enter(*namespace);
                // A write over an expired collection must be newer than its deadline.
                let state = round.applier.state(*namespace).filter(|state| state.has_merged);
                after.extend(
                    state.map(|it| Timestamp::ZERO.at_unix_ms_or_later(it.expired_through_ms)),
                );
            }
            // A session may come from a store whose clock is ahead, so the clock advances to its timestamp.
            let clock = &shared.core.clock;
            let unskewed = after.iter().copied().filter(|seen| clock.is_near(*seen));
            clock.observe(unskewed.max().unwrap_or(Timestamp::ZERO));
            round.timestamps = match job {
                // It has a batch to itself.
                Job::MoveDates { is_due: true, .. } => clock.successors(count).await,
                _ => clock.timestamps_for_writes(count).await,
            };
        }
        match round.apply(&job) {
            Ok(Ok(outcome)) => responses.push(PendingResponse { job, outcome }),
            Ok(Err(rejection)) => job.refuse(&rejection),
            Err(error) => {
                let rejection = Error::from(error.clone()).outcome(Outcome::NotApplied);
                let applied_jobs = responses.into_iter().map(|response| response.job);
                for job in applied_jobs.chain([job]).chain(jobs) {
                    job.refuse(&rejection);
                }
                // Corruption is reported and recorded, and the intact data is still served.
                return if error.is_bad_read() {
                    shared.core.corruption.record_error(ReadKind::Changed, &error);
                    Ok(())
                } else {
                    Err(error.to_string())
                };
            }
        }
    }
    let converged = round.converged;
    let applied = applier.finish();
    if applied.batch.is_empty() && !responses.iter().any(|it| it.needs_earlier_sync(shared)) {
        writer_state.checkpoints = applied.checkpoints;
        for response in responses {
            response.send(shared);
        }
        return Ok(());
    }
    shared.core.clock.observe(applied.largest);
    let states: BTreeMap<NamespaceId, Arc<EventualState>> =
        applied.states.into_iter().map(|(namespace, state)| (namespace, Arc::new(state))).collect();
    let (written, was_written) = oneshot::channel();
    let sync_waiters = Arc::new(SyncWaiters::default());
    let (durable, committed, waiting) = (states.clone(), shared.clone(), sync_waiters.clone());
    let is_sync = |namespace: &NamespaceId| {
        shared.core.policies.of(*namespace).durability != rdb_types::Durability::Relaxed
    };
    let history = shared.core.cell.history();
    let hold = history.hold(states.keys().copied().filter(is_sync).collect());
    let until_synced = hold.clone();
    let own_entries = Some(applied.own_entries)
        .filter(|entries| !entries.is_empty() && !shared.other_replicas().is_empty());
    let changed = shared.core.cell.changed_by(&applied.batch);
    shared.core.committer.submit_inline(Submission {
        batch: applied.batch,
        defers_sync: responses.iter().all(|response| response.is_early(shared)),
        written: Some(Box::new(move |result| drop(written.send(result)))),
        synced: Some(Box::new(move |result| {
            if result.is_ok() {
                // This precedes the new durable state, so that a sender finds the entries that the state announces.
                if let Some(entries) = own_entries {
                    committed.tail.lock().append(entries);
                }
                let mut durable_states = committed.durable.write();
                let me = committed.core.me;
                let own_last =
                    |state: Option<&Arc<EventualState>>| state.map(|it| it.vector.get(me));
                let has_new_local_writes = durable
                    .iter()
                    .any(|(id, state)| own_last(Some(state)) > own_last(durable_states.get(id)));
                durable_states.extend(durable);
                drop(durable_states);
                committed.core.cell.history().release(&until_synced);
                // Only local writes wake the senders. Other origins send their own, and a periodic check finds any that
                // need relaying.
                if has_new_local_writes {
                    committed.synced.send_if_modified(|batches| {
                        *batches += 1;
                        true
                    });
                }
            }
            drop(guard);
            waiting.synced(&committed, result);
        })),
    });
    match was_written.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            history.release(&hold);
            let full = error.is_no_space();
            let outcome = if full { Outcome::NotApplied } else { Outcome::Unknown };
            let rejection = Error::from(error.clone()).outcome(outcome);
            for response in responses {
                response.job.refuse(&rejection);
            }
            return if full { Ok(()) } else { Err(error.to_string()) };
        }
        Err(_) => return Err("the committer has stopped".to_owned()),
    }
    shared.core.cell.staging().record(changed);
    (writer_state.ids, writer_state.checkpoints) = (applied.ids, applied.checkpoints);
    for (namespace, row) in applied.stale_dates {
        writer_state.stale_dates.entry(namespace).or_default().insert(row);
    }
    let counters = &shared.core.counters;
    for (namespace, state) in &states {
        shared.with_arrivals(*namespace, |arrivals, _| arrivals.record(state, began));
        // Conflicts dropped by the size limit still count as detected.
        let total_conflicts = |state: &EventualState| state.conflicts + state.conflicts_dropped;
        let before = total_conflicts(&shared.state(*namespace));
        if applied.conflicts > 0 && total_conflicts(state) > before {
            counters.conflicts(*namespace, total_conflicts(state) - before);
        }
    }
    let written_states = states.iter().map(|(id, state)| (*id, &**state));
    history.written(written_states, applied.changes);
    shared.written.write().extend(states);
    shared.batches.send_if_modified(|batches| {
        *batches += 1;
        true
    });
    let now_ms = shared.core.clock.cluster_ms();
    for (namespace, timestamps) in converged {
        let ages = timestamps.iter().map(|timestamp| now_ms.saturating_sub(timestamp.unix_ms()));
        let after: Vec<Duration> = ages.map(Duration::from_millis).collect();
        counters.converged(namespace, &after);
    }
    let (early, late): (Vec<_>, Vec<_>) =
        responses.into_iter().partition(|response| response.is_early(shared));
    for response in early {
        response.send(shared);
    }
    sync_waiters.wait(shared, late);
    Ok(())
}
