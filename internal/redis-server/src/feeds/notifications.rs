//! Sends a namespace's keyspace events to this store's subscribers. Their connections check the grant for each key.
//!
//! Each event names its database's number. A namespace without a number is database 0 to its own connections only.

use crate::Redis;
use crate::channels::scope;
use crate::pubsub::{Guard, Mailbox, Topic};
use crate::resp::known_databases;
use bytes::Bytes;
use rdb_proto::kv::watch_response;
use rdb_redis::changes::Message;
use rdb_redis::pubsub::Kind;
use rdb_request::shard::ShardRef;
use rdb_types::keyspace::{Classes, Event};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const KEYSPACE: &str = "__keyspace@";
const KEYEVENT: &str = "__keyevent@";
/// Subscribers get a turn after this many events.
const SLICE: usize = 256;

/// The connections whose subscriptions may match an event, with the number of those. They are grouped by their namespace,
/// and by the literal start of the channels as far as the database's number.
pub(super) type Listeners = BTreeMap<(String, Bytes), BTreeMap<u64, (usize, Arc<Mailbox>)>>;

/// The receivers of a namespace's events.
pub(super) struct Audience {
    classes: Classes,
    /// The database's number in the channels, and the namespace of subscribers.
    targets: BTreeSet<(u32, String)>,
}

fn group_of(topic: &Topic) -> Option<(String, Bytes)> {
    let mut start = scope(topic.kind, &topic.name);
    start.truncate(start.iter().position(|byte| *byte == b':').unwrap_or(start.len()));
    let may_match = |kind: &str| match topic.kind {
        Kind::Pattern if kind.as_bytes().starts_with(&start) => true,
        _ => topic.kind != Kind::Shard && start.starts_with(kind.as_bytes()),
    };
    [KEYSPACE, KEYEVENT].into_iter().any(may_match).then(|| (topic.namespace.clone(), start))
}

fn may_hear(start: &[u8], database: u32) -> bool {
    format!("{database}__").as_bytes().starts_with(start.get(KEYSPACE.len()..).unwrap_or_default())
}

impl Redis {
    /// Notes a new subscription, and returns whether it may match an event.
    pub(crate) fn add_listener(self: &Arc<Self>, topic: &Topic, mailbox: &Arc<Mailbox>) -> bool {
        let Some(group) = group_of(topic) else { return false };
        let state = &mut *self.feeds.state.lock();
        state
            .listeners
            .entry(group)
            .or_default()
            .entry(mailbox.id)
            .or_insert((0, mailbox.clone()))
            .0 += 1;
        self.supervise(state);
        true
    }

    pub(crate) fn remove_listener(&self, topic: &Topic, mailbox: &Mailbox) {
        let Some(group) = group_of(topic) else { return };
        let listeners = &mut self.feeds.state.lock().listeners;
        let Some(members) = listeners.get_mut(&group) else { return };
        if let Some((count @ 2.., mailbox)) = members.remove(&mailbox.id) {
            members.insert(mailbox.id, (count - 1, mailbox));
        }
        if members.is_empty() {
            listeners.remove(&group);
        }
    }

    /// The connections whose subscriptions may match an event.
    pub(crate) fn listener_ids(&self) -> BTreeSet<u64> {
        self.feeds.state.lock().listeners.values().flat_map(BTreeMap::keys).copied().collect()
    }

    /// Returns `None` if the namespace sends no events, or nobody listens.
    pub(super) fn audience(&self, listeners: &Listeners, namespace: &str) -> Option<Audience> {
        let classes = self.store.namespace(&ShardRef::whole(namespace))?.keyspace_events;
        let databases = classes.is_on().then(|| known_databases(self))?;
        let mut targets = BTreeSet::new();
        for (own, start) in listeners.keys() {
            let numbers = match databases.values().any(|it| it == own) {
                true => databases.iter().filter(|it| it.1 == namespace).map(|it| *it.0).collect(),
                false => Vec::from_iter((own == namespace).then_some(0)),
            };
            targets.extend(
                numbers.into_iter().filter(|it| may_hear(start, *it)).map(|it| (it, own.clone())),
            );
        }
        (!targets.is_empty()).then_some(Audience { classes, targets })
    }

    /// The namespaces that have an audience.
    pub(super) fn notifying_namespaces(&self, listeners: &Listeners) -> BTreeSet<String> {
        let mut all = BTreeSet::from_iter(listeners.keys().map(|(namespace, _)| namespace.clone()));
        all.extend(known_databases(self).into_values());
        all.retain(|it| self.audience(listeners, it).is_some());
        all
    }

    pub(super) fn disconnect_listeners(&self, namespace: &str) {
        let listeners = &self.feeds.state.lock().listeners;
        let Some(Audience { targets, .. }) = self.audience(listeners, namespace) else { return };
        tracing::warn!(
            namespace,
            "disconnecting the subscribers of keyspace events, because some changes are not retained (limits.watch_history)"
        );
        for ((own, start), members) in listeners {
            if targets.iter().any(|(number, it)| it == own && may_hear(start, *number)) {
                members.values().for_each(|(_, mailbox)| _ = mailbox.disconnect());
            }
        }
    }

    pub(super) async fn send_notifications(
        &self,
        namespace: &str,
        changes: &[watch_response::Event],
    ) {
        let audience = self.audience(&self.feeds.state.lock().listeners, namespace);
        let Some(Audience { classes, targets }) = audience else {
            return tokio::task::yield_now().await;
        };
        let mut events = in_order(changes);
        events.retain(|(_, event)| classes.selects(*event));
        let namespace = Arc::<str>::from(namespace);
        for slice in events.chunks(SLICE) {
            for (&(key, event), (number, target)) in
                slice.iter().flat_map(|it| targets.iter().map(move |target| (it, target)))
            {
                let (key, name) = (Bytes::copy_from_slice(key), Bytes::from(event.name()));
                let forms =
                    [('K', KEYSPACE, &key, &name), ('E', KEYEVENT, &name, &key)].into_iter();
                let messages = Vec::from_iter(forms.filter(|it| classes.has(it.0)).map(
                    |(_, kind, end, payload)| {
                        let channel =
                            [format!("{kind}{number}__:").as_bytes(), end].concat().into();
                        Message::new(false, channel, payload.clone())
                    },
                ));
                self.hub.notify(
                    target,
                    &messages,
                    &Guard { namespace: namespace.clone(), prefix: key, is_event: true },
                );
            }
            tokio::task::yield_now().await;
        }
    }
}

/// The events with their keys. A transaction's changes come in the order of their keys, and share a version.
fn in_order(changes: &[watch_response::Event]) -> Vec<(&Bytes, Event)> {
    let changes =
        Vec::from_iter(changes.iter().filter_map(|it| it.kv.as_ref().zip(it.notice.as_ref())));
    let mut all = Vec::new();
    for txn in
        changes.chunk_by(|(one, _), (next, _)| one.version == next.version && one.key < next.key)
    {
        let start = all.len();
        all.extend(
            txn.iter()
                .flat_map(|(kv, notice)| notice.events.iter().map(|it| (&kv.key, Event(*it)))),
        );
        all[start..].sort_by_key(|(_, event)| event.position());
    }
    all
}
