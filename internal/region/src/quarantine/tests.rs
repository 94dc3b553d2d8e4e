//! Tests the scan for writes beyond a fence, with a crash after each batch.

use super::*;
use bytes::Bytes;
use rdb_proto::raft::{OriginEntry, origin_entry};
use rdb_storage::{Engine, MemoryEngine};
use rdb_types::collection::{Kind, SORTED_MEMBER, index_subkey, member_subkey, row_key};
use rdb_types::element::Element;
use rdb_types::merge::{MergeState, Number, WriteId};
use rdb_types::{Deadline, Dot, Epoch, Record, StoreId};

const REGION: RegionId = RegionId(2);
const NAMESPACE: NamespaceId = NamespaceId(7);
const FENCE: u64 = 3;
const WRITES: u64 = 40;
/// The log is truncated through this sequence number. Earlier writes exist only as records.
const TRUNCATED: u64 = 10;
const VALUE_BYTES: usize = 512 << 10;

fn origin() -> StoreId {
    StoreId::new(3).unwrap()
}

fn descriptor() -> RegionDescriptor {
    RegionDescriptor {
        id: REGION.0,
        start: GlobalKey::namespace_start(NAMESPACE),
        end: Bytes::new(),
        generation: 1,
        ..Default::default()
    }
}

fn timestamp(sequence: u64) -> Timestamp {
    Timestamp(sequence << 10 | u64::from(origin().get()))
}

/// A replica with `WRITES` writes from one origin, each to a different key.
fn replica() -> MemoryEngine {
    let engine = MemoryEngine::new();
    let mut batch = WriteBatch::new();
    for sequence in 1..=WRITES {
        let key = Bytes::from(format!("key {sequence:02}"));
        let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
        let record = Record {
            value: value.clone(),
            timestamp: timestamp(sequence),
            origin_sequence: sequence,
            ..Record::default()
        };
        let global = GlobalKey::new(NAMESPACE, &key);
        batch.put(Family::Data, global.as_bytes().clone(), record.encode());
        if sequence > TRUNCATED {
            let entry = OriginEntry {
                sequence,
                timestamp: record.timestamp.0,
                key,
                value,
                ..OriginEntry::default()
            };
            let dot = Dot { origin: origin(), sequence };
            batch.put(
                Family::OriginLog,
                layout::entry(REGION, NAMESPACE, dot),
                entry.encode_to_vec(),
            );
        }
    }
    let mut state = EventualState::default();
    state.vector.raise(origin(), WRITES);
    state.truncated.raise(origin(), TRUNCATED);
    batch.put(Family::Region, layout::state(REGION, NAMESPACE), state.to_row().encode_to_vec());
    engine.write(&batch).unwrap();
    engine.sync().unwrap();
    engine
}

fn start_scan(engine: &MemoryEngine) -> FenceScan {
    let mut fence = VersionVector::default();
    fence.raise(origin(), FENCE);
    let local_state = EventualState::load(REGION, NAMESPACE, engine).unwrap();
    FenceScan::new(&descriptor(), NAMESPACE, fence, &local_state)
}

/// Runs a scan to its end and returns the number of batches.
fn finish(
    engine: &MemoryEngine,
    mut next: impl FnMut() -> Result<Option<WriteBatch>, StorageError>,
) -> usize {
    let mut batches = 0;
    while let Some(batch) = next().unwrap() {
        assert!(batch.size_bytes() < BATCH_BYTES + VALUE_BYTES + (64 << 10));
        engine.write(&batch).unwrap();
        batches += 1;
    }
    batches
}

fn unreported(engine: &MemoryEngine) -> Vec<ConflictRow> {
    let list = layout::all_unreported(REGION, NAMESPACE);
    let rows = engine.scan(Family::Conflicts, &list, false);
    rows.map(|row| conflicts::decode(REGION, row.unwrap().1).unwrap()).collect()
}

