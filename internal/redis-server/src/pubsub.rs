//! Pub/sub across the stores. It stores nothing, needs no quorum, and leaves grants to the API.
//!
//! Each store sends every message to every other store, so delivery does not depend on what it knows about their
//! subscribers. Each store also reports the number of its subscribers to the others. `PUBLISH` and `PUBSUB` therefore
//! count locally, and it is `SUBSCRIBE` that waits for a round trip. Only the other databases that a message goes to
//! are chosen by what the publisher's store knows.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`table`] | the subscriptions of all stores |
//! | [`link`] | the queue to another store, and the position in its stream |
//! | [`relay`] | sends and receives over the peer transport |
//! | [`mailbox`] | the messages that wait for one connection |
//!
//! # Invariants
//!
//! - A subscriber gets a message at most once per subscription, and one store's messages in the order they were sent.
//! - A subscription gets the messages that counted it, and all that are published after [`Hub::announce`] returns,
//!   unless their store cannot reach this one.
//! - Nothing waits for a store that has failed to respond.

mod link;
mod mailbox;
mod relay;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use mailbox::{Frame, Guard, Mailbox};
pub(crate) use table::Topic;

use bytes::Bytes;
use link::Link;
use parking_lot::{Mutex, MutexGuard};
use rdb_raft::contacts::Contacts;
use rdb_redis::changes::Message;
use rdb_redis::pubsub::{Kind, encode};
use rdb_request::client_buffers::SMALL_BYTES;
use rdb_runtime::tasks::in_place;
use rdb_types::StoreId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use table::{Subscribers, Table};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// The longest wait for other stores to learn of a subscription.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a wait checks whether the other store has stalled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The size of a generation of message ids.
const SEEN_IDS: usize = 200_000;

/// The pub/sub state of one store.
pub struct Hub {
    state: Mutex<State>,
    contacts: Arc<Contacts>,
    /// The size of the encoded messages that mailboxes hold, each counted once, and its limit.
    frame_bytes: Arc<AtomicUsize>,
    pub(crate) max_frame_bytes: usize,
    /// Notified when a request to another store ends.
    progressed: Notify,
    /// Notified when a store without a link sends a request.
    link_added: Notify,
}

#[derive(Default)]
struct State {
    table: Table<Arc<Mailbox>>,
    links: BTreeMap<StoreId, Link>,
    stats: Stats,
    /// The ids of the messages delivered lately, in a current and a previous generation.
    seen: [HashSet<u64>; 2],
}

/// The number of subscribed connections, and counters since this store started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Connections with a subscription.
    pub subscribers: u64,
    /// Messages published through this store.
    pub published: u64,
    /// Messages put into mailboxes.
    pub delivered: u64,
    /// Messages that another store with receivers for them did not acknowledge.
    pub dropped: u64,
    /// Subscribers disconnected for their backlog.
    pub overruns: u64,
}

impl Hub {
    /// `max_frame_bytes` limits the messages that wait for subscribers.
    pub fn new(contacts: Arc<Contacts>, max_frame_bytes: usize) -> Hub {
        Hub {
            state: Mutex::default(),
            contacts,
            frame_bytes: Arc::default(),
            max_frame_bytes,
            progressed: Notify::new(),
            link_added: Notify::new(),
        }
    }

