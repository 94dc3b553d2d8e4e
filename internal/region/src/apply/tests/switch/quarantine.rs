//! Tests the list of quarantined writes, and what shows that a key has changed since a seal.

use super::*;

/// The log owns the list in both modes, so replicas with different data have the same list.
#[test]
fn the_quarantine_list_is_identical_on_all_replicas_in_any_mode() {
    let mut replicas = [Replica::strong(), Replica::strong()];
    let quarantine = |replicas: &mut [Replica; 2], rows: Vec<raft::ConflictRow>| {
        let report =
            raft::QuarantineWrites { namespace_id: 1, rows, bound_bytes: 0, is_restore: false };
        for replica in replicas.iter_mut() {
            let answer = replica.region.run(command::Kind::QuarantineWrites(report.clone()));
            assert_eq!(answer, done());
        }
        let [one, other] = replicas;
        assert_eq!(quarantined(one), quarantined(other));
        assert_eq!(one.namespace(), other.namespace());
        let list = one.namespace().quarantined;
        let bytes: usize = quarantined(one).values().map(Bytes::len).sum();
        assert_eq!((list.bytes, list.dropped), (bytes as u64, 0));
        let loaded = RegionState::load(one.region.state.descriptor.clone(), &one.region.engine);
        assert_eq!(loaded.unwrap().namespaces, one.region.state.namespaces);
        assert_eq!(list.rows, quarantined(one).len() as u64);
        list.rows
    };
    replicas.iter_mut().for_each(Replica::open);
    replicas[0].write_here(5, put(b"k", b"here alone"));
    let before = replicas.each_ref().map(Replica::local);
    assert_eq!(quarantine(&mut replicas, vec![conflict_row(b"k", 77), conflict_row(b"k", 77)]), 1);
    assert_eq!(quarantine(&mut replicas, vec![conflict_row(b"k", 77), conflict_row(b"l", 78)]), 2);
    assert_eq!(replicas.each_ref().map(Replica::local), before);

    replicas[1].write_here(5, put(b"k", b"here alone"));
    for replica in &mut replicas {
        replica.begin();
    }
    assert_eq!(quarantine(&mut replicas, vec![conflict_row(b"m", 79)]), 3);
    for replica in &mut replicas {
        replica.seal(0);
    }
    assert_eq!(quarantine(&mut replicas, vec![conflict_row(b"n", 80)]), 4);

    replicas.iter_mut().for_each(Replica::open);
    let position = raft::ConflictPosition { timestamp: 77, key: Bytes::from_static(b"k") };
    let remove =
        raft::RemoveQuarantined { namespace_id: 1, rows: vec![position.clone(), position] };
    for replica in &mut replicas {
        let answer = replica.region.run(command::Kind::RemoveQuarantined(remove.clone()));
        assert_eq!(answer, done());
    }
    assert_eq!(quarantine(&mut replicas, Vec::new()), 3);
}

/// The log may remove a replica's conflicts only while the namespace is strong.
#[test]
fn the_log_removes_conflicts_only_in_strong_mode() {
    let mut replica = Replica::strong();
    replica.open();
    replica.with_applier(|applier| applier.add_conflict(ONE, conflict_row(b"k", 77)).unwrap());
    let remove = command::Kind::RemoveQuarantined(raft::RemoveQuarantined {
        namespace_id: 1,
        rows: vec![raft::ConflictPosition { timestamp: 77, key: Bytes::from_static(b"k") }],
    });
    assert_eq!(replica.region.run(remove.clone()), done());
    assert_eq!(replica.local().conflicts, 1);
    replica.begin();
    replica.seal(0);
    assert_eq!(replica.region.run(remove), done());
    assert_eq!(replica.local().conflicts, 0);
}

/// The reporting entry itself must enforce the bound, because no other may follow for a long time.
#[test]
fn a_quarantine_report_evicts_the_oldest_rows_immediately() {
    let mut replica = Replica::strong();
    let row = |timestamp: u64| raft::ConflictRow {
        key: Bytes::from(format!("key {timestamp:03}")),
        timestamp,
        origin: 3,
        sequence: timestamp,
        value: Bytes::from(vec![b'v'; 100]),
        ..Default::default()
    };
    let report = |timestamps: std::ops::Range<u64>| {
        command::Kind::QuarantineWrites(raft::QuarantineWrites {
            namespace_id: 1,
            rows: timestamps.map(row).collect(),
            bound_bytes: 10_000,
            is_restore: false,
        })
    };
    for (timestamps, reported_so_far) in [(200..250, 50), (100..200, 150), (250..260, 160)] {
        let last = timestamps.end.max(250);
        assert_eq!(replica.region.run(report(timestamps)), done());
        let list = replica.namespace().quarantined;
        assert!(list.bytes <= 10_000, "{list:?}");
        assert_eq!(list.rows + list.dropped, reported_so_far);
        let listed: Vec<u64> = quarantined(&replica).into_keys().collect();
        let newest: Vec<u64> = (last - list.rows..last).collect();
        assert_eq!(listed, newest, "the newest are left, whoever came first");
    }
}

