//! Tests collections and their sweeps across mode switches.

use super::*;
use crate::apply::tests::collections::{commit, create, hash};
use crate::eventual::applier::expired_collections;
use rdb_proto::kv::ValueType;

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
        self.with_applier(|applier| assert!(applier.expire(ONE, T0 + through_ms).unwrap()));
    }

    fn sweep(&mut self) {
        let mut is_done = false;
        while !is_done {
            self.with_applier(|applier| is_done = applier.sweep(ONE).unwrap());
        }
        let local = self.local();
        assert_eq!((local.keys, local.digest), self.recount());
        assert_eq!(local.unswept_rows, 0);
    }
}

#[test]
fn a_collection_is_whole_after_an_eventual_period() {
    let mut replica = Replica::with_collections();
    let before = replica.region.recount();
    replica.begin();
    replica.seal(0);
    let state = replica.namespace();
    assert_eq!(((state.keys, state.bytes, state.digest), state.collections), (before, Some(2)));
    assert_eq!(replica.region.recount(), before);
}

#[test]
fn an_eventual_put_or_delete_removes_the_rows_of_a_collection() {
    for op in [put(b"h", b"v"), op(Kind::Delete, b"h", b"")] {
        let mut replica = Replica::with_collections();
        assert!(replica.write_here(5, op).existed);
        assert_eq!(replica.local().unswept_rows, 2500);
        replica.sweep();
        assert_eq!(replica.region.rows_and_markers(), (vec![0, 1], 0));
        assert_eq!(replica.local().collections, 1);
    }
}

#[test]
fn an_expired_collection_keeps_its_rows_until_its_expiry_is_finalized() {
    let (mut replica, region) = (Replica::with_collections(), rdb_types::RegionId(2));
    replica.expire(200);
    replica.sweep();
    assert_eq!(replica.region.rows_and_markers().0.len(), 2502);
    let due = |replica: &Replica, at_ms: u64| {
        expired_collections(&replica.region.engine, region, ONE, T0 + at_ms).unwrap()
    };
    assert_eq!(
        (due(&replica, 99), due(&replica, 100)),
        (vec![], vec![(T0 + 100, GlobalKey::new(ONE, b"h"))])
    );
    let now = (replica.namespace().epoch, timestamp(300));
    replica.with_applier(|applier| {
        assert!(applier.finalize_expiry(GlobalKey::new(ONE, b"h"), T0 + 100, now).unwrap());
    });
    replica.sweep();
    assert_eq!(replica.region.rows_and_markers(), (vec![0, 1], 0));
    assert_eq!((replica.local().keys, due(&replica, 100)), (1, vec![]));
}

#[test]
fn a_tick_after_the_seal_removes_a_collection_that_expired_before_it() {
    let mut replica = Replica::with_collections();
    replica.expire(200);
    replica.begin();
    replica.seal(T0 + 200);
    assert_eq!(replica.region.sweep_all(201), [0, 1]);
    assert_eq!((replica.namespace().keys, replica.namespace().collections), (1, Some(1)));
}

#[test]
fn a_sweep_continues_after_a_switch_to_eventual() {
    let mut replica = Replica::strong();
    replica.write(1, create("h", 2500));
    replica.write(2, op(Kind::Delete, b"h", b""));
    replica.open();
    assert!(replica.local().unswept_rows > 0);
    replica.sweep();
    assert_eq!((replica.region.rows_and_markers(), replica.local().bytes), ((vec![], 0), 0));
}

#[test]
fn a_repair_restores_a_lost_list_or_stream_but_not_a_deleted_one() {
    for kind in [ValueType::List, ValueType::Stream] {
        let with_rows = |rows: Option<u32>| {
            let mut replica = Replica::strong();
            replica.write(0, create("kept", 1));
            if let Some(rows) = rows {
                let write =
                    raft::CollectionWrite { r#type: kind.into(), ..hash("q", true, 0..rows) };
                replica.write(1, commit(write, 3, None));
            }
            replica.open();
            replica
        };
        let source = with_rows(Some(3));
        let all = KeyRange::from(GlobalKey::namespace_start(ONE));
        let records =
            Vec::from_iter(sweep::stored(&source.region.engine, &all).map(Result::unwrap));
        let repair = |replica: &mut Replica| {
            let vector = VersionVector::new();
            replica.with_applier(|applier| {
                applier.restore_read_only(ONE, &records, &vector).unwrap();
                applier.merge_synced(ONE, records.clone(), &vector, &vector).unwrap();
            });
            replica.sweep();
        };
        for mut replica in [None, Some(1)].map(with_rows) {
            repair(&mut replica);
            assert_eq!(replica.local().digest, source.local().digest);
            replica.write_here(5, op(Kind::Delete, b"q", b""));
            repair(&mut replica);
            assert_eq!(replica.region.rows_and_markers(), (vec![0], 0));
            replica.with_applier(|applier| {
                let stable = applier.state(ONE).unwrap().vector.clone();
                applier.collect_garbage(ONE, &stable).unwrap();
            });
            repair(&mut replica);
            assert_eq!(replica.region.get(b"q"), None);
        }
    }
}
