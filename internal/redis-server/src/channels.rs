//! Pub/sub under grants. A channel is treated like a key of its namespace, and a pattern like a scan of its literal prefix.
//!
//! Numbered databases share their channels, as in Redis. A message crosses from one to another if the publisher may write the
//! channel in both, and the subscriber may read it in both, so tenants stay apart.

use crate::Redis;
use crate::pubsub::{Guard, Mailbox, Topic};
use bytes::Bytes;
use rdb_redis::acl::Rules;
use rdb_redis::changes::Message;
use rdb_redis::glob::Glob;
use rdb_redis::pubsub::Kind;
use rdb_request::access::Principal;
use rdb_request::admitted::Demand;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_runtime::error::Error;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most memory that the subscriptions of one connection take.
pub(crate) const MAX_SUBSCRIPTION_BYTES: usize = 32 << 20;
/// The approximate memory of a subscription, beyond its name.
const SUBSCRIPTION_OVERHEAD_BYTES: usize = 512;

/// The channels of one namespace, as one caller may see them.
pub(crate) struct Channels<'a> {
    pub(super) redis: &'a Redis,
    pub(super) context: &'a RequestContext,
    pub(super) caller: Principal,
    pub(super) namespace: &'a str,
    /// Whether `PUBSUB` leaves out the subscribers of other stores.
    pub(super) counts_locally: bool,
}

/// The subscriptions of one connection. They end when this is dropped.
pub(crate) struct Subscriber {
    redis: Arc<Redis>,
    pub(crate) mailbox: Arc<Mailbox>,
    /// By kind.
    topics: [BTreeSet<Topic>; 3],
    bytes: usize,
    /// A caller that may read all of the topics.
    checked_as: Principal,
    /// Whether a topic that may match keyspace events has been added since this was reset.
    pub(crate) awaits_events: bool,
}

impl Redis {
    /// Admits a caller with any grant on the namespace, which need not exist.
    pub(crate) fn channels<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
    ) -> Result<Channels<'a>, Error> {
        let caller = self.store.admit_now(context, &Demand::command(namespace))?.caller;
        Ok(Channels { redis: self, context, caller, namespace, counts_locally: false })
    }
}

/// The prefix that a grant must cover.
pub(crate) fn scope(kind: Kind, name: &Bytes) -> Bytes {
    match kind {
        Kind::Pattern => Glob::new(name).map(|pattern| pattern.prefix()).unwrap_or_default(),
        Kind::Channel | Kind::Shard => name.clone(),
    }
}

/// Whether a channel may be one of the server's. Subscribing then needs no grant, because each message has a [`Guard`].
pub(crate) fn is_reserved(prefix: &[u8]) -> bool {
    prefix.starts_with(b"__key") || prefix.starts_with(b"__redis__:")
}

impl Guard {
    pub(crate) fn admits(&self, caller: &Principal) -> bool {
        caller.may(&Operation::Subscribe.on(&self.namespace).prefix(&self.prefix))
    }
}

fn check_size(field: &'static str, bytes: &[u8], limit: u64) -> Result<(), Error> {
    match bytes.len() as u64 {
        size if size > limit => Err(Error::over_limit(field, limit, size)),
        _ => Ok(()),
    }
}

impl Channels<'_> {
    fn check(&self, operation: Operation, kind: Kind, name: &Bytes) -> Result<(), Error> {
        let prefix = scope(kind, name);
        let call = operation.on(self.namespace).prefix(&prefix);
        self.redis.access.check(self.context, &self.caller, &call)?;
        check_size("channel", name, self.redis.store.settings().max_key_bytes)
    }

    /// The other databases that have subscribers.
    fn others(&self) -> BTreeSet<String> {
        let mut others = self.redis.hub.namespaces(|it| it != self.namespace);
        if !others.is_empty() {
            let databases = self.redis.other_databases(self.namespace);
            others.retain(|it| databases.contains(it));
        }
        others
    }

    fn may(&self, operation: Operation, namespace: &str, kind: Kind, name: &Bytes) -> bool {
        self.caller.may(&operation.on(namespace).prefix(&scope(kind, name)))
    }

    fn address(&self, message: &mut Message) -> Result<(), Error> {
        self.check(Operation::Publish, Kind::Channel, &message.channel)?;
        check_size("message", &message.payload, self.redis.store.settings().max_value_bytes)?;
        let may_write =
            |it: &String| self.may(Operation::Publish, it, Kind::Channel, &message.channel);
        message.also_in = self.others().into_iter().filter(may_write).collect();
        Ok(())
    }

    /// Checks and addresses a message without sending it, and counts its receivers.
    pub(crate) fn check_publish(&self, message: &mut Message) -> Result<u64, Error> {
        self.address(message).map(|()| self.redis.hub.receivers(self.namespace, message))
    }

    /// Sends a message and returns the number of its receivers.
    pub(crate) fn publish(&self, mut message: Message) -> Result<u64, Error> {
        self.address(&mut message)?;
        let demand = Demand::command(self.namespace).counted();
        self.redis
            .store
            .admit_now(self.context, &Demand { caller: Some(&self.caller), ..demand })?;
        Ok(self.redis.hub.publish(self.namespace, &message))
    }

    /// A topic that the caller may read.
    fn topic(&self, kind: Kind, name: &Bytes) -> Result<Topic, Error> {
        match is_reserved(&scope(kind, name)) {
            true => check_size("channel", name, self.redis.store.settings().max_key_bytes)?,
            false => self.check(Operation::Subscribe, kind, name)?,
        }
        // A slice would keep the connection's input buffer in memory.
        Ok(Topic { kind, namespace: self.namespace.to_owned(), name: Bytes::copy_from_slice(name) })
    }

    pub(crate) fn subscribers(&self, kind: Kind, name: &Bytes) -> Result<u64, Error> {
        self.check(Operation::Subscribe, kind, name)?;
        let own = self.topic(kind, name)?;
        let others =
            self.others().into_iter().filter(|it| self.may(Operation::Subscribe, it, kind, name));
        let others = others.map(|namespace| Topic { namespace, ..own.clone() });
        let count = |topic: Topic| self.redis.hub.subscribers(&topic, self.counts_locally);
        Ok(others.chain([own.clone()]).map(count).sum())
    }

    /// The channels or patterns that have subscribers and that the caller may read.
    pub(crate) fn names(&self, kind: Kind) -> Vec<Bytes> {
        let mut names = BTreeSet::new();
        for namespace in self.others().iter().map(String::as_str).chain([self.namespace]) {
            let found = self.redis.hub.names(namespace, kind, self.counts_locally).into_iter();
            names.extend(found.filter(|name| {
                [namespace, self.namespace]
                    .iter()
                    .all(|it| self.may(Operation::Subscribe, it, kind, name))
            }));
        }
        names.into_iter().collect()
    }
}

