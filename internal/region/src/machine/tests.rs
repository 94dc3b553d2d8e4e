//! Tests that the published state changes together with the entry that caused the change.

use super::*;
use rdb_raft::{Entry, Membership, MemorySpool, StoreNode, log_id};
use rdb_storage::MemoryEngine;
use rdb_types::GlobalKey;
use std::collections::BTreeMap;

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

async fn open(engine: Arc<MemoryEngine>) -> RegionMachine {
    let descriptor = raft::RegionDescriptor {
        id: 2,
        start: GlobalKey::namespace_start(NamespaceId::DEFAULT),
        ..raft::RegionDescriptor::default()
    };
    let opened = RegionMachine::open(
        store(1),
        descriptor,
        engine.clone(),
        Committer::start(engine, Box::new(|_| {})),
        Arc::new(MemorySpool::default()),
        None,
    );
    opened.await.unwrap()
}

/// Regression (seed 300116): a store was killed during a seal and led the region after restarting. The writes that the
/// seal needed were in no log, but its timeout had never started. It was never aborted, and writes stayed blocked.
#[tokio::test]
async fn a_seal_in_progress_at_startup_is_timed_from_startup() {
    let engine = Arc::new(MemoryEngine::new());
    use crate::state::{NamespaceState, Sealing};
    let state = |sealing: bool| NamespaceState {
        sealing: sealing.then(|| Sealing { participants: [store(1)].into() }),
        ..NamespaceState::new(rdb_types::Mode::Eventual)
    };
    let mut batch = rdb_storage::WriteBatch::new();
    for (namespace, sealing) in [(3, true), (4, false)] {
        let key = crate::layout::region_namespace(rdb_types::RegionId(2), NamespaceId(namespace));
        let row = prost::Message::encode_to_vec(&state(sealing).to_row());
        batch.put(rdb_storage::Family::Region, key, row);
    }
    rdb_storage::Engine::write(engine.as_ref(), &batch).unwrap();
    let machine = open(engine).await;
    let since = |namespace| {
        machine.cell().with(|summary| {
            let pause = summary.pauses.get(&NamespaceId(namespace));
            pause.and_then(|pause| pause.since)
        })
    };
    assert!(since(3).is_some() && since(4).is_none());
}

/// Garbage collection needs the members as of exactly the applied index. A list from elsewhere could be older.
#[tokio::test]
async fn the_members_are_those_as_of_the_applied_index() {
    let mut machine = open(Arc::new(MemoryEngine::new())).await;
    let cell = machine.cell();
    let published = || cell.with(|summary| (summary.applied_index, summary.members().all));
    assert_eq!(published(), (0, BTreeSet::new()));
    let mut all = BTreeSet::new();
    for (index, joins) in [(1, 1), (2, 3), (3, 2)] {
        all.insert(joins);
        let nodes = all.iter().map(|id| (*id, StoreNode::default()));
        // The first store is a voter and the others are learners.
        let members = Membership::new(vec![[1].into()], nodes.collect::<BTreeMap<_, _>>());
        let entry =
            Entry { log_id: log_id(1, index), payload: EntryPayload::Membership(members.unwrap()) };
        let entries = futures::stream::iter([Ok((entry, None))]);
        machine.apply(entries).await.unwrap();
        assert_eq!(published(), (index, all.iter().copied().map(store).collect()));
    }
}

/// Regression: the log was compacted while a replica installed a snapshot, so it needed another one, repeatedly.
#[tokio::test(start_paused = true)]
async fn the_log_is_not_compacted_while_a_snapshot_is_in_flight() {
    let machine = open(Arc::new(MemoryEngine::new())).await;
    let SnapshotData::Frozen(frozen) = machine.snapshot().await.unwrap().snapshot else {
        panic!("it is this replica's own");
    };
    let advance_secs = |count| tokio::time::advance(std::time::Duration::from_secs(count));
    let transfers = machine.snapshots_in_flight();
    let transfer = frozen.snapshots_in_flight().begin();
    assert!(machine.may_compact_log(false));
    transfer.hold_log_for(std::time::Duration::from_secs(60));
    assert!(!machine.may_compact_log(false));
    assert!(machine.may_compact_log(true));
    // A full disk takes priority.
    transfers.force();
    assert!(machine.may_compact_log(false));
    assert!(!machine.may_compact_log(false));
    // The receiver gets as long as the transfer took to catch up.
    advance_secs(20).await;
    transfer.record_installed();
    drop(transfer);
    advance_secs(19).await;
    assert!(!transfers.take_deferred_compaction());
    advance_secs(1).await;
    assert!(transfers.take_deferred_compaction() && !transfers.take_deferred_compaction());
    assert!(machine.may_compact_log(false));
    // An abandoned transfer no longer holds the log.
    let transfer = frozen.snapshots_in_flight().begin();
    transfer.hold_log_for(std::time::Duration::from_secs(60));
    drop(transfer);
    assert!(machine.may_compact_log(false));
}
