//! Tests apply on the memory engine and against a reference model.

use super::*;
use crate::sweep;
use proptest::prelude::*;
use rdb_proto::raft::WriteOp;
use rdb_proto::raft::write_op::Kind;
use rdb_proto::raft::write_result::{self, Applied};
use rdb_runtime::error::Outcome;
use rdb_storage::{Engine, KeyRange, MemoryEngine};
use rdb_types::{Digest, Epoch, Mode, StoreId};

const RETENTION_MS: u64 = 60_000;
const T0: u64 = rdb_types::timestamp::EPOCH_UNIX_MS + 1_000_000;

/// Applies `command` as the next log entry.
fn entry(applier: &mut Applier<'_>, command: &raft::Command) -> CommandOutcome {
    let index = applier.state.applied.map_or(0, |id| id.index) + 1;
    applier.applied(rdb_raft::log_id(1, index), None);
    applier.command(command).unwrap()
}

struct Region {
    engine: MemoryEngine,
    state: RegionState,
}

impl Region {
    fn new() -> Region {
        let descriptor = raft::RegionDescriptor {
            id: 2,
            start: GlobalKey::namespace_start(NamespaceId::DEFAULT),
            end: Bytes::new(),
            generation: 1,
            ..Default::default()
        };
        let mut region =
            Region { engine: MemoryEngine::new(), state: RegionState::empty(descriptor) };
        region.run(command::Kind::InstallNamespace(raft::InstallNamespace {
            shard: None,
            namespace_id: 1,
            mode: 1,
            first_epoch: 0,
        }));
        region
    }

    fn run(&mut self, kind: command::Kind) -> Answer {
        let mut applier = Applier::new(StoreId::new(1).unwrap(), &mut self.state, &self.engine);
        let outcome = entry(&mut applier, &raft::Command { kind: Some(kind) });
        let (batch, _) = applier.finish().unwrap();
        self.engine.write(&batch).unwrap();
        outcome.outcome.unwrap()
    }

    fn writes(&mut self, at_ms: u64, ops: Vec<WriteOp>) -> Vec<Result<Applied, Error>> {
        let writes = raft::WriteBatch {
            timestamp: timestamp(at_ms).0,
            request_id_retention_ms: RETENTION_MS,
            ops,
            clock_lead_ms: 0,
        };
        match self.run(command::Kind::Writes(writes)) {
            Answer::Writes(reply) => reply
                .results
                .into_iter()
                .map(|result| match result.outcome.unwrap() {
                    write_result::Outcome::Applied(applied) => Ok(applied),
                    write_result::Outcome::Error(error) => Err(Error::from_wire(error)),
                })
                .collect(),
            other => panic!("{other:?}"),
        }
    }

    fn write(&mut self, at_ms: u64, op: WriteOp) -> Result<Applied, Error> {
        self.writes(at_ms, vec![op]).remove(0)
    }

    fn get(&self, key: &[u8]) -> Option<Record> {
        let global = GlobalKey::new(NamespaceId::DEFAULT, key);
        let stored = self.engine.get(Family::Data, global.as_bytes()).unwrap()?;
        Some(Record::decode(stored).unwrap())
            .filter(|record| !record.is_expired(self.state.last_timestamp))
    }

    /// Recomputes the counts and digest from the rows.
    fn recount(&self) -> (u64, u64, Digest) {
        let (mut keys, mut bytes, mut digest) = (0, 0, Digest::default());
        let range = KeyRange { start: GlobalKey::namespace_start(NamespaceId::DEFAULT), end: None };
        for item in self.engine.scan(Family::Data, &range, false) {
            let (key, value) = item.unwrap();
            let user_key = GlobalKey::from_bytes(key).unwrap().user_key();
            let record = Record::decode(value).unwrap();
            keys += record.key_count();
            bytes += record.size_bytes(&user_key);
            digest.add(&user_key, &record);
        }
        (keys, bytes, digest)
    }

    fn expiry_rows(&self) -> usize {
        self.engine.scan(Family::Expiry, &KeyRange::all(), false).count()
    }
}

fn timestamp(at_ms: u64) -> Timestamp {
    Timestamp::pack(T0 + at_ms, 0, StoreId::new(1).unwrap())
}

fn op(kind: Kind, key: &[u8], value: &[u8]) -> WriteOp {
    WriteOp {
        namespace_id: 1,
        epoch: 1,
        kind: kind as i32,
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        ..WriteOp::default()
    }
}

fn put(key: &[u8], value: &[u8]) -> WriteOp {
    op(Kind::Put, key, value)
}

