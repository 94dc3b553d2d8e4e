//! Sends invalidations to the connections that cache a namespace's keys.

use super::Feed;
use super::reads::Reads;
use crate::Redis;
use crate::pubsub::{Frame, Guard, Mailbox};
use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use rdb_proto::kv::watch_response::{Event, event::Type};
use rdb_redis::monitoring::Seen;
use rdb_redis::output::Output;
use rdb_redis::reply::Reply;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// Where and when a connection wants invalidations.
#[derive(Clone)]
pub(crate) struct Interest {
    /// The connection's own mailbox. A frame there is an array of keys, empty for all keys, or a whole push.
    pub(crate) mailbox: Arc<Mailbox>,
    /// The id and mailbox of the connection that gets them instead.
    pub(crate) redirect: Option<(i64, Weak<Mailbox>)>,
    /// Empty without `BCAST`.
    pub(crate) prefixes: BTreeSet<Bytes>,
    /// `NOLOOP`.
    pub(crate) skips_own: bool,
}

/// The tracking connections of one namespace.
#[derive(Default)]
pub(super) struct Tracked {
    namespace: Arc<str>,
    /// By id. `None` until the connection's command has found the feed running.
    clients: BTreeMap<u64, Option<Interest>>,
    /// The connections with `BCAST`, by prefix.
    prefixes: BTreeMap<Bytes, BTreeSet<u64>>,
    reads: Reads,
    frame_bytes: Arc<AtomicUsize>,
}

fn encoded(reply: Reply) -> Bytes {
    let mut output = Output::default();
    reply.encode(true, &mut output);
    Bytes::copy_from_slice(&output.copy_to_bytes(output.remaining()))
}

impl Tracked {
    pub(super) fn is_unused(&self) -> bool {
        self.clients.is_empty()
    }

    fn frame(&self, prefix: &Bytes, keys: impl IntoIterator<Item = Bytes>) -> Arc<Frame> {
        let guard = Guard {
            namespace: self.namespace.clone(),
            prefix: Bytes::copy_from_slice(prefix),
            is_event: false,
        };
        Frame::new(encoded(Reply::bulks(keys)), Some(guard), &self.frame_bytes)
    }

    fn send(&self, id: u64, frame: &Arc<Frame>) {
        let Some(Some(Interest { mailbox, redirect, .. })) = self.clients.get(&id) else { return };
        let push = |to: &Mailbox, frame: &Arc<Frame>| _ = to.push(frame) || to.disconnect();
        match redirect.as_ref().map(|(id, target)| (*id, Mailbox::if_open(target))) {
            None => push(mailbox, frame),
            Some((_, Some(target))) => push(&target, frame),
            Some((id, None)) => {
                let broken =
                    Reply::Push(vec![Reply::text("tracking-redir-broken"), Reply::Integer(id)]);
                push(mailbox, &Frame::new(encoded(broken), None, &self.frame_bytes));
            }
        }
    }

    fn invalidate(&self, key: &Bytes, ids: impl IntoIterator<Item = u64>) {
        let mut frame = None;
        ids.into_iter().for_each(|id| {
            self.send(id, frame.get_or_insert_with(|| self.frame(key, [key.clone()])))
        });
    }

    pub(super) fn invalidate_all(&mut self) {
        self.reads.clear();
        let frame = Frame::new(Bytes::new(), None, &self.frame_bytes);
        self.clients.keys().for_each(|id| self.send(*id, &frame));
    }

    pub(super) fn trim(&mut self, now_ms: u64, max_bytes: usize) {
        while let Some((key, id)) = self.reads.pop_excess(now_ms, max_bytes) {
            self.invalidate(&key, [id]);
        }
    }

    pub(super) fn apply(&mut self, changes: &[Event]) {
        if self.is_unused() {
            return;
        }
        // The only writer of each key, or 0.
        let mut changed = BTreeMap::new();
        for (change, kv) in changes.iter().filter_map(|it| Some((it, it.kv.as_ref()?))) {
            let writer = change.notice.as_ref().map_or(0, |it| it.writer);
            let stale = self
                .reads
                .change(&kv.key, if change.r#type() == Type::Put { kv.version } else { 0 });
            // The writer may have read the key again since, so it must hear of the next change.
            if stale.contains(&writer) {
                let seen =
                    Seen { version: kv.version, expires_at_ms: kv.expires_at_ms.unsigned_abs() };
                self.reads.add((&kv.key, writer), seen, self.reads.now());
            }
            self.invalidate(&kv.key, stale.into_iter().filter(|id| *id != writer));
            if !self.prefixes.is_empty()
                && changed.insert(&kv.key, writer).is_some_and(|it| it != writer)
            {
                changed.insert(&kv.key, 0);
            }
        }
        let writers = BTreeSet::from_iter(changed.values());
        for (prefix, ids) in &self.prefixes {
            let frame_without = |own: Option<&u64>| {
                let matching = changed
                    .range::<&Bytes, _>(prefix..)
                    .take_while(|(key, _)| key.starts_with(prefix));
                let keys = Vec::from_iter(
                    matching.filter(|it| Some(it.1) != own).map(|(key, _)| (*key).clone()),
                );
                (!keys.is_empty()).then(|| self.frame(prefix, keys))
            };
            let Some(shared) = frame_without(None) else { continue };
            for id in ids {
                let frame = if writers.contains(id) {
                    frame_without(Some(id))
                } else {
                    Some(shared.clone())
                };
                frame.iter().for_each(|frame| self.send(*id, frame));
            }
        }
    }
}

/// One connection's tracking, which ends when this is dropped.
pub(crate) struct Tracker {
    redis: Arc<Redis>,
    pub(crate) interest: Interest,
    /// The namespaces that it has selected since.
    feeds: BTreeMap<String, Arc<Mutex<Feed>>>,
}

impl Tracker {
    pub(crate) fn new(redis: Arc<Redis>, interest: Interest) -> Tracker {
        redis.feeds.trackers.fetch_add(1, Relaxed);
        Tracker { redis, interest, feeds: BTreeMap::new() }
    }

