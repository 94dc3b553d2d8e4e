//! The blocked clients of this store. For each namespace, one task keeps them registered with its leader, and hands out
//! that leader's turns.
//!
//! # Invariants
//!
//! - Only the client's own future repeats its command, so dropping that future starts no further pop.
//! - A timeout ends only a wait, never a repetition that may have popped.

use super::client::Client;
use super::job::{Done, Job, UNCOMMITTED};
use super::turns::POLL_TIME;
use crate::Redis;
use parking_lot::Mutex;
use prost::Message;
use rand::RngExt;
use rdb_proto::raft::{self, SyncWaiters, peer_request, peer_response};
use rdb_redis::reply::Reply;
use rdb_request::access::RECHECK_INTERVAL;
use rdb_request::context::RequestContext;
use rdb_request::locate::is_out_of_range;
use rdb_request::operation::Operation;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks;
use rdb_types::Reason;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// The most memory that the leader uses for this store's waiters.
const MAX_BYTES: usize = 32 << 20;
/// The leader's memory for each key of a waiter, beyond the key itself.
const KEY_OVERHEAD_BYTES: usize = 512;
/// A request to the leader takes no more waiters once it has this size.
const SYNC_BYTES: usize = 1 << 20;
/// The pause after a failure that should pass.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a shutdown waits for a repetition that has started.
const STOP_GRACE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct BlockedClients {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiters: BTreeMap<u64, Entry>,
    /// A task serves each.
    sessions: BTreeMap<ShardRef, Session>,
    bytes: usize,
    last_id: u64,
}

#[derive(Default)]
struct Session {
    waiters: BTreeSet<u64>,
    /// The waiters to add to the leader's queues, or to remove if they are gone.
    unsent: BTreeSet<u64>,
    changed: Arc<Notify>,
}

impl Session {
    fn send(&mut self, waiter: u64) {
        self.unsent.insert(waiter);
        self.changed.notify_one();
    }
}

struct Entry {
    client: i64,
    shard: ShardRef,
    waiter: raft::Waiter,
    /// `None` while it repeats its command.
    wake: Option<oneshot::Sender<Wake>>,
}

enum Wake {
    Turn,
    Unblocked { is_error: bool },
}

/// Removes a waiter when it is dropped.
struct Registration<'a> {
    redis: &'a Arc<Redis>,
    id: u64,
    bytes: usize,
}

impl<'a> Registration<'a> {
    fn new(
        redis: &'a Arc<Redis>,
        client: i64,
        shard: ShardRef,
        mut waiter: raft::Waiter,
        has_moved: bool,
    ) -> Result<Self, Error> {
        let keys = waiter.blocked.as_ref().map_or(0, |blocked| blocked.keys.len());
        let bytes = waiter.encoded_len() + keys * KEY_OVERHEAD_BYTES;
        let now_us = redis.store.cluster_ms().unsigned_abs().saturating_mul(1000);
        let state = &mut *redis.jobs.blocked.state.lock();
        if state.bytes + bytes > MAX_BYTES {
            let text = "this store's blocked clients wait for too many keys; try again, or use another store";
            return Err(Error::new(Reason::Overloaded, text).outcome(Outcome::NotApplied));
        }
        // Ids differ across restarts, because a pop from before one may finish later and remove its waiter from the queue.
        (state.last_id, state.bytes) = (now_us.max(state.last_id + 1), state.bytes + bytes);
        waiter.id = state.last_id;
        // Those who have waited since before the namespace was sharded come first.
        let is_resumed = has_moved
            || (!state.sessions.contains_key(&shard)
                && state.wake_moved(redis, &ShardRef::whole(shard.name())));
        let session = state.sessions.entry(shard.clone()).or_insert_with(|| {
            redis.tasks.spawn(redis.clone().keep_registered(shard.clone(), is_resumed));
            Session::default()
        });
        session.waiters.insert(waiter.id);
        state.waiters.insert(waiter.id, Entry { client, shard, waiter, wake: None });
        Ok(Registration { redis, id: state.last_id, bytes })
    }

    /// Asks for a turn, having seen these versions of the keys.
    fn wait(&self, keys: Vec<raft::blocked::Key>) -> oneshot::Receiver<Wake> {
        let (wake, woken) = oneshot::channel();
        let state = &mut *self.redis.jobs.blocked.state.lock();
        if let Some(entry) = state.waiters.get_mut(&self.id)
            && let Some(session) = state.sessions.get_mut(&entry.shard)
        {
            entry.wake = Some(wake);
            entry.waiter.blocked.get_or_insert_default().keys = keys;
            session.send(self.id);
        }
        woken
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let state = &mut *self.redis.jobs.blocked.state.lock();
        state.bytes -= self.bytes;
        if let Some(entry) = state.waiters.remove(&self.id)
            && let Some(session) = state.sessions.get_mut(&entry.shard)
        {
            session.waiters.remove(&self.id);
            session.send(self.id);
        }
    }
}

