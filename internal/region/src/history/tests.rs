//! Tests delivery, redelivery and eviction in the watch history.

use super::position::{Evicted, LogPosition, Position};
use super::ring::{Cursor, Ended, Head, Keys, Ring};
use super::{Begin, HISTORY_BYTES, History};
use crate::change::{At, Change, EventualProgress, Kind, Period};
use crate::state::{Fence, NamespaceState, RegionState};
use bytes::Bytes;
use proptest::prelude::*;
use rdb_proto::raft;
use rdb_raft::log_id;
use rdb_types::{
    Dot, Epoch, Mode, NamespaceId, Record, RegionId, SessionToken, StoreId, Timestamp,
    VersionVector, WatchToken,
};
use std::collections::BTreeMap;

const NAMESPACE: NamespaceId = NamespaceId(5);
const REGION: RegionId = RegionId(2);
const STRONG: Period = Period { since: Epoch(0), eventual: false };
const EVENTUAL: Period = Period { since: Epoch(0), eventual: true };

fn all_keys() -> Keys {
    Keys::Prefix(Bytes::new())
}

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

fn vector(parts: &[(u64, u64)]) -> VersionVector {
    parts.iter().map(|(id, at)| (store(*id), *at)).collect()
}

/// A change at this log position, with its revision as its version.
fn strong_change(kind: Kind, index: u64, nth: u32, revision: u64) -> Change {
    let record = Record {
        timestamp: Timestamp(revision),
        epoch: Epoch(1),
        value: Bytes::from_static(b"v"),
        ..Record::default()
    };
    Change { revision, ..Change::new(kind, b"k", &record, Epoch(0), At::Log { index, nth }) }
}

fn eventual_change(key: &str, origin: u64, sequence: u64, timestamp: u64) -> Change {
    let record = Record {
        timestamp: Timestamp(timestamp),
        origin_sequence: sequence,
        epoch: Epoch(2),
        ..Record::default()
    };
    let dot = Some(Dot { origin: store(origin), sequence });
    let at = At::Eventual { dot, expired_ms: 0 };
    Change::new(Kind::Put, key.as_bytes(), &record, Epoch(0), at)
}

fn head(next_index: u64, revision: u64) -> Head {
    Head { next_index, revision }
}

fn read_versions(ring: &Ring, cursor: &mut Cursor, head: Head) -> Result<Vec<u64>, Ended> {
    let mut read_versions = Vec::new();
    loop {
        let batch = ring.read_changes(cursor, &all_keys(), head)?;
        read_versions.extend(batch.changes.iter().map(|change| change.version));
        if !batch.more {
            return Ok(read_versions);
        }
    }
}

fn strong(changes: impl IntoIterator<Item = Change>) -> Ring {
    let mut ring = Ring::new(STRONG, Epoch(1), EventualProgress::default(), None);
    changes.into_iter().for_each(|change| ring.push(change));
    ring
}

#[test]
fn a_watch_from_a_revision_gets_the_expiries_after_it() {
    let ring = strong([
        strong_change(Kind::Put, 3, 0, 1),
        strong_change(Kind::Put, 3, 1, 2),
        strong_change(Kind::Expire, 4, 0, 2),
        strong_change(Kind::Put, 5, 0, 3),
    ]);
    let head = head(6, 3);
    for (after, wanted) in [(0, &[1, 2, 2, 3][..]), (2, &[2, 3]), (3, &[])] {
        let mut cursor = ring.watch_from(Position::after(STRONG, Epoch(1), after)).unwrap();
        assert_eq!(read_versions(&ring, &mut cursor, head).unwrap(), wanted, "{after}");
        assert_eq!(cursor.position.log, LogPosition::Next(6, 0));
    }
}

