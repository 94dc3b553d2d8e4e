//! The leader's queues of the blocked clients of one shard. Pure: the time and the state of keys are arguments.
//!
//! A *turn* tells a waiter's store to repeat its command. Turns follow from the current state of a key, not from
//! individual writes, so none can be missed. A list of `n` elements gives turns to its first `n` waiters. A stream gives
//! one to every waiter that saw another version.
//!
//! A store registers its waiters in a *session*. Whenever either side is in doubt the session ends, and the store
//! registers them all again, with their original arrival times.
//!
//! # Invariants
//!
//! - The jobs of a key's turns are released in the order of their waiters' arrival, unless the key is [`Found::Elsewhere`].
//! - A waiter keeps its place, and has no second turn, until its store removes it or adds it again.

use bytes::Bytes;
use rdb_proto::kv::ValueType;
use rdb_proto::raft::{SyncWaiters, Turns, Waiter};
use rdb_types::StoreId;
use rdb_types::collection::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A store loses its session if it leaves a turn unused for this long.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);
/// A store loses its session if it sends nothing for this long.
const SESSION_TIMEOUT: Duration = Duration::from_secs(4);
/// A new leader gives no turns for this long, so that the waiters of all stores can register first.
const SETTLE_TIME: Duration = Duration::from_millis(250);
/// The most waiters of one list or sorted set that have a turn at once.
const MAX_TURNS: u64 = 256;

pub(super) type WaiterId = (StoreId, u64);
/// The arrival time, and a tie-break.
type Place = (u64, WaiterId);

/// The state of a key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Found {
    Missing,
    Value {
        kind: ValueType,
        elements: u64,
        version: u64,
    },
    /// The namespace is not strong, or the key has another shard. Every command must be repeated.
    Elsewhere,
}

/// `J` is a job that waits for those of earlier turns.
pub(super) struct Queues<J> {
    sessions: BTreeMap<StoreId, Session>,
    waiters: BTreeMap<WaiterId, Entry>,
    lines: BTreeMap<Bytes, Line<J>>,
    /// The lines whose keys must be read and passed to [`Queues::offer`].
    stale: BTreeSet<Bytes>,
    closed_until: Option<Instant>,
    /// The jobs that may run, in order.
    pub(super) released: Vec<J>,
}

struct Session {
    id: u64,
    last_contact: Instant,
    /// The turns that the store has not confirmed: their numbers and waiters.
    unconfirmed: Vec<(u64, u64)>,
    last_number: u64,
}

struct Entry {
    waiter: Waiter,
    /// The key that gave it a turn.
    turn: Option<Bytes>,
}

struct Line<J> {
    /// By the type that they wait for, with the version that each has seen.
    waiters: BTreeMap<ValueType, BTreeMap<Place, u64>>,
    /// The turns whose jobs have not been released: when each was given, and its job once that has arrived.
    turns: BTreeMap<Place, (Instant, Option<J>)>,
}

impl<J> Default for Queues<J> {
    fn default() -> Self {
        Queues {
            sessions: BTreeMap::new(),
            waiters: BTreeMap::new(),
            lines: BTreeMap::new(),
            stale: BTreeSet::new(),
            closed_until: None,
            released: Vec::new(),
        }
    }
}

impl<J> Line<J> {
    fn release(&mut self, released: &mut Vec<J>) {
        while let Some(first) = self.turns.first_entry().filter(|turn| turn.get().1.is_some()) {
            released.extend(first.remove().1);
        }
    }
}

impl<J> Queues<J> {
    /// Applies a store's request. Returns false if its session has ended.
    pub(super) fn sync(&mut self, store: StoreId, sync: SyncWaiters, now: Instant) -> bool {
        if sync.is_first {
            if sync.is_resumed && self.sessions.is_empty() {
                self.closed_until = Some(now + SETTLE_TIME);
            }
            self.end_session(store);
            let session = Session {
                id: sync.session,
                last_contact: now,
                unconfirmed: Vec::new(),
                last_number: 0,
            };
            self.sessions.insert(store, session);
        }
        let Some(session) = self.sessions.get_mut(&store).filter(|it| it.id == sync.session) else {
            return false;
        };
        session.last_contact = now;
        session.unconfirmed.retain(|(number, _)| *number > sync.received);
        sync.removed.into_iter().for_each(|id| self.remove((store, id)));
        sync.added.into_iter().for_each(|waiter| self.add(store, waiter));
        true
    }

    /// The turns that a store has not confirmed. Returns `None` if its session has ended.
    pub(super) fn turns(&self, store: StoreId, session: u64) -> Option<Turns> {
        let session = self.sessions.get(&store).filter(|it| it.id == session)?;
        let waiters = session.unconfirmed.iter().map(|(_, waiter)| *waiter).collect();
        Some(Turns { waiters, through: session.last_number })
    }

