//! The owner of a shard: the one queue and task that the shard's Redis writes pass on a store.
//!
//! A log entry, a commit and a message each cost as much as many commands. In each *turn*, the owner therefore takes all that
//! wait, and starts them together:
//!
//! | It takes | And starts | Unless |
//! |---|---|---|
//! | [plain writes](super::plain) | one call to the router | |
//! | jobs that run on this store | one [batch](super::batch) | their keys are [busy](super::overlap) |
//! | jobs for the leader | one [message](super::sending) | too many are in flight |
//!
//! The number of connections bounds the queue, because each has one request at a time, or a few linked ones.
//!
//! # Invariants
//!
//! - A shard has a queue exactly while a task serves it.
//! - The jobs that name a key are evaluated in the order of their arrival, in one batch at a time.
//! - Two attempts of one job never share a batch.
//! - A turn waits for nothing. Whatever is slow, such as a long script, runs beside the owner.

use super::batch::Batch;
use super::layers::LayerSlot;
use super::limits::{BATCH_JOBS, MESSAGE_BYTES, MESSAGE_JOBS, prefix_within};
use super::overlap::{self, Busy, MAX_BATCHES};
use super::plain::{self, Plain};
use super::sending::Unsent;
use super::work::{Queued, Work};
use crate::Redis;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use rdb_request::shard::ShardRef;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The most messages to the leader that are in flight for one shard.
const MAX_MESSAGES: usize = 8;
/// An owner without work ends after this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of each shard that has an owner on this store.
#[derive(Default)]
pub(super) struct Owners(Mutex<BTreeMap<ShardRef, Queue>>);

/// Something that waits for its shard's owner.
#[expect(clippy::large_enum_variant, reason = "it is only passed to its queue")]
pub(super) enum Item {
    Plain(Plain),
    Job(Queued),
    Unsent(Unsent),
}

struct Queue {
    plain: VecDeque<Plain>,
    /// In the order of their numbers.
    jobs: VecDeque<Queued>,
    unsent: VecDeque<Unsent>,
    last_number: u64,
    /// The earliest time for a batch to start beside others.
    overlaps_from: Instant,
    /// Whether a batch is running. A new job then waits for its end or for `overlaps_from`, and need not wake the owner.
    has_batch: bool,
    wake: Arc<Notify>,
}

/// The state of an owner's task.
struct Owner {
    redis: Arc<Redis>,
    shard: ShardRef,
    wake: Arc<Notify>,
    /// Everything that it has started.
    in_flight: FuturesUnordered<BoxFuture<'static, Ended>>,
    /// The batches among those, by the number of their turn.
    batches: BTreeMap<u64, Running>,
    /// The number of messages among those.
    messages: usize,
    /// The jobs that a batch has given back, in order.
    returned: Vec<Queued>,
}

struct Running {
    works: Vec<Arc<Work>>,
    layer: LayerSlot,
}

enum Ended {
    Plain,
    Batch(u64, Vec<Queued>),
    Message,
}

impl Redis {
    /// Adds an item to the queue of its shard, and starts the owner if there is none.
    pub(super) fn enqueue(self: &Arc<Self>, shard: &ShardRef, item: Item) {
        let mut queues = self.jobs.owners.0.lock();
        if let Some(queue) = queues.get_mut(shard) {
            return queue.push(item);
        }
        let wake = Arc::new(Notify::new());
        let queue = Queue {
            plain: VecDeque::new(),
            jobs: VecDeque::new(),
            unsent: VecDeque::new(),
            last_number: 0,
            overlaps_from: Instant::now(),
            has_batch: false,
            wake: wake.clone(),
        };
        queues.entry(shard.clone()).or_insert(queue).push(item);
        // A runtime that is shutting down drops the owner here.
        drop(queues);
        let owner = Owner {
            redis: self.clone(),
            shard: shard.clone(),
            wake,
            in_flight: FuturesUnordered::new(),
            batches: BTreeMap::new(),
            messages: 0,
            returned: Vec::new(),
        };
        self.tasks.spawn(owner.run());
    }
}

impl Owners {
    /// Makes a shard run one batch at a time for a while.
    pub(super) fn note_conflict(&self, shard: &ShardRef) {
        if let Some(queue) = self.0.lock().get_mut(shard) {
            queue.overlaps_from = Instant::now() + overlap::PAUSE;
        }
    }
}

impl Owner {
    async fn run(mut self) {
        let (mut timer, mut has_timed_out) = (std::pin::pin!(sleep(IDLE_TIMEOUT)), false);
        for turn in 0_u64.. {
            // Let the commands that have already arrived join this turn.
            tokio::task::yield_now().await;
            self.wake.notified().now_or_never();
            let Some(next_at) = self.take_turn(turn, has_timed_out) else { return };
            timer.as_mut().reset(next_at);
            has_timed_out = loop {
                tokio::select! {
                    biased;
                    Some(ended) = self.in_flight.next() => match ended {
                        Ended::Plain => continue,
                        Ended::Message => self.messages -= 1,
                        Ended::Batch(turn, returned) => {
                            self.batches.remove(&turn);
                            self.returned = returned;
                        }
                    },
                    () = self.wake.notified() => {}
                    () = &mut timer => break true,
                }
                break false;
            };
        }
    }