    /// Locks the state. A worker does not wait long for it, because its holder may be matching many patterns.
    fn lock(&self) -> MutexGuard<'_, State> {
        let state = self.state.try_lock_for(Duration::from_millis(2));
        state.unwrap_or_else(|| in_place(true, || self.state.lock()))
    }

    /// Calls `publish`, which handles these messages, off the workers if they must be matched against many patterns.
    pub(crate) fn matching<T>(&self, messages: &[Message], publish: impl FnOnce() -> T) -> T {
        let is_costly =
            self.lock().table.is_costly(messages.iter().map(|it| it.channel.len()).sum());
        in_place(is_costly, publish)
    }

    /// Counts a connection that gets its first subscription, or loses its last.
    pub(crate) fn count_subscriber(&self, change: i64) {
        let subscribers = &mut self.lock().stats.subscribers;
        *subscribers = subscribers.saturating_add_signed(change);
    }

    pub(crate) fn subscribe(&self, topic: &Topic, mailbox: &Arc<Mailbox>) {
        let State { table, links, .. } = &mut *self.lock();
        table.subscribe(topic, mailbox.id, mailbox.clone());
        links.values_mut().for_each(|link| link.mark_changed(topic));
    }

    pub(crate) fn unsubscribe(&self, topic: &Topic, mailbox: &Mailbox) {
        let State { table, links, .. } = &mut *self.lock();
        table.unsubscribe(topic, mailbox.id);
        links.values_mut().for_each(|link| link.mark_changed(topic));
    }

    /// Waits until the reachable stores know of the changes to the subscriptions so far.
    pub(crate) async fn announce(&self) {
        let version = self.lock().table.version();
        let is_pending = |store, link: &Link| {
            link.acknowledged_version < version
                && (link.is_healthy(Instant::now()) || self.has_returned(store, link))
        };
        let _ = timeout(ANNOUNCE_TIMEOUT, self.wait_while(is_pending)).await; // the rest is waived below
        for link in self.lock().links.values_mut() {
            if link.acknowledged_version < version {
                link.waived_version = link.waived_version.max(version);
            }
        }
    }

    /// Delivers a message to this store's subscribers and queues it for the other stores. Returns the number of receivers.
    pub(crate) fn publish(&self, namespace: &str, message: &Message) -> u64 {
        let state = &mut *self.lock();
        state.stats.published += 1;
        self.broadcast(state, namespace, message, 0)
    }

    /// Sends a job's messages. Unless `first_id` is 0, each store delivers them only once, whoever sends them.
    pub(crate) fn publish_committed(&self, namespace: &str, messages: &[Message], first_id: u64) {
        self.matching(messages, || {
            for (id, message) in (first_id..).zip(messages) {
                self.broadcast(
                    &mut self.lock(),
                    namespace,
                    message,
                    if first_id == 0 { 0 } else { id },
                );
            }
        });
    }

    /// Counts the messages of a job of this store's client.
    pub(crate) fn count_published(&self, count: u64) {
        self.lock().stats.published += count;
    }

    /// Delivers a message to this store's subscribers only.
    pub(crate) fn publish_locally(&self, namespace: &str, message: &Message) {
        self.deliver(&mut self.lock(), namespace, (message, 0), u64::MAX);
    }

    /// Like [`Hub::publish_locally`], for the messages of a keyspace event.
    pub(crate) fn notify(&self, namespace: &str, messages: &[Message], guard: &Guard) {
        self.matching(messages, || {
            messages.iter().for_each(|it| {
                self.fill_mailboxes(&mut self.lock(), namespace, (it, Some(guard)), u64::MAX)
            });
        });
    }

    /// Waits until the healthy stores have the messages so far that have receivers there.
    pub(crate) async fn flush(&self) {
        let last = BTreeMap::from_iter(
            self.lock().links.iter().map(|(store, link)| (*store, link.last_wanted)),
        );
        self.wait_while(|store, link| {
            let is_pending = last.get(&store).is_some_and(|last| link.holds(*last));
            (is_pending || link.is_congested()) && link.is_healthy(Instant::now())
        })
        .await;
    }

    fn broadcast(&self, state: &mut State, namespace: &str, message: &Message, id: u64) -> u64 {
        let now = Instant::now();
        let (mut receivers, mut stores) = (0, Vec::new());
        for subscribers in state.table.addressed(namespace, message) {
            receivers += self.count(&state.links, subscribers);
            stores.extend(subscribers.remote.keys().copied());
        }
        for (store, link) in &mut state.links {
            let has_receivers = stores.contains(store);
            state.stats.dropped += link.push(namespace, (message, id), has_receivers, now);
        }
        self.deliver(state, namespace, (message, id), u64::MAX);
        receivers
    }

    /// Waits while the queue to a healthy store is long, so that a fast publisher loses nothing.
    pub(crate) async fn wait_for_capacity(&self) {
        self.wait_while(|_, link| link.is_congested() && link.is_healthy(Instant::now())).await;
    }

    /// The number of receivers that a message would have.
    pub(crate) fn receivers(&self, namespace: &str, message: &Message) -> u64 {
        let State { table, links, .. } = &*self.lock();
        table.addressed(namespace, message).map(|it| self.count(links, it)).sum()
    }

    /// The namespaces that have subscribers, and pass a test.
    pub(crate) fn namespaces(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeSet<String> {
        self.lock().table.namespaces().filter(|it| is_wanted(it)).cloned().collect()
    }

    pub(crate) fn subscribers(&self, topic: &Topic, only_local: bool) -> u64 {
        let State { table, links, .. } = &*self.lock();
        table
            .get(topic)
            .map_or(0, |it| if only_local { it.count(|_| false) } else { self.count(links, it) })
    }

    /// The channels or patterns that have subscribers on a reachable store.
    pub(crate) fn names(&self, namespace: &str, kind: Kind, only_local: bool) -> Vec<Bytes> {
        let State { table, links, .. } = &*self.lock();
        let active = table.of_kind(namespace, kind).filter(|(_, it)| {
            it.count(|_| false) > 0 || (!only_local && self.count(links, it) > 0)
        });
        active.map(|(name, _)| name.clone()).collect()
    }

    /// The numbers of channels, patterns and shard channels that have subscribers on this store.
    pub(crate) fn local_topics(&self) -> [usize; 3] {
        self.lock().table.local_topic_counts()
    }

    /// The current counts.
    pub fn stats(&self) -> Stats {
        self.lock().stats
    }

    fn count<S>(&self, links: &BTreeMap<StoreId, Link>, subscribers: &Subscribers<S>) -> u64 {
        subscribers.count(|store| {
            let link = links.get(&store);
            link.is_some_and(|link| link.is_reachable(self.contacts.age(store), Instant::now()))
        })
    }

    /// Whether a store has been heard from since its link failed.
    fn has_returned(&self, store: StoreId, link: &Link) -> bool {
        link.has_failed() && link.is_reachable(self.contacts.age(store), Instant::now())
    }

    async fn wait_while(&self, is_pending: impl Fn(StoreId, &Link) -> bool) {
        loop {
            let progressed = self.progressed.notified();
            if !self.lock().links.iter().any(|(store, link)| is_pending(*store, link)) {
                return;
            }
            let _ = timeout(POLL_INTERVAL, progressed).await; // either way, check again
        }
    }

    /// Puts a message into the mailboxes of the subscriptions that were made up to `version`.
    fn deliver(
        &self,
        state: &mut State,
        namespace: &str,
        (message, id): (&Message, u64),
        version: u64,
    ) {
        let State { table, seen, .. } = state;
        if id != 0 && table.addressed(namespace, message).any(|it| it.count(|_| false) > 0) {
            if seen[1].contains(&id) || !seen[0].insert(id) {
                return;
            }
            if seen[0].len() == SEEN_IDS {
                seen[1] = std::mem::take(&mut seen[0]);
            }
        }
        let is_reserved = crate::channels::is_reserved(&message.channel);
        let guard = (is_reserved || !message.also_in.is_empty()).then(|| Guard {
            namespace: namespace.into(),
            prefix: Bytes::copy_from_slice(&message.channel),
            is_event: false,
        });
        self.fill_mailboxes(
            state,
            namespace,
            (message, guard.as_ref().filter(|_| is_reserved)),
            version,
        );
        // A subscriber in another database must be allowed to read the channel in the publisher's too.
        for other in &message.also_in {
            self.fill_mailboxes(state, other, (message, guard.as_ref()), version);
        }
    }

    fn fill_mailboxes(
        &self,
        state: &mut State,
        namespace: &str,
        (message, guard): (&Message, Option<&Guard>),
        version: u64,
    ) {
        let State { table, stats, .. } = state;
        for (pattern, subscribers) in table.matching(namespace, message) {
            let mut frame = None;
            for mailbox in subscribers.local_through(version) {
                let frame = frame.get_or_insert_with(|| {
                    Frame::new(encode(message, pattern), guard.cloned(), &self.frame_bytes)
                });
                match mailbox.push(frame) {
                    true => stats.delivered += 1,
                    false => stats.overruns += u64::from(mailbox.disconnect()),
                }
            }
        }
        let is_over_limit = || self.frame_bytes.load(Ordering::Relaxed) > self.max_frame_bytes;
        if is_over_limit() {
            // A subscriber that holds only this message is not behind.
            let mailboxes = table.all_local().map(|mailbox| (mailbox.backlog_bytes(), mailbox));
            let mut slow: Vec<_> =
                mailboxes.filter(|(bytes, _)| *bytes > message.size() + SMALL_BYTES).collect();
            slow.sort_by_key(|(bytes, _)| Reverse(*bytes));
            for (_, mailbox) in slow.into_iter().take_while(|_| is_over_limit()) {
                stats.overruns += u64::from(mailbox.disconnect());
            }
        }
    }
}