    fn add(&mut self, store: StoreId, mut waiter: Waiter) {
        // Slices would keep the whole request in memory.
        for seen in waiter.blocked.iter_mut().flat_map(|blocked| &mut blocked.keys) {
            seen.key = Bytes::copy_from_slice(&seen.key);
        }
        let id = (store, waiter.id);
        self.remove(id);
        let Some(blocked) = waiter.blocked.as_ref().filter(|it| !it.keys.is_empty()) else {
            return;
        };
        for seen in &blocked.keys {
            let empty = || Line { waiters: BTreeMap::new(), turns: BTreeMap::new() };
            let line = self.lines.entry(seen.key.clone()).or_insert_with(empty);
            let of_kind = line.waiters.entry(blocked.r#type()).or_default();
            of_kind.insert((blocked.arrival, id), seen.version);
            self.stale.insert(seen.key.clone());
        }
        self.waiters.insert(id, Entry { waiter, turn: None });
    }

    pub(super) fn remove(&mut self, id: WaiterId) {
        let Some(Entry { waiter: Waiter { blocked: Some(blocked), .. }, .. }) =
            self.waiters.remove(&id)
        else {
            return;
        };
        let (kind, place) = (blocked.r#type(), (blocked.arrival, id));
        for seen in blocked.keys {
            let Some(line) = self.lines.get_mut(&seen.key) else {
                continue;
            };
            line.waiters.entry(kind).or_default().remove(&place);
            line.waiters.retain(|_, of_kind| !of_kind.is_empty());
            self.released.extend(line.turns.remove(&place).and_then(|(_, job)| job));
            line.release(&mut self.released);
            if line.waiters.is_empty() {
                self.lines.remove(&seen.key);
            } else if kind != ValueType::Stream {
                self.stale.insert(seen.key);
            }
        }
    }

    fn end_session(&mut self, store: StoreId) {
        self.sessions.remove(&store);
        let of_store = self.waiters.range((store, 0)..=(store, u64::MAX));
        let ids: Vec<_> = of_store.map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| self.remove(id));
    }

    /// Ends the sessions of stores that seem dead.
    pub(super) fn expire(&mut self, now: Instant) {
        let silent =
            self.sessions.iter().filter(|(_, it)| now >= it.last_contact + SESSION_TIMEOUT);
        let turns = self.lines.values().flat_map(|line| &line.turns);
        let unused =
            turns.filter(|(_, (since, job))| job.is_none() && now >= *since + TURN_TIMEOUT);
        let stores: BTreeSet<StoreId> = silent
            .map(|(store, _)| *store)
            .chain(unused.map(|((_, (store, _)), _)| *store))
            .collect();
        stores.into_iter().for_each(|store| self.end_session(store));
    }

    /// Notes that a key has changed.
    pub(super) fn touch(&mut self, key: &[u8]) {
        if let Some((key, _)) = self.lines.get_key_value(key) {
            self.stale.insert(key.clone());
        }
    }

    /// Notes that any key may have changed.
    pub(super) fn touch_all(&mut self) {
        self.stale.extend(self.lines.keys().cloned());
    }

    /// Takes the keys to read now. They are returned in order.
    pub(super) fn take_stale(&mut self, now: Instant) -> BTreeSet<Bytes> {
        match self.closed_until.is_some_and(|until| now < until) {
            true => BTreeSet::new(),
            false => std::mem::take(&mut self.stale),
        }
    }

    /// Gives the turns that the state of a key allows, and returns whether there were any.
    pub(super) fn offer(&mut self, key: &Bytes, found: Found, now: Instant) -> bool {
        let Some(line) = self.lines.get_mut(key) else {
            return false;
        };
        let mut has_offered = false;
        for (wanted, waiters) in &line.waiters {
            let (matches, elements, version) = match found {
                Found::Value { kind, elements, version } => (kind == *wanted, elements, version),
                Found::Missing | Found::Elsewhere => (false, 0, 0),
            };
            let is_elsewhere = matches!(found, Found::Elsewhere);
            let is_pop = *wanted != ValueType::Stream;
            let candidates = match (is_pop && !is_elsewhere, matches) {
                (true, true) => elements.min(MAX_TURNS) as usize,
                (true, false) => 0,
                (false, _) => usize::MAX,
            };
            for (place @ (_, id), seen) in waiters.iter().take(candidates) {
                if !is_pop && !is_elsewhere && *seen == version {
                    continue;
                }
                let Some(entry) = self.waiters.get_mut(id).filter(|it| it.turn.is_none()) else {
                    continue;
                };
                // A group's reader gets an error when the stream is gone. Others keep waiting.
                if entry.waiter.is_reader && !matches && !is_elsewhere {
                    continue;
                }
                let Some(session) = self.sessions.get_mut(&id.0) else {
                    continue;
                };
                session.last_number += 1;
                session.unconfirmed.push((session.last_number, id.1));
                (entry.turn, has_offered) = (Some(key.clone()), true);
                // A waiter that leaves for another shard never uses its turn, and must not hold up the others.
                if !entry.waiter.is_reader && !is_elsewhere {
                    line.turns.insert(*place, (now, None));
                }
            }
        }
        has_offered
    }

    pub(super) fn has_turn(&self, id: WaiterId) -> bool {
        self.waiters.get(&id).is_some_and(|it| it.turn.is_some())
    }

    /// Takes the job of a waiter's turn, and releases it once those of earlier turns have arrived.
    pub(super) fn arrive(&mut self, id: WaiterId, job: J) {
        let line = self.waiters.get(&id).and_then(|Entry { waiter, turn }| {
            let line = self.lines.get_mut(turn.as_ref()?)?;
            Some((line, (waiter.blocked.as_ref()?.arrival, id)))
        });
        if let Some((line, place)) = line
            && let Some((_, slot @ None)) = line.turns.get_mut(&place)
        {
            *slot = Some(job);
            return line.release(&mut self.released);
        }
        self.released.push(job);
    }

    /// The number of clients that wait to pop from a key of this kind. `None` is a missing key.
    pub(super) fn pops(&self, key: &[u8], kind: Option<Kind>) -> usize {
        let line = self.lines.get(key);
        let waiters = line.into_iter().flat_map(|line| &line.waiters);
        let pops = |wanted: ValueType| {
            kind.map_or(wanted != ValueType::Stream, |it| it as i32 == wanted as i32)
        };
        waiters.filter(|(wanted, _)| pops(**wanted)).map(|(_, it)| it.len()).sum()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.sessions.is_empty()
    }
}

#[cfg(test)]
mod tests;
