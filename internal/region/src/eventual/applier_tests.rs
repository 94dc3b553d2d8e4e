//! Minimal regression tests for the eventual applier.

use super::applier::AppliedBatch;
use super::outbox::Run;
use super::state::EventualState;
use super::tail::{Tail, TailBudget};
use super::{EventualApplier, conflicts};
use crate::layout::eventual as layout;
use crate::request_ids::{FreshIds, IdTable, IdentifiedWrite, MAX_IDS_PER_GENERATION, fingerprint};
use bytes::Bytes;
use prost::Message;
use rdb_proto::convert::vector_to_wire;
use rdb_proto::kv::txn_op::{Increment, Op, Put};
use rdb_proto::kv::{TxnOp, TxnRequest};
use rdb_proto::raft::collection_write::Row;
use rdb_proto::raft::write_result::Applied;
use rdb_proto::raft::{
    CollectionWrite, CollectionWrites, ConflictRow, OriginEntry, WriteOp, write_op::Kind,
};
use rdb_storage::{Engine, Family, KeyRange, MemoryEngine, View, WriteBatch};
use rdb_types::collection::{self, HASH_FIELD, Header, member_subkey};
use rdb_types::{
    Digest, Dot, Epoch, GlobalKey, NamespaceId, Record, RegionId, RequestId, StoreId, Timestamp,
    VersionVector,
};

const REGION: RegionId = RegionId(2);
const NAMESPACE: NamespaceId = NamespaceId(3);
const NOW_MS: u64 = 2_000_000_000_000;
const RETENTION_MS: u64 = 60_000;

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

/// One replica on its own disk.
struct Replica {
    me: StoreId,
    engine: MemoryEngine,
}

impl Replica {
    fn new(me: u64) -> Replica {
        Replica { me: store(me), engine: MemoryEngine::new() }
    }

    fn state(&self) -> EventualState {
        EventualState::load(REGION, NAMESPACE, &self.engine).unwrap()
    }