#[test]
fn eviction_rejects_old_positions_and_overruns_slow_readers() {
    let mut ring = strong((1..=4).map(|at| strong_change(Kind::Put, at, 0, at)));
    let mut slow = ring.watch_from(Position::after(STRONG, Epoch(1), 0)).unwrap();
    assert!(ring.evict_oldest() && ring.evict_oldest());
    assert_eq!(read_versions(&ring, &mut slow, head(5, 4)), Err(Ended::Overrun));
    let from = |after| ring.watch_from(Position::after(STRONG, Epoch(1), after));
    assert!(from(1).is_none());
    assert_eq!(read_versions(&ring, &mut from(2).unwrap(), head(5, 4)).unwrap(), [3, 4]);
    let oldest = ring.oldest(head(5, 4));
    assert_eq!((oldest.revision, oldest.log), (2, LogPosition::Next(2, 1)));
    assert!(ring.watch_from(oldest).is_some());
}

#[test]
fn a_mode_switch_ends_a_watch_after_all_earlier_changes() {
    let mut ring = strong([strong_change(Kind::Put, 1, 0, 1)]);
    let mut cursor = ring.watch_from_now(head(2, 1));
    assert!(read_versions(&ring, &mut cursor, head(2, 1)).unwrap().is_empty());
    ring.push(strong_change(Kind::Put, 2, 0, 2));
    ring.set_period(EVENTUAL, Epoch(2), 2, EventualProgress::default);
    ring.push(eventual_change("k", 1, 1, 3));
    let batch = ring.read_changes(&mut cursor, &all_keys(), head(4, 2)).unwrap();
    assert_eq!((batch.changes.len(), batch.more), (1, true));
    let ended = ring.read_changes(&mut cursor, &all_keys(), head(4, 2)).unwrap_err();
    let (time, epoch) = (EVENTUAL, Epoch(2));
    assert_eq!(ended, Ended::ModeSwitched { time, epoch });
    // A watch resumed from that position misses nothing.
    let mut resumed = ring.watch_from(cursor.position).unwrap();
    assert_eq!(read_versions(&ring, &mut resumed, head(4, 2)).unwrap(), [3]);
}

/// Regression: a watch from a revision before two switches started in the current period, and skipped the changes in
/// between.
#[test]
fn a_watch_from_before_a_switch_gets_all_later_changes() {
    const AGAIN: Period = Period { since: Epoch(3), eventual: false };
    let mut ring = strong([strong_change(Kind::Put, 1, 0, 1), strong_change(Kind::Put, 2, 0, 2)]);
    ring.set_period(EVENTUAL, Epoch(2), 2, EventualProgress::default);
    ring.push(eventual_change("k", 1, 1, 3));
    // Writes to the region's other namespaces advance the revision meanwhile.
    ring.set_period(AGAIN, Epoch(4), 6, EventualProgress::default);
    let mut later = strong_change(Kind::Put, 9, 0, 7);
    (later.epoch, later.since) = (Epoch(4), AGAIN.since);
    ring.push(later);
    let from = |ring: &Ring, revision| {
        let mut cursor = ring.watch_from(ring.position_after(revision)?)?;
        Some(read_versions(ring, &mut cursor, head(10, 7)).unwrap())
    };
    assert_eq!(from(&ring, 0).unwrap(), [1, 2, 3, 7]);
    assert_eq!(from(&ring, 1).unwrap(), [2, 3, 7]);
    assert_eq!(from(&ring, 2).unwrap(), [3, 7]);
    assert_eq!(from(&ring, 6).unwrap(), [7]);
    assert_eq!(from(&ring, 7).unwrap(), [0; 0]);
    // The position, and so its token, names the earlier period.
    let position = ring.position_after(1).unwrap();
    assert_eq!((position.time, position.epoch), (STRONG, Epoch(1)));
    // Evicted changes are not skipped silently.
    ring.evict_oldest();
    ring.evict_oldest();
    assert_eq!(from(&ring, 1), None);
    assert_eq!(from(&ring, 2).unwrap(), [3, 7]);
}

