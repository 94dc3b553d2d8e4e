//! Tests snapshot chunking, reassembly and resumption.

use super::*;
use rdb_storage::{Engine, MemoryEngine, WriteBatch};

/// A snapshot with 100 records in one family, 10 in another and none in a third. The engine also has keys outside its
/// ranges.
fn frozen() -> FrozenSnapshot {
    let engine = MemoryEngine::new();
    let mut batch = WriteBatch::new();
    for n in 0..100u8 {
        batch.put(Family::Data, vec![5, n], vec![n; usize::from(n)]);
    }
    for n in 0..10u8 {
        batch.put(Family::Region, vec![n], vec![]);
    }
    batch.put(Family::Data, "\u{4}", "not in the range");
    batch.put(Family::Data, "\u{6}", "not in the range");
    engine.write(&batch).unwrap();
    let ranges = vec![
        (Family::Data, KeyRange::prefix(&[5])),
        (Family::Conflicts, KeyRange::all()),
        (Family::Region, KeyRange::all()),
    ];
    let snapshot = FrozenSnapshot::new("s", engine.snapshot(), ranges);
    // A later write must not appear in the frozen view.
    let mut batch = WriteBatch::new();
    batch.put(Family::Data, vec![5, 0, 0], "later");
    engine.write(&batch).unwrap();
    snapshot
}

fn chunks(reader: &mut SnapshotReader, mut offset: u64, max_bytes: usize) -> Vec<Chunk> {
    let mut chunks = Vec::new();
    loop {
        let chunk = reader.read(offset, max_bytes).unwrap().unwrap();
        assert_eq!(chunk.offset, offset);
        offset += chunk.data.len() as u64;
        chunks.push(chunk);
        if chunks.last().is_some_and(|chunk| chunk.done) {
            return chunks;
        }
    }
}

fn received(stream: Vec<u8>) -> Vec<Result<SnapshotItem, StorageError>> {
    let received = ReceivedSnapshot::new("s".to_owned(), Box::new(std::io::Cursor::new(stream)));
    SnapshotData::Received(received).into_records().collect()
}

#[test]
fn chunks_reassemble_to_the_frozen_records() {
    let frozen_records: Vec<_> =
        SnapshotData::Frozen(frozen()).into_records().map(Result::unwrap).collect();
    assert_eq!(frozen_records.len(), 110);
    assert_eq!(
        frozen_records.first().map(|item| (item.family, item.key.to_vec())),
        Some((Family::Data, vec![5, 0]))
    );
    assert_eq!(
        frozen_records.last().map(|item| (item.family, item.key.to_vec())),
        Some((Family::Region, vec![9]))
    );
    for max_bytes in [1, 100, 1000, 1 << 20] {
        let sent = chunks(&mut frozen().reader(), 0, max_bytes);
        assert!(sent.iter().all(|chunk| chunk.data.len() < max_bytes + 120));
        let stream = sent.iter().flat_map(|chunk| chunk.data.to_vec()).collect();
        let reassembled: Vec<_> = received(stream).into_iter().map(Result::unwrap).collect();
        assert_eq!(reassembled, frozen_records, "pieces of {max_bytes}");
    }
}

#[test]
fn transfer_resumes_at_any_chunk_offset() {
    let whole = chunks(&mut frozen().reader(), 0, 300);
    assert!(whole.len() > 10);
    for (nth, chunk) in whole.iter().enumerate() {
        // A new reader, as after a sender restart. It then rereads a lost chunk, and continues.
        let mut reader = frozen().reader();
        assert_eq!(reader.read(chunk.offset, 300).unwrap().as_ref(), Some(chunk));
        assert_eq!(reader.read(chunk.offset, 300).unwrap().as_ref(), Some(chunk));
        let next = chunk.offset + chunk.data.len() as u64;
        if !chunk.done {
            assert_eq!(chunks(&mut reader, next, 300), whole[nth + 1..]);
        }
    }
    let mut reader = frozen().reader();
    assert_eq!(reader.read(1, 300).unwrap(), None);
    assert_eq!(reader.read(1 << 40, 300).unwrap(), None);
}

#[test]
fn empty_snapshot_is_one_empty_chunk() {
    let engine = MemoryEngine::new();
    for ranges in [vec![], vec![(Family::Data, KeyRange::all())]] {
        let snapshot = FrozenSnapshot::new("s", engine.snapshot(), ranges);
        let sent = chunks(&mut snapshot.reader(), 0, 100);
        assert_eq!(sent, [Chunk { offset: 0, data: Bytes::new(), done: true }]);
    }
    assert_eq!(received(vec![]).len(), 0);
}

#[test]
fn corrupt_stream_yields_one_error_and_ends() {
    let whole: Vec<u8> = chunks(&mut frozen().reader(), 0, 1 << 20).remove(0).data.to_vec();
    let truncated = received(whole[..whole.len() - 1].to_vec());
    assert_eq!(truncated.len(), 110);
    assert!(truncated.last().unwrap().as_ref().unwrap_err().is_corruption());
    assert_eq!(truncated.iter().filter(|item| item.is_err()).count(), 1);

    let huge = received(vec![0xff; 30]);
    assert!(huge[0].as_ref().unwrap_err().is_corruption());
    let no_family =
        SnapshotRecord { family: 99, ..Default::default() }.encode_length_delimited_to_vec();
    assert!(received(no_family)[0].as_ref().unwrap_err().to_string().contains("99"));
}

#[test]
fn families_keep_their_numbers_on_the_wire() {
    for each in Family::ALL {
        assert_eq!(family(family_to_wire(each)), Some(each));
    }
    assert_eq!(family(0), None);
}