    /// Starts whatever may start, and returns the latest time for the next turn. `None` ends the owner.
    fn take_turn(&mut self, turn: u64, may_end: bool) -> Option<Instant> {
        let Owner { redis, shard, in_flight, batches, .. } = self;
        let (mut queues, now) = (redis.jobs.owners.0.lock(), Instant::now());
        let queue = queues.get_mut(shard)?;
        assert!(Arc::ptr_eq(&queue.wake, &self.wake), "a shard has one owner");

        let mut plain = std::mem::take(&mut queue.plain);
        while self.messages < MAX_MESSAGES
            && let Some(unsent) = queue.take_message()
        {
            self.messages += 1;
            let sending = redis.clone().send_message(shard.clone(), unsent);
            in_flight.push(sending.map(|()| Ended::Message).boxed());
        }
        queue.take_back(std::mem::take(&mut self.returned));
        let (jobs, layers) = queue.take_batch(batches, now);
        queue.has_batch = !(batches.is_empty() && jobs.is_empty());
        assert!(queue.has_batch || queue.jobs.is_empty(), "a job waits only for a batch");
        assert!(queue.unsent.is_empty() || self.messages == MAX_MESSAGES);
        if may_end && in_flight.is_empty() && plain.is_empty() && jobs.is_empty() {
            queues.remove(shard);
            return None;
        }
        let next_at = if queue.has_batch { queue.overlaps_from } else { now + IDLE_TIMEOUT };
        drop(queues);

        while !plain.is_empty() {
            let group = plain::take_group(&mut plain, redis.store.settings().max_inflight);
            let writing = redis.clone().write_group(shard.clone(), group);
            in_flight.push(writing.map(|()| Ended::Plain).boxed());
        }
        if !jobs.is_empty() {
            let works = jobs.iter().map(|it| it.work.clone()).collect();
            let layer = LayerSlot::default();
            let batch = Batch::among(redis, jobs, layers, layer.clone());
            batches.insert(turn, Running { works, layer });
            in_flight.push(batch.run().map(move |rest| Ended::Batch(turn, rest)).boxed());
        }
        assert!(batches.len() <= MAX_BATCHES);
        Some(next_at)
    }
}

/// After a panic, the waiting commands fail, and the next one gets a new owner.
impl Drop for Owner {
    fn drop(&mut self) {
        let mut queues = self.redis.jobs.owners.0.lock();
        if queues.get(&self.shard).is_some_and(|it| Arc::ptr_eq(&it.wake, &self.wake)) {
            queues.remove(&self.shard);
        }
    }
}

impl Queue {
    fn push(&mut self, item: Item) {
        if !(self.has_batch && matches!(item, Item::Job(_))) {
            self.wake.notify_one();
        }
        match item {
            Item::Plain(plain) => self.plain.push_back(plain),
            Item::Unsent(unsent) => self.unsent.push_back(unsent),
            Item::Job(queued) => {
                self.last_number += 1;
                self.jobs.push_back(Queued { number: self.last_number, ..queued });
            }
        }
    }

    fn take_back(&mut self, returned: Vec<Queued>) {
        for queued in returned.into_iter().rev() {
            self.jobs.insert(self.jobs.partition_point(|it| it.number < queued.number), queued);
        }
    }

    fn take_message(&mut self) -> Option<Vec<Unsent>> {
        self.unsent.retain(|unsent| !unsent.is_abandoned());
        let count =
            prefix_within(self.unsent.iter().map(Unsent::bytes), MESSAGE_JOBS, MESSAGE_BYTES);
        (count > 0).then(|| self.unsent.drain(..count).collect())
    }

    /// Takes the jobs that may start beside the running batches, and the layers that they may read.
    fn take_batch(
        &mut self,
        running: &BTreeMap<u64, Running>,
        now: Instant,
    ) -> (Vec<Queued>, Vec<LayerSlot>) {
        if !running.is_empty() && now < self.overlaps_from {
            return Default::default();
        }
        self.overlaps_from = self.overlaps_from.max(now + overlap::spacing());
        if self.jobs.is_empty() || running.len() >= MAX_BATCHES {
            return Default::default();
        }
        let (mut busy, mut layers, mut ids) = (Busy::default(), Vec::new(), BTreeSet::new());
        for batch in running.values() {
            let layer = batch.layer.lock().clone();
            batch.works.iter().for_each(|work| busy.add(work.dependencies(), layer.is_some()));
            busy.add_keys(layer.iter().flat_map(|it| it.unknown_keys()));
            layers.extend(layer.map(|_| batch.layer.clone()));
        }
        let count =
            self.jobs.iter().take(BATCH_JOBS).take_while(|it| ids.insert(&it.work.id)).count();
        let (jobs, passed): (Vec<_>, Vec<_>) = self
            .jobs
            .drain(..count)
            .partition(|it| running.is_empty() || busy.admit(it.work.dependencies()));
        passed.into_iter().rev().for_each(|queued| self.jobs.push_front(queued));
        assert!(jobs.is_sorted_by_key(|it| it.number), "a batch keeps the order of arrival");
        (jobs, layers)
    }
}
