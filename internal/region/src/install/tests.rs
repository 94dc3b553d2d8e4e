//! Tests snapshot installation, with a crash after each batch.

use super::*;
use crate::RegionMachine;
use crate::state::Fence;
use bytes::Bytes;
use rdb_raft::StateMachine;
use rdb_raft::{FrozenSnapshot, LogId, MemorySpool, log_id};
use rdb_storage::{Engine, KeyRange, MemoryEngine, View};
use rdb_types::{GlobalKey, NamespaceId, StoreId};

fn descriptor() -> RegionDescriptor {
    RegionDescriptor {
        id: 2,
        start: GlobalKey::namespace_start(NamespaceId::DEFAULT),
        end: Bytes::new(),
        generation: 1,
        ..Default::default()
    }
}

type Rows = Vec<(Family, Bytes, Bytes)>;

/// All of the region's replicated rows, and its install marker if any.
fn rows(view: &dyn View) -> Rows {
    let mut ranges = layout::replicated_ranges(&descriptor(), &BTreeSet::new());
    let mark = store_keys::installing(RegionId(2));
    ranges.push((Family::Region, KeyRange::prefix(&mark)));
    ranges
        .iter()
        .flat_map(|(family, range)| {
            view.scan(*family, range, false).map(|item| {
                let (key, value) = item.unwrap();
                (*family, key, value)
            })
        })
        .collect()
}

/// An engine with `records` records of 1 MiB, applied up to `last`.
fn region(records: u8, filled_with: u8, last: LogId) -> Arc<MemoryEngine> {
    let engine = Arc::new(MemoryEngine::new());
    let mut batch = WriteBatch::new();
    for number in 0..records {
        let key = GlobalKey::new(NamespaceId::DEFAULT, &[number, filled_with]);
        batch.put(Family::Data, key.as_bytes().clone(), vec![filled_with; 1 << 20]);
    }
    let row = raft::RegionRow {
        applied: Some(wire::log_id_to_wire(&last)),
        membership: Some(wire::stored_membership_to_wire(&Default::default())),
        ..Default::default()
    };
    batch.put(Family::Region, layout::region(RegionId(2)), row.encode_to_vec());
    let key = layout::region_namespace(RegionId(2), NamespaceId::DEFAULT);
    batch.put(Family::Region, key, NamespaceState::new(Mode::Strong).to_row().encode_to_vec());
    engine.write(&batch).unwrap();
    engine.sync().unwrap();
    engine
}

fn meta(last: LogId) -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(last), last_membership: Default::default() }
}

fn frozen(engine: &MemoryEngine) -> SnapshotData {
    let ranges = layout::replicated_ranges(&descriptor(), &BTreeSet::new());
    SnapshotData::Frozen(FrozenSnapshot::new("s", engine.snapshot(), ranges))
}

async fn open(engine: &Arc<MemoryEngine>, spool: &MemorySpool) -> io::Result<RegionMachine> {
    RegionMachine::open(
        StoreId::new(1).unwrap(),
        descriptor(),
        engine.clone(),
        Committer::start(engine.clone(), Box::new(|_| {})),
        Arc::new(spool.clone()),
        None,
    )
    .await
}

async fn install(
    machine: &mut RegionMachine,
    meta: &SnapshotMeta,
    data: SnapshotData,
) -> io::Result<()> {
    machine.install_snapshot(meta, data).await?;
    machine.finish_install().await
}

#[tokio::test]
async fn an_accepted_snapshot_is_installed_despite_a_crash_at_any_moment() {
    let source = region(10, b'n', log_id(2, 90));
    let (mut after_batches, mut interrupted) = (0, 0);
    loop {
        let engine = region(3, b'o', log_id(1, 7));
        let old = rows(engine.as_ref());
        let spool = MemorySpool::default();
        let mut machine = open(&engine, &spool).await.unwrap();
        let accepted = machine.install_snapshot(&meta(log_id(2, 90)), frozen(&source)).await;
        accepted.unwrap();
        // Fail the last sync so that no install batch is durable. The crash may then keep any prefix.
        engine.fail_next_sync();
        assert!(machine.finish_install().await.is_err());
        assert_eq!(
            machine.cell().with(|summary| summary.installs) % 2,
            1,
            "half-filled, nobody reads"
        );
        drop(machine);
        let batches = engine.unsynced_batches();
        assert!(batches > 3, "some MiB at a time, and not {batches} batches");
        engine.crash(after_batches);
        let half = rows(engine.as_ref());
        interrupted += usize::from(half != old && half != rows(source.as_ref()));

        let machine = open(&engine, &spool).await.unwrap();
        let now = rows(engine.as_ref());
        let expected = (90, rows(source.as_ref()));
        assert!(
            (machine.cell().applied_index(), now) == expected,
            "after {after_batches} of {batches} batches"
        );
        assert!(spool.finished(RegionId(2)).unwrap().is_none(), "it is not needed any more");
        if after_batches == batches {
            break;
        }
        after_batches += 1;
    }
    assert!(interrupted > 2, "no crash was in the middle");
}

