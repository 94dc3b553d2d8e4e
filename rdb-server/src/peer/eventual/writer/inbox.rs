//! The eventual writer's queue: forms batches that share the writer and the disk fairly between namespaces.
//!
//! Jobs that have arrived are taken in before each batch, so a quiet namespace waits for one batch and not for
//! another's backlog. A push that spans namespaces is split, and answered when all its parts are.
//!
//! # Invariants
//!
//! - The jobs of one namespace leave in their order of arrival. There is no order between namespaces.
//! - A namespace has at most [`UNSYNCED_BYTES`] and one batch that are taken but not yet synced.
//! - No job is taken in while as many are queued as the channel holds.

use super::super::shutting_down;
use super::Job;
use crate::peer::fair_queue::FairQueue;
use parking_lot::Mutex;
use rdb_proto::raft::{OriginRun, PushOriginsReply};
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks;
use rdb_types::NamespaceId;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{Notify, mpsc, oneshot};

/// The size limit of a batch of more than one job. A larger batch saves no sync, because batches share syncs. It also
/// overflows the CPU cache, and clients wait for all of it.
const BATCH_BYTES: usize = 96 << 10;
/// The limit while several namespaces have jobs, because each waits for the others' part of the batch.
const SHARED_BATCH_BYTES: usize = BATCH_BYTES / 4;
/// Added to a job's size for each write, because a small write costs much more than its bytes.
const WRITE_OVERHEAD_BYTES: usize = 128;
/// A namespace with this much unsynced data waits for a sync. All namespaces share each sync, so this bounds how much
/// one of them can lengthen it.
const UNSYNCED_BYTES: usize = 4 << 20;

/// See the [module](self).
pub(super) struct Inbox {
    receiver: mpsc::Receiver<Job>,
    queue: FairQueue<Job>,
    /// The number of jobs in `queue`.
    queued: usize,
    unsynced: Arc<Unsynced>,
}

#[derive(Default)]
struct Unsynced {
    bytes: Mutex<BTreeMap<NamespaceId, usize>>,
    released: Notify,
}

/// Counts a batch as unsynced until it is dropped.
pub(super) struct SyncGuard {
    bytes: BTreeMap<NamespaceId, usize>,
    unsynced: Arc<Unsynced>,
}

impl Drop for SyncGuard {
    fn drop(&mut self) {
        let mut unsynced = self.unsynced.bytes.lock();
        for (namespace, bytes) in &self.bytes {
            let total = unsynced.remove(namespace).unwrap_or(0);
            if total > *bytes {
                unsynced.insert(*namespace, total - bytes);
            }
        }
        drop(unsynced);
        self.unsynced.released.notify_one();
    }
}

impl Inbox {
    pub(super) fn new(receiver: mpsc::Receiver<Job>) -> Inbox {
        Inbox { receiver, queue: FairQueue::default(), queued: 0, unsynced: Arc::default() }
    }

    /// Waits for the next batch. Returns `None` if the channel has closed. Cancel safe.
    pub(super) async fn next_batch(&mut self) -> Option<(Vec<Job>, SyncGuard)> {
        let capacity = self.receiver.max_capacity();
        loop {
            while self.queued < capacity
                && let Ok(job) = self.receiver.try_recv()
            {
                self.add(job);
            }
            if let Some(batch) = self.take_batch() {
                return Some(batch);
            }
            // Any queued job waits for a sync.
            let job = tokio::select! {
                biased;
                job = self.receiver.recv(), if self.queued < capacity => job?,
                () = self.unsynced.released.notified(), if self.queued > 0 => continue,
            };
            self.add(job);
        }
    }

    /// Rejects the jobs still queued when the region stops. None of them was applied.
    pub(super) fn reject_all(mut self) {
        self.receiver.close();
        let error = shutting_down().outcome(Outcome::NotApplied);
        for job in self.queue.drain() {
            job.refuse(&error);
        }
        while let Ok(job) = self.receiver.try_recv() {
            job.refuse(&error);
        }
    }

    fn add(&mut self, job: Job) {
        match job {
            Job::Push { from, runs, reply, _permit: permit } if spans_namespaces(&runs) => {
                let mut parts: BTreeMap<u32, Vec<OriginRun>> = BTreeMap::new();
                for run in runs {
                    parts.entry(run.namespace_id).or_default().push(run);
                }
                let mut answers = Vec::with_capacity(parts.len());
                for runs in parts.into_values() {
                    let (reply, answer) = oneshot::channel();
                    answers.push(answer);
                    self.enqueue(Job::Push { from, runs, reply, _permit: None });
                }
                tasks::spawn(async move {
                    let joined = join_replies(answers).await;
                    drop(permit);
                    drop(reply.send(joined));
                });
            }
            job => self.enqueue(job),
        }
    }

