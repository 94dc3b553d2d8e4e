//! The pub/sub commands outside a transaction, and the delivery of messages to a connection.
//!
//! Invariant: messages that arrived before a command are sent before its reply, so none follows its `UNSUBSCRIBE`.

use super::Port;
use super::failure::{Failure, Outcome, err};
use super::session::Session;
use crate::channels::{Channels, MAX_SUBSCRIPTION_BYTES, Subscriber, size_of_subscriptions};
use crate::pubsub::{Mailbox, Topic};
use bytes::Bytes;
use futures::future::select_all;
use rdb_diagnostics::timeline::{Phase, Timing};
use rdb_redis::changes::Message;
use rdb_redis::glob::Glob;
use rdb_redis::parse::Args;
use rdb_redis::pubsub::{self, Kind, message_of};
use rdb_redis::reply::Reply;
use rdb_request::access::Principal;
use rdb_request::client_buffers::SMALL_BYTES;
use rdb_runtime::tasks;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::timeout;

/// The most messages of a pipeline that are published before their subscribers get a turn.
const MAX_BATCH: usize = 256;
/// How often the token of an idle subscriber is checked.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number in a confirmation. Shard channels are counted apart from the others.
fn count(subscriber: &Subscriber, kind: Kind) -> usize {
    match kind {
        Kind::Shard => subscriber.topics(kind).len(),
        _ => subscriber.topics(Kind::Channel).len() + subscriber.topics(Kind::Pattern).len(),
    }
}

impl Session {
    /// Whether only the commands of a RESP2 subscriber are allowed.
    pub(super) fn is_in_subscriber_mode(&self) -> bool {
        !self.is_resp3 && self.subscriber.is_some()
    }

