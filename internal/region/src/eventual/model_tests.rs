//! Property tests of convergence: replicas end with the newest writes after any order of accepting, replicating,
//! syncing, expiring and garbage-collecting.
//!
//! proptest generates the schedules, and time is simulated. These tests cover only the decision logic. The
//! simulator covers crashes.

use super::checkpoints::Checkpoints;
use super::*;
use crate::checkpoint::{Checkpoint, due_ms};
use crate::layout::eventual as layout;
use crate::request_ids::IdTable;
use proptest::prelude::*;
use prost::Message;
use rdb_proto::raft::{ConflictRow, OriginEntry, WriteOp, write_op};
use rdb_storage::{Engine, Family, KeyRange, MemoryEngine, View};
use rdb_types::timestamp::EPOCH_UNIX_MS;
use rdb_types::{
    Epoch, GlobalKey, NamespaceId, Record, RegionId, StoreId, Timestamp, VersionVector,
};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

const REGION: RegionId = RegionId(2);
const NAMESPACE: NamespaceId = NamespaceId(5);
const REPLICAS: usize = 3;

fn store(number: usize) -> StoreId {
    StoreId::new(number as u64 + 1).unwrap()
}

#[derive(Clone, Debug)]
enum Step {
    /// A client writes or deletes one of four keys, with a TTL of up to two units.
    Write { at: usize, key: u8, delete: bool, ttl: u8 },
    /// One replica pushes up to `count` entries of an origin's log to another.
    Push { from: usize, to: usize, origin: usize, count: u8 },
    /// A replica syncs all records from another.
    Sync { from: usize, to: usize },
    /// A sync that is interrupted after `records` records.
    InterruptedSync { from: usize, to: usize, records: u8 },
    /// A replica receives another's report.
    Report { from: usize, to: usize },
    /// A replica expires the records that are due.
    Expire { at: usize },
    /// A replica garbage-collects causally stable writes.
    CollectGarbage { at: usize },
    /// A replica truncates its logs, even if others still need them.
    Shorten { at: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let replica = || 0..REPLICAS;
    prop_oneof![
        6 => (replica(), 0u8..4, any::<bool>(), 0u8..3)
            .prop_map(|(at, key, delete, ttl)| Step::Write { at, key, delete, ttl }),
        8 => (replica(), replica(), replica(), 1u8..4)
            .prop_map(|(from, to, origin, count)| Step::Push { from, to, origin, count }),
        1 => (replica(), replica()).prop_map(|(from, to)| Step::Sync { from, to }),
        1 => (replica(), replica(), 0u8..4)
            .prop_map(|(from, to, records)| Step::InterruptedSync { from, to, records }),
        5 => (replica(), replica()).prop_map(|(from, to)| Step::Report { from, to }),
        2 => replica().prop_map(|at| Step::Expire { at }),
        3 => replica().prop_map(|at| Step::CollectGarbage { at }),
        1 => replica().prop_map(|at| Step::Shorten { at }),
    ]
}

struct Replica {
    me: StoreId,
    engine: MemoryEngine,
    state: EventualState,
    ids: IdTable,
    checkpoints: Checkpoints,
    reports: Reports,
}

impl Replica {
    fn with_applier<T>(&mut self, run: impl FnOnce(&mut EventualApplier<'_>) -> T) -> T {
        let mut applier = EventualApplier::new(self.me, REGION, &self.engine, self.ids);
        let state = self.state.clone();
        applier.resume(std::mem::take(&mut self.checkpoints));
        applier.with(NAMESPACE, || state);
        let result = run(&mut applier);
        let applied = applier.finish();
        self.engine.write(&applied.batch).unwrap();
        if let Some(state) = applied.states.get(&NAMESPACE) {
            self.state = state.clone();
        }
        (self.ids, self.checkpoints) = (applied.ids, applied.checkpoints);
        result
    }

    fn report(&self) -> Report {
        Report {
            epoch: Epoch(1),
            vector: self.state.vector.clone(),
            digest: self.state.digest,
            expired_through_ms: self.state.expired_through_ms,
            partial: !self.state.partial.is_empty(),
            is_sweeping: self.state.unswept_rows > 0,
            truncated: self.state.truncated.clone(),
            skipped: self.state.skipped.clone(),
            checkpoint: self.state.checkpoint.clone(),
        }
    }

    fn records(&self) -> BTreeMap<bytes::Bytes, Record> {
        self.engine
            .scan(Family::Data, &KeyRange::all(), false)
            .map(|item| {
                let (key, record) = item.unwrap();
                let key = GlobalKey::from_bytes(key).unwrap().user_key();
                (key, Record::decode(record).unwrap())
            })
            .collect()
    }

    fn live_records(&self) -> BTreeMap<bytes::Bytes, Record> {
        let mut records = self.records();
        records.retain(|_, record| self.state.is_live(record));
        records
    }

    fn conflicts(&self) -> Vec<ConflictRow> {
        let rows = listing::listed(&self.engine, REGION, NAMESPACE, None);
        rows.map(Result::unwrap).collect()
    }

    fn entries(&self, origin: StoreId, first: u64) -> Vec<(OriginEntry, bytes::Bytes)> {
        let range = layout::entries(REGION, NAMESPACE, origin, first, u64::MAX - 1);
        self.engine
            .scan(Family::OriginLog, &range, false)
            .map(|item| {
                let encoded = item.unwrap().1;
                (OriginEntry::decode(encoded.clone()).unwrap(), encoded)
            })
            .collect()
    }
}

struct World {
    replicas: Vec<Replica>,
    now_ms: u64,
    began: Instant,
    /// Every accepted write, by key and timestamp.
    accepted: BTreeMap<u8, BTreeMap<Timestamp, OriginEntry>>,
}

impl World {
    fn new() -> World {
        let replica = |number| Replica {
            me: store(number),
            engine: MemoryEngine::new(),
            state: EventualState::default(),
            ids: IdTable::default(),
            checkpoints: Checkpoints::default(),
            reports: Reports::default(),
        };
        World {
            replicas: (0..REPLICAS).map(replica).collect(),
            now_ms: EPOCH_UNIX_MS + 1_000_000,
            began: Instant::now(),
            accepted: BTreeMap::new(),
        }
    }