    /// Adds a namespace, and applies `interest` to all.
    pub(crate) async fn follow(&mut self, namespace: &str) {
        let (redis, id) = (&self.redis, self.interest.mailbox.id);
        let feed = {
            let state = &mut *redis.feeds.state.lock();
            let feed = redis.feed(state, namespace);
            feed.lock().tracked.clients.entry(id).or_default();
            feed
        };
        self.feeds.insert(namespace.to_owned(), feed.clone());
        redis.await_running(&feed, redis.default_deadline()).await;
        for (namespace, feed) in &self.feeds {
            let tracked = &mut feed.lock().tracked;
            tracked.namespace = namespace.as_str().into();
            tracked.clients.insert(id, Some(self.interest.clone()));
            for prefix in &self.interest.prefixes {
                tracked.prefixes.entry(prefix.clone()).or_default().insert(id);
            }
        }
    }

    /// The time to pass to [`Tracker::add`] for a read that starts now.
    pub(crate) fn now(&self, namespace: &str) -> u64 {
        self.feeds.get(namespace).map_or(0, |feed| feed.lock().tracked.reads.now())
    }

    /// Tracks the keys of a read, or invalidates them at once.
    pub(crate) fn add(&self, namespace: &str, keys: &BTreeMap<Bytes, Seen>, started: u64) {
        let Some(feed) = self.feeds.get(namespace).filter(|_| !keys.is_empty()) else { return };
        let (Feed { tracked, is_running, .. }, id) = (&mut *feed.lock(), self.interest.mailbox.id);
        for (key, seen) in keys {
            // A broadcast covers every change, but not a deadline: an eventual replica can remove a collection long after it.
            let is_covered = !self.interest.prefixes.is_empty() && seen.expires_at_ms == 0;
            if !(*is_running && (is_covered || tracked.reads.add((key, id), *seen, started))) {
                tracked.invalidate(key, [id]);
            }
        }
        tracked.trim(0, self.redis.hub.max_frame_bytes);
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        self.redis.feeds.trackers.fetch_sub(1, Relaxed);
        for feed in self.feeds.values() {
            let (tracked, id) = (&mut feed.lock().tracked, &self.interest.mailbox.id);
            tracked.clients.remove(id);
            tracked.prefixes.retain(|_, ids| !ids.remove(id) || !ids.is_empty());
            if tracked.is_unused() {
                tracked.reads.clear();
            }
        }
    }
}

impl Redis {
    fn tracked_feed(&self, namespace: &str) -> Option<Arc<Mutex<Feed>>> {
        (self.feeds.trackers.load(Relaxed) > 0)
            .then(|| self.feeds.state.lock().feeds.get(namespace).cloned())?
    }

    /// Invalidates a key that a connection of this store may have written, ahead of the feed, so that it can read its
    /// own write. The connection `spared` is left to the feed.
    pub(crate) fn invalidate_early(&self, namespace: &str, key: &Bytes, spared: u64) {
        if let Some(feed) = self.tracked_feed(namespace) {
            let tracked = &mut feed.lock().tracked;
            let ids = tracked.reads.take(key, |id, _| id != spared);
            tracked.invalidate(key, ids);
        }
    }

    /// Like [`Redis::invalidate_early`], for all keys.
    pub(crate) fn invalidate_all(&self, namespace: &str) {
        self.tracked_feed(namespace).iter().for_each(|feed| feed.lock().tracked.invalidate_all());
    }

    /// The numbers of tracking connections, of their reads, of the distinct keys of those, and of prefixes.
    pub(crate) fn tracking_counts(&self) -> [usize; 4] {
        let state = self.feeds.state.lock();
        let sum = |count: fn(&Tracked) -> usize| {
            state.feeds.values().map(|it| count(&it.lock().tracked)).sum()
        };
        [
            self.feeds.trackers.load(Relaxed),
            sum(|it| it.reads.len()),
            sum(|it| it.reads.keys),
            sum(|it| it.prefixes.len()),
        ]
    }
}