    pub(super) fn check_subscriber_mode(&self, name: &str) -> Outcome<()> {
        let is_allowed = name.ends_with("subscribe") || matches!(name, "ping" | "quit" | "reset");
        if self.is_in_subscriber_mode() && !is_allowed {
            return err(format_args!(
                "Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            ));
        }
        Ok(())
    }

    /// Runs the `PUBLISH` commands at the front of `commands`.
    pub(super) async fn publish_all(&self, commands: &mut VecDeque<Args>) -> Vec<Reply> {
        let messages = commands.iter().take(MAX_BATCH).map_while(|args| message_of(args));
        let messages: Vec<Message> = messages.collect();
        commands.drain(..messages.len());
        let redis = &self.shared.redis;
        redis.arrivals.settle().during(Phase::Admission).await;
        redis.hub.wait_for_capacity().during(Phase::Admission).await;
        let context = self.context();
        let channels = redis.channels(&context, &self.namespace);
        let replies = messages.iter().map(|message| {
            let receivers = channels.as_ref().map_err(Clone::clone);
            let receivers = receivers.and_then(|it| it.publish(message.clone()));
            receivers.map_or_else(|error| Failure::Api(error).into(), Reply::from)
        });
        let replies = redis.hub.matching(&messages, || replies.collect());
        if !commands.is_empty() {
            tokio::task::yield_now().await;
        }
        replies
    }

    /// Runs `PUBSUB`, or a command that changes the subscriptions. Of several replies, it returns the last.
    pub(super) async fn run_pubsub(&mut self, name: &str, args: &[Bytes]) -> Outcome {
        let (redis, context) = (self.shared.redis.clone(), self.context());
        if name == "pubsub" {
            // Cluster clients add up the counts of all nodes.
            let counts_locally = self.shared.kind == Port::Cluster;
            let channels =
                Channels { counts_locally, ..redis.channels(&context, &self.namespace)? };
            // The other subcommands visit every channel.
            let is_costly = !args.get(1).is_some_and(|it| it.eq_ignore_ascii_case(b"numsub"));
            return Ok(tasks::in_place(is_costly, || pubsub::inspect(&channels, args))?);
        }
        let kind = match name {
            "psubscribe" | "punsubscribe" => Kind::Pattern,
            "ssubscribe" | "sunsubscribe" => Kind::Shard,
            "subscribe" | "unsubscribe" => Kind::Channel,
            _ => unreachable!("{name} does not change subscriptions"),
        };
        if !name.ends_with("unsubscribe") {
            // The confirmations take as much again, for a moment.
            self.reserve(2 * size_of_subscriptions(&args[1..]).min(MAX_SUBSCRIPTION_BYTES)).await?;
        }
        let mut subscriber = self.subscriber.take().unwrap_or_else(|| {
            let mailbox = Mailbox::new(self.id.unsigned_abs(), &self.reservation.account);
            Subscriber::new(redis.clone(), mailbox)
        });
        let changed = match name.ends_with("unsubscribe") {
            true => Ok(self.unsubscribe(&mut subscriber, kind, &args[1..])),
            false => self.subscribe(&mut subscriber, kind, &args[1..]),
        };
        self.arrival.release();
        if std::mem::take(&mut subscriber.awaits_events) && self.shared.kind != Port::Sentinel {
            redis.await_notifications(redis.default_deadline()).await;
        }
        self.subscriber = Some(subscriber).filter(|subscriber| subscriber.bytes() > 0);
        let confirm = |(channel, count): (Option<Bytes>, usize)| {
            Reply::Push(vec![Reply::text(name), channel.into(), count.into()])
        };
        let mut changed = changed?;
        if self.shared.kind != Port::Sentinel {
            redis.hub.announce().await;
        }
        let last = changed.pop().map_or(Reply::Nil, confirm);
        changed.into_iter().for_each(|it| confirm(it).encode(self.is_resp3, &mut self.output));
        Ok(last)
    }

    /// Returns the channel and the count of each confirmation.
    fn subscribe(
        &self,
        subscriber: &mut Subscriber,
        kind: Kind,
        names: &[Bytes],
    ) -> Outcome<Vec<(Option<Bytes>, usize)>> {
        for pattern in names.iter().filter(|_| kind == Kind::Pattern) {
            Glob::new(pattern)?;
        }
        let context = self.context();
        let (redis, context, namespace) = (&self.shared.redis, &context, &self.namespace);
        let channels = match self.shared.kind {
            // Its events need no grant.
            Port::Sentinel => Channels {
                redis,
                context,
                caller: Principal::Unrestricted,
                namespace,
                counts_locally: true,
            },
            _ => redis.channels(context, namespace)?,
        };
        let added = subscriber.check_new(&channels, kind, names)?.into_iter().map(|topic| {
            let name = topic.name.clone();
            subscriber.add(&channels, topic);
            (Some(name), count(subscriber, kind))
        });
        Ok(added.collect())
    }

    /// Like [`Session::subscribe`]. Without names, it removes all subscriptions of the kind.
    fn unsubscribe(
        &mut self,
        subscriber: &mut Subscriber,
        kind: Kind,
        names: &[Bytes],
    ) -> Vec<(Option<Bytes>, usize)> {
        let named =
            |name: &Bytes| Topic { kind, namespace: self.namespace.clone(), name: name.clone() };
        let topics: Vec<Topic> = match names {
            [] => subscriber.topics(kind).iter().cloned().collect(),
            names => names.iter().map(named).collect(),
        };
        let mut removed = Vec::new();
        for topic in topics {
            subscriber.remove(&topic);
            removed.push((Some(topic.name), count(subscriber, kind)));
        }
        if removed.is_empty() {
            removed.push((None, count(subscriber, kind)));
        }
        subscriber.take(
            usize::MAX,
            |event| self.shared.sends_event(event),
            |it| self.output.push_message(it, self.is_resp3),
        );
        removed
    }

    /// Moves about `max_bytes` of messages to the output. Ends the connection if the caller may no longer read them.
    pub(super) fn take_messages(&mut self, max_bytes: usize) {
        self.take_monitored(max_bytes);
        self.take_invalidations(max_bytes);
        let context = (self.subscriber.is_some() && self.shared.redis.access.may_deny())
            .then(|| self.context());
        let login =
            (context.is_some() && self.shared.kind == Port::Sentinel).then(|| self.check_login());
        let Some(subscriber) = &mut self.subscriber else {
            return;
        };
        match login
            .unwrap_or_else(|| context.map_or(Ok(()), |context| subscriber.recheck(&context)))
        {
            Ok(()) => subscriber.take(
                max_bytes,
                |event| self.shared.sends_event(event),
                |it| self.output.push_message(it, self.is_resp3),
            ),
            Err(error) => {
                Reply::from(Failure::Api(error)).encode(self.is_resp3, &mut self.output);
                (self.subscriber, self.is_closing) = (None, true);
            }
        }
    }

    fn mailboxes(&self) -> impl Iterator<Item = &Mailbox> {
        let of_monitor = self.monitor.as_ref().map(|it| &*it.mailbox);
        self.subscriber.as_ref().map(|it| &*it.mailbox).into_iter().chain(of_monitor)
    }

    /// Takes the next messages. The connection calls it whenever it has sent everything that it took.
    pub(super) fn refill(&mut self) {
        self.continue_download();
        if !self.is_closing && self.download.is_none() {
            self.mailboxes().for_each(Mailbox::release);
            self.take_messages(SMALL_BYTES / 2);
        }
    }

    /// Resolves when [`Session::refill`] may have work.
    pub(super) async fn message_arrived(&self) {
        tokio::select! {
            biased;
            () = self.listing.invalidations().arrived() => {}
            () = self.subscription_ready() => {}
        }
    }

    async fn subscription_ready(&self) {
        let arrivals = Vec::from_iter(self.mailboxes().map(|it| Box::pin(it.arrived())));
        if arrivals.is_empty() {
            std::future::pending().await
        } else if self.shared.redis.access.may_deny() {
            let _ = timeout(RECHECK_INTERVAL, select_all(arrivals)).await; // the token may have expired
        } else {
            select_all(arrivals).await;
        }
    }
}