    fn batch(&self, fill: impl FnOnce(&mut EventualApplier<'_>)) -> AppliedBatch {
        let mut applier = EventualApplier::new(self.me, REGION, &self.engine, IdTable::default());
        applier.with(NAMESPACE, || self.state());
        fill(&mut applier);
        let applied_batch = applier.finish();
        self.engine.write(&applied_batch.batch).unwrap();
        applied_batch
    }

    fn record(&self, key: &str) -> Option<Record> {
        let global = GlobalKey::new(NAMESPACE, key.as_bytes());
        let stored = self.engine.get(Family::Data, global.as_bytes()).unwrap()?;
        Some(Record::decode(stored).unwrap())
    }

    /// Recomputes the digest from the stored records.
    fn computed(&self) -> Digest {
        let (state, mut digest) = (self.state(), Digest::default());
        for item in self.engine.scan(Family::Data, &KeyRange::all(), false) {
            let (key, value) = item.unwrap();
            let record = Record::decode(value).unwrap();
            if state.is_live(&record) {
                digest.add(&GlobalKey::from_bytes(key).unwrap().user_key(), &record);
            }
        }
        digest
    }
}

fn put(key: &'static str, ttl_ms: i64) -> WriteOp {
    WriteOp {
        namespace_id: NAMESPACE.0,
        key: Bytes::from_static(key.as_bytes()),
        value: Bytes::from_static(b"value"),
        kind: Kind::Put as i32,
        ttl_ms,
        ..WriteOp::default()
    }
}

fn timestamp(ms: u64, origin: u64) -> Timestamp {
    Timestamp::pack(NOW_MS + ms, 0, store(origin))
}

fn accept(applier: &mut EventualApplier<'_>, op: &WriteOp, timestamp: Timestamp) {
    let accepted = applier.accept(op, Epoch(1), (timestamp, 0), RETENTION_MS);
    accepted.unwrap().unwrap();
}

fn merge(
    applier: &mut EventualApplier<'_>,
    origin: u64,
    sequence: u64,
    key: &'static str,
    ms: u64,
) {
    let entry = OriginEntry {
        sequence,
        timestamp: timestamp(ms, origin).0,
        epoch: 1,
        key: Bytes::from_static(key.as_bytes()),
        ..OriginEntry::default()
    };
    let encoded = entry.encode_to_vec().into();
    let merged = applier.merge(NAMESPACE, store(origin), &entry, encoded, RETENTION_MS);
    merged.unwrap();
}

/// Regression: a replica read and overwrote a record during a sync, and the others listed the two writes as concurrent.
#[test]
fn overwriting_a_synced_record_is_not_a_conflict() {
    let (syncing, other) = (Replica::new(1), Replica::new(3));
    let synced = Record {
        timestamp: timestamp(0, 2),
        origin_sequence: 1,
        epoch: Epoch(1),
        ..Record::default()
    };
    let source_vector = VersionVector::from_iter([(store(2), 1)]);
    syncing.batch(|applier| {
        let records = [(Bytes::from_static(b"k"), synced)];
        let merged =
            applier.merge_synced(NAMESPACE, records, &source_vector, &VersionVector::new());
        assert!(merged.unwrap());
    });
    assert_eq!(syncing.state().vector.get(store(2)), 0, "it is not complete");
    syncing.batch(|applier| accept(applier, &put("k", 0), timestamp(10, 1)));

    other.batch(|applier| merge(applier, 2, 1, "k", 0));
    let dot = Dot { origin: store(1), sequence: 1 };
    let key = layout::entry(REGION, NAMESPACE, dot);
    let encoded = syncing.engine.get(Family::OriginLog, &key).unwrap().unwrap();
    let entry = OriginEntry::decode(encoded.clone()).unwrap();
    other.batch(|applier| {
        let merged = applier.merge(NAMESPACE, store(1), &entry, encoded, RETENTION_MS);
        merged.unwrap();
    });
    assert_eq!(other.record("k").unwrap().timestamp, timestamp(10, 1));
    assert_eq!(other.state().conflicts, 0);
}

/// Regression: one store's write arrived after another store's write that had overwritten it. The local replica had
/// overwritten that in turn, yet listed the late write as a conflict, which could be restored over newer values.
#[test]
fn causal_overwrites_are_transitive() {
    let replica = Replica::new(3);
    let entry = |origin: u64, ms, seen: &[(u64, u64)]| OriginEntry {
        sequence: 1,
        timestamp: timestamp(ms, origin).0,
        epoch: 1,
        key: Bytes::from_static(b"k"),
        seen: vector_to_wire(&seen.iter().map(|(origin, last)| (store(*origin), *last)).collect()),
        ..OriginEntry::default()
    };
    let merge = |origin, entry: OriginEntry| {
        replica.batch(|applier| {
            let encoded = entry.encode_to_vec().into();
            let merged = applier.merge(NAMESPACE, store(origin), &entry, encoded, RETENTION_MS);
            merged.unwrap();
        })
    };
    merge(2, entry(2, 10, &[(1, 1)]));
    replica.batch(|applier| accept(applier, &put("k", 0), timestamp(20, 3)));
    merge(1, entry(1, 0, &[]));
    assert_eq!(replica.record("k").unwrap().timestamp, timestamp(20, 3));
    assert_eq!(replica.state().conflicts, 0);
}

/// Regression: a backlog of old writes filled a request id generation and backdated the next one. The next write then
/// dropped the last minute's responses.
#[test]
fn late_writes_do_not_expire_recent_request_ids() {
    let mut ids =
        IdTable { started_ms: NOW_MS, count: MAX_IDS_PER_GENERATION, ..IdTable::default() };
    let mut rotate = |ms_ago| {
        let now = Timestamp::pack(NOW_MS - ms_ago, 0, store(1));
        ids.rotate_generation(
            &mut WriteBatch::new(),
            (REGION, || crate::layout::ranges::Runs::except([])),
            now,
            RETENTION_MS,
        );
        ids.generation
    };
    assert_eq!(rotate(10 * RETENTION_MS), 1);
    assert_eq!(rotate(0), 1);
}

/// Regression: a record that was written and expired in one batch stayed in the digest forever.
#[test]
fn a_record_written_and_expired_in_one_batch_leaves_the_digest() {
    let replica = Replica::new(1);
    replica.batch(|applier| {
        accept(applier, &put("k", 50), timestamp(0, 1));
        applier.expire(NAMESPACE, NOW_MS + 1_000).unwrap();
    });
    let state = replica.state();
    assert_eq!((state.digest, state.keys), (Digest::default(), 0));
    assert_eq!(state.digest, replica.computed());
    // The key also has an expiry row on disk, but is removed from the digest only once.
    replica.batch(|applier| accept(applier, &put("l", 2_000), timestamp(10, 1)));
    replica.batch(|applier| {
        accept(applier, &put("l", 3_000), timestamp(20, 1));
        applier.expire(NAMESPACE, NOW_MS + 5_000).unwrap();
    });
    let state = replica.state();
    assert_eq!((state.digest, state.keys), (Digest::default(), 0));
}

/// Regression: a client's write shared a batch with another store's entries. Its timestamp was assigned first and was
/// older than theirs, but it still replaced the record on this replica only.
#[test]
fn a_local_write_with_an_older_timestamp_loses() {
    let replica = Replica::new(1);
    replica.batch(|applier| {
        merge(applier, 2, 1, "k", 500);
        accept(applier, &put("k", 0), timestamp(0, 1));
    });
    assert_eq!(replica.record("k").unwrap().timestamp, timestamp(500, 2));
    assert_eq!(replica.state().digest, replica.computed());
}

/// Regression: a store merged a write from ahead of its clock, crashed, and then issued lower timestamps. The persisted
/// clock bound covers only its own timestamps.
#[test]
fn the_largest_applied_timestamp_is_persisted() {
    let replica = Replica::new(1);
    let applied_batch = replica.batch(|applier| merge(applier, 2, 1, "k", 700));
    assert_eq!(applied_batch.largest, timestamp(700, 2));
    assert_eq!(replica.state().last_timestamp, timestamp(700, 2));
    replica.batch(|applier| accept(applier, &put("k", 0), timestamp(800, 1)));
    assert_eq!(replica.state().last_timestamp, timestamp(800, 1));
}

/// Regression: the GC watermark was checked when a sync response arrived, while a tombstone was being collected. The
/// merge then resurrected the deleted key on this replica only.
#[test]
fn a_sync_from_behind_the_gc_watermark_is_rejected() {
    let vector = |parts: &[(u64, u64)]| parts.iter().map(|(id, n)| (store(*id), *n)).collect();
    let replica = Replica::new(1);
    replica.batch(|applier| merge(applier, 2, 1, "k", 0));
    let old = replica.record("k").unwrap();
    let delete = WriteOp { kind: Kind::Delete as i32, ..put("k", 0) };
    replica.batch(|applier| accept(applier, &delete, timestamp(10, 1)));
    assert!(replica.record("k").unwrap().tombstone);
    let (before, all) = (vector(&[(2, 1)]), vector(&[(1, 1), (2, 1)]));
    replica.batch(|applier| {
        assert!(applier.collect_garbage(NAMESPACE, &all).unwrap());
        let copy = [(Bytes::from_static(b"k"), old)];
        assert!(
            !applier
                .merge_synced(NAMESPACE, copy, &before, &rdb_types::VersionVector::new())
                .unwrap()
        );
        assert!(
            applier.merge_synced(NAMESPACE, [], &all, &rdb_types::VersionVector::new()).unwrap()
        );
    });
    assert_eq!(replica.record("k"), None);
}

/// Regression: large writes followed many small ones. Truncated entries were assumed to be of average size, so the log
/// grew to several times its bound.
#[test]
fn a_log_keeps_its_bound_when_writes_grow() {
    let replica = Replica::new(1);
    let bytes_of_log = || -> u64 {
        let entries = replica.engine.scan(Family::OriginLog, &KeyRange::all(), false);
        let sizes = entries.map(|entry| entry.map(|(key, value)| key.len() + value.len()));
        sizes.map(|size| size.unwrap() as u64).sum()
    };
    let bound = 50_000;
    for at in 0..400 {
        let large =
            WriteOp { value: vec![7; if at < 300 { 10 } else { 10_000 }].into(), ..put("k", 0) };
        replica.batch(|applier| accept(applier, &large, timestamp(at, 1)));
        replica.batch(|applier| assert!(applier.shorten(NAMESPACE, bound).unwrap()));
        let (state, stored_bytes) = (replica.state(), bytes_of_log());
        assert_eq!(state.log_bytes, stored_bytes, "after write {at}");
        assert!(stored_bytes <= bound, "{stored_bytes} after write {at}");
    }
}

/// Regression: a session token covered a write that was not synced yet. After a power loss the next write reused its
/// sequence number, and satisfied the token on every replica.
#[test]
fn an_unsynced_sequence_number_is_not_reused_after_a_crash() {
    let replica = Replica::new(1);
    replica.batch(|applier| accept(applier, &put("k", 0), timestamp(0, 1)));
    let on_disk = replica.state();
    // Readers see the next batch, which never reaches the disk.
    let mut lost = EventualApplier::new(store(1), REGION, &replica.engine, IdTable::default());
    lost.with(NAMESPACE, || replica.state());
    accept(&mut lost, &put("l", 0), timestamp(10, 1));
    let seen = lost.finish().states[&NAMESPACE].vector.get(store(1));
    // After the restart.
    replica.batch(|applier| applier.fill(NAMESPACE, on_disk.sequence_bound));
    replica.batch(|applier| accept(applier, &put("m", 0), timestamp(20, 1)));
    assert!(replica.record("m").unwrap().origin_sequence > seen);
    // The skipped numbers do not count as missing writes.
    assert_eq!(replica.state().log_entries(), 2);
}

/// Regression: a store expired records while its clock was ahead. After the clock was corrected, a write with a TTL
/// fell below the expiry watermark and was unreadable there.
#[test]
fn a_ttl_write_is_live_after_the_clock_was_ahead() {
    let replica = Replica::new(1);
    replica.batch(|applier| {
        assert!(applier.expire(NAMESPACE, NOW_MS + 3_600_000).unwrap());
        applier.expired_elsewhere(NAMESPACE, NOW_MS + 3_600_000);
    });
    replica.batch(|applier| accept(applier, &put("k", 60_000), timestamp(0, 1)));
    assert!(replica.state().is_live(&replica.record("k").unwrap()));
    assert_eq!(replica.state().keys, 1);
}

/// Regression: when one batch overflowed the conflict log, only a few old rows were evicted, followed by the new ones.
#[test]
fn a_conflict_log_overflow_keeps_the_newest_rows() {
    let replica = Replica::new(1);
    let add_conflicts = |from: u64| {
        replica.batch(|applier| {
            for at in from..from + 400 {
                let key: &'static str = Box::leak(format!("{at:04}").into_boxed_str());
                merge(applier, 2, at + 1, key, at);
                merge(applier, 3, at + 1, key, 10_000 + at);
            }
            applier.bound_conflicts(NAMESPACE, BOUND_BYTES).unwrap();
        });
    };
    const BOUND_BYTES: u64 = 24_000;
    add_conflicts(0);
    let first = replica.state();
    assert!(first.conflicts > 256, "{}", first.conflicts);
    add_conflicts(400);
    let state = replica.state();
    assert!(state.conflict_bytes <= BOUND_BYTES);
    let rows = replica.engine.scan(Family::Conflicts, &layout::conflicts(REGION, NAMESPACE), false);
    let rows = rows.map(|row| conflicts::decode(REGION, row.unwrap().1).unwrap());
    let oldest = rows.map(|row| Timestamp(row.timestamp)).min().unwrap();
    assert_eq!(oldest, timestamp(800 - state.conflicts, 2));
}

/// Regression: once the logs were truncated past a restart's skipped numbers, an absent replica appeared to lack tens
/// of thousands of writes.
#[test]
fn skipped_numbers_are_kept_until_causally_stable() {
    let replica = Replica::new(1);
    replica.batch(|applier| {
        applier.fill(NAMESPACE, 1000);
        accept(applier, &put("k", 0), timestamp(0, 1));
    });
    replica.batch(|applier| assert!(applier.shorten(NAMESPACE, 0).unwrap()));
    let state = replica.state();
    assert_eq!(state.truncated, state.vector);
    assert_eq!(state.skipped.writes(&VersionVector::new(), &state.vector), 1);
    replica.batch(|applier| assert!(applier.collect_garbage(NAMESPACE, &state.vector).unwrap()));
    assert_eq!(replica.state().skipped.iter().count(), 0);
}

#[test]
fn truncation_reports_removed_bytes_to_the_engine() {
    let replica = Replica::new(3);
    for at in [10, 11] {
        replica.batch(|applier| accept(applier, &put("k", 0), timestamp(at, 3)));
    }
    let state = replica.state();
    let applied = replica.batch(|applier| applier.truncate(NAMESPACE, &state.vector));
    let reported = applied.batch.replaced_bytes(Family::OriginLog);
    assert!(reported > 0 && reported.abs_diff(state.log_bytes) < 2);
}

/// Regression: after log truncation the resent write was listed as a conflict, and `restore --if-untouched` wrote it
/// over the newer value.
#[test]
fn an_overwritten_write_resent_by_a_sync_is_not_a_conflict() {
    let replica = Replica::new(3);
    replica.batch(|applier| merge(applier, 1, 1, "k", 0));
    let (old, source_vector) = (replica.record("k").unwrap(), replica.state().vector);
    replica.batch(|applier| accept(applier, &put("k", 0), timestamp(10, 3)));
    replica.batch(|applier| applier.truncate(NAMESPACE, &replica.state().vector));
    replica.batch(|applier| {
        let merged = applier.merge_synced(
            NAMESPACE,
            [("k".into(), old)],
            &source_vector,
            &VersionVector::new(),
        );
        assert!(merged.unwrap());
    });
    assert_eq!(replica.state().conflicts, 0);
}

#[test]
fn a_sources_conflict_is_adopted_unless_resolved_locally() {
    let vector =
        |source_sequence| VersionVector::from_iter([(store(3), 1), (store(1), source_sequence)]);
    for (case, sequence_before, synced_sequence, own_writes, listed) in [
        ("it is news", 0, 1, 1, 1),
        ("both writes were here", 1, 1, 1, 0),
        ("the winner is still to come", 0, 0, 1, 0),
        ("it was overwritten here in sequence", 0, 1, 2, 0),
    ] {
        let replica = Replica::new(3);
        for nth in 0..own_writes {
            replica.batch(|applier| accept(applier, &put("k", 0), timestamp(20 * nth, 3)));
        }
        let [loser, winner] = [timestamp(0, 3), timestamp(10, 1)].map(|timestamp| Record {
            timestamp,
            origin_sequence: 1,
            ..Record::default()
        });
        let rows = [conflicts::row(&"k".into(), &loser, &winner, "")];
        replica.batch(|applier| {
            applier
                .adopt_conflicts(
                    NAMESPACE,
                    &rows,
                    &vector(sequence_before),
                    &vector(synced_sequence),
                )
                .unwrap()
        });
        assert_eq!(replica.state().conflicts, listed, "{case}");
    }
}

/// Regression: the type was checked only before the write, so a restored field replaced a string written in between.
#[test]
fn restoring_an_element_to_another_type_is_rejected_and_can_be_repeated() {
    let header = Header { count: 1, ..Header::default() }.encode();
    let header: TxnOp = Op::Put(Put { key: "k".into(), value: header, ttl_ms: 0 }).into();
    let write = CollectionWrite {
        key: "k".into(),
        r#type: collection::Kind::Hash as i32,
        rows: vec![Row {
            subkey: member_subkey(HASH_FIELD, b"f"),
            value: Some("lost".into()),
            ..Row::default()
        }],
        ..CollectionWrite::default()
    };
    let writes = CollectionWrites { writes: vec![write], ..Default::default() };
    let txn = TxnRequest::when([], vec![header]);
    let restore = WriteOp {
        kind: Kind::Collections as i32,
        value: [txn.encode_to_vec(), writes.encode_to_vec()].concat().into(),
        request_id: conflicts::restore_id(&ConflictRow::default()).into(),
        ..put("k", 0)
    };
    let replica = Replica::new(1);
    replica.batch(|applier| {
        accept(applier, &put("k", 0), timestamp(0, 1));
        let rejected = applier.accept(&restore, Epoch(1), (timestamp(1, 1), 0), RETENTION_MS);
        assert!(rejected.unwrap().unwrap_err().metadata.contains_key("type"));
    });
    assert_eq!(replica.record("k").unwrap().value, "value");
    replica.batch(|applier| {
        accept(applier, &WriteOp { kind: Kind::Delete as i32, ..put("k", 0) }, timestamp(2, 1));
        accept(applier, &restore, timestamp(3, 1));
    });
    assert_eq!(replica.record("k").unwrap().kind, collection::Kind::Hash);
}

/// Regression: the reason spoke of a newer write, although the increment was the newer one.
#[test]
fn a_discarded_increment_is_listed_with_its_own_reason() {
    let increment: TxnOp = Op::Increment(Increment { key: "k".into(), by: 1 }).into();
    let value = TxnRequest::when([], vec![increment]).encode_to_vec().into();
    let increment = WriteOp { kind: Kind::Txn as i32, value, ..put("k", 0) };
    let (counting, putting) = (Replica::new(1), Replica::new(2));
    counting.batch(|applier| accept(applier, &increment, timestamp(0, 1)));
    putting.batch(|applier| accept(applier, &put("k", 0), timestamp(10, 2)));
    counting.batch(|applier| accept(applier, &increment, timestamp(20, 1)));
    for (from, to, entries) in [(&counting, &putting, 2), (&putting, &counting, 1)] {
        for sequence in 1..=entries {
            let key = layout::entry(REGION, NAMESPACE, Dot { origin: from.me, sequence });
            let encoded = from.engine.get(Family::OriginLog, &key).unwrap().unwrap();
            let entry = OriginEntry::decode(encoded.clone()).unwrap();
            to.batch(|applier| {
                applier.merge(NAMESPACE, from.me, &entry, encoded, RETENTION_MS).unwrap();
            });
        }
        let rows = super::listing::listed(&to.engine, REGION, NAMESPACE, None);
        let mut reasons: Vec<String> = rows.map(|row| row.unwrap().reason).collect();
        reasons.dedup();
        assert_eq!(
            reasons,
            ["a concurrent write replaced or deleted the value that it incremented"]
        );
    }
}

#[test]
fn an_id_that_skips_its_row_is_stored_on_no_replica() {
    for (epoch, skips_id_row, rows) in [(1, true, 0), (3, true, 0), (1, false, 1)] {
        let (origin, other) = (Replica::new(1), Replica::new(2));
        let op = WriteOp { request_id: "id".into(), skips_id_row, ..put("k", 0) };
        origin.batch(|applier| {
            applier.use_log_ids(IdTable::default());
            let accepted = applier.accept(&op, Epoch(epoch), (timestamp(0, 1), 0), RETENTION_MS);
            assert!(!accepted.unwrap().unwrap().replayed);
        });
        let key = layout::entry(REGION, NAMESPACE, Dot { origin: origin.me, sequence: 1 });
        let encoded = origin.engine.get(Family::OriginLog, &key).unwrap().unwrap();
        let entry = OriginEntry::decode(encoded.clone()).unwrap();
        assert_eq!(entry.request_id.is_empty(), skips_id_row);
        other.batch(|applier| {
            applier.merge(NAMESPACE, origin.me, &entry, encoded, RETENTION_MS).unwrap();
        });
        for replica in [&origin, &other] {
            assert_eq!(replica.record("k").unwrap().value, "value");
            let ids = replica.engine.scan(Family::RequestIds, &KeyRange::all(), false);
            assert_eq!(ids.count(), rows);
        }
    }
}

#[test]
fn an_id_that_skips_its_row_is_still_found_in_the_raft_log() {
    let replica = Replica::new(1);
    let op = WriteOp { request_id: "id".into(), skips_id_row: true, ..put("k", 0) };
    let id = RequestId::new(op.request_id.clone()).unwrap();
    let write = IdentifiedWrite {
        region: REGION,
        namespace: NAMESPACE,
        fingerprint: fingerprint(&op),
        op: None,
        id: &id,
        now: timestamp(0, 2),
    };
    let first = Applied { version: write.now.0, epoch: 1, ..Applied::default() };
    let (mut log_ids, mut batch) = (IdTable::default(), WriteBatch::new());
    log_ids.record_result(&mut batch, &mut FreshIds::default(), (write, &[]), first.clone());
    replica.engine.write(&batch).unwrap();
    replica.batch(|applier| {
        applier.use_log_ids(log_ids);
        let retried = applier.accept(&op, Epoch(2), (timestamp(10, 1), 0), RETENTION_MS);
        assert_eq!(retried.unwrap().unwrap(), Applied { replayed: true, ..first });
    });
    assert!(replica.record("k").is_none(), "the retry wrote nothing");
}

#[test]
fn the_tail_equals_the_log_on_disk_across_fillers_and_truncation() {
    let (replica, mut tail) = (Replica::new(1), Tail::new(TailBudget::default()));
    let write = |ms: u64| {
        let applied = replica.batch(|applier| {
            accept(applier, &put("a", 0), timestamp(ms, 1));
            merge(applier, 2, ms / 10, "b", ms + 1);
            accept(applier, &put("c", 0), timestamp(ms + 2, 1));
        });
        applied.own_entries
    };
    // Entries 1 and 2 are only on disk, as after a restart. One filler stands for 5 to 8.
    write(10);
    tail.append(write(20));
    tail.append(replica.batch(|applier| applier.fill(NAMESPACE, 8)).own_entries);
    tail.append(write(30));
    assert_eq!(replica.state().vector.get(replica.me), 10);
    for truncated in [0, 3, 6, 9] {
        let through = VersionVector::from_iter([(replica.me, truncated)]);
        replica.batch(|applier| applier.truncate(NAMESPACE, &through));
        // The outbox selects no truncated entry.
        for first in truncated + 1..=10 {
            for last in first..=10 {
                let range = layout::entries(REGION, NAMESPACE, replica.me, first, last);
                let rows = replica.engine.scan(Family::OriginLog, &range, false);
                let on_disk: Vec<(u64, Bytes)> = rows
                    .map(|row| row.unwrap())
                    .map(|(key, value)| (layout::sequence_of(&key).unwrap(), value))
                    .collect();
                let run = Run { namespace: NAMESPACE, origin: replica.me, first, last };
                let in_memory: Vec<(u64, Bytes)> = tail.read(run, Epoch(0)).collect();
                let expected = if first > 2 { on_disk } else { Vec::new() };
                assert_eq!(in_memory, expected, "{run:?}");
            }
        }
    }
}
