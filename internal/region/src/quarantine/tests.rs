//! Tests the scan for writes beyond a fence, with a crash after each batch.

use super::*;
use rdb_storage::{Engine, MemoryEngine};
use rdb_types::{Dot, StoreId};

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