#[test]
fn a_snapshot_ends_watches_and_evicts_earlier_changes() {
    let mut ring = strong([strong_change(Kind::Put, 1, 0, 1)]);
    let mut cursor = ring.watch_from_now(head(2, 1));
    let before = cursor.position.clone();
    let evicted =
        Evicted { time: STRONG, next: (9, 0), revision: 8, local: EventualProgress::default() };
    ring.replace(STRONG, Epoch(1), EventualProgress::default(), evicted);
    assert_eq!(read_versions(&ring, &mut cursor, head(9, 8)), Err(Ended::Replaced));
    assert!(ring.watch_from(before).is_none());
    assert!(ring.watch_from(Position::after(STRONG, Epoch(1), 8)).is_some());
}

#[test]
fn a_resumed_eventual_watch_skips_superseded_changes() {
    let mut ring = Ring::new(EVENTUAL, Epoch(2), EventualProgress::default(), None);
    for change in [
        eventual_change("k", 1, 1, 1),
        eventual_change("k", 2, 1, 2),
        eventual_change("other", 1, 2, 3),
    ] {
        ring.push(change);
    }
    let seen = |vector| Position { vector, ..Position::after(EVENTUAL, Epoch(2), 0) };
    // The client received the second write from a replica that applied it before the first.
    let mut cursor = ring.watch_from(seen(vector(&[(2, 1)]))).unwrap();
    assert_eq!(read_versions(&ring, &mut cursor, head(0, 0)).unwrap(), [3]);
    // A write that arrives now is delivered, although the client has seen it elsewhere.
    let mut cursor = ring.watch_from(seen(vector(&[(1, 2), (2, 2)]))).unwrap();
    ring.push(eventual_change("k", 2, 2, 9));
    assert_eq!(read_versions(&ring, &mut cursor, head(0, 0)).unwrap(), [9]);
}

#[test]
fn eventual_expiries_are_delivered_unless_already_seen() {
    let mut ring = Ring::new(EVENTUAL, Epoch(2), EventualProgress::default(), None);
    let mut expiry = eventual_change("k", 1, 1, 7);
    expiry.kind = Kind::Expire;
    if let At::Eventual { expired_ms, .. } = &mut expiry.at {
        *expired_ms = 100;
    }
    ring.push(expiry);
    let seen = |sequence, delivered_ms| Position {
        vector: vector(&[(1, sequence)]),
        expired_through_ms: delivered_ms,
        ..Position::after(EVENTUAL, Epoch(2), 0)
    };
    for (position, wanted) in [
        (seen(1, Some(100)), &[][..]),
        (seen(1, Some(99)), &[7]),
        (seen(1, None), &[7]),
        (seen(0, Some(200)), &[7]),
    ] {
        let mut cursor = ring.watch_from(position.clone()).unwrap();
        assert_eq!(read_versions(&ring, &mut cursor, head(0, 0)).unwrap(), wanted, "{position:?}");
    }
    assert!(ring.evict_oldest());
    assert!(ring.watch_from(seen(1, Some(99))).is_none());
    assert!(ring.watch_from(seen(1, Some(100))).is_some());
    assert!(ring.watch_from(seen(0, Some(100))).is_none());
}

#[test]
fn a_session_token_identifies_its_period() {
    let fence = |epoch| Fence { epoch: Epoch(epoch), vector: VersionVector::new() };
    let state = NamespaceState {
        epoch: Epoch(9),
        fences: vec![fence(4), fence(8)],
        ..NamespaceState::new(Mode::Eventual)
    };
    let time_since = |first, token: &SessionToken, state: &NamespaceState| {
        let time = Position::of_session(token, state, Epoch(first)).unwrap().time;
        (time.since.0, time.eventual)
    };
    let time = |token: &SessionToken, state: &NamespaceState| time_since(1, token, state);
    let token = |epoch| SessionToken::new(REGION, NAMESPACE, Epoch(epoch));
    for (epoch, wanted) in [
        (1, (0, false)),
        (2, (0, true)),
        (4, (4, false)),
        (5, (4, true)),
        (8, (8, false)),
        (9, (8, true)),
    ] {
        assert_eq!(time(&token(epoch), &state), wanted, "{epoch}");
    }
    let eventual = NamespaceState::new(Mode::Eventual);
    assert_eq!(time(&token(1), &eventual), (0, true));
    // Regression: after a namespace was deleted and recreated, a resumed watch received nothing.
    let again = NamespaceState::installed(Mode::Strong, 7);
    assert_eq!(time_since(7, &token(7), &again), (0, false));
    let switched = NamespaceState::installed(Mode::Eventual, 8);
    assert_eq!(time_since(7, &token(7), &switched), (0, false));
    assert_eq!(time_since(7, &token(8), &switched), (0, true));
    let evicted = NamespaceState {
        fences: (11..19).map(fence).collect(),
        epoch: Epoch(18),
        ..NamespaceState::new(Mode::Strong)
    };
    assert!(Position::of_session(&token(5), &evicted, Epoch::FIRST).is_none());
}