    fn instant(&self) -> Instant {
        let since = self.now_ms - EPOCH_UNIX_MS - 1_000_000;
        self.began + std::time::Duration::from_millis(since)
    }

    fn step(&mut self, step: &Step) {
        // Advance time at every step, so that the replicas' timestamps interleave.
        self.now_ms += 100;
        match *step {
            Step::Write { at, key, delete, ttl } => self.write(at, key, delete, ttl),
            Step::Push { from, to, origin, count } => {
                self.push(from, to, store(origin), usize::from(count));
            }
            Step::Sync { from, to } => self.sync(from, to, None),
            Step::InterruptedSync { from, to, records } => {
                self.sync(from, to, Some(usize::from(records)));
            }
            Step::Report { from, to } => self.send_report(from, to),
            Step::Expire { at } => {
                let now_ms = self.now_ms;
                self.replicas[at]
                    .with_applier(|applier| applier.expire(NAMESPACE, now_ms).unwrap());
            }
            Step::CollectGarbage { at } => self.collect_garbage(at),
            Step::Shorten { at } => {
                self.replicas[at].with_applier(|applier| applier.shorten(NAMESPACE, 60).unwrap());
            }
        }
    }

    fn write(&mut self, at: usize, key: u8, delete: bool, ttl: u8) {
        let replica = &mut self.replicas[at];
        let op = WriteOp {
            namespace_id: NAMESPACE.0,
            epoch: 1,
            kind: if delete { write_op::Kind::Delete as i32 } else { write_op::Kind::Put as i32 },
            key: vec![key].into(),
            value: format!("{}", self.now_ms).into(),
            ttl_ms: i64::from(ttl) * 150,
            ..Default::default()
        };
        let timestamp = Timestamp::pack(self.now_ms, 0, replica.me);
        let applied = replica
            .with_applier(|applier| applier.accept(&op, Epoch(1), (timestamp, 0), 60_000).unwrap());
        assert_eq!(applied.unwrap().version, timestamp.0);
        let (entry, _) =
            replica.entries(replica.me, replica.state.vector.get(replica.me)).remove(0);
        self.accepted.entry(key).or_default().insert(timestamp, entry);
    }

