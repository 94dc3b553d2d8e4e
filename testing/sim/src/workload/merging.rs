//! Redis commands that merge, sent once each to a random store of a namespace with `atomics = local`.
//!
//! | Keys | Commands | Checked against |
//! |---|---|---|
//! | counters in strings, hashes and sorted sets | `INCRBY`, `HINCRBY` with `HEXPIRE`, `ZINCRBY` | the history |
//! | hashes, sets and sorted sets of unique elements | additions, removals, and `DEL` of every second key | the history |
//! | leases | one `SADD` with `PEXPIRE` | their deadline |
//! | contended keys | writes of every type to a few elements, `DEL`, `PEXPIRE`, and commands that write many | the other replicas |

mod history;

pub use history::Counts;
pub(crate) use history::History;

use super::jobs::send;
use crate::client::{Client, Profile, Workload};
use crate::invariants::merging::{Call, Removal};
use rand::RngExt;
use rdb_types::{Durability, StoreId};
use std::time::Duration;

/// The namespace that is always eventual.
pub(crate) const MERGED: &str = "tally";
/// The start of every key of this workload.
pub(crate) const KEY_PREFIX: &str = "merge:";
/// The start of the keys that expire and are never written again.
pub(crate) const LEASE_PREFIX: &str = "merge:lease:";

/// More elements than a delete removes without a sweep.
const LARGE: u64 = 300;
const IDS_PER_CLIENT: u64 = 1_000_000_000;

pub(crate) const PROFILE: Profile = Profile {
    name: "merging client",
    id_prefix: "merging",
    salt: 0x3e46,
    keys: 2,
    era_ms: 8_000,
    sends_id: |_| false,
    retry_timeout: Duration::ZERO,
    repeat_one_in: 1,
};

/// The durability of [`MERGED`] in the run of a seed.
pub(crate) fn durability(seed: u64) -> Durability {
    if seed % 7 < 2 { Durability::Relaxed } else { Durability::Sync }
}

/// A collection of unique elements, and its commands.
struct Collection {
    key: String,
    kind: Kind,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Hash,
    Set,
    SortedSet,
}

impl Collection {
    /// Picks a key that is in use. Those that are never deleted let the checker require nearly every element.
    fn pick(client: &mut Client, is_deleted: bool) -> Collection {
        let kind = [Kind::Hash, Kind::Set, Kind::SortedSet][client.rng.random_range(0..3)];
        let era = client.now_ms() / PROFILE.era_ms;
        let group = if is_deleted { "deleted" } else { "kept" };
        Collection { key: format!("{KEY_PREFIX}{group}:{kind:?}:{era}"), kind }
    }

    fn add(&self, elements: impl Iterator<Item = u64>) -> String {
        let words = elements.map(|element| match self.kind {
            Kind::Hash => format!(" {element} 1"),
            Kind::Set => format!(" {element}"),
            Kind::SortedSet => format!(" {} {element}", element % 10),
        });
        let name = ["HSET", "SADD", "ZADD"][self.kind as usize];
        format!("{name} {}{}", self.key, words.collect::<String>())
    }

    fn remove(&self, element: u64) -> String {
        format!("{} {} {element}", ["HDEL", "SREM", "ZREM"][self.kind as usize], self.key)
    }

    fn count(&self) -> String {
        format!("{} {}", ["HLEN", "SCARD", "ZCARD"][self.kind as usize], self.key)
    }

    fn read(&self) -> String {
        match self.kind {
            Kind::Hash => format!("HKEYS {}", self.key),
            Kind::Set => format!("SMEMBERS {}", self.key),
            Kind::SortedSet => format!("ZRANGE {} 0 -1", self.key),
        }
    }
}

/// A mix of all commands.
pub(crate) struct Merging {
    history: History,
    next_id: u64,
}

impl Workload for Merging {
    async fn step(&mut self, client: &mut Client) {
        let (store, choice) = (client.pick_store(), client.rng.random_range(0..200));
        let is_deleted = choice < 6 || client.rng.random_bool(0.5);
        let collection = Collection::pick(client, is_deleted);
        match choice {
            0..2 => {
                self.add(client, store, &collection, LARGE).await;
                client.sleep_ms(0..200).await;
                self.delete(client, store, &collection).await;
                // The sweep must spare this element.
                self.add(client, store, &collection, 1).await;
            }
            2..6 => self.delete(client, store, &collection).await,
            6..60 => self.add(client, store, &collection, 1).await,
            60..85 => self.remove(client, store, &collection).await,
            85..95 => self.audit(client, store, &collection).await,
            95..100 => self.lease(client, store).await,
            100..140 => self.contend(client, store).await,
            _ => self.increment(client, store).await,
        }
    }
}

impl Merging {
    pub(crate) fn new(client: &Client, history: History) -> Merging {
        Merging { history, next_id: client.number * IDS_PER_CLIENT }
    }

    fn new_ids(&mut self, count: u64) -> std::ops::Range<u64> {
        self.next_id += count;
        self.next_id - count..self.next_id
    }