impl State {
    /// Sends the waiters of a superseded shard to their new one. Returns whether there are any.
    fn wake_moved(&mut self, redis: &Redis, shard: &ShardRef) -> bool {
        let Some(session) = self.sessions.get(shard).filter(|_| redis.is_superseded(shard)) else {
            return false;
        };
        for id in &session.waiters {
            if let Some(wake) = self.waiters.get_mut(id).and_then(|it| it.wake.take()) {
                let _ = wake.send(Wake::Turn); // it may just have timed out
            }
        }
        !session.waiters.is_empty()
    }

    fn take_unsent(&mut self, shard: &ShardRef, sync: &mut SyncWaiters) {
        let Some(session) = self.sessions.get_mut(shard) else { return };
        let mut bytes = 0;
        while bytes < SYNC_BYTES
            && let Some(id) = session.unsent.pop_first()
        {
            match self.waiters.get(&id) {
                Some(Entry { waiter, wake: Some(_), .. }) => {
                    bytes += waiter.encoded_len();
                    sync.added.push(waiter.clone());
                }
                Some(_) => {}
                None => sync.removed.push(id),
            }
        }
    }
}

impl Redis {
    /// Waits until the command that `first` left blocked has a reply. Returns `None` if `stop` is cancelled first.
    pub(crate) async fn wait_and_repeat(
        self: Arc<Self>,
        client: Client,
        first: Done,
        stop: CancellationToken,
    ) -> Option<Result<Reply, Error>> {
        let given_up = async {
            stop.cancelled().await;
            sleep(STOP_GRACE).await;
        };
        tokio::select! {
            biased;
            reply = self.repeat_in_turns(client, first, &stop) => reply.transpose(),
            () = given_up => None,
        }
    }

