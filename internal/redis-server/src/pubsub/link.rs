//! The state of pub/sub between this store and one other. It does no I/O.
//!
//! One request is in flight at a time, and it carries what has accumulated since the previous one.
//!
//! # Invariants
//!
//! - A message is sent again only if its request certainly did not leave this store.
//! - After a failure, the next request resets the other store's copy of the counts.

use super::table::{Table, Topic};
use rdb_proto::raft::{Relay, relay};
use rdb_redis::changes::Message;
use rdb_redis::pubsub::Kind;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Beyond this size of the queue, its oldest messages are dropped.
pub(super) const MAX_QUEUED_BYTES: usize = 32 << 20;
/// Beyond this size of the queue, publishers wait.
const CONGESTED_BYTES: usize = 2 << 20;
/// A request takes no more counts or messages once it has this size.
const REQUEST_BYTES: usize = 256 << 10;
/// How long a message waits for a connection. This covers the transport's backoff.
const MAX_MESSAGE_AGE: Duration = Duration::from_secs(3);
/// Nothing waits for a store whose response takes longer than this.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The subscribers of a store that has been silent this long are not counted. Clock probes keep a live store below it.
const MAX_CONTACT_AGE: Duration = Duration::from_secs(5);

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    Acknowledged {
        wants_reset: bool,
    },
    NotSent,
    /// It may have arrived.
    Lost,
}

struct Queued {
    number: u64,
    at: Instant,
    has_receivers: bool,
    message: relay::Message,
}

impl Queued {
    fn size(&self) -> usize {
        let relay::Message { namespace, channel, payload, .. } = &self.message;
        size_of::<Queued>() + namespace.len() + channel.len() + payload.len()
    }
}

struct InFlight {
    since: Instant,
    version: u64,
    messages: Vec<Queued>,
}

#[derive(Default)]
pub(super) struct Link {
    /// Notified when there may be something to send.
    pub(super) wake: Arc<Notify>,
    /// The version of this store's subscriptions that the other store has.
    pub(super) acknowledged_version: u64,
    /// Subscriptions up to this version were confirmed without the other store, so they get all of its messages.
    pub(super) waived_version: u64,
    /// The number of the last message, and of the last with receivers.
    last_pushed: u64,
    pub(super) last_wanted: u64,
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    in_flight: Option<InFlight>,
    /// Whether the other store's counts are right once it has those of `changed`. If not, `changed` is empty.
    is_synced: bool,
    changed: BTreeSet<Topic>,
    /// The start of the current run of failures.
    failed_since: Option<Instant>,
    /// The incarnation and sequence number of the other store's last request.
    received: Option<(u64, u64)>,
    /// Whether the table has a copy of that incarnation's counts, and its version, or 0 while it is incomplete.
    copy_version: Option<u64>,
}

impl Link {
    pub(super) fn mark_changed(&mut self, topic: &Topic) {
        if self.is_synced {
            self.changed.insert(topic.clone());
        }
        self.wake.notify_one();
    }

    /// Queues a message. Returns the number of older ones that were dropped although they had receivers.
    pub(super) fn push(
        &mut self,
        namespace: &str,
        (message, id): (&Message, u64),
        has_receivers: bool,
        now: Instant,
    ) -> u64 {
        let message = relay::Message {
            namespace: namespace.to_owned(),
            id,
            is_shard: message.is_shard,
            channel: message.channel.clone(),
            payload: message.payload.clone(),
            also_in: message.also_in.clone(),
            known_version: self.copy_version.unwrap_or(0),
        };
        self.last_pushed += 1;
        if has_receivers {
            self.last_wanted = self.last_pushed;
        }
        let queued = Queued { number: self.last_pushed, at: now, has_receivers, message };
        self.queued_bytes += queued.size();
        self.queue.push_back(queued);
        self.wake.notify_one();
        self.trim(now)
    }

    fn pop(&mut self) -> Option<Queued> {
        self.queue.pop_front().inspect(|queued| self.queued_bytes -= queued.size())
    }

    fn trim(&mut self, now: Instant) -> u64 {
        let mut dropped = 0;
        while let Some(oldest) = self.queue.front()
            && (self.queued_bytes > MAX_QUEUED_BYTES
                || (self.has_failed() && now > oldest.at + MAX_MESSAGE_AGE))
        {
            dropped += u64::from(oldest.has_receivers);
            self.pop();
        }
        dropped
    }