    async fn increment(&self, client: &mut Client, store: StoreId) {
        let (number, amount) = (client.pick_key(), client.rng.random_range(1..4_u64));
        let (write, read) = match client.rng.random_range(0..3) {
            0 => {
                let key = format!("{KEY_PREFIX}count:{number}");
                let write = match amount {
                    1 => format!("INCR {key}"),
                    _ => format!("INCRBY {key} {amount}"),
                };
                (write, format!("GET {key}"))
            }
            1 => {
                let field = format!("{KEY_PREFIX}counts {number}");
                let mut write = format!("HINCRBY {field} {amount}");
                if amount == 1 {
                    write += &format!("; HEXPIRE {KEY_PREFIX}counts 2000000000 FIELDS 1 {number}");
                }
                (write, format!("HGET {field}"))
            }
            _ => {
                let key = format!("{KEY_PREFIX}scores");
                (format!("ZINCRBY {key} {amount} {number}"), format!("ZSCORE {key} {number}"))
            }
        };
        if let Some((call, _)) = self.call(client, store, "increment", &write).await {
            self.history.incremented(read, call, amount);
        }
    }

    async fn add(&mut self, client: &Client, store: StoreId, to: &Collection, count: u64) {
        let elements = self.new_ids(count);
        if let Some((call, _)) = self.call(client, store, "add", &to.add(elements.clone())).await {
            self.history.added(to.read(), call, elements);
        }
    }

    /// Removes an element that any client added, and that `store` may not have received yet.
    async fn remove(&self, client: &mut Client, store: StoreId, from: &Collection) {
        let Some(element) = self.history.pick_element(&from.read(), &mut client.rng) else {
            return;
        };
        if let Some((call, replies)) =
            self.call(client, store, "remove", &from.remove(element)).await
        {
            let seen = if replies.concat() == [1] { vec![element] } else { Vec::new() };
            self.history.removed(from.read(), Removal { call, element: Some(element), seen });
        }
    }

    async fn delete(&self, client: &Client, store: StoreId, collection: &Collection) {
        let job = format!("{}; DEL {}", collection.read(), collection.key);
        if let Some((call, replies)) = self.call(client, store, "delete", &job).await {
            let seen = replies.into_iter().next().unwrap_or_default();
            self.history.removed(collection.read(), Removal { call, element: None, seen });
        }
    }

    async fn audit(&self, client: &Client, store: StoreId, collection: &Collection) {
        let job = format!("{}; {}", collection.count(), collection.read());
        if let Some((_, replies)) = self.call(client, store, "audit", &job).await
            && let [count, elements] = &replies[..]
        {
            self.history.check_count(&collection.key, count, elements);
        }
    }

    async fn lease(&mut self, client: &mut Client, store: StoreId) {
        let key = format!("{LEASE_PREFIX}{}", self.new_ids(1).start);
        let job = format!("SADD {key} 1 2 3; PEXPIRE {key} {}", client.rng.random_range(1..1_000));
        self.call(client, store, "lease", &job).await;
    }

    /// Writes to a sorted set whose members change their scores, or to a key of any type. `WRONGTYPE` is a valid reply.
    async fn contend(&self, client: &mut Client, store: StoreId) {
        let choice = client.rng.random_range(0..26);
        let name = if choice < 6 && client.rng.random_bool(0.8) { "ranking" } else { "mixed" };
        let key = format!("{KEY_PREFIX}{name}:{}", client.pick_key());
        let (element, number) = (client.rng.random_range(0..4), client.rng.random_range(1..500));
        let job = match choice {
            0..3 => format!("ZADD {key} {number} {element}"),
            3..5 => format!("ZINCRBY {key} {number} {element}"),
            5 => format!("ZREM {key} {element}"),
            6..8 => format!("HSET {key} {element} {number}"),
            8..10 => format!("HINCRBY {key} {element} {number}"),
            10 => format!("HDEL {key} {element}"),
            11 => format!("SADD {key} {element}"),
            12 => format!("SREM {key} {element}"),
            13..15 => format!("INCR {key}"),
            15 => format!("SET {key} {number}"),
            16 => format!("EXPIRE {key} 1"),
            17 => format!("PEXPIRE {key} {number}"),
            18 => format!("HPEXPIRE {key} {number} FIELDS 1 {element}"),
            // These keys are in different groups, and the namespace may become sharded.
            19..21 => format!("ZREMRANGEBYSCORE {KEY_PREFIX}ranking:{} 0 {number}", element % 2),
            21 => format!("COPY {KEY_PREFIX}ranking:0 {key} REPLACE"),
            22..24 => format!("RENAME {KEY_PREFIX}ranking:1 {key}"),
            _ => format!("DEL {key}"),
        };
        // No history depends on the outcome.
        let _ = send(client, (self.history.namespace, store), "contend", &job).await;
    }

    /// Returns `None` if the job was not applied. Otherwise returns the numbers in each reply, if any arrived.
    async fn call(
        &self,
        client: &Client,
        store: StoreId,
        what: &str,
        job: &str,
    ) -> Option<(Call, Vec<Vec<u64>>)> {
        let may_be_backdated = client
            .env
            .net
            .running()
            .iter()
            .any(|(_, process)| process.core.manager().context().clock.ttl_start_ms() > 0);
        let call =
            Call { store, began_ms: client.now_ms(), acknowledged_ms: None, may_be_backdated };
        match send(client, (self.history.namespace, store), what, job).await {
            Ok(replies) => {
                let call = Call { acknowledged_ms: Some(client.now_ms()), ..call };
                Some((call, self.history.numbers(&replies)))
            }
            Err(error) => error.maybe_applied.then(|| (call, Vec::new())),
        }
    }
}