    fn push(&mut self, from: usize, to: usize, origin: StoreId, count: usize) {
        let first = self.replicas[to].state.vector.get(origin) + 1;
        let entries = self.replicas[from].entries(origin, first);
        self.replicas[to].with_applier(|applier| {
            for (entry, encoded) in entries.into_iter().take(count) {
                let merged = applier.merge(NAMESPACE, origin, &entry, encoded, 60_000).unwrap();
                if merged == Merged::Gap {
                    break;
                }
            }
        });
    }

    /// Runs a sync. If `interrupt_after` is set, only that many records arrive.
    fn sync(&mut self, from: usize, to: usize, interrupt_after: Option<usize>) {
        let source_state = &self.replicas[from].state;
        let (source_vector, source_partial) =
            (source_state.vector.clone(), source_state.partial.clone());
        if from == to {
            return;
        }
        // Local writes that the source lacks must survive, and garbage-collected ones must not return.
        let records = self.replicas[from].records().into_iter();
        let records = records.take(interrupt_after.unwrap_or(usize::MAX));
        let (rows, vector_before) =
            (self.replicas[from].conflicts(), self.replicas[to].state.vector.clone());
        let mut synced_vector = source_vector.clone();
        synced_vector.join(&source_partial);
        self.replicas[to].with_applier(|applier| {
            let merged = applier.merge_synced(NAMESPACE, records, &source_vector, &source_partial);
            if merged.unwrap() && interrupt_after.is_none() {
                applier.adopt_conflicts(NAMESPACE, &rows, &vector_before, &synced_vector).unwrap();
                applier.finish_sync(NAMESPACE, &source_vector);
            }
        });
    }

    fn send_report(&mut self, from: usize, to: usize) {
        if from == to {
            return;
        }
        let (report, at) = (self.replicas[from].report(), self.instant());
        self.replicas[to].reports.record_report(NAMESPACE, store(from), report, 0, at);
    }

    fn collect_garbage(&mut self, at: usize) {
        let others: BTreeSet<StoreId> =
            (0..REPLICAS).filter(|other| *other != at).map(store).collect();
        let replica = &mut self.replicas[at];
        let local = replica.report();
        let causally_stable = replica.reports.causally_stable(NAMESPACE, &local, 0, &others);
        if let Some(causally_stable) = causally_stable {
            replica.with_applier(|applier| {
                applier.collect_garbage(NAMESPACE, &causally_stable).unwrap()
            });
        }
    }

    /// The expected checkpoint, computed only from the accepted writes.
    fn checkpoint(&self, at_ms: u64, vector: &VersionVector) -> Checkpoint {
        let mut checkpoint = Checkpoint { at_ms, vector: vector.clone(), ..Checkpoint::default() };
        for writes in self.accepted.values() {
            let newest = writes.iter().rfind(|(timestamp, entry)| {
                entry.sequence <= vector.get(timestamp.store().unwrap())
            });
            if let Some((timestamp, entry)) = newest
                && !entry.deletion
                && !(1..at_ms).contains(&entry.expires_at_ms)
            {
                let record = Record {
                    timestamp: *timestamp,
                    expires_at_ms: entry.expires_at_ms,
                    value: entry.value.clone(),
                    ..Record::default()
                };
                checkpoint.digest.add(&entry.key, &record);
                checkpoint.keys += 1;
            }
        }
        checkpoint
    }

    /// Writes that lost, and that no other write to their key had seen.
    fn concurrent_losers(&self) -> impl Iterator<Item = &OriginEntry> {
        self.accepted.values().flat_map(|writes| {
            let lost = writes.values().rev().skip(1);
            lost.filter(|lost| !writes.values().any(|later| had_seen(later, lost)))
        })
    }

