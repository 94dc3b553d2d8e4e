//! Tests collections and their sweeps across mode switches.

use super::*;
use crate::apply::tests::collections::{commit, create, hash};
use crate::sweep;
use prost::Message;
use rdb_proto::raft::OriginEntry;

impl Replica {
    /// An eventual replica with a hash `h` of 2,500 rows that expires at 100, and a hash `kept` of two.
    fn with_collections() -> Replica {
        let mut replica = Replica::strong();
        replica.write(0, commit(hash("h", true, 0..2500), 2500, Some(100)));
        replica.write(1, create("kept", 2));
        replica.open();
        replica
    }

    fn expire(&mut self, through_ms: u64) {
        let mut is_done = false;
        while !is_done {
            self.with_applier(|applier| is_done = applier.expire(ONE, T0 + through_ms).unwrap());
        }
        let local = self.local();
        assert_eq!((local.keys, local.bytes, local.digest), self.region.recount());
    }
}

#[test]
fn a_collection_is_read_only_while_eventual_and_whole_afterwards() {
    let mut replica = Replica::with_collections();
    let before = replica.region.recount();
    for op in [put(b"h", b"v"), op(Kind::Delete, b"h", b"")] {
        replica.with_applier(|applier| {
            let accepted = applier.accept(&op, Epoch(2), (timestamp(5), 0), RETENTION_MS);
            assert_eq!(accepted.unwrap().unwrap_err().reason, Reason::WrongMode);
        });
    }
    replica.begin();
    replica.seal(0);
    let state = replica.namespace();
    assert_eq!(((state.keys, state.bytes, state.digest), state.collections), (before, Some(2)));
    assert_eq!(replica.region.recount(), before);
}

#[test]
fn the_rows_of_an_expired_header_depend_only_on_the_writes_and_the_watermark() {
    let (mut origin, mut other) = (Replica::with_collections(), Replica::with_collections());
    // The origin overwrites the key after its expiry. The other replica merges the write before that.
    origin.expire(101);
    origin.write_here(101, put(b"h", b"string"));
    let log = eventual_layout::all_entries(rdb_types::RegionId(2), ONE);
    let (_, encoded) =
        origin.region.engine.scan(Family::OriginLog, &log, false).next().unwrap().unwrap();
    let entry = OriginEntry::decode(encoded.clone()).unwrap();
    other.with_applier(|applier| {
        applier.merge(ONE, StoreId::new(1).unwrap(), &entry, encoded, RETENTION_MS).unwrap();
    });
    origin.expire(102);
    other.expire(101);
    other.expire(102);
    assert_eq!(origin.region.rows_and_markers().1, 1, "the sweep is in progress");
    assert_eq!(origin.local().digest, other.local().digest);
    origin.expire(200);
    assert_eq!(origin.region.rows_and_markers(), (vec![0, 1], 0));
    assert_eq!((origin.local().keys, origin.local().collections), (2, 1));
}

#[test]
fn a_sync_from_a_replica_that_is_behind_brings_no_swept_row_back() {
    let (mut ahead, mut behind) = (Replica::with_collections(), Replica::with_collections());
    ahead.expire(200);
    behind.expire(101);
    let records = Vec::from_iter(sweep::stored(&behind.region.engine, &KeyRange::all()).flatten());
    let none = VersionVector::new();
    ahead
        .with_applier(|applier| assert!(applier.merge_synced(ONE, records, &none, &none).unwrap()));
    assert_eq!(ahead.region.rows_and_markers(), (vec![0, 1], 0));
}

#[test]
fn a_sweep_continues_across_switches() {
    let mut replica = Replica::strong();
    replica.write(1, create("h", 2500));
    replica.write(2, op(Kind::Delete, b"h", b""));
    replica.open();
    replica.expire(3);
    let (rows, markers) = replica.region.rows_and_markers();
    assert!((1..2500).contains(&rows.len()) && markers == 1);
    replica.begin();
    replica.seal(T0 + 3);
    assert_eq!(replica.region.sweep_all(4), [0; 0]);
    assert_eq!(replica.namespace().bytes, 0);
}