    /// Starts the next request, if there is anything to send. The caller fills in its incarnation and sequence number.
    pub(super) fn next_request<S>(&mut self, table: &Table<S>, now: Instant) -> Option<Relay> {
        let reset = !std::mem::replace(&mut self.is_synced, true);
        // A store that is down gets the counts only once it has responded to an empty request.
        if reset && !self.has_failed() {
            self.changed = table.local_topics().into_iter().collect();
        } else if reset {
            self.is_synced = false;
        } else if self.changed.is_empty() && self.queue.is_empty() {
            return None;
        }
        let (mut counts, mut messages, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < REQUEST_BYTES
            && let Some(topic) = self.changed.pop_first()
        {
            bytes += size_of::<relay::Count>() + topic.namespace.len() + topic.name.len();
            let subscribers = table.get(&topic).map_or(0, |it| it.count(|_| false));
            let kind = match topic.kind {
                Kind::Channel => relay::Kind::Channel,
                Kind::Pattern => relay::Kind::Pattern,
                Kind::Shard => relay::Kind::ShardChannel,
            };
            let Topic { namespace, name, .. } = topic;
            counts.push(relay::Count { namespace, kind: kind.into(), name, subscribers });
        }
        bytes = 0;
        while bytes < REQUEST_BYTES
            && let Some(queued) = self.pop()
        {
            bytes += queued.size();
            messages.push(queued);
        }
        let version = if self.is_synced && self.changed.is_empty() { table.version() } else { 0 };
        let request = Relay {
            reset: reset && self.is_synced,
            counts,
            version,
            wants_reset: self.copy_version.is_none(),
            messages: messages.iter().map(|queued| queued.message.clone()).collect(),
            ..Relay::default()
        };
        self.in_flight = Some(InFlight { since: now, version, messages });
        Some(request)
    }

    /// Ends the request in flight. Returns the number of messages with receivers that may be lost.
    pub(super) fn finish(&mut self, response: Response, now: Instant) -> u64 {
        let Some(InFlight { version, mut messages, .. }) = self.in_flight.take() else {
            return 0;
        };
        if let Response::Acknowledged { wants_reset } = response {
            self.failed_since = None;
            match wants_reset {
                true => self.start_over(),
                false => self.acknowledged_version = self.acknowledged_version.max(version),
            }
            return 0;
        }
        self.failed_since.get_or_insert(now);
        self.start_over();
        if response == Response::NotSent {
            for queued in messages.drain(..).rev() {
                self.queued_bytes += queued.size();
                self.queue.push_front(queued);
            }
        }
        messages.iter().filter(|queued| queued.has_receivers).count() as u64 + self.trim(now)
    }

    fn start_over(&mut self) {
        (self.is_synced, self.changed) = Default::default();
        self.wake.notify_one();
    }

    /// Takes the header of the other store's request. Returns false if a later request has overtaken it.
    pub(super) fn accept(&mut self, request: &Relay) -> bool {
        match self.received {
            Some((incarnation, _)) if incarnation != request.incarnation => {
                self.copy_version = None
            }
            Some((_, sequence)) if sequence >= request.sequence => return false,
            _ => {}
        }
        self.received = Some((request.incarnation, request.sequence));
        if request.reset || (self.has_copy() && request.version > 0) {
            self.copy_version = Some(request.version);
        }
        if request.wants_reset {
            self.start_over();
        }
        true
    }

    /// Whether the table has a copy of the other store's counts that its changes apply to.
    pub(super) fn has_copy(&self) -> bool {
        self.copy_version.is_some()
    }

    /// Whether a message up to this number is queued or in flight.
    pub(super) fn holds(&self, number: u64) -> bool {
        let sent = self.in_flight.as_ref().and_then(|it| it.messages.first());
        sent.or(self.queue.front()).is_some_and(|oldest| oldest.number <= number)
    }

    pub(super) fn has_messages(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn is_congested(&self) -> bool {
        self.queued_bytes > CONGESTED_BYTES
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failed_since.is_some()
    }

    /// Whether the store is worth waiting for.
    pub(super) fn is_healthy(&self, now: Instant) -> bool {
        !self.has_failed()
            && self.in_flight.as_ref().is_none_or(|it| now < it.since + STALL_TIMEOUT)
    }

    /// Whether the store was heard from recently, and since any failure.
    pub(super) fn is_reachable(&self, contact_age: Option<Duration>, now: Instant) -> bool {
        let max_age = self.failed_since.map_or(MAX_CONTACT_AGE, |at| MAX_CONTACT_AGE.min(now - at));
        contact_age.is_some_and(|age| age < max_age)
    }
}
