//! Follows the changes of the namespaces in which this store's connections subscribe to keyspace events or cache keys.
//!
//! A namespace's *feed* is one watch. It therefore has that watch's order, failover, forwarding and splits, and covers the
//! writes of every protocol.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`notifications`] | sends keyspace events to subscribers |
//! | [`tracking`], [`reads`] | sends invalidations to the connections that have read a key |
//!
//! # Invariants
//!
//! - A subscriber that may have missed an event is disconnected.
//! - Whenever a feed stops or starts, its connections discard their caches. They can cache nothing in between.

mod notifications;
mod reads;
pub(crate) mod tracking;

use crate::Redis;
use crate::store::Messages;
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use rdb_request::retry::timed_out;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How often the feeds are compared with the metadata and the connections, and how soon one is opened again.
const TICK: Duration = Duration::from_millis(50);
/// A watch reports progress more often than this, unless its replica is frozen or unreachable.
const SILENCE: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(crate) struct Feeds {
    state: Mutex<State>,
    /// Notified when a feed starts.
    started: Notify,
    /// The number of connections with tracking on.
    trackers: AtomicUsize,
}

#[derive(Default)]
struct State {
    /// By namespace. Each has a task, which removes it.
    feeds: BTreeMap<String, Arc<Mutex<Feed>>>,
    listeners: notifications::Listeners,
    is_supervised: bool,
}

#[derive(Default)]
struct Feed {
    is_running: bool,
    /// Whether subscribers expect events from before the position at which it will start.
    has_gap: bool,
    tracked: tracking::Tracked,
}

impl Feed {
    fn set_running(&mut self, is_running: bool) {
        if std::mem::replace(&mut self.is_running, is_running) != is_running {
            self.tracked.invalidate_all();
        }
    }
}

impl Redis {
    /// Acts on a change to the keyspace notifications or the functions of a namespace.
    pub async fn sync_settings(self: &Arc<Self>, deadline: Instant) -> Result<(), Error> {
        self.control.refresh_metadata(deadline).await?;
        self.await_notifications(deadline).await;
        Ok(())
    }

    /// Waits until the subscribers so far will get the events of later writes.
    pub(crate) async fn await_notifications(self: &Arc<Self>, deadline: Instant) {
        for feed in self.start_notifications() {
            if !self.await_running(&feed, deadline).await {
                let mut feed = feed.lock();
                feed.has_gap |= !feed.is_running;
            }
        }
    }

    fn start_notifications(self: &Arc<Self>) -> Vec<Arc<Mutex<Feed>>> {
        let state = &mut *self.feeds.state.lock();
        let wanted: BTreeSet<String> = self.notifying_namespaces(&state.listeners);
        wanted.iter().map(|namespace| self.feed(state, namespace)).collect()
    }

    async fn await_running(&self, feed: &Mutex<Feed>, deadline: Instant) -> bool {
        loop {
            let started = self.feeds.started.notified();
            if feed.lock().is_running {
                return true;
            }
            if timeout_at(deadline, started).await.is_err() {
                return false;
            }
        }
    }

    /// Finds or starts a namespace's feed. It ends unless it has a user when `state` is unlocked.
    fn feed(self: &Arc<Self>, state: &mut State, namespace: &str) -> Arc<Mutex<Feed>> {
        self.supervise(state);
        let start = || {
            let feed = Arc::<Mutex<Feed>>::default();
            self.tasks.spawn(self.clone().run_feed(namespace.to_owned(), feed.clone()));
            feed
        };
        state.feeds.entry(namespace.to_owned()).or_insert_with(start).clone()
    }