#[test]
fn writes_and_removals_since_a_seal_are_detected() {
    let mut replica = Replica::strong();
    replica.open();
    let eventual = replica.namespace().epoch;
    for (at_ms, key) in [(1, b"kept"), (2, b"over"), (3, b"gone")] {
        replica.write_here(at_ms, put(key, b"in the eventual time"));
    }
    let quarantined_write = (eventual, timestamp(500));
    let touched = |replica: &Replica, key: &[u8]| replica.is_touched_since(quarantined_write, key);
    replica.begin();
    replica.seal(0);
    for key in [&b"kept"[..], b"over", b"gone", b"never there"] {
        assert!(!touched(&replica, key), "{key:?}: nothing happened since");
    }
    assert!(
        replica.is_touched_since((eventual, timestamp(0)), b"kept"),
        "one that is older has lost to it already"
    );
    // In the next eventual period, a garbage-collected tombstone leaves only a raised GC watermark.
    replica.open();
    assert!(!touched(&replica, b"never there"));
    let state = replica.namespace();
    let mut dropped = replica.local();
    dropped.vector.raise(StoreId::new(1).unwrap(), 4);
    dropped.raise_gc_watermark(&dropped.vector.clone());
    assert!(state.is_touched_since(quarantined_write, None, None, &dropped.gc_watermark));
    let existing = replica.region.get(b"kept");
    assert!(!state.is_touched_since(
        quarantined_write,
        existing.as_ref(),
        None,
        &dropped.gc_watermark
    ));

    let mut replica = Replica::strong();
    replica.open();
    for (at_ms, key) in [(1, b"kept"), (2, b"over"), (3, b"gone")] {
        replica.write_here(at_ms, put(key, b"in the eventual time"));
    }
    replica.begin();
    replica.seal(0);
    replica.write(1000, put(b"over", b"after the seal"));
    assert!(touched(&replica, b"over"));
    assert!(!touched(&replica, b"kept") && !touched(&replica, b"never there"));
    replica.write(1001, op(Kind::Delete, b"gone", b""));
    assert!(touched(&replica, b"gone"));
    assert!(!touched(&replica, b"kept"));
    // The key is absent and some key was removed since, so it may have been this one.
    assert!(touched(&replica, b"never there"));
}

/// Regression: a store left out of a seal returned with writes to new keys in an active namespace. `if_untouched`
/// restored none of them after any deletion or another seal.
#[test]
fn removals_are_tracked_per_key_while_a_store_is_missing() {
    let mut replica = Replica::strong();
    replica.missing = vec![3];
    replica.open();
    let eventual = replica.namespace().epoch;
    for (at_ms, key) in [(1, &b"gone"[..]), (2, b"deleted"), (3, b"dropped")] {
        replica.write_here(at_ms, put(key, b"in the eventual time"));
    }
    replica.begin();
    replica.seal(0);
    let quarantined_write = (eventual, timestamp(500));
    let touched = |replica: &Replica, key: &[u8]| replica.is_touched_since(quarantined_write, key);
    replica.write(1000, op(Kind::Delete, b"gone", b""));
    assert!(touched(&replica, b"gone") && !touched(&replica, b"never there"));
    // A second eventual period replaces a record with a tombstone, and is sealed.
    replica.open();
    assert!(touched(&replica, b"gone") && !touched(&replica, b"never there"));
    replica.write_here(2000, op(Kind::Delete, b"deleted", b""));
    replica.begin();
    replica.seal(0);
    for sweeps in 0..3u64 {
        for key in [&b"gone"[..], b"deleted"] {
            assert!(touched(&replica, key), "{key:?} after {sweeps} sweeps");
        }
        assert!(!touched(&replica, b"never there") && !touched(&replica, b"dropped"));
        replica.write(3000 + sweeps, put(b"another", b"v"));
    }
    assert!(replica.region.get(b"deleted").is_none(), "it is swept");
    // Writes quarantined by the last seal are concurrent with that period.
    let last = replica.namespace().before_last_seal();
    assert!(!replica.is_touched_since((last, timestamp(2500)), b"gone"));
    // They count as touched only if the deletion is newer.
    assert!(!replica.is_touched_since((last, timestamp(2500)), b"deleted"));
    assert!(replica.is_touched_since((last, timestamp(1500)), b"deleted"));
    // Deleting an absent key is recorded too, as is a strong record's expiry in an eventual period.
    replica.write(3100, op(Kind::Delete, b"absent", b""));
    let short = WriteOp { ttl_ms: 100, ..put(b"short", b"v") };
    replica.write(3200, short);
    replica.open();
    replica.with_applier(|applier| assert!(applier.expire(ONE, T0 + 3500).unwrap()));
    assert!(touched(&replica, b"absent") && touched(&replica, b"short"));
    assert!(!touched(&replica, b"never there"));
    replica.begin();
    replica.seal(replica.local().expired_through_ms);
    assert!(touched(&replica, b"short") && !touched(&replica, b"never there"));
    // A tombstone garbage-collected in an eventual period leaves no trace, so any key may be affected.
    replica.open();
    replica.write_here(4000, op(Kind::Delete, b"dropped", b""));
    replica.with_applier(|applier| {
        let causally_stable = applier.state(ONE).unwrap().vector.clone();
        while !applier.collect_garbage(ONE, &causally_stable).unwrap() {}
    });
    replica.begin();
    replica.seal(0);
    assert!(touched(&replica, b"dropped") && touched(&replica, b"never there"));
}

