//! The subscriptions of this store's connections, and the number of subscribers on each other store.
//!
//! Invariant: the table has no entry without subscribers.

use bytes::Bytes;
use rdb_redis::changes::Message;
use rdb_redis::glob::Glob;
use rdb_redis::pubsub::Kind;
use rdb_types::StoreId;
use std::collections::BTreeMap;

const KINDS: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Shard];

/// A channel or pattern of a namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Topic {
    pub(crate) kind: Kind,
    pub(crate) namespace: String,
    pub(crate) name: Bytes,
}

/// The subscribers of one topic. `S` is the handle of a connection.
pub(super) struct Subscribers<S> {
    /// By connection id, with the table's version at which each subscribed.
    local: BTreeMap<u64, (u64, S)>,
    pub(super) remote: BTreeMap<StoreId, u64>,
}

impl<S> Subscribers<S> {
    pub(super) fn count(&self, is_reachable: impl Fn(StoreId) -> bool) -> u64 {
        let remote = self.remote.iter().filter(|(store, _)| is_reachable(**store));
        remote.fold(self.local.len() as u64, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// The connections that had subscribed by `version`.
    pub(super) fn local_through(&self, version: u64) -> impl Iterator<Item = &S> {
        self.local.values().filter(move |(since, _)| *since <= version).map(|(_, handle)| handle)
    }

    fn is_empty(&self) -> bool {
        self.local.is_empty() && self.remote.is_empty()
    }
}

pub(super) struct Table<S> {
    /// By kind, namespace and name.
    topics: [BTreeMap<String, BTreeMap<Bytes, Subscribers<S>>>; 3],
    /// Starts at 1, and grows with each change to the local subscriptions.
    version: u64,
    local_topic_counts: [usize; 3],
    /// The total length of the patterns.
    pattern_bytes: usize,
}

impl<S> Default for Table<S> {
    fn default() -> Table<S> {
        Table {
            topics: Default::default(),
            version: 1,
            local_topic_counts: [0; 3],
            pattern_bytes: 0,
        }
    }
}

impl<S> Table<S> {
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn subscribe(&mut self, topic: &Topic, id: u64, handle: S) {
        self.version += 1;
        let since = self.version;
        self.update(topic, |subscribers| {
            subscribers.local.entry(id).or_insert((since, handle));
        });
    }

    pub(super) fn unsubscribe(&mut self, topic: &Topic, id: u64) {
        self.version += 1;
        self.update(topic, |subscribers| drop(subscribers.local.remove(&id)));
    }

    pub(super) fn set_remote(&mut self, store: StoreId, topic: &Topic, count: u64) {
        self.update(topic, |subscribers| {
            match count {
                0 => subscribers.remote.remove(&store),
                _ => subscribers.remote.insert(store, count),
            };
        });
    }

    pub(super) fn clear_remote(&mut self, store: StoreId) {
        for (kind, namespaces) in KINDS.into_iter().zip(&mut self.topics) {
            namespaces.retain(|_, names| {
                names.retain(|name, subscribers| {
                    subscribers.remote.remove(&store);
                    if kind == Kind::Pattern && subscribers.is_empty() {
                        self.pattern_bytes -= name.len();
                    }
                    !subscribers.is_empty()
                });
                !names.is_empty()
            });
        }
    }

    fn update(&mut self, topic: &Topic, change: impl FnOnce(&mut Subscribers<S>)) {
        let namespaces = &mut self.topics[topic.kind as usize];
        let names = namespaces.entry(topic.namespace.clone()).or_default();
        let none = || Subscribers { local: BTreeMap::new(), remote: BTreeMap::new() };
        let subscribers = names.entry(topic.name.clone()).or_insert_with(none);
        let count = &mut self.local_topic_counts[topic.kind as usize];
        *count -= usize::from(!subscribers.local.is_empty());
        let pattern_bytes = |it: &Subscribers<S>| {
            if topic.kind == Kind::Pattern && !it.is_empty() { topic.name.len() } else { 0 }
        };
        self.pattern_bytes -= pattern_bytes(subscribers);
        change(subscribers);
        self.pattern_bytes += pattern_bytes(subscribers);
        *count += usize::from(!subscribers.local.is_empty());
        if subscribers.is_empty() {
            names.remove(&topic.name);
        }
        if names.is_empty() {
            namespaces.remove(&topic.namespace);
        }
    }

    pub(super) fn get(&self, topic: &Topic) -> Option<&Subscribers<S>> {
        self.topics[topic.kind as usize].get(&topic.namespace)?.get(&topic.name)
    }

    pub(super) fn of_kind(
        &self,
        namespace: &str,
        kind: Kind,
    ) -> impl Iterator<Item = (&Bytes, &Subscribers<S>)> {
        self.topics[kind as usize].get(namespace).into_iter().flatten()
    }

    /// Whether matching channels of this total length may take long.
    pub(super) fn is_costly(&self, channel_bytes: usize) -> bool {
        rdb_redis::glob::is_costly(self.pattern_bytes, channel_bytes)
    }

    /// The subscribers of a message's channel, then those of each pattern that matches it.
    pub(super) fn matching<'a>(
        &'a self,
        namespace: &'a str,
        message: &'a Message,
    ) -> impl Iterator<Item = (Option<&'a Bytes>, &'a Subscribers<S>)> {
        let kind = if message.is_shard { Kind::Shard } else { Kind::Channel };
        let exact =
            self.topics[kind as usize].get(namespace).and_then(|it| it.get(&message.channel));
        let patterns = self.of_kind(namespace, Kind::Pattern).take_while(|_| !message.is_shard);
        let patterns = patterns
            .filter(|(pattern, _)| Glob::new(pattern).is_ok_and(|it| it.matches(&message.channel)));
        let exact = exact.map(|subscribers| (None, subscribers));
        exact.into_iter().chain(patterns.map(|(pattern, subscribers)| (Some(pattern), subscribers)))
    }

    /// Like [`Table::matching`], also in the other databases that the message is addressed to.
    pub(super) fn addressed<'a>(
        &'a self,
        namespace: &'a str,
        message: &'a Message,
    ) -> impl Iterator<Item = &'a Subscribers<S>> {
        let namespaces =
            std::iter::once(namespace).chain(message.also_in.iter().map(String::as_str));
        namespaces.flat_map(|it| self.matching(it, message)).map(|(_, subscribers)| subscribers)
    }

    /// The namespaces that have subscribers on any store. One may come several times.
    pub(super) fn namespaces(&self) -> impl Iterator<Item = &String> {
        self.topics.iter().flat_map(BTreeMap::keys)
    }

    /// The topics that have subscribers on this store.
    pub(super) fn local_topics(&self) -> Vec<Topic> {
        let mut topics = Vec::new();
        for (kind, namespaces) in KINDS.into_iter().zip(&self.topics) {
            for (namespace, names) in namespaces {
                let local = names.iter().filter(|(_, subscribers)| !subscribers.local.is_empty());
                let topic =
                    |name: &Bytes| Topic { kind, namespace: namespace.clone(), name: name.clone() };
                topics.extend(local.map(|(name, _)| topic(name)));
            }
        }
        topics
    }

    /// The number of [`Table::local_topics`] of each kind.
    pub(super) fn local_topic_counts(&self) -> [usize; 3] {
        self.local_topic_counts
    }

    /// The connection of each local subscription.
    pub(super) fn all_local(&self) -> impl Iterator<Item = &S> {
        let names = self.topics.iter().flat_map(BTreeMap::values);
        names.flat_map(BTreeMap::values).flat_map(|it| it.local_through(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(kind: Kind, name: &'static str) -> Topic {
        Topic { kind, namespace: "n".to_owned(), name: name.into() }
    }

    #[test]
    fn a_message_matches_its_channel_and_patterns_in_its_own_namespace() {
        let mut table = Table::default();
        table.subscribe(&topic(Kind::Pattern, "n*"), 1, "pattern");
        table.subscribe(&topic(Kind::Channel, "news"), 2, "channel");
        let before_late = table.version();
        table.subscribe(&topic(Kind::Channel, "news"), 3, "late");
        table.subscribe(&topic(Kind::Channel, "news"), 2, "repeated");
        table.subscribe(&topic(Kind::Shard, "news"), 4, "shard");
        table.subscribe(&topic(Kind::Pattern, "x*"), 5, "other pattern");
        let receivers = |namespace, is_shard, version| {
            let message = Message::new(is_shard, "news".into(), Bytes::new());
            let matching = table.matching(namespace, &message);
            Vec::from_iter(matching.flat_map(|(_, it)| it.local_through(version).copied()))
        };
        assert_eq!(receivers("n", false, u64::MAX), ["channel", "late", "pattern"]);
        assert_eq!(receivers("n", false, before_late), ["channel", "pattern"]);
        assert_eq!(receivers("n", true, u64::MAX), ["shard"]);
        assert!(receivers("other", false, u64::MAX).is_empty());
        assert_eq!(table.local_topic_counts(), [1, 2, 1]);
    }

    #[test]
    fn counts_cover_reachable_stores_and_empty_entries_are_removed() {
        let [two, three] = [2, 3].map(|id| StoreId::new(id).unwrap());
        let (mut table, news) = (Table::default(), topic(Kind::Channel, "news"));
        table.subscribe(&news, 1, ());
        table.set_remote(two, &news, 10);
        table.set_remote(three, &news, 100);
        table.set_remote(three, &topic(Kind::Pattern, "*"), 1);
        assert_eq!(table.get(&news).unwrap().count(|_| true), 111);
        assert_eq!(table.get(&news).unwrap().count(|store| store == two), 11);
        assert_eq!(table.local_topics(), std::slice::from_ref(&news));
        table.unsubscribe(&news, 1);
        table.unsubscribe(&topic(Kind::Shard, "never"), 1);
        table.set_remote(two, &news, 0);
        table.clear_remote(three);
        assert!(table.topics.iter().all(BTreeMap::is_empty));
        assert_eq!(table.local_topic_counts(), [0; 3]);
    }
}
