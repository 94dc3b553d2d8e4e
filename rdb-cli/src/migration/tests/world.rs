//! Two servers, their clients and their faults. Something can happen before each call of the engine, and each key that it touches.

use crate::exit::Error;
use crate::migration::changes::Changes;
use crate::migration::copier::Options;
use crate::migration::progress::Status;
use crate::migration::side::Continuity;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rdb_proto::migrations::Migration;
use rdb_proto::migrations::migration::State;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub(super) const SOURCE: usize = 0;
pub(super) const TARGET: usize = 1;
/// The application only updates this many keys of databases 0 and 1. A few more come, go and expire.
const LASTING_KEYS: u32 = 24;
const ALL_KEYS: u32 = 30;

pub(super) type Key = (u32, Bytes);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fault {
    ForeignWrite,
    Flush,
    Disconnect,
    TargetFailover,
    Suspend,
    Kill,
}

/// One item is a string, and several are a list with one in each part. None is a deleted key.
#[derive(Clone, Default)]
pub(super) struct Value {
    pub(super) items: Vec<Bytes>,
    pub(super) is_list: bool,
    pub(super) expires_at_ms: u64,
    pub(super) written_ms: u64,
    pub(super) is_copy: bool,
}

#[derive(Default)]
pub(super) struct Server {
    pub(super) data: BTreeMap<Key, Value>,
    pub(super) continuity: Continuity,
    pub(super) feed: Option<Changes>,
    /// The reports that are on their way. `None` is a flush.
    reports: Vec<Option<Key>>,
    pub(super) flushes: u64,
    pub(super) watched: BTreeSet<Key>,
    pub(super) is_touched: bool,
}

pub(super) struct World {
    pub(super) seed: u64,
    pub(super) rng: StdRng,
    pub(super) now_ms: u64,
    pub(super) servers: [Server; 2],
    /// Acknowledged writes that the source, as a replica, does not have yet.
    unreplicated: VecDeque<(Key, Value)>,
    /// What the target's replica has instead of the latest copies.
    replica: BTreeMap<Key, Value>,
    faults: Vec<Fault>,
    met: Vec<Fault>,
    /// Keys of which the target has the only copy.
    orphans: BTreeSet<Key>,
    /// Keys whose state in the target this run must keep.
    foreign: BTreeSet<Key>,
    /// Keys that this run has read from the source.
    pub(super) offered: BTreeSet<Key>,
    pub(super) records: Vec<Migration>,
    pub(super) options: Option<Options>,
    status: Status,
    steps_left: u32,
    pub(super) is_killed: bool,
    pub(super) races: u64,
    /// The databases that were flushed during this run.
    pub(super) flushed: BTreeSet<u32>,
}