    async fn repeat_in_turns(
        self: &Arc<Self>,
        mut client: Client,
        mut first: Done,
        stop: &CancellationToken,
    ) -> Result<Option<Reply>, Error> {
        let Some(blocked) = first.blocked.take() else {
            return Ok(Some(first.into_reply()));
        };
        // A copy, because slices would keep a whole message in memory.
        let mut blocked =
            raft::Blocked::decode(&{ blocked }.encode_to_vec()[..]).unwrap_or_default();
        let timeout = blocked.timeout_us.map(Duration::from_micros);
        let until = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let repeat = Job::parse(vec![blocked.repeat.take().unwrap_or_default().arguments])?;
        let mut keys = blocked.keys.clone();
        let is_reader = !repeat.commands.iter().any(|(command, _)| command.writes);
        let (whole, key) = (client.shard.clone(), repeat.first_key().unwrap_or_default());
        let (client_id, mut at) = (client.id, self.store.map().shard_for(&whole, &key));
        let register = |at: &ShardRef, has_moved| {
            let waiter = raft::Waiter {
                id: 0,
                namespace: at.to_wire(),
                blocked: Some(blocked.clone()),
                is_reader,
            };
            Registration::new(self, client_id, at.clone(), waiter, has_moved)
        };
        let mut registration = register(&at, false)?;
        let mut repeat = Job { may_block: true, waiter: registration.id, ..repeat };
        let mut may_outlast_type = repeat.commands.iter().all(|(it, _)| it.name != "xreadgroup");
        loop {
            // The keys have another shard. The waiter keeps its place, which is its time of arrival.
            if at != self.store.map().shard_for(&whole, &key) {
                at = self.store.map().shard_for(&whole, &key);
                registration = register(&at, true)?;
                repeat.waiter = registration.id;
            }
            let timed_out = async {
                match until {
                    Some(until) => sleep_until(until).await,
                    None => pending().await,
                }
            };
            let wake = tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(None),
                () = timed_out => break,
                wake = registration.wait(keys.clone()) => wake.unwrap_or(Wake::Turn),
                error = self.until_denied(&client) => return Err(error),
            };
            match wake {
                // A turn in the old shard's queue gives no place in the new one.
                Wake::Turn if at != self.store.map().shard_for(&whole, &key) => continue,
                Wake::Turn => {}
                Wake::Unblocked { is_error: false } => return Ok(Some(first.into_reply())),
                Wake::Unblocked { is_error: true } => {
                    let text = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
                    return Ok(Some(Reply::Error(text.to_owned())));
                }
            }
            client.context.deadline = Some(self.default_deadline());
            repeat.turn_in = Some(at.clone());
            match Box::pin(self.run_job(&client, repeat.clone())).await {
                Ok(Done { blocked: Some(blocked), .. }) => {
                    keys.iter_mut()
                        .zip(blocked.keys)
                        .for_each(|(key, now)| key.version = now.version);
                }
                Ok(done) => match done.into_reply() {
                    // The key may have changed its type since the turn was given. If not, the next turn comes at once.
                    Reply::Error(text) if text.starts_with("WRONGTYPE") && may_outlast_type => {
                        may_outlast_type = false;
                    }
                    reply => return Ok(Some(reply)),
                },
                Err(error) if error.is_unknown() => return Err(error),
                Err(error) if is_out_of_range(&error) => {}
                Err(error) if self.store.is_leaving() => return Err(error),
                Err(error) if error.is_transient() || error.reason == Reason::DeadlineExceeded => {
                    sleep(RETRY_INTERVAL).await;
                }
                Err(error) => return Err(error),
            }
        }
        // It began behind waiters that may have died, so its keys may never have been empty.
        if !is_reader && blocked.keys.iter().any(|it| it.version == UNCOMMITTED) {
            drop(registration);
            client.context.deadline = Some(self.default_deadline());
            let last = Job { may_block: false, waiter: 0, turn_in: None, ..repeat };
            let done = Box::pin(self.run_job(&client, last)).await?;
            if done.has_written {
                return Ok(Some(done.into_reply()));
            }
        }
        Ok(Some(first.into_reply()))
    }

    /// Resolves once the client's token no longer lets it use the namespace.
    async fn until_denied(&self, client: &Client) -> Error {
        while self.access.may_deny() {
            sleep(RECHECK_INTERVAL).await;
            let call = Operation::UseNamespace.on(client.shard.name());
            if let Err(error) = self.access.authorize(&client.context, &call)
                && error.is_denial()
            {
                return error;
            }
        }
        pending().await
    }

    /// The number of this store's clients that are blocked.
    pub(crate) fn blocked_clients(&self) -> usize {
        self.jobs.blocked.state.lock().waiters.len()
    }

    /// Ends a client's wait, with an error or as after a timeout. Returns whether it did, which needs the grant to write
    /// the keys that the client waits for.
    pub(crate) fn unblock(
        &self,
        context: &RequestContext,
        client: i64,
        is_error: bool,
    ) -> Result<bool, Error> {
        let caller = self.access.authorize(context, &Operation::Connect.into())?;
        let is_allowed = |Entry { shard, waiter, .. }: &Entry| {
            let mut keys = waiter.blocked.iter().flat_map(|blocked| &blocked.keys);
            keys.all(|seen| caller.may(&Operation::Put.on(shard.name()).prefix(&seen.key)))
        };
        let state = &mut *self.jobs.blocked.state.lock();
        let entry = state.waiters.values_mut().find(|entry| entry.client == client);
        let wake = entry.filter(|it| is_allowed(it)).and_then(|entry| entry.wake.take());
        Ok(wake.is_some_and(|wake| wake.send(Wake::Unblocked { is_error }).is_ok()))
    }

    /// Runs while this store has waiters in the shard. With `is_resumed`, those of other stores may be about to register.
    async fn keep_registered(self: Arc<Self>, shard: ShardRef, mut is_resumed: bool) {
        loop {
            let changed = {
                let sessions = &mut self.jobs.blocked.state.lock().sessions;
                let Some(session) = sessions.get_mut(&shard).filter(|it| !it.waiters.is_empty())
                else {
                    sessions.remove(&shard);
                    return;
                };
                session.unsent = session.waiters.clone();
                session.changed.clone()
            };
            is_resumed = self.run_session(&shard, &changed, is_resumed).await.is_err();
            if is_resumed {
                self.jobs.blocked.state.lock().wake_moved(&self, &shard);
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns once there have been no waiters for a while, or fails when the leader may have lost them.
    async fn run_session(
        self: &Arc<Self>,
        shard: &ShardRef,
        changed: &Notify,
        is_resumed: bool,
    ) -> Result<(), Error> {
        let clients = &self.jobs.blocked;
        let session = tasks::random().random();
        let poll = SyncWaiters { session, namespace: shard.to_wire(), ..Default::default() };
        let mut sync = SyncWaiters { is_first: true, is_resumed, ..poll.clone() };
        loop {
            clients.state.lock().take_unsent(shard, &mut sync);
            let is_poll = !sync.is_first && sync.added.is_empty() && sync.removed.is_empty();
            let next = SyncWaiters { received: sync.received, ..poll.clone() };
            let request = peer_request::Body::SyncWaiters(std::mem::replace(&mut sync, next));
            // A poll changes nothing, and the leader repeats a turn until it is confirmed.
            let answer = tokio::select! {
                biased;
                answer = self.ask_leader(shard, request, 3 * POLL_TIME) => answer?,
                () = changed.notified(), if is_poll => continue,
            };
            let peer_response::Body::Turns(turns) = answer else {
                return Err(super::errors::unexpected());
            };
            sync.received = turns.through;
            let state = &mut *clients.state.lock();
            for id in turns.waiters {
                if let Some(wake) = state.waiters.get_mut(&id).and_then(|it| it.wake.take()) {
                    let _ = wake.send(Wake::Turn); // it may just have timed out
                }
            }
            let is_idle =
                |session: &Session| session.waiters.is_empty() && session.unsent.is_empty();
            if is_poll && state.sessions.get(shard).is_none_or(is_idle) {
                return Ok(());
            }
        }
    }
}