fn with_id(op: WriteOp, id: &[u8]) -> WriteOp {
    WriteOp { request_id: Bytes::copy_from_slice(id), ..op }
}

/// A UUID of version 7, made at the given time.
fn uuid_v7(at_ms: u64, salt: u8) -> Vec<u8> {
    let mut id = vec![salt; 16];
    id[..6].copy_from_slice(&(T0 + at_ms).to_be_bytes()[2..]);
    id[6] = 0x70;
    id[8] = 0x80;
    id
}

#[test]
fn a_write_grows_the_revision_and_keeps_the_create_revision() {
    let mut region = Region::new();
    let first = region.write(0, put(b"k", b"1")).unwrap();
    let second = region.write(1, put(b"k", b"2")).unwrap();
    assert_eq!((first.revision, second.revision, second.existed), (1, 2, true));
    assert!(second.version > first.version);
    let record = region.get(b"k").unwrap();
    assert_eq!((record.revision, record.create_revision, &record.value[..]), (2, 1, &b"2"[..]));
}

#[test]
fn timestamps_follow_log_order_even_if_the_new_leaders_clock_is_behind() {
    let mut region = Region::new();
    let ahead = region.write(5000, put(b"k", b"1")).unwrap();
    let behind = region.write(0, put(b"k", b"2")).unwrap();
    assert!(behind.version > ahead.version);
}

#[test]
fn compare_and_swap_checks_and_returns_the_current_version() {
    let mut region = Region::new();
    let swap = |expected, value: &[u8]| WriteOp {
        expected_version: expected,
        ..op(Kind::CasPut, b"k", value)
    };
    let created = region.write(0, swap(0, b"a")).unwrap();
    assert!(created.swapped);
    let lost = region.write(1, swap(0, b"b")).unwrap();
    assert_eq!((lost.swapped, lost.version), (false, created.version));
    assert!(region.write(2, swap(created.version, b"c")).unwrap().swapped);
    let delete = WriteOp {
        expected_version: region.get(b"k").unwrap().timestamp.0,
        ..op(Kind::CasDelete, b"k", b"")
    };
    assert!(region.write(3, delete).unwrap().swapped);
    assert_eq!(region.get(b"k"), None);
}

#[test]
fn entries_of_one_batch_see_each_other() {
    let mut region = Region::new();
    let swap = WriteOp { expected_version: 0, ..op(Kind::CasPut, b"k", b"x") };
    let results = region.writes(
        0,
        vec![put(b"k", b"1"), swap, op(Kind::Delete, b"k", b""), op(Kind::Delete, b"k", b"")],
    );
    let results: Vec<_> = results.into_iter().map(Result::unwrap).collect();
    assert!(!results[1].swapped);
    assert_eq!((results[2].existed, results[3].existed), (true, false));
    assert_eq!(region.state.namespaces[&NamespaceId(1)].keys, 0);
}

#[test]
fn a_repeated_request_id_replays_the_first_response() {
    let mut region = Region::new();
    let swap = with_id(WriteOp { expected_version: 0, ..op(Kind::CasPut, b"k", b"x") }, b"id-1");
    let first = region.write(0, swap.clone()).unwrap();
    let again = region.write(1, swap).unwrap();
    assert_eq!(again, Applied { replayed: true, ..first });
    // The same holds within one batch.
    let twice = with_id(put(b"j", b"1"), b"id-2");
    let results = region.writes(2, vec![twice.clone(), twice]);
    assert_eq!(results[0].as_ref().unwrap().version, results[1].as_ref().unwrap().version);
    assert_eq!(region.state.revision, 2);
}

#[test]
fn a_request_id_used_for_something_else_is_refused() {
    let mut region = Region::new();
    region.write(0, with_id(put(b"k", b"1"), b"id")).unwrap();
    let error = region.write(1, with_id(put(b"k", b"2"), b"id")).unwrap_err();
    assert_eq!(error.reason, Reason::InvalidArgument);
    assert_eq!(&region.get(b"k").unwrap().value[..], b"1");
}

#[test]
fn a_uuid_v7_request_id_is_rejected_after_its_retention() {
    let mut region = Region::new();
    let old = with_id(put(b"k", b"1"), &uuid_v7(0, 1));
    region.write(0, old.clone()).unwrap();
    region.write(1, put(b"k", b"2")).unwrap();
    let within = RETENTION_MS - 1;
    assert!(region.write(within, old.clone()).unwrap().replayed);
    // Generations rotate, and the second rotation drops the first.
    for turn in 1..=3 {
        region.write(turn * (RETENTION_MS + 1), put(b"other", b"x")).unwrap();
    }
    let error = region.write(4 * RETENTION_MS, old).unwrap_err();
    assert_eq!((error.reason, error.is_unknown()), (Reason::RequestIdExpired, true));
    assert_eq!(&region.get(b"k").unwrap().value[..], b"2");
    let rows = region.engine.scan(Family::RequestIds, &KeyRange::all(), false).count();
    assert_eq!(rows, 0);
}

