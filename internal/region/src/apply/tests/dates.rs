//! Tests how a strong namespace moves its dates when the clock lead changes.

use super::*;
use crate::dates;
use rdb_storage::{Family, KeyRange, Scan, StorageError, View};
use rdb_types::{Deadline, Shift};

fn dated(key: &[u8], at_ms: u64) -> WriteOp {
    WriteOp { expires_at_ms: T0 + at_ms, date_lead_ms: Some(0), ..put(key, b"v") }
}

impl Region {
    fn pending_dates(&self, lead_ms: i64, at_ms: u64) -> Vec<Bytes> {
        let namespaces = self.state.namespaces.keys().map(|id| (*id, T0 + at_ms));
        let found =
            dates::pending(&self.engine, self.state.home(), namespaces, |it| it.0 != lead_ms);
        found.unwrap().map_or_else(Vec::new, |(_, rows)| rows)
    }

    fn tick_with(&mut self, dates: Vec<Bytes>, clock_lead_ms: i64, at_ms: u64) {
        let tick = raft::Tick { timestamp: timestamp(at_ms).0, dates, clock_lead_ms };
        self.run(command::Kind::Tick(tick));
        self.assert_counts();
    }

    /// Returns the number of ticks that it takes.
    fn follow(&mut self, lead_ms: i64, at_ms: u64) -> usize {
        let mut tick = || {
            let dates = Some(self.pending_dates(lead_ms, at_ms)).filter(|it| !it.is_empty())?;
            self.tick_with(dates, lead_ms, at_ms);
            Some(())
        };
        std::iter::from_fn(&mut tick).take(100).count()
    }
}

#[test]
fn dates_move_in_both_directions_and_the_earliest_first() {
    let (mut region, key) = (Region::new(), |number: u64| (999 - number).to_string());
    region.writes(1, (0..600).map(|it| dated(key(it).as_bytes(), 1000 + it)).collect());
    region.writes(2, vec![dated(b"past", 5), WriteOp { ttl_ms: 1000, ..put(b"lifetime", b"v") }]);
    let deadline = |region: &Region, key: &str| region.get(key.as_bytes()).map(|it| it.deadline());

    region.tick_with(region.pending_dates(7000, 10), 7000, 10);
    assert_eq!(deadline(&region, &key(0)), Some(Deadline::date(T0 + 1000, Shift(7000))));
    assert_eq!(deadline(&region, &key(599)), Some(Deadline::date(T0 + 1599, Shift(0))));
    for (lead_ms, ticks) in [(7000, 2), (7000, 0), (300, 3)] {
        assert_eq!(region.follow(lead_ms, 20), ticks);
        for number in 0..600 {
            let expected = Deadline::date(T0 + 1000 + number, Shift(lead_ms));
            assert_eq!(deadline(&region, &key(number)), Some(expected));
        }
    }
    assert_eq!(deadline(&region, "past"), None);
    assert_eq!(deadline(&region, "lifetime"), Some(Deadline::at(T0 + 1002)));
    region.tick_with(Vec::new(), 0, 5000);
    assert_eq!(region.expiry_rows(), 0);
}

#[test]
fn a_batch_is_bounded_in_bytes_and_comes_from_the_most_urgent_namespace() {
    let mut region = Region::new();
    let install = raft::InstallNamespace { namespace_id: 2, mode: 1, ..Default::default() };
    region.run(command::Kind::InstallNamespace(install));
    region.write(1, dated(b"distant", 9000)).unwrap();
    let large =
        |key| WriteOp { namespace_id: 2, value: vec![0; 3 << 20].into(), ..dated(key, 1000) };
    region.writes(2, vec![large(b"a"), large(b"b"), large(b"c")]);
    let keys =
        region.pending_dates(7000, 3).into_iter().map(|it| layout::parse_date(&it).unwrap().0);
    assert_eq!(Vec::from_iter(keys), [b"a", b"b"].map(|it| GlobalKey::new(NamespaceId(2), it)));
}