/// Regression: a strong deletion was not recorded if an unswept dead record still had its key, so `if_untouched`
/// resurrected the key.
#[test]
fn a_removal_before_the_sweep_stays_recorded() {
    let mut replica = Replica::strong();
    replica.missing = vec![3];
    replica.open();
    let eventual = replica.namespace().epoch;
    for key in 0..600u32 {
        let delete = op(Kind::Delete, &key.to_be_bytes(), b"");
        replica.write_here(1 + u64::from(key), delete);
    }
    replica.begin();
    replica.seal(0);
    // Pick a key that is swept last.
    let (quarantined_write, key) = ((eventual, timestamp(5_000)), 599u32.to_be_bytes());
    assert!(!replica.is_touched_since(quarantined_write, &key));
    replica.write(6_000, op(Kind::Delete, &key, b""));
    for batch in 0..4u64 {
        assert!(replica.is_touched_since(quarantined_write, &key), "batch {batch}");
        replica.write(6_100 + batch, put(b"another", b"v"));
    }
    assert!(!replica.region.state.unswept.contains(&ONE));
}

#[test]
fn copied_conflicts_take_only_the_space_that_quarantined_writes_leave() {
    let mut replica = Replica::strong();
    for (timestamps, from_backup, expected, dropped) in [
        (1..3, false, &[1, 2][..], 0),
        (3..6, true, &[1, 2, 4, 5], 1),
        (6..7, false, &[1, 2, 5, 6], 2),
        (7..12, false, &[8, 9, 10, 11], 7),
        (12..13, true, &[8, 9, 10, 11], 8),
        (13..14, false, &[8, 9, 10, 11, 13], 8),
        (14..15, true, &[8, 9, 10, 11, 13], 9),
    ] {
        let row = |timestamp| raft::ConflictRow {
            timestamp,
            sequence: 1,
            from_backup,
            value: vec![0; 1000].into(),
            ..Default::default()
        };
        let writes = raft::QuarantineWrites {
            namespace_id: 1,
            bound_bytes: if timestamps.start == 13 { u64::MAX } else { 4500 },
            rows: timestamps.map(row).collect(),
            is_restore: false,
        };
        assert_eq!(replica.region.run(command::Kind::QuarantineWrites(writes)), done());
        let list = replica.namespace().quarantined;
        assert_eq!(Vec::from_iter(quarantined(&replica).into_keys()), expected);
        assert_eq!((list.rows, list.dropped), (expected.len() as u64, dropped));
    }
}

#[test]
fn restored_conflicts_are_evicted_before_restored_quarantined_writes() {
    let mut replica = Replica::strong();
    // A restore, a copy from a leaving replica, and a quarantined write.
    for (timestamps, from_backup, sequence, expected) in [
        (1..7, true, 0, &[1, 2, 3, 4, 5, 6][..]),
        (7..8, true, 1, &[1, 2, 3, 4, 5, 6]),
        (8..9, false, 1, &[1, 2, 6, 8]),
    ] {
        let row = |timestamp| raft::ConflictRow {
            timestamp,
            sequence,
            from_backup,
            quarantined: timestamp < 3,
            value: vec![0; 1000].into(),
            ..Default::default()
        };
        let is_restore = sequence == 0;
        let writes = raft::QuarantineWrites {
            namespace_id: 1,
            bound_bytes: if is_restore { u64::MAX } else { 4500 },
            rows: timestamps.map(row).collect(),
            is_restore,
        };
        assert_eq!(replica.region.run(command::Kind::QuarantineWrites(writes)), done());
        let list = eventual_layout::all_quarantined(rdb_types::RegionId(2), ONE);
        let stored = replica.region.engine.scan(Family::Conflicts, &list, false);
        let rows =
            stored.map(|it| conflicts::decode(rdb_types::RegionId(2), it.unwrap().1).unwrap());
        assert_eq!(Vec::from_iter(rows.map(|it| it.timestamp)), expected);
    }
}