    /// Runs the periodic work while there are listeners or feeds.
    fn supervise(self: &Arc<Self>, state: &mut State) {
        if std::mem::replace(&mut state.is_supervised, true) {
            return;
        }
        let redis = self.clone();
        self.tasks.spawn(async move {
            loop {
                sleep(TICK).await;
                redis.start_notifications();
                let (state, now_ms) =
                    (&mut *redis.feeds.state.lock(), redis.store.cluster_ms().unsigned_abs());
                let max_bytes = redis.hub.max_frame_bytes / state.feeds.len().max(1);
                state.feeds.values().for_each(|feed| feed.lock().tracked.trim(now_ms, max_bytes));
                if state.feeds.is_empty() && state.listeners.is_empty() {
                    return state.is_supervised = false;
                }
            }
        });
    }

    /// Removes a feed that has no user, and returns whether it did.
    fn retire_feed(&self, namespace: &str, feed: &Mutex<Feed>) -> bool {
        let state = &mut *self.feeds.state.lock();
        let is_unused =
            feed.lock().tracked.is_unused() && self.audience(&state.listeners, namespace).is_none();
        is_unused && state.feeds.remove(namespace).is_some()
    }

    async fn run_feed(self: Arc<Self>, namespace: String, feed: Arc<Mutex<Feed>>) {
        let (mut token, mut watch, mut lost_at) = (Bytes::new(), None::<Messages>, None);
        while !self.retire_feed(&namespace, &feed) {
            let next = async {
                let watch = match &mut watch {
                    Some(open) => open,
                    none => {
                        feed.lock().set_running(false);
                        none.insert(self.control.follow(&namespace, token.clone()).await?)
                    }
                };
                timeout(SILENCE, watch.next()).await.ok().flatten().ok_or_else(timed_out)?
            };
            match next.await {
                Ok(message) => {
                    let is_first = std::mem::replace(&mut token, message.session).is_empty();
                    self.mark_running(&namespace, &feed, is_first);
                    feed.lock().tracked.apply(&message.events);
                    self.send_notifications(&namespace, &message.events).await;
                }
                // A missing namespace has no changes.
                Err(error) if error.reason == Reason::NamespaceNotFound && token.is_empty() => {
                    self.mark_running(&namespace, &feed, true);
                    watch = None;
                    if !self.await_namespace(&namespace, &feed).await {
                        return;
                    }
                }
                Err(error) => {
                    tracing::debug!(namespace, %error, "the feed of a namespace has stopped");
                    feed.lock().set_running(false);
                    let is_lost = matches!(
                        error.reason,
                        Reason::Compacted
                            | Reason::NamespaceNotFound
                            | Reason::InvalidArgument
                            | Reason::SessionLost
                    );
                    // A watch that has ended may resume elsewhere, and one that cannot start has tried that.
                    // A sharded one can start, and then fail at the same position again.
                    let is_repeated = is_lost
                        && lost_at.replace(Instant::now()).is_some_and(|it| it.elapsed() < SILENCE);
                    if (watch.take().is_none() && is_lost) || is_repeated {
                        (token, feed.lock().has_gap) = (Bytes::new(), true);
                    }
                    sleep(TICK).await;
                }
            }
        }
    }

    /// Waits for a namespace to be created. Returns false if the feed has been removed instead.
    async fn await_namespace(&self, namespace: &str, feed: &Mutex<Feed>) -> bool {
        let mut checked = Instant::now();
        loop {
            sleep(TICK).await;
            if self.store.namespace(&ShardRef::whole(namespace)).is_some() {
                return true;
            }
            if checked.elapsed() > SILENCE / 2 {
                checked = Instant::now();
                // A store that is cut off would not notice.
                if self.control.refresh_metadata(checked + SILENCE).await.is_err() {
                    return true;
                }
            }
            if self.retire_feed(namespace, feed) {
                return false;
            }
        }
    }

    /// `is_new` says that the feed has not resumed from a position.
    fn mark_running(&self, namespace: &str, feed: &Mutex<Feed>, is_new: bool) {
        if feed.lock().is_running {
            return;
        }
        let has_gap = {
            let mut feed = feed.lock();
            feed.set_running(true);
            std::mem::take(&mut feed.has_gap)
        };
        if has_gap && is_new {
            self.disconnect_listeners(namespace);
        }
        self.feeds.started.notify_waiters();
    }
}
