//! Tests headers, rows and sweeps in a strong namespace.

use super::*;
use prost::Message;
use rdb_proto::kv::txn_op::Op;
use rdb_proto::kv::{Compare, TxnOp, TxnRequest, TxnResponse, ValueType};
use rdb_proto::raft::{CollectionWrite, CollectionWrites, collection_write};
use rdb_runtime::disk_space::{NoSpace, WriteFilter};
use rdb_runtime::error::Kind as ErrorKind;
use rdb_types::collection::{Header, PREFIX, parse_row_key, row_key};
use std::ops::Range;
use std::time::Duration;

pub(super) fn subkey(number: u32) -> Bytes {
    number.to_be_bytes().to_vec().into()
}

/// A write of the hash `key` that stores the rows in `numbers`.
pub(super) fn hash(key: &'static str, is_new: bool, numbers: Range<u32>) -> CollectionWrite {
    let row = |number| collection_write::Row {
        subkey: subkey(number),
        value: Some("v".into()),
        ..Default::default()
    };
    CollectionWrite {
        key: key.into(),
        r#type: ValueType::Hash.into(),
        is_new,
        rows: numbers.map(row).collect(),
        ..CollectionWrite::default()
    }
}

pub(super) fn discarding(numbers: Range<u32>, write: CollectionWrite) -> CollectionWrite {
    let range = collection_write::Range { start: subkey(numbers.start), end: subkey(numbers.end) };
    CollectionWrite { discarded: vec![range], ..write }
}

fn txn(request: TxnRequest) -> WriteOp {
    let op = op(Kind::Txn, &request.bounds().0, &request.encode_to_vec());
    WriteOp { max_value_bytes: 1 << 20, ..op }
}

/// The commit of `write`, whose header counts `count` elements and has wrong timestamps.
pub(super) fn commit(write: CollectionWrite, count: u64, ttl_ms: Option<u64>) -> WriteOp {
    let (cleared_at, expiry_timestamp) = (Timestamp(u64::MAX), Timestamp(u64::MAX));
    let header = Header { cleared_at, expiry_timestamp, count, fields: "fields".into() };
    let op = txn(TxnRequest::of([match write.is_header() {
        true => TxnOp::put(write.key.clone(), header.encode(), ttl_ms.map(Duration::from_millis)),
        false => TxnOp::delete(write.key.clone()),
    }]));
    let value = [
        &op.value[..],
        &CollectionWrites { writes: vec![write], ..Default::default() }.encode_to_vec(),
    ]
    .concat();
    WriteOp { kind: Kind::Collections.into(), value: value.into(), ..op }
}

pub(super) fn create(key: &'static str, count: u32) -> WriteOp {
    commit(hash(key, true, 0..count), count.into(), None)
}

impl Region {
    pub(super) fn namespace(&self) -> &NamespaceState {
        &self.state.namespaces[&NamespaceId::DEFAULT]
    }

    /// The stored rows, including hidden ones, and the number of markers.
    pub(super) fn rows_and_markers(&self) -> (Vec<u32>, usize) {
        let stored = sweep::stored(&self.engine, &layout::rows(NamespaceId::DEFAULT));
        let parsed: Vec<_> = stored.map(|row| parse_row_key(&row.unwrap().0)).collect();
        let number =
            |(_, subkey): &(Bytes, Bytes)| u32::from_be_bytes(subkey[..].try_into().unwrap());
        let rows: Vec<_> = parsed.iter().flatten().map(number).collect();
        let markers = parsed.len() - rows.len();
        (rows, markers)
    }

    pub(super) fn assert_counts(&self) {
        let state = self.namespace();
        assert_eq!((state.keys, state.bytes, state.digest), self.recount());
    }

    /// Ticks until no marker is left, and returns the remaining rows.
    pub(super) fn sweep_all(&mut self, from_ms: u64) -> Vec<u32> {
        for at_ms in from_ms..from_ms + 100 {
            let before = self.rows_and_markers().0.len();
            self.run(command::Kind::Tick(raft::Tick {
                timestamp: timestamp(at_ms).0,
                ..Default::default()
            }));
            self.assert_counts();
            let (rows, markers) = self.rows_and_markers();
            assert!(before - rows.len() <= sweep::SLICE, "a tick removes one slice");
            if markers == 0 {
                return rows;
            }
        }
        panic!("the sweep does not end");
    }

    fn header(&self, key: &str) -> Header {
        self.get(key.as_bytes()).unwrap().header().unwrap()
    }

    fn response(&mut self, at_ms: u64, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.write(at_ms, txn(request)).map(|applied| TxnResponse::decode(applied.txn).unwrap())
    }
}