    /// Delivers every write to every replica, through the logs if possible and otherwise by permitted syncs.
    fn heal(&mut self) {
        self.now_ms += 10_000;
        for _ in 0..2 * REPLICAS {
            for to in 0..REPLICAS {
                self.now_ms += 1_000;
                for from in 0..REPLICAS {
                    for origin in 0..REPLICAS {
                        self.push(from, to, store(origin), usize::MAX);
                    }
                    self.send_report(from, to);
                }
                let (now, replica) = (self.instant(), &self.replicas[to]);
                let (local, gc_watermark) = (replica.report(), &replica.state.gc_watermark);
                let from = replica.reports.sync_source(NAMESPACE, &local, gc_watermark, now);
                if let Some((from, _)) = from {
                    self.sync(usize::from(from.get()) - 1, to, None);
                }
            }
        }
        for at in 0..REPLICAS {
            self.step(&Step::Expire { at });
        }
    }
}

fn had_seen(later: &OriginEntry, earlier: &OriginEntry) -> bool {
    let seen = rdb_proto::convert::vector(&later.seen).unwrap();
    seen.get(Timestamp(earlier.timestamp).store().unwrap()) >= earlier.sequence
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    #[test]
    fn replicas_converge_to_the_newest_writes(steps in prop::collection::vec(step(), 1..80)) {
        let mut world = World::new();
        for step in &steps {
            world.step(step);
        }
        world.heal();
        let first = &world.replicas[0];
        for replica in &world.replicas {
            prop_assert_eq!(&replica.state.vector, &first.state.vector);
            prop_assert_eq!(replica.state.digest, first.state.digest);
            prop_assert_eq!(replica.live_records(), first.live_records());
            prop_assert!(replica.state.partial.is_empty());
            // The counts match the data.
            let mut digest = rdb_types::Digest::default();
            let live = replica.live_records();
            for (key, record) in &live {
                digest.add(key, record);
            }
            prop_assert_eq!(digest, replica.state.digest);
            prop_assert_eq!(live.len() as u64, replica.state.keys);
        }
        for (key, writes) in &world.accepted {
            let (timestamp, newest) = writes.last_key_value().unwrap();
            let found = first.live_records();
            let found = found.get(&[*key][..]).map(|record| record.timestamp);
            let dead = newest.deletion || newest.expires_at_ms > 0;
            prop_assert_eq!(found, (!dead).then_some(*timestamp));
        }
    }

    #[test]
    fn a_checkpoint_matches_the_writes_in_its_vector(steps in prop::collection::vec(step(), 20..120)) {
        let mut world = World::new();
        for step in &steps {
            world.step(step);
            for reported in world.replicas.iter().filter_map(|it| it.state.checkpoint.as_ref()) {
                prop_assert_eq!(reported, &world.checkpoint(reported.at_ms, &reported.vector));
            }
        }
    }

    /// A replica's state can be reloaded from its rows.
    #[test]
    fn state_reloads_from_its_rows(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = World::new();
        for step in &steps {
            world.step(step);
        }
        for replica in &world.replicas {
            let stored = EventualState::load(REGION, NAMESPACE, &replica.engine).unwrap();
            prop_assert_eq!(stored, EventualState { checkpoint: None, ..replica.state.clone() });
            let range = layout::conflicts(REGION, NAMESPACE);
            let rows = replica.engine.scan(Family::Conflicts, &range, false).count();
            prop_assert_eq!(rows as u64, replica.state.conflicts);
        }
    }

    /// Holds whether writes travel through logs or through uninterrupted syncs.
    #[test]
    fn every_replica_lists_concurrent_losers(steps in prop::collection::vec(step(), 1..80)) {
        let mut world = World::new();
        for step in steps.iter().filter(|step| !matches!(step, Step::InterruptedSync { .. })) {
            world.step(step);
        }
        world.heal();
        for replica in &world.replicas {
            let rows = replica.conflicts();
            for lost in world.concurrent_losers() {
                prop_assert!(rows.iter().any(|row| row.timestamp == lost.timestamp), "{} lacks {lost:?}", replica.me);
            }
        }
    }

    #[test]
    fn some_replica_lists_concurrent_losers_despite_interrupted_syncs(steps in prop::collection::vec(step(), 1..80)) {
        let mut world = World::new();
        for step in &steps {
            world.step(step);
        }
        world.heal();
        let rows: Vec<_> = world.replicas.iter().flat_map(Replica::conflicts).collect();
        for lost in world.concurrent_losers() {
            prop_assert!(rows.iter().any(|row| row.timestamp == lost.timestamp), "nobody lists {lost:?}");
        }
        // A row that claims certain concurrency is right.
        for row in rows.iter().filter(|row| !row.reason.ends_with("is not known")) {
            let writes = &world.accepted[&row.key[0]];
            prop_assert!(!had_seen(&writes[&Timestamp(row.winner_timestamp)], &writes[&Timestamp(row.timestamp)]), "{row:?}");
        }
    }

    /// If every write is delivered before the next, none are concurrent.
    #[test]
    fn writes_in_sequence_never_conflict(writes in prop::collection::vec((0..REPLICAS, 0u8..2, any::<bool>()), 1..20)) {
        let mut world = World::new();
        for (at, key, delete) in writes {
            world.step(&Step::Write { at, key, delete, ttl: 0 });
            for to in 0..REPLICAS {
                for origin in 0..REPLICAS {
                    world.push(at, to, store(origin), usize::MAX);
                }
            }
        }
        for replica in &world.replicas {
            prop_assert_eq!(replica.state.conflicts, 0);
        }
    }

    /// Two partitioned sides write the same key. Only the losing side's last write is listed, in any delivery order.
    #[test]
    fn the_last_write_of_the_losing_side_is_listed(
        ours in 1u64..5, theirs in 1u64..5, order in prop::collection::vec(any::<bool>(), 12),
    ) {
        let mut world = World::new();
        for _ in 0..ours {
            world.step(&Step::Write { at: 0, key: 1, delete: false, ttl: 0 });
        }
        for _ in 0..theirs {
            world.step(&Step::Write { at: 1, key: 1, delete: false, ttl: 0 });
        }
        for first in order {
            let from = usize::from(first);
            world.push(from, 2, store(from), 1);
        }
        world.heal();
        let lost = *world.accepted[&1].range(..Timestamp::pack(u64::MAX, 0, store(0))).rev().nth(theirs as usize).unwrap().0;
        for replica in &world.replicas {
            let rows: Vec<_> = replica.conflicts().iter().map(|row| row.timestamp).collect();
            prop_assert_eq!(rows, vec![lost.0]);
        }
    }
}

#[test]
fn a_vector_that_was_never_written_is_empty() {
    assert_eq!(EventualState::default().vector, VersionVector::new());
}

#[test]
fn replicas_with_different_vectors_agree_on_a_checkpoint() {
    let mut world = World::new();
    let all_write = |world: &mut World, key| {
        for at in 0..REPLICAS {
            world.step(&Step::Write { at, key, delete: false, ttl: 0 });
        }
    };
    // Six rounds and one write precede the checkpoint, and two writes follow it. Nothing is replicated yet.
    (0..7).for_each(|round| all_write(&mut world, round % 4));
    for to in 0..REPLICAS {
        for from in 0..REPLICAS {
            world.push(from, to, store(from), usize::MAX);
        }
        all_write(&mut world, 2);
        world.step(&Step::Expire { at: to });
    }
    let before = [(store(0), 7), (store(1), 6), (store(2), 6)];
    let expected = world.checkpoint(due_ms(world.now_ms), &before.into_iter().collect());
    assert_ne!(world.replicas[0].state.vector, world.replicas[1].state.vector);
    for replica in &world.replicas {
        assert_eq!(replica.state.checkpoint.as_ref(), Some(&expected));
    }
}