/// A strong namespace has no local data for a snapshot to replace. It therefore counted as unchanged, and its watches
/// skipped the changes that the snapshot brought.
#[test]
fn a_snapshot_ends_the_watches_of_a_strong_namespace() {
    let mut region =
        RegionState::empty(raft::RegionDescriptor { id: REGION.0, ..Default::default() });
    region.namespaces.insert(NAMESPACE, NamespaceState::new(Mode::Strong));
    let none = |_| Err("no eventual namespace is here");
    let history = History::open(&region, none).unwrap();
    let mut cursor = history.watch(NAMESPACE, Mode::Strong, Begin::Now).unwrap();
    let before = Begin::After(cursor.position.clone());

    let state = NamespaceState { changed: Some((7, 1)), ..NamespaceState::new(Mode::Strong) };
    region.namespaces.insert(NAMESPACE, state);
    (region.applied, region.revision) = (Some(log_id(1, 9)), 4);
    history.replace(&region, &[NAMESPACE].into(), none).unwrap();
    let read = history.read_changes(NAMESPACE, &mut cursor, &all_keys());
    assert_eq!(read.unwrap_err(), Ended::Replaced);
    assert!(history.watch(NAMESPACE, Mode::Strong, before).is_err());
}

#[test]
fn positions_after_the_last_change_survive_a_restart() {
    let mut region =
        RegionState::empty(raft::RegionDescriptor { id: REGION.0, ..Default::default() });
    region.applied = Some(log_id(1, 9));
    let held = |region: &RegionState, index, nth| {
        let none = |_| Err("no eventual namespace is here");
        let history = History::open(region, none).unwrap();
        let position =
            Position { log: LogPosition::Next(index, nth), ..Position::after(STRONG, Epoch(1), 0) };
        let begun = history.watch(NAMESPACE, Mode::Strong, Begin::After(position));
        begun.is_ok()
    };
    for (changed, positions) in [
        (Some((5, 2)), [((5, 1), false), ((5, 2), true), ((6, 0), true)]),
        // Nothing has changed yet.
        (Some((1, 0)), [((0, 0), false), ((1, 0), true), ((6, 0), true)]),
        // The position of the last change is unknown.
        (None, [((5, 2), false), ((9, 1), false), ((10, 0), true)]),
    ] {
        let state = NamespaceState { changed, ..NamespaceState::new(Mode::Strong) };
        let stored = NamespaceState::from_row(&state.to_row()).unwrap();
        region.namespaces.insert(NAMESPACE, stored);
        for ((index, nth), expected) in positions {
            let found = held(&region, index, nth);
            assert_eq!(found, expected, "{changed:?}: ({index}, {nth})");
        }
    }
}

/// Regression: a scan's token does not cover the numbers that a restart skipped, so a watch from it failed as
/// compacted.
#[test]
fn skipped_numbers_do_not_count_as_evicted() {
    let mut local =
        crate::eventual::EventualState { vector: vector(&[(1, 65_600)]), ..Default::default() };
    local.skipped.add(store(1), 101, 65_600);
    let state = NamespaceState::new(Mode::Eventual);
    let evicted = super::all_evicted(&state, Some(&local), head(1, 0));
    assert_eq!(evicted.local.vector, vector(&[(1, 100)]));
}