#[tokio::test]
async fn an_invalid_snapshot_changes_nothing() {
    let engine = region(2, b'o', log_id(1, 7));
    let old = rows(engine.as_ref());
    let source = region(2, b'n', log_id(2, 90));
    let spool = MemorySpool::default();
    let mut machine = open(&engine, &spool).await.unwrap();
    // The metadata names a different last index.
    let wrong_end = install(&mut machine, &meta(log_id(2, 91)), frozen(&source)).await;
    assert!(wrong_end.is_err());
    assert!(rows(engine.as_ref()) == old);
    // The snapshot contains a row that does not belong to the region.
    let ranges = vec![(Family::RaftLog, KeyRange::all())];
    source
        .write(&{
            let mut batch = WriteBatch::new();
            batch.put(Family::RaftLog, Bytes::from_static(b"x"), vec![1]);
            batch
        })
        .unwrap();
    let foreign = SnapshotData::Frozen(FrozenSnapshot::new("f", source.snapshot(), ranges));
    assert!(install(&mut machine, &meta(log_id(2, 90)), foreign).await.is_err());
    assert!(rows(engine.as_ref()) == old);
}

/// This also holds after a crash during the install.
#[tokio::test]
async fn a_snapshot_removes_local_rows_of_deleted_namespaces() {
    let namespace = NamespaceId::DEFAULT;
    let row = |row: raft::RegionNamespaceRow| {
        let mut batch = WriteBatch::new();
        let key = layout::region_namespace(RegionId(2), namespace);
        batch.put(Family::Region, key, row.encode_to_vec());
        batch
    };
    let source = region(0, b'n', log_id(2, 90));
    let dropped = raft::RegionNamespaceRow { epoch: 4, dropped: true, ..Default::default() };
    source.write(&row(dropped)).unwrap();
    let local = || {
        let engine = region(2, b'o', log_id(1, 7));
        let mut batch = row(NamespaceState::new(Mode::Eventual).to_row());
        let own_rows = [
            (Family::OriginLog, eventual_layout::all_entries(RegionId(2), namespace).start),
            (Family::Conflicts, eventual_layout::all_conflicts(RegionId(2), namespace).start),
            (
                Family::RequestIds,
                layout::request_id(eventual_layout::with_top_bit(RegionId(2)), 0, namespace, b"id"),
            ),
        ];
        for (family, key) in own_rows {
            batch.put(family, [&key[..], b"row"].concat(), &b"x"[..]);
        }
        let state = eventual_layout::state(RegionId(2), namespace);
        batch.put(Family::Region, state, EventualState::default().to_row().encode_to_vec());
        engine.write(&batch).unwrap();
        engine.sync().unwrap();
        engine
    };
    for crash in [false, true] {
        let engine = local();
        let spool = MemorySpool::default();
        let mut machine = open(&engine, &spool).await.unwrap();
        if crash {
            engine.fail_next_sync();
        }
        let installed = install(&mut machine, &meta(log_id(2, 90)), frozen(&source)).await;
        assert_eq!(installed.is_err(), crash);
        if crash {
            drop(machine);
            // Only the first batch survives.
            engine.crash(1);
            machine = open(&engine, &spool).await.unwrap();
        }
        let known = machine.cell().with(|summary| summary.dropped.clone());
        assert_eq!(known, BTreeMap::from([(namespace, rdb_types::Epoch(4))]));
        let whole = KeyRange { start: Bytes::new(), end: None };
        for family in [Family::Data, Family::OriginLog, Family::Conflicts, Family::RequestIds] {
            let left = engine.scan(family, &whole, false).count();
            assert_eq!(left, 0, "{family}");
        }
        let state = eventual_layout::state(RegionId(2), namespace);
        assert_eq!(engine.get(Family::Region, &state).unwrap(), None);
    }
}