#[test]
fn apply_sets_the_timestamps_of_a_header() {
    let mut region = Region::new();
    let created = Timestamp(region.write(1, create("h", 3)).unwrap().version);
    let header = region.header("h");
    assert_eq!((header.cleared_at.0 + 1, header.expiry_timestamp), (created.0, created));
    region.write(2, commit(hash("h", false, 3..4), 4, None)).unwrap();
    assert_eq!(region.header("h"), Header { count: 4, ..header.clone() });
    let expire = TxnOp::set_expiry("h", Some(Duration::from_secs(9)));
    let expiry_timestamp = Timestamp(region.response(3, TxnRequest::of([expire])).unwrap().version);
    assert_eq!(region.header("h"), Header { count: 4, expiry_timestamp, ..header });
    assert_eq!(region.rows_and_markers(), (vec![0, 1, 2, 3], 0));
    assert_eq!((region.namespace().keys, region.namespace().collections), (1, Some(1)));
    assert_eq!(region.expiry_rows(), 1, "only the header expires");
    region.assert_counts();
}

#[test]
fn rows_are_no_changes_for_watches() {
    let mut region = Region::new();
    let mut applier = Applier::new(StoreId::new(1).unwrap(), &mut region.state, &region.engine);
    let ops = vec![create("h", 3), op(Kind::Delete, b"h", b"")];
    let writes = raft::WriteBatch { timestamp: timestamp(1).0, ops, ..Default::default() };
    entry(&mut applier, &raft::Command { kind: Some(command::Kind::Writes(writes)) });
    let changes = applier.take_changes();
    let changes: Vec<_> = changes.iter().map(|(_, it)| (it.kind, it.pair.key())).collect();
    assert_eq!(changes, [(ChangeKind::Put, &b"h"[..]), (ChangeKind::Delete, b"h")]);
}

#[test]
fn a_commit_that_does_not_fit_the_stored_key_writes_nothing() {
    let mut region = Region::new();
    region.write(1, put(b"h", b"string")).unwrap();
    assert!(region.write(2, commit(hash("h", false, 0..1), 1, None)).is_err());
    let stale = TxnRequest::when([Compare::version("h", 0)], []).encode_to_vec();
    let op = create("h", 1);
    let applied = region.write(3, WriteOp { value: [&stale[..], &op.value].concat().into(), ..op });
    assert!(!TxnResponse::decode(applied.unwrap().txn).unwrap().succeeded);
    assert_eq!(region.rows_and_markers(), (vec![], 0));
    assert_eq!(region.get(b"h").unwrap().value, "string");
}

#[test]
fn every_removal_of_a_header_removes_its_rows() {
    let past = rdb_proto::kv::txn_op::SetExpiry { key: "h".into(), ttl_ms: 0, expires_at_ms: 1 };
    let in_txn = |op| txn(TxnRequest::of([op]));
    let removals = [
        put(b"h", b"v"),
        op(Kind::Delete, b"h", b""),
        op(Kind::CasPut, b"h", b"v"),
        op(Kind::CasDelete, b"h", b""),
        in_txn(TxnOp::put("h", "v", None)),
        in_txn(TxnOp::delete_prefix("h", 0)),
        in_txn(Op::SetExpiry(past).into()),
        create("h", 0),
    ];
    for (removal, count) in removals.iter().flat_map(|it| [(it, 3), (it, 1500)]) {
        let mut region = Region::new();
        let expected_version = region.write(1, create("h", count)).unwrap().version;
        region.write(2, WriteOp { expected_version, ..removal.clone() }).unwrap();
        let (rows, markers) = region.rows_and_markers();
        assert_eq!((rows.len(), markers), if count == 3 { (0, 0) } else { (1500, 1) });
        assert_eq!(region.sweep_all(3), [0; 0]);
        assert_eq!(region.expiry_rows(), 0);
    }
}

#[test]
fn an_expired_header_takes_its_rows_along() {
    let mut region = Region::new();
    region.write(1, commit(hash("small", true, 0..3), 3, Some(5))).unwrap();
    region.write(2, commit(hash("large", true, 0..2500), 2500, Some(5))).unwrap();
    assert_eq!(region.sweep_all(10), [0; 0]);
    assert_eq!((region.namespace().bytes, region.namespace().collections), (0, Some(0)));
}

#[test]
fn a_sweep_spares_newer_rows() {
    let mut region = Region::new();
    region.write(1, create("h", 2500)).unwrap();
    region.write(2, commit(hash("h", true, 1000..2200), 1200, None)).unwrap();
    region
        .write(3, commit(discarding(1000..2000, hash("h", false, 1900..1901)), 201, None))
        .unwrap();
    region.write(4, commit(hash("h", false, 1999..2000), 202, None)).unwrap();
    assert_eq!(region.rows_and_markers().1, 2);
    assert_eq!(region.sweep_all(5), Vec::from_iter([1900, 1999].into_iter().chain(2000..2200)));
}