#[test]
fn memory_is_bounded_whatever_is_written() {
    let history = History::default();
    history.bound(10);
    let state = NamespaceState::new(Mode::Strong);
    let states = |from| [(NamespaceId(from), &state), (NamespaceId(from + 1), &state)];
    let big = |index| {
        let record = Record { value: vec![0; 4 << 20].into(), ..Record::default() };
        let at = At::Log { index, nth: 0 };
        Change::new(Kind::Put, b"k", &record, Epoch(0), at)
    };
    for index in 1..40 {
        let changes = [7, 8].map(|namespace| (NamespaceId(namespace), big(index)));
        history.applied(head(index + 1, index), states(7).into_iter(), changes.into());
        assert!(history.bytes() <= HISTORY_BYTES);
    }
    for index in 40..100 {
        let small = (NamespaceId(9), strong_change(Kind::Put, index, 0, index));
        history.applied(head(index + 1, index), states(9).into_iter(), vec![small]);
    }
    assert_eq!(history.oldest(NamespaceId(9)).unwrap().revision, 89);

    history.limit_bytes(1 << 20, 10 << 20);
    assert!(history.bytes() <= 1 << 20);
    assert_eq!(history.oldest(NamespaceId(9)).unwrap().revision, 89, "the largest give way");
    for index in 100..110 {
        let changes = vec![(NamespaceId(7), big(index))];
        history.applied(head(index + 1, index), states(7).into_iter(), changes);
    }
    assert!((8 << 20..=10 << 20).contains(&history.bytes()));
}

/// A replica whose history starts at entry `began` and retains `max_changes` changes.
fn replica(changes: &[Change], began: u64, max_changes: usize, upto: u64) -> (Ring, Head) {
    let before = changes.iter().filter(|change| entry(change) < began);
    let evicted = Evicted {
        time: STRONG,
        next: (began, 0),
        revision: before.map(|change| change.revision).max().unwrap_or(0),
        local: EventualProgress::default(),
    };
    let mut ring = Ring::new(STRONG, Epoch(1), EventualProgress::default(), Some(evicted));
    let mut revision = 0;
    for change in changes.iter().filter(|change| entry(change) < upto) {
        revision = revision.max(change.revision);
        if entry(change) >= began {
            ring.push(change.clone());
        }
    }
    while ring.count() > max_changes && ring.evict_oldest() {}
    (ring, head(upto, revision))
}

fn entry(change: &Change) -> u64 {
    match change.at {
        At::Log { index, .. } => index,
        At::Eventual { .. } => 0,
    }
}