/// Regression: every snapshot install dropped the stored eventual responses, so a retried write was applied again over
/// newer ones.
#[tokio::test]
async fn stored_responses_survive_unless_writes_were_quarantined() {
    let namespace = NamespaceId::DEFAULT;
    let fence = |epoch| Fence { epoch: rdb_types::Epoch(epoch), vector: VersionVector::new() };
    let sealed =
        |fences: Vec<Fence>| NamespaceState { fences, ..NamespaceState::new(Mode::Strong) };
    let me = StoreId::new(1).unwrap();
    let timestamp = rdb_types::Timestamp::pack(1_900_000_000_000, 0, me).0;
    let response = raft::RequestIdRow { timestamp, ..Default::default() };
    let write = |engine: &MemoryEngine, state: &NamespaceState, local: &EventualState| {
        let mut batch = WriteBatch::new();
        let key = layout::region_namespace(RegionId(2), namespace);
        batch.put(Family::Region, key, state.to_row().encode_to_vec());
        local.write_row(RegionId(2), namespace, &mut batch);
        let answer =
            layout::request_id(eventual_layout::with_top_bit(RegionId(2)), 0, namespace, b"id");
        batch.put(Family::RequestIds, answer, response.encode_to_vec());
        engine.write(&batch).unwrap();
        engine.sync().unwrap();
    };
    let source_state = EventualState {
        last_timestamp: rdb_types::Timestamp::pack(2_000_000_000_000, 0, StoreId::new(2).unwrap()),
        ..EventualState::default()
    };
    let source = region(0, b'n', log_id(2, 90));
    write(&source, &sealed(vec![fence(2)]), &source_state);
    for (local, own_writes, answers, unanswered_ms) in [
        (sealed(vec![fence(2)]), 0, 1, 0),
        // The replica missed the whole eventual period.
        (sealed(vec![]), 0, 1, source_state.last_timestamp.unix_ms()),
        // The replica was left out of the seal, with or without a write beyond the fence.
        (NamespaceState::new(Mode::Eventual), 1, 0, source_state.last_timestamp.unix_ms()),
        (NamespaceState::new(Mode::Eventual), 0, 1, source_state.last_timestamp.unix_ms()),
    ] {
        let engine = region(0, b'o', log_id(1, 7));
        let vector = VersionVector::from_iter([(me, own_writes)]);
        write(
            &engine,
            &local,
            &EventualState { truncated: vector.clone(), vector, ..Default::default() },
        );
        let mut machine = open(&engine, &MemorySpool::default()).await.unwrap();
        let installed = install(&mut machine, &meta(log_id(2, 90)), frozen(&source)).await;
        installed.unwrap();
        let ids = KeyRange::prefix(&layout::request_id(
            eventual_layout::with_top_bit(RegionId(2)),
            0,
            namespace,
            b"",
        ));
        let (_, row) = engine.scan(Family::RequestIds, &ids, false).next().unwrap().unwrap();
        let is_in_doubt =
            raft::RequestIdRow::decode(row).unwrap().fingerprint == crate::request_ids::IN_DOUBT;
        assert_eq!(usize::from(!is_in_doubt), answers);
        let local = EventualState::load(RegionId(2), namespace, engine.as_ref()).unwrap();
        assert_eq!(local.unanswered_through_ms, unanswered_ms);
    }
}

#[tokio::test]
async fn an_interrupted_install_without_its_snapshot_fails_to_open() {
    let engine = region(1, b'o', log_id(1, 7));
    let mut batch = WriteBatch::new();
    let row = raft::InstallMark {
        meta: Some(wire::snapshot_meta_to_wire(&meta(log_id(2, 90)), "")),
        slot: 2,
        ..Default::default()
    };
    batch.put(Family::Region, store_keys::installing(RegionId(2)), row.encode_to_vec());
    engine.write(&batch).unwrap();
    let Err(error) = open(&engine, &MemorySpool::default()).await else { panic!("it opened") };
    assert!(error.to_string().contains("Never use an older copy"), "{error}");
}

#[tokio::test]
async fn a_snapshot_that_shows_a_split_leaves_the_namespace_to_the_child() {
    let is_record = |row: &&(Family, Bytes, Bytes)| row.0 == Family::Data;
    for (voters, is_member) in [(vec![1, 2], true), (vec![2, 3], false)] {
        let (engine, source) = (region(2, b'o', log_id(1, 7)), region(0, b'n', log_id(2, 90)));
        let split =
            raft::Split { namespace_id: 1, child_id: 5, index: 50, voters, ..Default::default() };
        let row = raft::RegionNamespaceRow { split: Some(split), ..Default::default() };
        let mut batch = WriteBatch::new();
        let key = layout::region_namespace(RegionId(2), NamespaceId::DEFAULT);
        batch.put(Family::Region, key, row.encode_to_vec());
        source.write(&batch).unwrap();

        let mut machine = open(&engine, &MemorySpool::default()).await.unwrap();
        install(&mut machine, &meta(log_id(2, 90)), frozen(&source)).await.unwrap();
        assert!(machine.cell().with(|it| it.namespaces.is_empty() && it.splits.len() == 1));
        let records = rows(engine.as_ref()).iter().filter(is_record).count();
        let stored = replicas::load(engine.as_ref(), RegionId(5)).unwrap();
        let child = RegionState::load(crate::placement::descriptor(5, 2), engine.as_ref()).unwrap();
        let found =
            (records, stored.map(|row| row.min_index), child.namespaces.len(), child.applied);
        assert_eq!(found, if is_member { (2, Some(50), 1, None) } else { (0, None, 0, None) });
    }
}