#[test]
fn a_small_trim_and_an_emptied_collection_leave_no_marker() {
    let mut region = Region::new();
    region.write(1, create("h", 1000)).unwrap();
    region.write(2, commit(discarding(0..2, hash("h", false, 0..0)), 998, None)).unwrap();
    assert_eq!(region.rows_and_markers(), (Vec::from_iter(2..1000), 0));
    let rows = (2..1000).map(|it| collection_write::Row {
        subkey: subkey(it),
        value: None,
        ..Default::default()
    });
    let emptied = CollectionWrite {
        key: "h".into(),
        is_emptied: true,
        rows: rows.collect(),
        ..Default::default()
    };
    region.write(3, commit(emptied, 0, None)).unwrap();
    assert_eq!(region.recount(), (0, 0, Digest::default()));
    region.assert_counts();
}

#[test]
fn string_operations_reject_a_collection_and_ranges_show_it_once() {
    let mut region = Region::new();
    region.writes(1, vec![create("h", 3), put(b"\xff\xff\xff\xff\xff", b"last")]);
    let all = |knows_types| {
        TxnOp::from(Op::Range(rdb_proto::kv::txn_op::Range { knows_types, ..Default::default() }))
    };
    let ops = [TxnOp::get("h"), TxnOp::increment("h", 1), TxnOp::append("h", "x"), all(false)];
    let compare = TxnRequest::when([Compare::value("h", "")], []);
    for request in ops.map(|op| TxnRequest::of([op])).into_iter().chain([compare]) {
        assert_eq!(region.response(2, request).unwrap_err().kind, Some(ErrorKind::WrongType));
    }
    let request = TxnRequest::when(
        [Compare::count("", 2)],
        [all(true), TxnOp::get(row_key(b"h", &subkey(0)))],
    );
    let results = region.response(3, request).unwrap().results;
    let shown = results[0].entries.iter().map(|it| (it.r#type(), it.elements, &it.value[..]));
    assert_eq!(
        Vec::from_iter(shown),
        [(ValueType::Hash, 3, &b""[..]), (ValueType::String, 0, b"last")]
    );
    assert!(!results[1].existed);
}

#[test]
fn the_prefix_belongs_either_to_users_or_to_collections() {
    let (mut region, row) = (Region::new(), row_key(b"h", &subkey(0)));
    region.write(1, put(PREFIX, b"from an earlier release")).unwrap();
    assert!(
        region.write(2, create("h", 1)).unwrap_err().message.contains("cannot hold collections")
    );
    assert!(region.response(3, TxnRequest::when([Compare::count("", 1)], [])).unwrap().succeeded);
    region.write(4, op(Kind::Delete, PREFIX, b"")).unwrap();
    region.write(5, create("h", 1)).unwrap();
    let in_txn = txn(TxnRequest::of([TxnOp::delete("a"), TxnOp::delete(row.clone())]));
    for op in [put(&row, b"v"), op(Kind::Delete, &row, b""), in_txn] {
        assert_eq!(region.write(6, op), Err(reserved_key()));
    }
    assert_eq!(region.rows_and_markers(), (vec![0], 0));
}

#[test]
fn the_stored_rows_do_not_depend_on_how_entries_are_batched() {
    let keys =
        ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p", "q", "r"];
    let entries =
        [keys.map(|key| create(key, 250)), keys.map(|key| op(Kind::Delete, key.as_bytes(), b""))];
    let (mut apart, mut together) = (Region::new(), Region::new());
    let mut applier = Applier::new(StoreId::new(1).unwrap(), &mut together.state, &together.engine);
    for (at_ms, ops) in (1..).zip(entries) {
        apart.writes(at_ms, ops.to_vec());
        let writes = raft::WriteBatch {
            timestamp: timestamp(at_ms).0,
            ops: ops.to_vec(),
            ..Default::default()
        };
        entry(&mut applier, &raft::Command { kind: Some(command::Kind::Writes(writes)) });
    }
    let (batch, _) = applier.finish().unwrap();
    together.engine.write(&batch).unwrap();
    assert!(apart.rows_and_markers().1 > 0, "the deletes exceed the budget of an entry");
    assert_eq!(apart.recount(), together.recount());
    assert_eq!(together.sweep_all(3), [0; 0]);
}

#[test]
fn a_full_disk_accepts_only_the_commits_that_shrink_a_collection() {
    let popping = |mut write: CollectionWrite| {
        write.rows.push(collection_write::Row {
            subkey: subkey(99),
            value: None,
            ..Default::default()
        });
        write
    };
    let writes = [
        (popping(hash("h", false, 0..0)), true),
        (popping(hash("h", false, 0..2)), true),
        (discarding(0..9, hash("h", false, 0..0)), true),
        (popping(hash("h", false, 0..9)), false),
        (hash("h", false, 0..1), false),
        (hash("h", true, 0..0), false),
    ];
    for (write, is_accepted) in writes {
        let full = NoSpace::here(StoreId::new(1).unwrap(), rdb_types::RegionId(2));
        let (_, accepted) = WriteFilter::new(vec![commit(write.clone(), 1, None)], full);
        assert_eq!(!accepted.is_empty(), is_accepted, "{write:?}");
    }
}
