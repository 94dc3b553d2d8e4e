//! Tests that a mode switch transfers ownership of a namespace's data without moving it.

use super::*;
use crate::eventual::state::load_ids;
use crate::eventual::{EventualApplier, conflicts};
use crate::layout::eventual as eventual_layout;
use crate::removals;
use rdb_proto::raft::{AbortSeal, BeginSeal, Seal, SetEventual, SwitchStep, switch_step::Step};
use rdb_storage::KeyRange;
use rdb_types::{Epoch, Mode, VersionVector};

const ONE: NamespaceId = NamespaceId(1);

/// A replica of a region with one namespace, with both its log applier and its eventual writer.
struct Replica {
    region: Region,
    attempt: u64,
    /// The stores that its seals leave out.
    missing: Vec<u32>,
}

impl Replica {
    fn strong() -> Replica {
        let mut region = Region::new();
        let node = |id: u64| (id, rdb_raft::StoreNode::default());
        let members = rdb_raft::Membership::new(
            vec![[1, 2, 3].into()],
            [1, 2, 3].map(node).into_iter().collect::<BTreeMap<_, _>>(),
        );
        let members = members.unwrap();
        region.state.membership =
            rdb_raft::StoredMembership::new(Some(rdb_raft::log_id(1, 1)), members);
        Replica { region, attempt: 0, missing: Vec::new() }
    }

    fn namespace(&self) -> &NamespaceState {
        &self.region.state.namespaces[&ONE]
    }

    fn local(&self) -> EventualState {
        EventualState::load(rdb_types::RegionId(2), ONE, &self.region.engine).unwrap()
    }

    fn step(&mut self, step: Step) {
        self.attempt += 1;
        let step = SwitchStep {
            namespace_id: 1,
            attempt: self.attempt,
            expected_epoch: self.namespace().epoch.0,
            step: Some(step),
        };
        let answer = self.region.run(command::Kind::SwitchStep(step));
        assert_eq!(answer, done());
    }

    fn open(&mut self) {
        self.step(Step::SetEventual(SetEventual {}));
    }

    fn begin(&mut self) {
        self.step(Step::BeginSeal(BeginSeal { accept_missing: self.missing.clone() }));
    }

    /// Seals exactly this replica's writes.
    fn seal(&mut self, cutoff_ms: u64) {
        let local = self.local();
        self.step(Step::Seal(Seal {
            reopen: false,
            fence: convert::vector_to_wire(&local.vector),
            digest: local.digest.to_bytes().to_vec().into(),
            expiry_cutoff_ms: cutoff_ms,
            last_timestamp: local.last_timestamp.0,
            participants: (1..=3).filter(|id| !self.missing.contains(id)).collect(),
        }));
    }

    /// Whether restoring the quarantined write `quarantined_write` would undo a later write or deletion.
    fn is_touched_since(&self, quarantined_write: (Epoch, Timestamp), key: &[u8]) -> bool {
        let (state, local) = (self.namespace(), self.local());
        let existing = self.region.get(key);
        let existing =
            existing.filter(|record| state.mode == Mode::Eventual || state.counts(record));
        let removed = existing.is_none().then(|| {
            let (view, region) = (&self.region.engine, rdb_types::RegionId(2));
            removals::removed_in(view, region, state, &GlobalKey::new(ONE, key)).unwrap()
        });
        state.is_touched_since(
            quarantined_write,
            existing.as_ref(),
            removed.flatten(),
            &local.gc_watermark,
        )
    }