pub(crate) fn size_of_subscriptions(names: &[Bytes]) -> usize {
    names.iter().map(|name| SUBSCRIPTION_OVERHEAD_BYTES + name.len()).sum()
}

fn size_of_subscription(topic: &Topic) -> usize {
    SUBSCRIPTION_OVERHEAD_BYTES + topic.name.len()
}

impl Subscriber {
    pub(crate) fn new(redis: Arc<Redis>, mailbox: Arc<Mailbox>) -> Subscriber {
        redis.hub.count_subscriber(1);
        let checked_as = Principal::Unrestricted;
        Subscriber {
            redis,
            mailbox,
            topics: Default::default(),
            bytes: 0,
            checked_as,
            awaits_events: false,
        }
    }

    /// The memory of the subscriptions.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn topics(&self, kind: Kind) -> &BTreeSet<Topic> {
        &self.topics[kind as usize]
    }

    /// Checks that the caller may add all of these subscriptions. [`Subscriber::add`] takes the results.
    pub(crate) fn check_new(
        &self,
        channels: &Channels,
        kind: Kind,
        names: &[Bytes],
    ) -> Result<Vec<Topic>, Error> {
        let topics = names.iter().map(|name| channels.topic(kind, name));
        let topics = topics.collect::<Result<Vec<_>, _>>()?;
        let new = topics.iter().filter(|topic| !self.topics(kind).contains(topic));
        if self.bytes + new.map(size_of_subscription).sum::<usize>() > MAX_SUBSCRIPTION_BYTES {
            let text = format!(
                "a connection may have {} MiB of subscriptions, counting {SUBSCRIPTION_OVERHEAD_BYTES} bytes more for each: use a pattern or another connection",
                MAX_SUBSCRIPTION_BYTES >> 20
            );
            return Err(Error::invalid("channel", text));
        }
        Ok(topics)
    }

    pub(crate) fn add(&mut self, channels: &Channels, topic: Topic) {
        if !self.topics(topic.kind).contains(&topic) {
            if self.bytes == 0 {
                self.checked_as = channels.caller.clone();
            }
            self.bytes += size_of_subscription(&topic);
            self.redis.hub.subscribe(&topic, &self.mailbox);
            self.awaits_events |= self.redis.add_listener(&topic, &self.mailbox);
            self.topics[topic.kind as usize].insert(topic);
        }
    }

    pub(crate) fn remove(&mut self, topic: &Topic) {
        if self.topics[topic.kind as usize].remove(topic) {
            self.bytes -= size_of_subscription(topic);
            self.redis.hub.unsubscribe(topic, &self.mailbox);
            self.redis.remove_listener(topic, &self.mailbox);
        }
    }

    /// Passes on about `max_bytes` of the messages that the caller may read. `wants_event` decides about keyspace events.
    pub(crate) fn take(
        &self,
        max_bytes: usize,
        wants_event: impl Fn(&Guard) -> bool,
        send: impl FnMut(&Bytes),
    ) {
        let is_allowed = |guard: &Guard| {
            guard.admits(&self.checked_as) && (!guard.is_event || wants_event(guard))
        };
        self.mailbox.take_guarded(max_bytes, is_allowed, send);
    }

    /// Fails unless the caller may still read all of its topics. Call it before each delivery and each command.
    pub(crate) fn recheck(&mut self, context: &RequestContext) -> Result<(), Error> {
        let access = &self.redis.access;
        let caller = access.authorize(context, &Operation::Connect.into())?;
        if caller.token().map(|it| &it.grants) != self.checked_as.token().map(|it| &it.grants)
            || caller.rules() != self.checked_as.rules()
        {
            let rules = caller.rules().map(|(_, rules)| Rules::of(rules));
            for topic in self.topics.iter().flatten() {
                let is_pattern = topic.kind == Kind::Pattern;
                if rules.as_ref().is_some_and(|it| !it.allows_channel(&topic.name, is_pattern)) {
                    return Err(Error::permission_denied("No permissions to access a channel"));
                }
                let prefix = scope(topic.kind, &topic.name);
                let call = Operation::Subscribe.on(&topic.namespace).prefix(&prefix);
                if !is_reserved(&prefix) {
                    access.check(context, &caller, &call)?;
                }
            }
            self.checked_as = caller;
        }
        Ok(())
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.redis.hub.count_subscriber(-1);
        for topic in self.topics.iter().flatten() {
            self.redis.hub.unsubscribe(topic, &self.mailbox);
            self.redis.remove_listener(topic, &self.mailbox);
        }
    }
}
