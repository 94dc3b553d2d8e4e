use super::*;
use crate::eventual::EventualState;
use prost::Message;
use rdb_storage::{MemoryEngine, WriteBatch};
use rdb_types::Mode;

const REGION: RegionId = RegionId(2);
const NAMESPACE: NamespaceId = NamespaceId(1);
/// Records that expire up to this time are dead.
const EXPIRED_MS: u64 = 1000;

fn record(value_bytes: usize, expires_at_ms: u64) -> Record {
    Record { value: vec![7; value_bytes].into(), expires_at_ms, ..Record::default() }
}

fn key(name: &str) -> Bytes {
    GlobalKey::new(NAMESPACE, name.as_bytes()).into_bytes()
}

fn put(engine: &MemoryEngine, family: Family, key: Bytes, value: impl AsRef<[u8]>) {
    let mut batch = WriteBatch::new();
    batch.put(family, key, value.as_ref());
    engine.write(&batch).unwrap();
}

/// A consistent replica with three pieces of live records, a tombstone and an expired record.
fn replica(mode: Mode) -> MemoryEngine {
    let engine = MemoryEngine::new();
    let mut digest = Digest::default();
    for (name, expires_at_ms) in [("a", 0), ("b", EXPIRED_MS + 1), ("c", 0)] {
        let live = record(PIECE_BYTES as usize, expires_at_ms);
        digest.add(name.as_bytes(), &live);
        put(&engine, Family::Data, key(name), live.encode());
    }
    let tombstone = Record { tombstone: true, ..Record::default() };
    for (name, dead) in [("d", tombstone), ("e", record(1, EXPIRED_MS))] {
        put(&engine, Family::Data, key(name), dead.encode());
    }
    let (mut state, mut eventual) = (NamespaceState::new(mode), EventualState::default());
    match mode {
        Mode::Strong => {
            (state.digest, state.keys, state.expired_through_ms) = (digest, 3, EXPIRED_MS)
        }
        Mode::Eventual => {
            (eventual.digest, eventual.keys, eventual.expired_through_ms) = (digest, 3, EXPIRED_MS)
        }
    }
    let mut batch = WriteBatch::new();
    eventual.write_row(REGION, NAMESPACE, &mut batch);
    let state_key = layout::region_namespace(REGION, NAMESPACE);
    batch.put(Family::Region, state_key, state.to_row().encode_to_vec());
    engine.write(&batch).unwrap();
    engine
}

fn scrub() -> Scrub {
    let descriptor = RegionDescriptor {
        id: REGION.0,
        start: GlobalKey::namespace_start(NAMESPACE),
        ..RegionDescriptor::default()
    };
    Scrub::new(&descriptor, &[NAMESPACE, NamespaceId(9)])
}

/// Runs a scrub to its end. Returns the bytes read and the findings.
fn finish(mut scrub: Scrub, engine: &MemoryEngine) -> (u64, Vec<String>) {
    let (mut total, mut findings) = (0, Vec::new());
    loop {
        match scrub.step(engine) {
            Ok(Step::Done) => return (total, findings),
            Ok(Step::Read(bytes)) => {
                assert!(bytes < 2 * PIECE_BYTES);
                total += bytes;
            }
            Ok(Step::Installing) => panic!("nothing is being installed"),
            Err(error) => {
                assert!(error.is_corruption());
                findings.push(error.to_string());
            }
        }
    }
}

/// A scrub that has read the first record.
fn started(engine: &MemoryEngine) -> Scrub {
    let mut scrub = scrub();
    while scrub.step(engine).unwrap() == Step::Read(0) {}
    scrub
}

#[test]
fn only_live_records_count_and_any_change_to_them_is_found() {
    for mode in [Mode::Strong, Mode::Eventual] {
        let (bytes, findings) = finish(scrub(), &replica(mode));
        assert!(bytes > 3 * PIECE_BYTES && findings.is_empty(), "{findings:?}");
        for (name, stored, finding) in [
            ("b", record(1, 0).encode(), "holds 3 keys"),
            ("b", record(1, EXPIRED_MS).encode(), "holds 2 keys"),
            ("z", record(1, 0).encode(), "holds 4 keys"),
            ("b", Bytes::from_static(b"garbage"), "record in region 2"),
        ] {
            let engine = replica(mode);
            put(&engine, Family::Data, key(name), stored);
            let (_, findings) = finish(scrub(), &engine);
            assert!(
                matches!(&findings[..], [only] if only.contains(finding)),
                "{mode} {finding}: {findings:?}"
            );
        }
    }
}

#[test]
fn the_rows_of_the_region_are_read_in_every_family() {
    let engine = replica(Mode::Strong);
    let mut before = finish(scrub(), &engine).0;
    for family in Family::ALL.into_iter().filter(|it| *it != Family::Data) {
        for region in [REGION, eventual_layout::with_top_bit(REGION), RegionId(3)] {
            put(&engine, family, layout::region(region), b"xy");
        }
        let after = finish(scrub(), &engine).0;
        assert_eq!(after - before, 2 * (8 + 2), "{family}");
        before = after;
    }
}

#[test]
fn writes_during_a_scrub_are_not_compared_with_the_earlier_digest() {
    let engine = replica(Mode::Strong);
    let mut scrub = started(&engine);
    put(&engine, Family::Data, key("c"), record(1, 0).encode());
    assert_eq!(scrub.release_snapshot(Duration::MAX), None);
    assert_eq!(finish(scrub, &engine).1, [""; 0]);
}

#[test]
fn after_its_snapshot_is_released_a_scrub_reads_on_to_the_original_end() {
    let engine = replica(Mode::Strong);
    let mut scrub = started(&engine);
    assert_eq!(scrub.release_snapshot(Duration::ZERO), Some(NAMESPACE));
    put(&engine, Family::Data, key("c"), record(1, 0).encode());
    put(&engine, Family::Data, key("z"), b"past the end");
    let (bytes, findings) = finish(scrub, &engine);
    assert!(bytes > PIECE_BYTES && findings.is_empty(), "{findings:?}");
}

#[test]
fn a_scrub_waits_for_a_snapshot_install() {
    let (engine, mut scrub) = (replica(Mode::Strong), scrub());
    let marker = store_keys::installing(REGION);
    put(&engine, Family::Region, marker.clone(), b"");
    for _ in 0..100 {
        assert_eq!(scrub.step(&engine).unwrap(), Step::Installing);
    }
    let mut batch = WriteBatch::new();
    batch.delete(Family::Region, marker);
    engine.write(&batch).unwrap();
    assert!(finish(scrub, &engine).0 > 3 * PIECE_BYTES);
}

#[test]
fn an_expired_collection_counts_until_it_is_removed() {
    use rdb_types::collection::{Header, Kind};
    let value = Header { count: 1, ..Header::default() }.encode();
    let header = Record { kind: Kind::Hash, value, ..record(0, EXPIRED_MS) };
    let removed = Record { kind: Kind::Row, tombstone: true, ..Record::default() };
    for mode in [Mode::Strong, Mode::Eventual] {
        let engine = replica(mode);
        put(&engine, Family::Data, key("removed element"), removed.encode());
        assert!(finish(scrub(), &engine).1.is_empty());
        put(&engine, Family::Data, key("hash"), header.encode());
        assert!(finish(scrub(), &engine).1[0].contains("holds 4 keys"));
    }
}