#[test]
fn a_write_between_the_choice_and_the_tick_keeps_its_expiry() {
    let mut region = Region::new();
    region.writes(1, vec![dated(b"a", 1000), dated(b"b", 1000)]);
    let chosen = region.pending_dates(7000, 1);
    region.writes(2, vec![put(b"a", b"new"), WriteOp { ttl_ms: 998, ..put(b"b", b"new") }]);
    region.tick_with(chosen, 7000, 3);
    let deadlines = [b"a", b"b"].map(|key| region.get(key).unwrap().deadline());
    assert_eq!(deadlines, [Deadline::NEVER, Deadline::at(T0 + 1000)]);
}

#[test]
fn no_index_row_outlives_a_clear_or_its_date() {
    let mut region = Region::new();
    region.write(1, dated(b"a", 1000)).unwrap();
    let record = region.get(b"a").unwrap();
    region.write(2, op(Kind::Clear, b"", b"")).unwrap();
    assert_eq!(region.expiry_rows(), 0);

    // As a split leaves it.
    let (mut batch, moved_away) = (WriteBatch::new(), GlobalKey::new(NamespaceId::DEFAULT, b"z"));
    let row = layout::date_row(region.state.home(), &moved_away, &record).unwrap();
    batch.put(Family::Expiry, row, []);
    region.engine.write(&batch).unwrap();
    assert_eq!([region.follow(0, 999), region.follow(0, 1000), region.expiry_rows()], [0, 1, 0]);
}

#[test]
fn due_dates_are_listed_once_and_move_without_advancing_the_time() {
    let mut region = Region::new();
    region.writes(1, (0..300).map(|it| dated(it.to_string().as_bytes(), 1000 + it)).collect());
    let moved = WriteOp { date_lead_ms: Some(7000), ..dated(b"moved", 1000) };
    region.writes(2, vec![dated(b"passed", 500), dated(b"distant", 60_000), moved]);
    assert_eq!(dates::Due::default().next(Shift(0), T0), None);
    let due = dates::Due::default().next(Shift(7000), T0 + 5000).unwrap();
    assert_eq!(due.next(Shift(7000), T0 + 6000), None);
    assert!(due.next(Shift(7000), T0 + 6001).is_some() && due.next(Shift(8000), T0).is_some());

    let namespace = NamespaceId(put(b"", b"").namespace_id);
    let batches = due.batches(&region.engine, region.state.home(), namespace, T0 + 500);
    let batches = Vec::from_iter(batches.map(Result::unwrap));
    assert_eq!(Vec::from_iter(batches.iter().map(Vec::len)), [256, 44]);
    let next = due.next(Shift(7000), T0 + 60_000).unwrap();
    let later = next.batches(&region.engine, region.state.home(), namespace, 0);
    assert_eq!(Vec::from_iter(later.map(|it| it.unwrap().len())), [1]);
    for dates in batches {
        region.run(command::Kind::Tick(raft::Tick { timestamp: 0, dates, clock_lead_ms: 7000 }));
    }
    assert_eq!(region.state.last_timestamp.unix_ms(), T0 + 2);
    region.tick_with(Vec::new(), 0, 5000);
    let exists = |key: &str| region.get(key.as_bytes()).is_some();
    assert_eq!(["0", "299", "distant", "passed"].map(exists), [true, true, true, false]);
}

#[test]
fn an_unreadable_record_keeps_no_other_date_from_being_postponed() {
    struct Corrupt<'a>(&'a dyn View);
    impl View for Corrupt<'_> {
        fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
            match key.ends_with(b"bad") {
                true => Err(StorageError::corruption("a block", "its checksum is wrong")),
                false => self.0.get(family, key),
            }
        }

        fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
            self.0.scan(family, range, reverse)
        }
    }
    let mut region = Region::new();
    region.writes(1, vec![dated(b"a", 1000), dated(b"bad", 1001), dated(b"c", 1002)]);
    let (view, home) = (Corrupt(&region.engine), region.state.home());
    let namespace = NamespaceId(put(b"", b"").namespace_id);
    let due = dates::Due::default().next(Shift(7000), T0 + 5000).unwrap();
    let rows = due.batches(&view, home, namespace, 0).flat_map(Result::unwrap);
    let keys = rows.map(|it| layout::parse_date(&it).unwrap().0.user_key());
    assert_eq!(Vec::from_iter(keys), ["a", "c"]);
    assert!(dates::pending(&view, home, [(namespace, 0)], |_| true).is_err());
}