    /// Runs `work` as one batch of the eventual applier.
    fn with_applier(&mut self, work: impl FnOnce(&mut EventualApplier<'_>)) {
        let region = rdb_types::RegionId(2);
        let ids = load_ids(region, &self.region.engine).unwrap();
        let mut applier =
            EventualApplier::new(StoreId::new(1).unwrap(), region, &self.region.engine, ids);
        applier.use_log_ids(self.region.state.ids);
        let local = self.local();
        applier.with(ONE, || local);
        work(&mut applier);
        let applied = applier.finish();
        self.region.engine.write(&applied.batch).unwrap();
    }

    fn write_here(&mut self, at_ms: u64, op: WriteOp) -> Applied {
        let epoch = self.namespace().epoch;
        let mut applied = None;
        self.with_applier(|applier| {
            let accepted = applier.accept(&op, epoch, (timestamp(at_ms), 0), RETENTION_MS);
            applied = Some(accepted.unwrap().unwrap());
        });
        applied.unwrap()
    }

    fn in_epoch(&self, op: WriteOp) -> WriteOp {
        WriteOp { epoch: self.namespace().epoch.0, ..op }
    }

    fn write(&mut self, at_ms: u64, op: WriteOp) -> Applied {
        let op = self.in_epoch(op);
        self.region.write(at_ms, op).unwrap()
    }

    fn value(&self, key: &[u8]) -> Option<Bytes> {
        let record = self.region.get(key)?;
        (!record.tombstone).then_some(record.value)
    }

    /// Recomputes the count and digest of live records.
    fn recount(&self) -> (u64, Digest) {
        let (mut keys, mut digest) = (0, Digest::default());
        let range = KeyRange { start: GlobalKey::namespace_start(ONE), end: None };
        for item in self.region.engine.scan(Family::Data, &range, false) {
            let (key, value) = item.unwrap();
            let record = Record::decode(value).unwrap();
            if self.namespace().counts(&record) {
                keys += record.key_count();
                digest.add(&GlobalKey::from_bytes(key).unwrap().user_key(), &record);
            }
        }
        (keys, digest)
    }

    fn rows(&self, family: Family) -> usize {
        self.region.engine.scan(family, &KeyRange::all(), false).count()
    }
}

use rdb_types::Digest;

#[test]
fn data_survives_a_switch_in_both_directions() {
    let mut replica = Replica::strong();
    replica.write(1, put(b"a", b"1"));
    let strong = replica.write(2, put(b"b", b"1"));
    replica.open();
    assert_eq!(replica.namespace().mode, Mode::Eventual);
    let local = replica.local();
    assert_eq!((local.keys, local.digest), (2, replica.namespace().digest));
    assert!(local.last_timestamp.0 >= strong.version, "a write that comes is beyond all that was");
    replica.write_here(10, put(b"b", b"2"));
    replica.write_here(11, put(b"c", b"2"));
    replica.write_here(12, op(Kind::Delete, b"a", b""));
    assert!(replica.rows(Family::OriginLog) == 3 && replica.rows(Family::Expiry) == 1);
    replica.begin();
    replica.seal(0);
    assert_eq!(replica.namespace().mode, Mode::Strong);
    assert_eq!(replica.rows(Family::OriginLog), 0);
    let state = replica.namespace();
    assert_eq!((state.keys, state.digest), replica.recount());
    assert_eq!(state.keys, 2);
    assert_eq!(replica.value(b"b").as_deref(), Some(&b"2"[..]));
    // A deleted key is absent for writes, whether or not its tombstone has been swept.
    let created = replica.write(13, op(Kind::CasPut, b"a", b"3"));
    assert!(created.swapped && !created.existed);
    let state = replica.namespace();
    assert_eq!((state.keys, state.digest), replica.recount());
    assert!(replica.region.state.last_timestamp > timestamp(12));
    // The second eventual period continues the sequence numbers of the first.
    replica.open();
    replica.write_here(20, put(b"d", b"4"));
    let one = StoreId::new(1).unwrap();
    assert_eq!(replica.local().vector.get(one), 4);
    assert_eq!(replica.local().last_seal, replica.namespace().last_seal());
}

#[test]
fn dead_records_are_invisible_and_swept() {
    let mut replica = Replica::strong();
    replica.open();
    for key in 0..300u32 {
        replica.write_here(1 + u64::from(key), put(&key.to_be_bytes(), b"v"));
    }
    for key in 0..300u32 {
        replica.write_here(400 + u64::from(key), op(Kind::Delete, &key.to_be_bytes(), b""));
    }
    replica.begin();
    replica.seal(0);
    assert_eq!(replica.namespace().keys, 0);
    assert_eq!(replica.recount(), (0, Digest::default()));
    replica.write(1000, put(&7u32.to_be_bytes(), b"new"));
    replica.write(1001, put(b"x", b"y"));
    replica.write(1002, put(b"x", b"z"));
    assert_eq!(replica.rows(Family::Expiry), 0, "a few batches are enough");
    assert_eq!(replica.rows(Family::Data), 2);
    assert!(!replica.region.state.unswept.contains(&ONE));
    assert_eq!(replica.value(&7u32.to_be_bytes()).as_deref(), Some(&b"new"[..]));
    let state = replica.namespace();
    assert_eq!((state.keys, state.digest), replica.recount());
}

#[test]
fn expiry_times_survive_a_switch() {
    let mut replica = Replica::strong();
    let ttl = |key: &[u8], ttl_ms| WriteOp { ttl_ms, ..put(key, b"v") };
    replica.write(0, ttl(b"strong", 1000));
    replica.open();
    replica.write_here(1, ttl(b"eventual", 2000));
    // The strong record, which has no sequence number, expires in the eventual period.
    replica.with_applier(|applier| {
        assert!(applier.expire(ONE, T0 + 1500).unwrap());
    });
    assert_eq!(replica.local().keys, 1);
    replica.begin();
    replica.seal(replica.local().expired_through_ms);
    let state = replica.namespace();
    assert_eq!((state.keys, state.digest), replica.recount());
    assert_eq!(replica.value(b"strong"), None);
    assert!(replica.value(b"eventual").is_some());
    // The eventual record expires through the log like any strong one.
    let tick = raft::Tick { timestamp: timestamp(2500).0 };
    replica.region.run(command::Kind::Tick(tick));
    assert_eq!(replica.namespace().keys, 0);
    assert_eq!(replica.rows(Family::Expiry), 0);
    assert_eq!(replica.rows(Family::Data), 0, "nothing is left of either");
}

#[test]
fn a_retry_is_deduplicated_across_a_switch() {
    let mut replica = Replica::strong();
    let write = with_id(put(b"k", b"v"), b"id-1");
    let first = replica.write(1, write.clone());
    replica.open();
    let again = replica.write_here(10, write);
    assert!(again.replayed && again.version == first.version);
}

fn conflict_row(key: &'static [u8], timestamp: u64) -> raft::ConflictRow {
    raft::ConflictRow {
        key: Bytes::from_static(key),
        timestamp,
        value: Bytes::from_static(b"lost"),
        ..Default::default()
    }
}

/// The stored rows of the quarantine list, by timestamp.
fn quarantined(replica: &Replica) -> BTreeMap<u64, Bytes> {
    let list = eventual_layout::all_quarantined(rdb_types::RegionId(2), ONE);
    let rows = replica.region.engine.scan(Family::Conflicts, &list, false);
    rows.map(|row| {
        let stored = row.unwrap().1;
        let row = conflicts::decode(rdb_types::RegionId(2), stored.clone()).unwrap();
        assert!(row.quarantined);
        (row.timestamp, stored)
    })
    .collect()
}

/// The log owns the list in both modes, so replicas with different data have the same list.
#[test]
fn the_quarantine_list_is_identical_on_all_replicas_in_any_mode() {
    let mut replicas = [Replica::strong(), Replica::strong()];
    let quarantine = |replicas: &mut [Replica; 2], rows: Vec<raft::ConflictRow>| {
        let report = raft::QuarantineWrites { namespace_id: 1, rows, bound_bytes: 0 };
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

/// The first response is lost with a leader. The store retries with the next leader, which has made the namespace
/// eventual meanwhile. Found by seed 30395.
#[test]
fn a_retry_of_an_applied_write_succeeds_after_a_switch() {
    let mut replica = Replica::strong();
    let write = replica.in_epoch(with_id(put(b"k", b"1"), b"an id"));
    let first = replica.region.write(1, write.clone()).unwrap();
    replica.open();
    let again = Applied { replayed: true, ..first };
    assert_eq!(replica.region.write(2, write).unwrap(), again);
    let new = replica.region.write(3, with_id(put(b"k", b"2"), b"another"));
    assert_eq!(new.unwrap_err().reason, Reason::ModeChanged);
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
fn an_aborted_seal_keeps_the_eventual_state() {
    let mut replica = Replica::strong();
    replica.open();
    replica.write_here(1, put(b"k", b"v"));
    let before = replica.local();
    replica.begin();
    replica.step(Step::AbortSeal(AbortSeal { why: "store 3 does not answer".into() }));
    let state = replica.namespace();
    assert_eq!((state.mode, state.epoch), (Mode::Eventual, Epoch(4)));
    assert_eq!(state.last_abort, "store 3 does not answer");
    assert_eq!(replica.local(), before);
    assert_ne!(before.vector, VersionVector::new());
}

/// All rows except those of the `Region` family.
fn rows(replica: &Replica) -> Vec<(Family, Bytes, Bytes)> {
    let families = Family::ALL.into_iter();
    let whole = KeyRange { start: Bytes::new(), end: None };
    families
        .filter(|family| *family != Family::Region)
        .flat_map(|family| {
            let rows = replica.region.engine.scan(family, &whole, false);
            rows.map(move |row| {
                let (key, value) = row.unwrap();
                (family, key, value)
            })
        })
        .collect()
}

#[test]
fn dropping_a_namespace_removes_exactly_its_rows() {
    const OTHER: NamespaceId = NamespaceId(2);
    let mut replica = Replica::strong();
    let install = |namespace: NamespaceId| {
        command::Kind::InstallNamespace(raft::InstallNamespace {
            shard: None,
            namespace_id: namespace.0,
            mode: 1,
            first_epoch: 0,
        })
    };
    replica.region.run(install(OTHER));
    let expiring_in = |namespace: NamespaceId, op: WriteOp| WriteOp {
        namespace_id: namespace.0,
        ttl_ms: 60_000,
        ..op
    };
    let other = with_id(expiring_in(OTHER, put(b"k", b"other's")), b"id-0");
    replica.region.writes(1, vec![other]);
    let before = rows(&replica);

    // Create records, expiry rows, request ids, origin log entries, tombstones and conflicts.
    let strong = with_id(expiring_in(ONE, put(b"k", b"strong")), b"id-1");
    replica.region.writes(2, vec![strong]);
    replica.open();
    let epoch = replica.namespace().epoch.0;
    replica.write_here(3, with_id(expiring_in(ONE, put(b"l", b"eventual")), b"id-2"));
    replica.write_here(4, op(Kind::Delete, b"l", b""));
    let mut local = replica.local();
    let mut batch = rdb_storage::WriteBatch::new();
    let row =
        raft::ConflictRow { key: Bytes::from_static(b"k"), timestamp: 7, ..Default::default() };
    let region = rdb_types::RegionId(2);
    conflicts::ConflictChanges::default()
        .add(&replica.region.engine, region, ONE, row, &mut local, &mut batch)
        .unwrap();
    local.write_row(region, ONE, &mut batch);
    replica.region.engine.write(&batch).unwrap();
    let report = raft::QuarantineWrites {
        namespace_id: 1,
        rows: vec![conflict_row(b"k", 8)],
        bound_bytes: 0,
    };
    assert_eq!(replica.region.run(command::Kind::QuarantineWrites(report)), done());
    let families: BTreeSet<_> = rows(&replica).into_iter().map(|row| row.0.name()).collect();
    for family in
        [Family::Data, Family::Expiry, Family::RequestIds, Family::OriginLog, Family::Conflicts]
    {
        assert!(families.contains(family.name()), "{family} {families:?}");
    }

    let drop = command::Kind::DropNamespace(raft::DropNamespace { namespace_id: 1 });
    for _ in 0..2 {
        assert_eq!(replica.region.run(drop.clone()), done());
        assert_eq!(rows(&replica), before);
    }
    assert_eq!(replica.local(), EventualState::default());
    let state = &replica.region.state;
    assert_eq!(state.dropped, BTreeMap::from([(ONE, Epoch(epoch))]));
    assert!(!state.namespaces.contains_key(&ONE) && state.namespaces.contains_key(&OTHER));
    let loaded = RegionState::load(state.descriptor.clone(), &replica.region.engine).unwrap();
    assert_eq!(
        (loaded.dropped, loaded.namespaces),
        (state.dropped.clone(), state.namespaces.clone())
    );

    // Delayed commands do not recreate the namespace.
    let Answer::Error(refused) = replica.region.run(install(ONE)) else {
        panic!("it was installed again")
    };
    assert_eq!(refused.reason, "NAMESPACE_NOT_FOUND");
    let late = replica.region.writes(9, vec![expiring_in(ONE, put(b"k", b"late"))]);
    assert_eq!(late[0].as_ref().unwrap_err().reason, Reason::NamespaceNotFound);
    assert_eq!(rows(&replica), before);
}

#[test]
fn a_reused_name_starts_at_the_given_epoch() {
    let mut region = Region::new();
    region.run(command::Kind::InstallNamespace(raft::InstallNamespace {
        shard: None,
        namespace_id: 5,
        mode: 2,
        first_epoch: 9,
    }));
    assert_eq!(region.state.namespaces[&NamespaceId(5)].epoch, Epoch(9));
}

mod collections;
mod merging;