    fn enqueue(&mut self, job: Job) {
        let bytes = job.bytes() + job.records().max(1) * WRITE_OVERHEAD_BYTES;
        self.queue.push_back(job.namespace(), job, bytes);
        self.queued += 1;
    }

    fn take_batch(&mut self) -> Option<(Vec<Job>, SyncGuard)> {
        let is_shared = self.queue.namespaces().len() > 1;
        let limit = if is_shared { SHARED_BATCH_BYTES } else { BATCH_BYTES };
        let mut unsynced = self.unsynced.bytes.lock();
        let mut taken: BTreeMap<NamespaceId, usize> = BTreeMap::new();
        let (mut jobs, mut total) = (Vec::new(), 0);
        while let Some((job, bytes)) = self.queue.pop_if(|namespace, _, bytes| {
            (total == 0 || total + bytes <= limit)
                && unsynced.get(&namespace).is_none_or(|held| *held < UNSYNCED_BYTES)
        }) {
            total += bytes;
            *taken.entry(job.namespace()).or_default() += bytes;
            jobs.push(job);
        }
        if jobs.is_empty() {
            return None;
        }
        for (namespace, bytes) in &taken {
            *unsynced.entry(*namespace).or_default() += bytes;
        }
        self.queued -= jobs.len();
        Some((jobs, SyncGuard { bytes: taken, unsynced: self.unsynced.clone() }))
    }
}

fn spans_namespaces(runs: &[OriginRun]) -> bool {
    runs.windows(2).any(|pair| pair[0].namespace_id != pair[1].namespace_id)
}