proptest! {
    /// However a strong watch moves between stores, it gets each change once, or learns that one was evicted.
    #[test]
    fn a_strong_watch_gets_every_change_once(
        entries in prop::collection::vec(0u32..4, 1..12),
        stores in prop::collection::vec((0u64..12, 1usize..30, 0u64..14, 0usize..4), 1..6),
    ) {
        let mut changes = Vec::new();
        for (index, count) in (1u64..).zip(&entries) {
            for nth in 0..*count {
                let revision = changes.len() as u64 + 1;
                changes.push(strong_change(Kind::Put, index, nth, revision));
            }
        }
        let end = entries.len() as u64 + 1;
        let (mut position, mut seen) = (Position::after(STRONG, Epoch(1), 0), Vec::new());
        for (began, max_changes, upto, reads) in stores.into_iter().chain([(0, 99, end, 99)]) {
            let (ring, head) = replica(&changes, began, max_changes, upto.min(end));
            // A store that is behind makes the watch wait.
            if head.revision < position.revision {
                continue;
            }
            let Some(mut cursor) = ring.watch_from(position.clone()) else { continue };
            for _ in 0..=reads {
                let batch = ring.read_changes(&mut cursor, &all_keys(), head).unwrap();
                seen.extend(batch.changes.iter().map(|change| change.version));
            }
            // Round-trip the position through a token.
            let token = WatchToken(vec![cursor.position.token(REGION, NAMESPACE)]).encode();
            let token = WatchToken::decode(&token).unwrap();
            let state = NamespaceState::new(Mode::Strong);
            position = Position::of_watch(token.cursor(REGION).unwrap(), &state, Epoch::FIRST).unwrap();
            prop_assert_eq!(position.log, cursor.position.log);
        }
        let wanted: Vec<u64> = (1..=changes.len() as u64).collect();
        prop_assert_eq!(seen, wanted);
    }

    /// However an eventual watch moves between replicas, its last change for each key is the final value, once the last
    /// replica has every write.
    #[test]
    fn an_eventual_watch_converges_to_the_final_values(
        writes in prop::collection::vec((1u64..4, 0u8..3), 1..14),
        stores in prop::collection::vec(prop::collection::vec(1u64..4, 0..14), 1..5),
    ) {
        let mut logs: BTreeMap<u64, Vec<Change>> = BTreeMap::new();
        for (timestamp, (origin, key)) in (1u64..).zip(writes) {
            let log = logs.entry(origin).or_default();
            let key = format!("k{key}");
            log.push(eventual_change(&key, origin, log.len() as u64 + 1, timestamp));
        }
        let everything: Vec<u64> = (1..4).flat_map(|origin| vec![origin; 14]).collect();
        let mut position = Position::after(EVENTUAL, Epoch(2), 0);
        let mut seen: BTreeMap<Bytes, u64> = BTreeMap::new();
        let mut replica_values: BTreeMap<Bytes, u64> = BTreeMap::new();
        for order in stores.into_iter().chain([everything]) {
            let mut ring = Ring::new(EVENTUAL, Epoch(2), EventualProgress::default(), None);
            let mut applied = VersionVector::new();
            replica_values.clear();
            let mut cursor = None;
            for (at, origin) in order.iter().enumerate() {
                // Apply half of the writes before the watch starts, and the rest after.
                if at == order.len() / 2 {
                    cursor = ring.watch_from(position.clone());
                }
                let log = logs.get(origin).map_or(&[][..], |log| log);
                let next = applied.get(store(*origin));
                let Some(change) = log.get(next as usize) else { continue };
                applied.raise(store(*origin), next + 1);
                let existing = replica_values.get(change.pair.key()).copied().unwrap_or(0);
                let wins = change.version > existing;
                if wins {
                    replica_values.insert(Bytes::copy_from_slice(change.pair.key()), change.version);
                    ring.push(change.clone());
                }
                let local = EventualProgress { vector: applied.clone(), expired_through_ms: 0 };
                ring.mark(local, Epoch(2), wins);
            }
            let Some(mut cursor) = cursor.or_else(|| ring.watch_from(position.clone())) else {
                return Err(TestCaseError::fail("nothing was let go"));
            };
            loop {
                let batch = ring.read_changes(&mut cursor, &all_keys(), head(0, 0)).unwrap();
                for change in &batch.changes {
                    seen.insert(Bytes::copy_from_slice(change.pair.key()), change.version);
                }
                if !batch.more {
                    break;
                }
            }
            position = cursor.position;
        }
        prop_assert_eq!(seen, replica_values);
    }
}

#[test]
fn a_held_batch_is_neither_delivered_nor_covered_by_the_position() {
    let applied =
        |sequence| EventualProgress { vector: vector(&[(1, sequence)]), expired_through_ms: 0 };
    let mut ring = Ring::new(EVENTUAL, Epoch(2), EventualProgress::default(), None);
    let mut cursor = ring.watch_from_now(head(1, 0));
    for batch in 1..=3 {
        ring.hold(batch);
        ring.push(eventual_change("k", 1, batch, batch));
        ring.mark(applied(batch), Epoch(2), true);
    }
    let mut release = |batch| {
        ring.release(batch);
        let delivered = read_versions(&ring, &mut cursor, head(1, 0)).unwrap();
        (delivered, cursor.position.vector.get(store(1)))
    };
    assert_eq!(release(2), (vec![], 0));
    assert_eq!(release(1), (vec![1, 2], 2));
    assert_eq!(release(3), (vec![3], 3));
}