fn key(database: u32, number: u32) -> Key {
    (database, format!("k{number}").into())
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        use Fault::{Disconnect, Flush, ForeignWrite, Kill, Suspend, TargetFailover};
        let mut rng = StdRng::seed_from_u64(seed);
        let faults = [ForeignWrite, Flush, Disconnect, TargetFailover, Suspend, Kill]
            .into_iter()
            .filter(|_| rng.random_bool(0.4))
            .collect();
        let mut world = World {
            seed,
            rng,
            faults,
            now_ms: 1_800_000_000_000,
            servers: Default::default(),
            unreplicated: VecDeque::new(),
            replica: BTreeMap::new(),
            met: Vec::new(),
            orphans: BTreeSet::new(),
            foreign: BTreeSet::new(),
            offered: BTreeSet::new(),
            records: Vec::new(),
            options: None,
            status: Status::default(),
            steps_left: 0,
            is_killed: false,
            races: 0,
            flushed: BTreeSet::new(),
        };
        for (database, number) in
            (0..2).flat_map(|it| (0..ALL_KEYS).map(move |number| (it, number)))
        {
            for (at, share) in
                [(SOURCE, if number < LASTING_KEYS { 1.0 } else { 0.5 }), (TARGET, 0.1)]
            {
                if world.rng.random_bool(share) {
                    let value = world.new_value(false);
                    world.set(at, key(database, number), value);
                }
            }
        }
        world
    }

    pub(super) fn begin_run(&mut self, options: Options) -> Status {
        // A single copy needs the writers to have stopped.
        self.steps_left = if options.mode.follow { self.rng.random_range(1..2500) } else { 0 };
        let is_handed_over =
            self.records.iter().any(|it| matches!(it.state(), State::CutOver | State::TakenOver));
        // Only the cluster knows when a key was written.
        let ended_ms = self
            .records
            .last()
            .filter(|_| options.is_import)
            .map_or(u64::MAX, |it| it.renewed_at_ms + Migration::LEASE_MS);
        let mut kept = self.live(TARGET);
        kept.retain(|_, it| {
            !options.yes && (is_handed_over || (!it.is_copy && it.written_ms > ended_ms))
        });
        self.foreign = kept.into_keys().collect();
        (self.status, self.offered, self.replica, self.flushed, self.is_killed) =
            Default::default();
        for server in &mut self.servers {
            *server = Server { data: std::mem::take(&mut server.data), ..Server::default() };
        }
        self.options = Some(options);
        self.status.clone()
    }

    /// Records the run as the cluster does, and lets the clients go on for a while.
    pub(super) fn end_run(&mut self) {
        let state = if self.is_killed { State::Running } else { self.status.lock().outcome() };
        if let Some(options) =
            self.options.take().filter(|it| it.mode.follow && state != State::Discarded)
        {
            let checkpoint_ms = if options.is_import {
                self.status.lock().written_ms
            } else {
                self.status.lock().synced_ms
            };
            self.records.retain(|_| state == State::Running);
            self.records.push(Migration {
                is_export: !options.is_import,
                state: state.into(),
                renewed_at_ms: self.now_ms,
                checkpoint_age_ms: checkpoint_ms.map(|it| self.now_ms.saturating_sub(it)),
                ..Default::default()
            });
        }
        (self.now_ms, self.steps_left) = (self.now_ms + 2 * Migration::LEASE_MS, 500);
        (0..200).for_each(|_| self.step());
    }

    pub(super) fn has_met(&self, fault: Fault) -> bool {
        self.met.contains(&fault)
    }

    pub(super) fn get(&self, at: usize, key: &Key) -> Option<&Value> {
        self.servers[at]
            .data
            .get(key)
            .filter(|it| !it.items.is_empty() && !(1..=self.now_ms).contains(&it.expires_at_ms))
    }

    pub(super) fn live(&self, at: usize) -> BTreeMap<Key, Value> {
        self.servers[at]
            .data
            .keys()
            .filter_map(|key| Some((key.clone(), self.get(at, key)?.clone())))
            .collect()
    }

    /// The acknowledged values that the application would not find in the target.
    pub(super) fn missing_keys(&mut self) -> Vec<Key> {
        self.replicate(usize::MAX);
        let mut all = self.live(SOURCE);
        all.retain(|key, value| match self.get(TARGET, key) {
            Some(copy) => copy.items != value.items,
            None => !self.is_fading(value),
        });
        all.into_keys().collect()
    }

    fn is_fading(&self, value: &Value) -> bool {
        (1..self.now_ms + 5000).contains(&value.expires_at_ms)
    }

    fn new_value(&mut self, is_transient: bool) -> Value {
        let count = *[1, 1, 3, usize::from(!is_transient)].choose(&mut self.rng).unwrap();
        let items = (0..count).map(|_| self.rng.random::<u64>().to_string().into()).collect();
        let expires_at_ms = if is_transient && self.rng.random() {
            self.now_ms + self.rng.random_range(1..20_000)
        } else {
            0
        };
        Value { items, is_list: count > 1, expires_at_ms, ..Value::default() }
    }

    fn set(&mut self, at: usize, key: Key, value: Value) -> Value {
        let server = &mut self.servers[at];
        server.is_touched |= !value.is_copy && server.watched.contains(&key);
        server.reports.push(Some(key.clone()));
        server.data.insert(key, Value { written_ms: self.now_ms, ..value }).unwrap_or_default()
    }

    /// Applies a write of the engine.
    pub(super) fn write(&mut self, at: usize, key: Key, value: Value) {
        let (seed, options) = (self.seed, self.options.as_ref().unwrap());
        assert_eq!(at, TARGET, "seed {seed}: rule 3");
        assert!(!self.foreign.contains(&key), "seed {seed}: rule 1: {key:?} is another client's");
        if value.items.is_empty() && self.get(at, &key).is_some() {
            assert!(
                options.mode.delete || self.offered.contains(&key),
                "seed {seed}: rule 1: {key:?} was not copied"
            );
            assert!(
                options.accepts_loss() || !self.orphans.contains(&key),
                "seed {seed}: rule 2: {key:?} is the only copy"
            );
            // What a consenting run leaves of them may be too few to protect.
            self.orphans.retain(|_| !options.accepts_loss());
        }
        let old = self.set(at, key.clone(), Value { is_copy: true, ..value });
        self.replica.entry(key).or_insert(old);
    }

    pub(super) fn replicate(&mut self, count: usize) {
        for (key, value) in
            Vec::from_iter(self.unreplicated.drain(..count.min(self.unreplicated.len())))
        {
            self.set(SOURCE, key, value);
        }
    }

    pub(super) fn deliver(&mut self, at: usize) {
        let Server { feed, reports, data, .. } = &mut self.servers[at];
        let expired = data
            .extract_if(.., |_, it| at == SOURCE && (1..=self.now_ms).contains(&it.expires_at_ms));
        reports.extend(expired.map(|(key, _)| Some(key)));
        for report in reports.drain(..) {
            feed.iter().for_each(|feed| {
                report
                    .as_ref()
                    .map_or_else(|| feed.wipe(), |(_, key)| feed.mark(None, key, self.now_ms))
            });
        }
    }

    /// Lets something happen, and fails if the engine cannot reach the server.
    pub(super) fn call(&mut self, at: usize) -> Result<(), Error> {
        self.step();
        match self.servers[at].continuity {
            _ if self.is_killed => Err(Error::Usage("killed".to_owned())),
            Continuity::Unbroken => Ok(()),
            _ => Err(Error::Io("the connection is broken".to_owned())),
        }
    }

    fn step(&mut self) {
        self.now_ms += 1;
        self.steps_left = self.steps_left.saturating_sub(1);
        if self.steps_left == 0 {
            self.status.lock().signal_ms.get_or_insert(self.now_ms);
        }
        match self.rng.random_range(0..200) {
            0..40 => [SOURCE, TARGET].into_iter().for_each(|at| self.deliver(at)),
            40..52 if self.steps_left > 0 => self.replicate(1),
            52..62 if self.steps_left > 0 => {
                // After a flush, the application does not write everything again.
                let number = self.rng.random_range(
                    if self.has_met(Fault::Flush) { LASTING_KEYS } else { 0 }..ALL_KEYS,
                );
                let write = (
                    key(self.rng.random_range(0..2), number),
                    self.new_value(number >= LASTING_KEYS),
                );
                self.unreplicated.push_back(write);
            }
            62 => self
                .faults
                .choose(&mut self.rng)
                .copied()
                .into_iter()
                .for_each(|it| self.inject(it)),
            _ => {}
        }
    }

    fn disconnect(&mut self, at: usize, continuity: Continuity) {
        let server = &mut self.servers[at];
        server.continuity = server.continuity.max(continuity);
        server.feed.take().inspect(Changes::lose);
    }

    fn inject(&mut self, fault: Fault) {
        let (at, is_rare) = (self.rng.random_range(0..2), self.rng.random_bool(0.2));
        let is_starting = self.options.is_some() && !self.status.lock().is_writing;
        match fault {
            Fault::Disconnect if self.steps_left > 0 || is_rare => {
                self.disconnect(at, Continuity::Reconnected)
            }
            Fault::Kill if is_rare => self.is_killed = true,
            _ if self.steps_left == 0 => return,
            Fault::Suspend => self.now_ms += 30_000,
            Fault::ForeignWrite if !is_starting => self.write_as_another_client(is_rare),
            Fault::Flush if is_rare => self.flush(at as u32),
            Fault::TargetFailover if is_rare => {
                self.servers[TARGET].data.append(&mut self.replica);
                self.disconnect(TARGET, Continuity::Replaced);
                // Nothing tells a lost write from another client's deletion, and few orphans are no loss.
                let live = self.live(TARGET);
                self.foreign.retain(|it| live.contains_key(it));
                self.orphans.clear();
            }
            _ => return,
        }
        self.met.push(fault);
    }

    /// Aims at the keys that the engine is about to write.
    fn write_as_another_client(&mut self, deletes: bool) {
        let watched = Vec::from_iter(self.servers[TARGET].watched.iter().cloned());
        let any = key(self.rng.random_range(0..3), self.rng.random_range(0..ALL_KEYS + 2));
        let (key, value) =
            (watched.choose(&mut self.rng).cloned().unwrap_or(any), self.new_value(false));
        let is_settled =
            self.status.lock().following.is_some() && !self.has_met(Fault::TargetFailover);
        let is_lasting =
            (0..LASTING_KEYS).any(|it| self::key(key.0, it) == key) && self.offered.contains(&key);
        self.replica.remove(&key);
        self.foreign.insert(key.clone());
        self.set(
            TARGET,
            key,
            if deletes && is_settled && is_lasting { Value::default() } else { value },
        );
    }

    /// Flushes one database of the source, or restarts it without that.
    fn flush(&mut self, database: u32) {
        let lasting = Vec::from_iter((0..LASTING_KEYS).map(|it| key(database, it)));
        let is_copied = |it: &Key| {
            self.get(TARGET, it).is_some()
                && (self.options.is_none() || self.status.lock().following.is_some())
        };
        if lasting.iter().all(is_copied) {
            self.orphans.extend(lasting);
        }
        self.flushed.insert(database);
        self.unreplicated.clear();
        let source = &mut self.servers[SOURCE];
        let gone = Vec::from_iter(
            source.data.extract_if(.., |key, _| key.0 == database).map(|(key, _)| Some(key)),
        );
        // A cluster reports each key.
        source.reports.extend(if self.options.as_ref().is_some_and(|it| it.is_import) {
            vec![None]
        } else {
            gone
        });
        source.flushes += 1;
        if self.rng.random() {
            self.disconnect(SOURCE, Continuity::Restarted);
        }
    }
}
