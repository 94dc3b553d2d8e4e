//! Drives the [`Queues`] of the shards that this store leads: serves the stores' sessions, and reads the keys
//! that applied writes have changed.
//!
//! Invariant: a namespace's changes are followed from before its keys are read, so no write falls between the two.

use super::job::Done;
use super::owner::Item;
use super::queues::{Found, Queues, WaiterId};
use super::work::Queued;
use crate::Redis;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_proto::kv::ValueType;
use rdb_proto::raft::{self, SyncWaiters};
use rdb_request::context::MAX_TIMEOUT;
use rdb_request::locate::{is_cross_group, is_out_of_range};
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::{tasks, watch};
use rdb_types::collection::Kind;
use rdb_types::{Reason, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The longest that a store's request waits for a turn.
pub(super) const POLL_TIME: Duration = Duration::from_secs(1);
/// How often timeouts are checked.
const TICK: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Turns {
    /// The shards in which a store has a session. A task drives each.
    shards: Mutex<BTreeMap<ShardRef, Driven>>,
    last_arrival: AtomicU64,
}

struct Driven {
    queues: Queues<Queued>,
    /// Tells the driver that there may be keys to read.
    changed: Arc<Notify>,
    /// Tells the waiting requests that there are new turns.
    offered: watch::Sender<()>,
}

impl Driven {
    fn offer(&mut self, key: &Bytes, found: Found) {
        let has_offered = self.queues.offer(key, found, Instant::now());
        self.offered.send_if_modified(|()| has_offered);
    }
}

impl Redis {
    /// Changes a namespace's queues, and starts the jobs that this releases.
    fn with_queues<T>(
        self: &Arc<Self>,
        shard: &ShardRef,
        change: impl FnOnce(&mut Driven) -> T,
    ) -> T {
        let shards = &mut *self.jobs.turns.shards.lock();
        let mut new = None;
        let driven = shards.get_mut(shard).unwrap_or_else(|| {
            let (changed, offered) = (Arc::default(), watch::channel(()).0);
            new.insert(Driven { queues: Queues::default(), changed, offered })
        });
        let result = change(driven);
        driven.queues.released.drain(..).for_each(|queued| self.enqueue(shard, Item::Job(queued)));
        if let Some(driven) = new.filter(|it| !it.queues.is_idle()) {
            let driver = self.clone().drive_turns(shard.clone(), driven.changed.clone());
            self.tasks.spawn(driver);
            shards.insert(shard.clone(), driven);
        }
        result
    }

    /// Gives a newly blocked command its place in the order of arrival.
    pub(super) fn set_arrival(&self, done: &mut Done) {
        if let Some(blocked) = &mut done.blocked {
            let last = &self.jobs.turns.last_arrival;
            last.fetch_max(
                self.store.cluster_ms().unsigned_abs().saturating_mul(1000),
                Ordering::Relaxed,
            );
            blocked.arrival = last.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn waiting_pops(&self, shard: &ShardRef, key: &[u8], kind: Option<Kind>) -> u64 {
        let shards = self.jobs.turns.shards.lock();
        shards.get(shard).map_or(0, |it| it.queues.pops(key, kind) as u64)
    }

    pub(super) fn has_turn(&self, shard: &ShardRef, waiter: WaiterId) -> bool {
        self.jobs.turns.shards.lock().get(shard).is_some_and(|it| it.queues.has_turn(waiter))
    }

    /// Returns false if the job must wait for those of earlier turns.
    pub(super) fn take_turn(self: &Arc<Self>, waiter: WaiterId, queued: Queued) -> bool {
        let work = queued.work.clone();
        self.with_queues(&work.shard, |it| {
            it.queues.arrive(waiter, queued);
            !it.queues.released.is_empty()
        })
    }

    /// Removes a waiter that has been served, without waiting for its store to do so.
    pub(super) fn end_turn(self: &Arc<Self>, shard: &ShardRef, waiter: WaiterId) {
        self.with_queues(shard, |it| {
            it.queues.remove(waiter);
            it.changed.notify_one();
        });
    }

    pub(super) async fn sync_waiters(
        self: &Arc<Self>,
        from: StoreId,
        mut sync: SyncWaiters,
    ) -> Result<raft::Turns, Error> {
        let (shard, session, now) =
            (ShardRef::from_wire(&sync.namespace), sync.session, Instant::now());
        let is_poll = !sync.is_first && sync.added.is_empty() && sync.removed.is_empty();
        if sync.is_first && !shard.is_whole() {
            // Other stores may have waiters from before the namespace was sharded.
            sync.is_resumed |=
                self.jobs.turns.shards.lock().contains_key(&ShardRef::whole(shard.name()));
        }
        let mut offered = self.with_queues(&shard, |it| {
            it.queues.sync(from, sync, now);
            if !is_poll {
                it.changed.notify_one();
            }
            it.offered.subscribe()
        });
        loop {
            let turns = self.with_queues(&shard, |it| it.queues.turns(from, session));
            let ended = || Error::new(Reason::Refused, "the session has ended");
            let turns = turns.ok_or_else(|| ended().outcome(Outcome::NotApplied))?;
            if !is_poll
                || !turns.waiters.is_empty()
                || timeout_at(now + POLL_TIME, offered.changed()).await.is_err()
            {
                return Ok(turns);
            }
        }
    }

    /// Runs while any store has a session in the namespace. It ends them all if this store no longer leads its region.
    async fn drive_turns(self: Arc<Self>, shard: ShardRef, changed: Arc<Notify>) {
        let (mut followed, mut next_tick) = (self.store.watch(&shard), Instant::now());
        loop {
            let now = Instant::now();
            let leads = self.store.check_leader(&shard).is_ok();
            if now >= next_tick || !leads {
                next_tick = now + TICK;
                self.with_queues(&shard, |it| {
                    it.queues.expire(if leads { now } else { now + MAX_TIMEOUT })
                });
                let shards = &mut *self.jobs.turns.shards.lock();
                if shards.get(&shard).is_none_or(|it| it.queues.is_idle()) {
                    shards.remove(&shard);
                    return;
                }
            }
            if self.is_superseded(&shard) {
                self.with_queues(&shard, |it| {
                    it.queues.touch_all();
                    // These turns have no order, so they need not wait for all stores to register.
                    for key in it.queues.take_stale(now + MAX_TIMEOUT) {
                        it.offer(&key, Found::Elsewhere);
                    }
                });
                // A store with an older map registers its waiters here again.
                tokio::time::sleep(TICK).await;
                continue;
            }
            if !followed.read(&|key| self.with_queues(&shard, |it| it.queues.touch(key))) {
                self.with_queues(&shard, |it| it.queues.touch_all());
            }
            let stale = self.with_queues(&shard, |it| it.queues.take_stale(Instant::now()));
            let keys = Vec::from_iter(stale);
            if !keys.is_empty() && self.offer_turns(&shard, keys).await.is_err() {
                self.with_queues(&shard, |it| it.queues.touch_all());
                tokio::time::sleep(TICK).await;
            }
            tokio::select! {
                biased;
                () = followed.changed(TICK) => {}
                () = changed.notified() => {}
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn offer_turns(
        self: &Arc<Self>,
        shard: &ShardRef,
        keys: Vec<Bytes>,
    ) -> Result<(), Error> {
        let snapshot = self.store.leader_snapshot(shard, false, Instant::now() + POLL_TIME).await?;
        let read = move || {
            let state_of = |key: Bytes| {
                let found = match snapshot.get(&key).map_err(super::storage::from_abort) {
                    Err(error) if !is_out_of_range(&error) && !is_cross_group(&error) => {
                        return Err(error);
                    }
                    Err(_) => Found::Elsewhere,
                    _ if !snapshot.is_strong() => Found::Elsewhere,
                    Ok(None) => Found::Missing,
                    Ok(Some(record)) => Found::Value {
                        kind: ValueType::try_from(record.kind as i32).unwrap_or_default(),
                        elements: record.header().map_or(0, |header| header.count),
                        version: record.timestamp.0,
                    },
                };
                Ok((key, found))
            };
            keys.into_iter().map(state_of).collect::<Result<Vec<_>, Error>>()
        };
        for (key, found) in tasks::blocking(read).await.map_err(super::errors::panicked)?? {
            self.with_queues(shard, |it| it.offer(&key, found));
        }
        Ok(())
    }

    /// Whether the waiters belong in other queues, because their namespace has become sharded or their shard was deleted.
    pub(super) fn is_superseded(&self, shard: &ShardRef) -> bool {
        shard.is_whole() == self.store.namespace(shard).is_some_and(|it| it.sharding.is_some())
    }
}
