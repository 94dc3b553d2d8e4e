//! Tests the phases of a restore against repeated, delayed and competing steps.

use super::*;

fn reason(answer: Answer) -> Option<Reason> {
    match answer {
        Answer::Error(error) => Some(Error::from_wire(error).reason),
        _ => None,
    }
}

impl Region {
    fn begin(&mut self, restore_id: u64) -> Option<Reason> {
        reason(self.run(command::Kind::BeginRestore(raft::BeginRestore {
            namespace_id: 1,
            restore_id,
            source: 0,
            min_revision: 1000,
            is_hidden: false,
        })))
    }

    fn finish(&mut self, restore_id: u64) -> Option<Reason> {
        let finish = raft::FinishRestore { namespace_id: 1, restore_id };
        reason(self.run(command::Kind::FinishRestore(finish)))
    }

    /// Puts `count` expiring records for a restore, or for a client if its id is 0.
    fn load(&mut self, restore_id: u64, count: u32) -> Option<Reason> {
        let put = |number: u32| WriteOp {
            restore_id,
            expires_at_ms: T0 + 60_000,
            ..op(Kind::Put, &number.to_be_bytes(), b"v")
        };
        let results = self.writes(1, (0..count).map(put).collect());
        results.into_iter().find_map(Result::err).map(|error| error.reason)
    }

    fn keys(&self) -> u64 {
        let state = &self.state.namespaces[&NamespaceId::DEFAULT];
        assert_eq!((state.keys, state.bytes, state.digest), self.recount());
        assert_eq!(self.expiry_rows() as u64, state.keys);
        state.keys
    }
}

#[test]
fn a_restore_never_removes_what_a_client_wrote() {
    let mut region = Region::new();
    assert_eq!(region.load(0, 1), None);
    assert_eq!(region.begin(7), Some(Reason::AlreadyExists));
    assert_eq!(region.load(7, 2), Some(Reason::Refused));
    assert_eq!(region.keys(), 1);
}

#[test]
fn repeated_steps_change_nothing() {
    let mut region = Region::new();
    assert_eq!((region.begin(7), region.load(7, 3)), (None, None));
    assert_eq!(region.state.revision, 1003);
    assert_eq!(region.load(0, 9), Some(Reason::NotReady));
    assert_eq!(
        (region.begin(7), region.finish(7), region.finish(7), region.begin(7)),
        (None, None, None, None)
    );
    assert_eq!(region.load(7, 9), Some(Reason::Refused));
    assert_eq!(region.begin(8), Some(Reason::AlreadyExists));
    assert_eq!(region.keys(), 3);
    assert_eq!(region.get(&[0; 4]).unwrap().expires_at_ms, T0 + 60_000);
    assert_eq!(region.load(0, 4), None);
}

#[test]
fn overlapping_and_unsorted_batches_count_each_key_once() {
    let mut region = Region::new();
    assert_eq!(region.begin(7), None);
    for (batch, keys) in [("bbd", 2), ("de", 3), ("ab", 4), ("fag", 6), ("gb", 6), ("cc", 7)] {
        let put = |key: u8| WriteOp {
            restore_id: 7,
            expires_at_ms: T0 + 60_000,
            ..op(Kind::Put, &[key], b"v")
        };
        region.writes(1, batch.bytes().map(put).collect());
        assert_eq!(region.keys(), keys, "{batch}");
    }
}

#[test]
fn a_new_restore_clears_an_unfinished_one_in_batches() {
    let mut region = Region::new();
    assert_eq!((region.begin(7), region.load(7, 5000), region.begin(8)), (None, None, None));
    assert_eq!(region.keys(), 904);
    for id in [7, 8] {
        assert_eq!(region.load(id, 1), Some(Reason::Refused));
        assert_eq!(region.finish(id), Some(Reason::Refused));
    }
    region.state = RegionState::load(region.state.descriptor.clone(), &region.engine).unwrap();
    assert_eq!((region.begin(8), region.load(8, 2), region.finish(8)), (None, None, None));
    assert_eq!(region.keys(), 2);
}

/// The puts of a set with `count` rows, which come before its header or after it.
fn set(count: u32, expires_at_ms: u64) -> (WriteOp, Vec<WriteOp>) {
    use rdb_types::collection::{Header, row_key};
    let put = |kind: RecordKind, key: &[u8], value: &[u8]| WriteOp {
        restore_id: 7,
        restored_kind: kind as u32,
        expires_at_ms,
        ..op(Kind::Put, key, value)
    };
    let header =
        Header { cleared_at: Timestamp(u64::MAX), count: count.into(), ..Header::default() };
    let rows = (0..count).map(|it| put(RecordKind::Row, &row_key(b"k", &it.to_be_bytes()), b""));
    (put(RecordKind::Set, b"k", &header.encode()), rows.collect())
}

#[test]
fn restored_rows_are_visible_and_a_later_restore_does_not_inherit_them() {
    let (mut region, (header, rows)) = (Region::new(), set(5000, 0));
    assert_eq!(region.begin(7), None);
    for ops in [vec![header.clone()], rows.clone(), vec![header]] {
        assert!(region.writes(1, ops).iter().all(Result::is_ok));
    }
    assert_eq!((region.finish(7), region.rows_and_markers().0.len()), (None, 5000));
    let (header, row) = (region.get(b"k").unwrap(), region.get(&rows[0].key).unwrap());
    assert!(
        header.header().unwrap().cleared_at < row.timestamp && row.timestamp < header.timestamp
    );

    region.write(2, op(Kind::Delete, b"k", b"")).unwrap();
    let (rows, markers) = region.rows_and_markers();
    assert_eq!((rows.len(), markers), (5000, 1), "the rows wait for their sweep");
    assert_eq!(region.begin(8), None);
    assert_eq!(region.load(8, 1), Some(Reason::Refused), "it is still clearing");
    assert_eq!((region.begin(8), region.rows_and_markers()), (None, (vec![], 0)));
    assert_eq!(region.load(8, 1), None);
}

#[test]
fn a_collection_that_expires_during_its_restore_leaves_no_row() {
    for header_at in [0, 1, 2] {
        let (mut region, (header, rows)) = (Region::new(), set(2, T0 + 15));
        assert_eq!(region.begin(7), None);
        let mut ops = rows;
        ops.insert(header_at, header);
        for (op, at_ms) in ops.into_iter().zip([10, 20, 30]) {
            region.write(at_ms, op).unwrap();
            region.run(command::Kind::Tick(raft::Tick {
                timestamp: timestamp(at_ms + 6).0,
                ..Default::default()
            }));
        }
        assert_eq!((region.keys(), region.rows_and_markers()), (0, (vec![], 0)));
    }
}