/// Waits for all parts of a push. Returns their vectors, or the first error.
async fn join_replies(
    answers: Vec<oneshot::Receiver<Result<PushOriginsReply, Error>>>,
) -> Result<PushOriginsReply, Error> {
    let (mut vectors, mut failure) = (Vec::new(), None);
    for answer in answers {
        match answer.await.unwrap_or_else(|_| Err(shutting_down())) {
            Ok(part) => vectors.extend(part.vectors),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.map_or(Ok(PushOriginsReply { vectors }), Err)
}

#[cfg(test)]
mod tests {
    use super::super::{SealWork, barrier_job};
    use super::*;
    use bytes::Bytes;
    use futures::FutureExt;
    use rdb_proto::raft::{NamespaceVector, WriteOp};
    use rdb_request::admission::AdmissionLimiter;
    use rdb_types::StoreId;

    const FLOODED: u32 = 1;
    const QUIET: u32 = 2;
    const MIB: usize = 1 << 20;

    type PushAnswer = oneshot::Receiver<Result<PushOriginsReply, Error>>;

    fn inbox_of(jobs: impl IntoIterator<Item = Job>) -> (mpsc::Sender<Job>, Inbox) {
        let (sender, receiver) = mpsc::channel(256);
        for job in jobs {
            assert!(sender.try_send(job).is_ok());
        }
        (sender, Inbox::new(receiver))
    }

    fn writes(namespace_id: u32, count: usize, value_bytes: usize) -> Job {
        let value = Bytes::from(vec![0; value_bytes]);
        Job::Writes {
            ops: vec![WriteOp { namespace_id, value, ..Default::default() }; count],
            entries: count as u64,
            reply: rdb_diagnostics::timeline::channel().0,
            _permit: AdmissionLimiter::new(count).take(count, 0).unwrap(),
        }
    }

    fn push(namespaces: &[u32], limiter: &AdmissionLimiter) -> (Job, PushAnswer) {
        let run = |id: &u32| OriginRun { namespace_id: *id, ..Default::default() };
        let (reply, answer) = oneshot::channel();
        let (from, runs) = (StoreId::new(2).unwrap(), namespaces.iter().map(run).collect());
        (Job::Push { from, runs, reply, _permit: limiter.take(1, 0).ok() }, answer)
    }

    fn ready_batch(inbox: &mut Inbox) -> Option<(Vec<Job>, SyncGuard)> {
        inbox.next_batch().now_or_never().flatten()
    }

    /// Takes and syncs the next batch.
    fn next_jobs(inbox: &mut Inbox) -> Vec<Job> {
        ready_batch(inbox).map(|(jobs, _)| jobs).unwrap_or_default()
    }

    fn namespaces(jobs: &[Job]) -> Vec<u32> {
        jobs.iter().map(|job| job.namespace().0).collect()
    }

    fn acknowledge(job: Job) {
        let vectors =
            vec![NamespaceVector { namespace_id: job.namespace().0, ..Default::default() }];
        let Job::Push { reply, .. } = job else { panic!("not a push") };
        assert!(reply.send(Ok(PushOriginsReply { vectors })).is_ok());
    }

    #[tokio::test]
    async fn a_quiet_write_is_in_the_next_batch_and_that_batch_is_small() {
        for (count, value_bytes) in [(100, 3), (100, 256), (1, MIB)] {
            let (sender, mut inbox) =
                inbox_of((0..32).map(|_| writes(FLOODED, count, value_bytes)));
            let running: usize = next_jobs(&mut inbox).iter().map(Job::records).sum();
            assert!((1..=700).contains(&running), "{running} writes");
            assert!(sender.try_send(writes(QUIET, 1, 256)).is_ok());
            let jobs = next_jobs(&mut inbox);
            assert_eq!(jobs[0].namespace().0, QUIET);
            assert!(jobs.iter().map(Job::bytes).sum::<usize>() <= SHARED_BATCH_BYTES);
            assert!(jobs.iter().map(Job::records).sum::<usize>() <= 101);
        }
    }

    #[tokio::test]
    async fn only_the_namespace_with_too_much_unsynced_waits_for_a_sync() {
        let (sender, mut inbox) = inbox_of((0..8).map(|_| writes(FLOODED, 1, MIB)));
        let mut unsynced: Vec<_> = std::iter::from_fn(|| ready_batch(&mut inbox)).collect();
        assert_eq!(unsynced.len(), UNSYNCED_BYTES / MIB);
        assert!(sender.try_send(writes(QUIET, 1, 256)).is_ok());
        assert_eq!(namespaces(&next_jobs(&mut inbox)), [QUIET]);

        let mut waiting = Box::pin(inbox.next_batch());
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(unsynced.remove(0));
        assert_eq!(namespaces(&waiting.await.unwrap().0), [FLOODED]);
    }

    #[tokio::test]
    async fn a_spanning_push_keeps_its_place_in_each_namespace_and_is_answered_once() {
        let limiter = AdmissionLimiter::new(1);
        let (spanning, mut answer) = push(&[FLOODED, QUIET, QUIET], &limiter);
        let (_sender, mut inbox) =
            inbox_of([writes(FLOODED, 1, MIB), spanning, barrier_job(NamespaceId(FLOODED))]);

        let mut quiet = next_jobs(&mut inbox);
        assert_eq!(namespaces(&quiet), [QUIET]);
        assert!(matches!(&quiet[0], Job::Push { runs, .. } if runs.len() == 2));
        acknowledge(quiet.remove(0));
        assert!(matches!(next_jobs(&mut inbox)[..], [Job::Writes { .. }]));
        let mut rest = next_jobs(&mut inbox);
        assert!(matches!(rest[..], [Job::Push { .. }, Job::Seal { work: SealWork::Barrier, .. }]));
        tokio::task::yield_now().await;
        assert!(answer.try_recv().is_err());
        assert_eq!(limiter.waiting(), 1);

        acknowledge(rest.remove(0));
        let vectors = answer.await.unwrap().unwrap().vectors;
        assert_eq!(Vec::from_iter(vectors.iter().map(|it| it.namespace_id)), [FLOODED, QUIET]);
        assert_eq!(limiter.waiting(), 0);
    }

    #[tokio::test]
    async fn stopping_rejects_queued_parts_and_unread_jobs() {
        let limiter = AdmissionLimiter::new(2);
        let (spanning, spanning_answer) = push(&[FLOODED, QUIET], &limiter);
        let (sender, mut inbox) = inbox_of([writes(FLOODED, 1, MIB), spanning]);
        next_jobs(&mut inbox).into_iter().for_each(acknowledge);
        let (unread, unread_answer) = push(&[QUIET], &limiter);
        assert!(sender.try_send(unread).is_ok());
        inbox.reject_all();
        for answer in [spanning_answer, unread_answer] {
            assert_eq!(answer.await.unwrap().unwrap_err().reason, shutting_down().reason);
        }
    }
}