/// Regression: the last of many no-op writes saw a key as expired that the next read still returned.
#[test]
fn writes_and_later_reads_agree_on_expiry() {
    let mut region = Region::new();
    let short = WriteOp { ttl_ms: 10, ..op(Kind::Put, b"short", b"v") };
    let version = region.write(0, short).unwrap().version;
    // Each write takes a timestamp, and 4096 timestamps span a millisecond.
    let losing = WriteOp { expected_version: 7, ..op(Kind::CasPut, b"short", b"w") };
    let answers = region.writes(9, vec![losing; 2 * 4096]);
    assert!(answers.into_iter().all(|answer| answer.unwrap().version == version));
    assert!(region.get(b"short").is_some());
    assert_eq!(
        region.write(10, op(Kind::CasPut, b"short", b"w")).unwrap().version >> 22,
        timestamp(10).0 >> 22
    );
}

#[test]
fn expiry_follows_region_time_and_is_swept_by_a_tick() {
    let mut region = Region::new();
    region.write(0, WriteOp { ttl_ms: 100, ..put(b"k", b"1") }).unwrap();
    assert!(region.get(b"k").is_some());
    region.write(100, put(b"other", b"x")).unwrap();
    assert_eq!(region.get(b"k"), None, "hidden as soon as the region's time has come");
    let created =
        region.write(101, WriteOp { expected_version: 0, ..op(Kind::CasPut, b"k", b"2") }).unwrap();
    assert!(created.swapped && !created.existed);
    assert_eq!(region.expiry_rows(), 0);
    region.write(102, WriteOp { ttl_ms: 50, ..put(b"gone", b"1") }).unwrap();
    region
        .run(command::Kind::Tick(raft::Tick { timestamp: timestamp(140).0, ..Default::default() }));
    assert!(region.get(b"gone").is_some());
    region
        .run(command::Kind::Tick(raft::Tick { timestamp: timestamp(152).0, ..Default::default() }));
    assert_eq!((region.get(b"gone"), region.expiry_rows()), (None, 0));
    assert_eq!(region.state.namespaces[&NamespaceId(1)].keys, 2);
}

#[test]
fn a_huge_ttl_does_not_wrap_around() {
    let mut region = Region::new();
    region.write(0, WriteOp { ttl_ms: i64::MAX, ..put(b"k", b"1") }).unwrap();
    assert!(region.get(b"k").is_some());
}

#[test]
fn another_epoch_mode_range_or_namespace_is_refused_and_leaves_no_trace() {
    let mut region = Region::new();
    let reason = |result: Result<Applied, Error>| {
        let error = result.unwrap_err();
        assert_eq!(error.released_metadata()["outcome"], "not_applied");
        error.reason
    };
    assert_eq!(
        reason(region.write(0, WriteOp { epoch: 2, ..put(b"k", b"1") })),
        Reason::ModeChanged
    );
    assert_eq!(
        reason(region.write(0, WriteOp { namespace_id: 9, ..put(b"k", b"1") })),
        Reason::NotReady
    );
    assert_eq!(
        reason(region.write(0, WriteOp { namespace_id: 0, ..put(b"k", b"1") })),
        Reason::NotReady
    );
    region.state.namespaces.get_mut(&NamespaceId(1)).unwrap().mode = Mode::Eventual;
    assert_eq!(reason(region.write(0, put(b"k", b"1"))), Reason::ModeChanged);
    assert_eq!((region.state.revision, region.recount().0), (0, 0));
}

#[test]
fn region_state_round_trips_through_the_engine() {
    let mut region = Region::new();
    region.write(0, with_id(WriteOp { ttl_ms: 100, ..put(b"k", b"1") }, b"id")).unwrap();
    region.write(1, put(b"j", b"2")).unwrap();
    let loaded = RegionState::load(region.state.descriptor.clone(), &region.engine).unwrap();
    assert_eq!(loaded.namespaces, region.state.namespaces);
    assert_eq!(
        (loaded.last_timestamp, loaded.revision, loaded.ids),
        (region.state.last_timestamp, region.state.revision, region.state.ids)
    );
    assert_eq!(loaded.namespaces[&NamespaceId(1)].epoch, Epoch::FIRST);
}