#[test]
fn quarantine_batches_are_bounded_and_survive_crashes() {
    let engine = replica();
    let mut fence_scan = start_scan(&engine);
    let batches = finish(&engine, || fence_scan.next_batch(&engine));
    assert!(batches > 3, "{batches} batches");
    for batches_before_crash in 0..=batches {
        let engine = replica();
        let mut fence_scan = start_scan(&engine);
        for _ in 0..batches_before_crash {
            let batch = fence_scan.next_batch(&engine).unwrap().unwrap();
            engine.write(&batch).unwrap();
            engine.sync().unwrap();
        }
        let mut fence_scan = start_scan(&engine);
        finish(&engine, || fence_scan.next_batch(&engine));
        let listed = unreported(&engine);
        assert!(listed.iter().all(|row| row.quarantined));
        assert!(listed.iter().all(|row| row.value.len() == VALUE_BYTES));
        let listed: Vec<u64> = listed.iter().map(|row| row.sequence).collect();
        assert_eq!(listed, (FENCE + 1..=WRITES).collect::<Vec<_>>());
    }
}

/// The snapshot contains one of the writes, overwrites the next, and lacks the other keys.
#[test]
fn writes_in_the_snapshot_are_released_from_quarantine() {
    let engine = replica();
    let mut fence_scan = start_scan(&engine);
    finish(&engine, || fence_scan.next_batch(&engine));
    let (in_snapshot, overwritten) = (5, 6);
    let mut batch = WriteBatch::new();
    for sequence in 1..=WRITES {
        let global = GlobalKey::new(NAMESPACE, format!("key {sequence:02}").as_bytes());
        let record = Record {
            timestamp: timestamp(if sequence == in_snapshot { in_snapshot } else { 100 }),
            ..Record::default()
        };
        match [in_snapshot, overwritten].contains(&sequence) {
            true => batch.put(Family::Data, global.as_bytes().clone(), record.encode()),
            false => batch.delete(Family::Data, global.as_bytes().clone()),
        }
    }
    engine.write(&batch).unwrap();
    // A crash midway repeats the check.
    let mut check = SnapshotCheck::new(REGION, NAMESPACE);
    let first = check.next_batch(&engine).unwrap().unwrap();
    engine.write(&first).unwrap();
    for _ in 0..2 {
        let mut check = SnapshotCheck::new(REGION, NAMESPACE);
        let batches = finish(&engine, || check.next_batch(&engine));
        assert!(batches > 3, "{batches} batches");
        let listed = unreported(&engine);
        let winners = listed.iter().map(|row| (row.sequence, row.winner_timestamp));
        let expected =
            (FENCE + 1..=WRITES).filter(|sequence| *sequence != in_snapshot).map(|sequence| {
                match sequence == overwritten {
                    true => (sequence, timestamp(100).0),
                    false => (sequence, 0),
                }
            });
        assert_eq!(winners.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }
}

fn write(sequence: u64) -> WriteId {
    WriteId { timestamp: timestamp(sequence), sequence }
}

fn store(engine: &MemoryEngine, key: &[u8], record: Record) {
    let mut batch = WriteBatch::new();
    batch.put(Family::Data, GlobalKey::new(NAMESPACE, key).into_bytes(), record.encode());
    engine.write(&batch).unwrap();
}

/// Scans a replica that has merged states, and returns each row as `sequence key.element=value`.
fn scan_merged(engine: &MemoryEngine) -> Vec<String> {
    let mut state = EventualState { has_merged: true, ..EventualState::default() };
    state.vector.raise(origin(), WRITES);
    let fence = [(origin(), FENCE), (StoreId::new(1).unwrap(), 1)].into_iter().collect();
    let mut scan = FenceScan::new(&descriptor(), NAMESPACE, fence, &state);
    finish(engine, || scan.next_batch(engine));
    let describe = |row: ConflictRow| {
        let key = Element::of_key(&row.key)
            .map_or(row.key.to_vec(), |it| [&it.owner[..], &b"."[..], &it.name()[..]].concat());
        let value = if row.deletion { "removed".into() } else { row.value };
        format!("{} {}={}", row.sequence, key.escape_ascii(), value.escape_ascii())
    };
    let mut rows: Vec<_> = unreported(engine).into_iter().map(describe).collect();
    rows.sort();
    rows
}

#[test]
fn the_parts_of_a_counter_are_listed_although_its_newest_write_is_within_the_fence() {
    let engine = MemoryEngine::new();
    let mut counter = MergeState::default();
    counter.assign(write(4), Some("100".into()), Deadline::NEVER);
    let other = WriteId { timestamp: Timestamp(9 << 10 | 1), sequence: 1 };
    for (write, result) in [(write(5), "101"), (write(6), "103"), (other, "110")] {
        counter.increment(write, Number::Text, result.into());
        counter.add(write, Kind::String);
    }
    store(&engine, b"n", counter.key_record(Epoch(1), 0, Bytes::new()));
    let mut extended = MergeState::default();
    extended.assign(write(1), Some("v".into()), Deadline::NEVER);
    extended.note(write(7));
    (extended.expiry_timestamp, extended.deadline.at_ms) = (timestamp(7), 5000);
    store(&engine, b"s", extended.key_record(Epoch(1), 0, Bytes::new()));
    assert_eq!(scan_merged(&engine), ["4 n=100", "6 n=103", "7 s=v"]);
    assert_eq!(unreported(&engine)[2].expires_at_ms, 5000);

    // A snapshot with these same records has all of the writes.
    let mut check = SnapshotCheck::new(REGION, NAMESPACE);
    finish(&engine, || check.next_batch(&engine));
    assert!(unreported(&engine).is_empty());
}

#[test]
fn elements_are_listed_without_headers_index_rows_or_hidden_rows() {
    let engine = MemoryEngine::new();
    let subkey = |member: &str| member_subkey(SORTED_MEMBER, member.as_bytes());
    let row = |sequence, value: Option<&'static str>| {
        let mut state = MergeState::default();
        state.assign(write(sequence), value.map(Bytes::from), Deadline::NEVER);
        state.element_record(Epoch(1), Number::Score, Timestamp::ZERO)
    };
    let mut key = MergeState::default();
    key.assign(write(5), None, Deadline::NEVER);
    key.add(write(8), Kind::SortedSet);
    (key.expiry_timestamp, key.deadline.at_ms) = (timestamp(8), 4_000_000_000_000);
    store(&engine, b"z", key.key_record(Epoch(1), 1, Bytes::new()));
    store(&engine, &row_key(b"z", &subkey("hidden")), row(4, Some("score 04")));
    store(&engine, &row_key(b"z", &subkey("kept")), row(6, Some("score 06")));
    store(&engine, &row_key(b"z", &index_subkey(b"score 06", b"kept")), row(6, Some("")));
    store(&engine, &row_key(b"z", &subkey("gone")), row(7, None));
    let element = |member, value: Option<&'static str>| origin_entry::Element {
        subkey: subkey(member),
        value: value.map(Bytes::from),
        ..Default::default()
    };
    let entry = OriginEntry {
        sequence: 8,
        timestamp: timestamp(8).0,
        key: "z".into(),
        merge_state: key.encode(None),
        elements: vec![element("a", Some("score 08")), element("b", None)],
        ..OriginEntry::default()
    };
    let (mut batch, dot) = (WriteBatch::new(), Dot { origin: origin(), sequence: 8 });
    batch.put(Family::OriginLog, layout::entry(REGION, NAMESPACE, dot), entry.encode_to_vec());
    engine.write(&batch).unwrap();
    assert_eq!(
        scan_merged(&engine),
        ["5 z=removed", "6 z.kept=score 06", "7 z.gone=removed", "8 z.a=score 08", "8 z.b=removed"]
    );
    for row in unreported(&engine) {
        assert_eq!(row.expires_at_ms, if row.deletion { 0 } else { key.deadline.at_ms });
    }
}
