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
    let tick = raft::Tick { timestamp: timestamp(2500).0, ..Default::default() };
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
        assert_eq!(row.quarantined, !row.from_backup);
        (row.timestamp, stored)
    })
    .collect()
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
        is_restore: false,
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
mod quarantine;
