use super::*;
use rdb_storage::{Engine, MemoryEngine, WriteBatch};
use rdb_types::{Dot, Epoch, Timestamp};
use std::sync::Arc;

const HOME: RegionId = RegionId(2);
const CART: NamespaceId = NamespaceId(5);

/// The batch of store 1's write with this sequence number.
fn write(sequence: u64, last_seal: u64) -> WriteBatch {
    let (mut batch, origin) = (WriteBatch::new(), StoreId::new(1).unwrap());
    let entry = OriginEntry { sequence, ..OriginEntry::default() };
    batch.put(
        Family::OriginLog,
        layout::entry(HOME, CART, Dot { origin, sequence }),
        entry.encode_to_vec(),
    );
    let vector = [(origin, sequence)].into_iter().collect();
    EventualState { vector, last_seal: Epoch(last_seal), ..EventualState::default() }
        .write_row(HOME, CART, &mut batch);
    batch
}

/// A store with write 1 in its database, and write 2 in its journal.
fn remains() -> Remains {
    let engine = Arc::new(MemoryEngine::new());
    engine.write(&write(1, 0)).unwrap();
    let member = Member { store_id: 1, ..Member::default() };
    let inventory = take(engine.as_ref(), member, JournalMark { salt: 0, record: 1 }).unwrap();
    let mut remains = Remains::new(inventory, Some(engine));
    remains.add(Salvaged::Batch(2, write(2, 0)));
    remains
}

#[test]
fn a_gap_hides_the_last_write_until_a_later_record_names_it() {
    let mut remains = remains();
    assert!(remains.is_known(CART) && remains.is_known(NamespaceId(6)));
    remains.add(Salvaged::Gap);
    assert!(!remains.is_known(CART));
    remains.add(Salvaged::Batch(4, write(4, 0)));
    assert!(remains.is_known(CART) && !remains.is_known(NamespaceId(6)));

    let log = &remains.inventory.logs[0];
    assert_eq!(log.sequence, 4);
    assert_eq!(
        [0, 1, 2, 3, 4].map(|after| remains.entries_after(log, after).len()),
        [2, 1, 0, 1, 0]
    );
}

#[test]
fn quarantined_writes_are_noticed_or_suspected() {
    let (mut remains, mut batch) = (remains(), WriteBatch::new());
    batch.put(Family::Conflicts, layout::conflict(HOME, CART, Timestamp(1), b"k"), []);
    remains.add(Salvaged::Batch(3, batch.clone()));
    assert!(!remains.inventory.logs[0].has_unreported);
    batch.put(Family::Conflicts, layout::unreported(HOME, CART, Timestamp(1), b"k"), []);
    remains.add(Salvaged::Batch(4, batch));
    assert!(remains.inventory.logs[0].has_unreported);

    remains.add(Salvaged::Gap);
    remains.add(Salvaged::Batch(6, write(1, 3)));
    assert!(!remains.is_known(CART));
}