#[derive(Clone, Debug)]
enum Step {
    Write { key: u8, kind: u8, ttl: bool, id: Option<u8>, expect_current: bool },
    Tick,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0u8..4, 0u8..4, any::<bool>(), prop::option::of(0u8..6), any::<bool>())
            .prop_map(|(key, kind, ttl, id, expect_current)| Step::Write { key, kind, ttl, id, expect_current }),
        1 => Just(Step::Tick),
    ]
}

proptest! {
    /// Rows, responses and digests do not depend on how entries are batched. Counts and digest always match the rows.
    #[test]
    fn batching_changes_nothing_and_digests_match_the_rows(
        steps in prop::collection::vec(step(), 1..60), batch_sizes in prop::collection::vec(1usize..8, 60),
    ) {
        let commands: Vec<raft::Command> = steps.iter().enumerate().map(|(at, step)| {
            let at_ms = at as u64 * 40;
            let kind = match step {
                Step::Tick => command::Kind::Tick(raft::Tick { timestamp: timestamp(at_ms).0, ..Default::default() }),
                Step::Write { key, kind, ttl, id, expect_current } => {
                    let kinds = [Kind::Put, Kind::Delete, Kind::CasPut, Kind::CasDelete];
                    let mut write = op(kinds[usize::from(*kind)], &[*key], &[at as u8]);
                    write.ttl_ms = if *ttl { 100 } else { 0 };
                    write.expected_version = u64::from(*expect_current);
                    if let Some(id) = id { write.request_id = vec![*id].into(); }
                    command::Kind::Writes(raft::WriteBatch { timestamp: timestamp(at_ms).0, request_id_retention_ms: 500, ops: vec![write], clock_lead_ms: 0 })
                }
            };
            raft::Command { kind: Some(kind) }
        }).collect();
        let (mut unbatched, mut grouped) = (Region::new(), Region::new());
        let mut answers = Vec::new();
        for command in &commands {
            let mut applier = Applier::new(StoreId::new(1).unwrap(), &mut unbatched.state, &unbatched.engine);
            answers.push(entry(&mut applier, command));
            let (batch, _) = applier.finish().unwrap();
            unbatched.engine.write(&batch).unwrap();
            let counted = &unbatched.state.namespaces[&NamespaceId(1)];
            prop_assert_eq!((counted.keys, counted.bytes, counted.digest), unbatched.recount());
        }
        let mut remaining = &commands[..];
        let mut batched = Vec::new();
        for batch_size in batch_sizes.iter().cycle() {
            if remaining.is_empty() { break }
            let upto = (*batch_size).min(remaining.len());
            // As the state machine does: a command that starts a batch ends the one before it.
            let end = (1..upto).find(|at| Applier::starts_batch(&remaining[*at])).unwrap_or(upto);
            let (in_batch, later) = remaining.split_at(end);
            remaining = later;
            let mut applier = Applier::new(StoreId::new(1).unwrap(), &mut grouped.state, &grouped.engine);
            for command in in_batch { batched.push(entry(&mut applier, command)); }
            let (batch, _) = applier.finish().unwrap();
            grouped.engine.write(&batch).unwrap();
        }
        prop_assert_eq!(answers, batched);
        prop_assert_eq!(&unbatched.state.namespaces, &grouped.state.namespaces);
        prop_assert_eq!(&unbatched.state.checkpoints, &grouped.state.checkpoints);
        prop_assert_eq!(unbatched.recount(), grouped.recount());
        prop_assert_eq!(unbatched.expiry_rows(), grouped.expiry_rows());
    }
}

mod collections;
mod dates;
mod deferred;
mod restore;
mod split;
mod switch;
mod txn;

#[test]
fn only_an_explicit_ttl_distinguishes_requests() {
    // The TTL of each attempt, and whether it is marked as the default.
    for (first, retry, is_same) in [
        ((5000, true), (9000, true), true),
        ((5000, true), (0, false), true),
        ((5000, false), (9000, false), false),
        // The cluster was upgraded in between.
        ((5000, false), (5000, true), true),
    ] {
        let mut region = Region::new();
        let attempt = |(ttl_ms, has_default_ttl)| WriteOp {
            ttl_ms,
            has_default_ttl,
            ..with_id(put(b"k", b"v"), b"id")
        };
        region.write(0, attempt(first)).unwrap();
        let replayed = region.write(1, attempt(retry)).ok().map(|applied| applied.replayed);
        assert_eq!(replayed, is_same.then_some(true), "{first:?}, {retry:?}");
    }
}
