use super::*;
use crate::scrub::{Scrub, Step};
use crate::sweep::Sweep;
use rdb_proto::raft::{DeferredRows, RegionRow, RestoreRow, Shard, restore_row::Phase};
use rdb_storage::{Engine, MemoryEngine, WriteBatch};
use rdb_types::collection::{Header, encode_score, index_subkey, member_subkey, row_key};
use rdb_types::deadlines::{self, Deadlines};
use std::collections::BTreeMap;

const REGION: RegionId = RegionId(2);
const NAMESPACE: NamespaceId = NamespaceId::DEFAULT;
const CLEARED_AT: Timestamp = Timestamp(4);
const EXPIRED_MS: u64 = 1000;
const DEADLINE_MS: u64 = 2000;

/// The totals and the expiry index follow from `records`, so a change of those breaks no other rule.
struct Replica {
    records: BTreeMap<Bytes, Record>,
    state: NamespaceState,
    /// Written last.
    batch: WriteBatch,
}

fn global(key: &str) -> GlobalKey {
    GlobalKey::new(NAMESPACE, key.as_bytes())
}

fn item(index: u64) -> Vec<u8> {
    [&b"l"[..], &index.to_be_bytes()].concat()
}

fn entry(generation: u64, id: u128) -> Vec<u8> {
    [&b"e"[..], &generation.to_be_bytes(), &id.to_be_bytes()].concat()
}

fn scored(score: f64) -> Bytes {
    index_subkey(&encode_score(score), &[b'm'; 70_000])
}

fn bounds(score: f64) -> Vec<u8> {
    [&[137], &scored(score)[..137], &scored(score)[..137]].concat()
}

impl Replica {
    /// A consistent replica with one key of each type, and with dead records.
    fn new(mode: Mode) -> Replica {
        let state = NamespaceState { expired_through_ms: EXPIRED_MS, ..NamespaceState::new(mode) };
        let mut it = Replica { records: BTreeMap::new(), state, batch: WriteBatch::new() };
        it.key("string").expires_at_ms = DEADLINE_MS;
        it.key("expired").expires_at_ms = EXPIRED_MS;
        it.key("deleted").tombstone = true;
        it.row("deleted", &member_subkey(b's', b"m")).tombstone = true;

        let summary = Deadlines { count: 1, first_ms: DEADLINE_MS, last_ms: DEADLINE_MS };
        it.header(Kind::Hash, &summary.encode());
        it.row("hash", &member_subkey(b'h', b"f")).expires_at_ms = DEADLINE_MS;
        it.row("hash", &deadlines::subkey(DEADLINE_MS, b"f"));
        it.header(Kind::Set, &[]).expires_at_ms = EXPIRED_MS;
        it.row("set", &member_subkey(b's', b"m"));
        it.header(Kind::SortedSet, &bounds(2.0));
        it.row("zset", &member_subkey(b'z', &scored(2.0)[9..])).value = scored(2.0).slice(1..9);
        it.row("zset", &scored(2.0));
        it.header(Kind::List, &7u64.to_be_bytes());
        it.row("list", &item(7));
        let ids = [5, 5, 9, 0].map(u128::to_be_bytes).concat();
        it.header(Kind::Stream, &[ids, [8, 1, 3, 2].map(u64::to_be_bytes).concat()].concat());
        for subkey in [&entry(3, 5)[..], b"g", b"n", b"p"] {
            it.row("stream", subkey);
        }
        it
    }

    fn key(&mut self, key: impl Into<Bytes>) -> &mut Record {
        let new = Record { timestamp: Timestamp(CLEARED_AT.0 + 1), ..Record::default() };
        self.records.entry(key.into()).or_insert(new)
    }

    /// A header with one element, whose key is the name of its type.
    fn header(&mut self, kind: Kind, fields: &[u8]) -> &mut Record {
        let fields = Bytes::copy_from_slice(fields);
        let header = Header { cleared_at: CLEARED_AT, count: 1, fields, ..Header::default() };
        let record = self.key(kind.as_str());
        (record.kind, record.value) = (kind, header.encode());
        record
    }

    fn row(&mut self, owner: &str, subkey: &[u8]) -> &mut Record {
        let row = self.key(row_key(owner.as_bytes(), subkey));
        row.kind = Kind::Row;
        row
    }

    fn remove(&mut self, owner: &str, subkey: &[u8]) {
        self.records.remove(&row_key(owner.as_bytes(), subkey)).unwrap();
    }

    fn index(&mut self, at_ms: u64, key: &GlobalKey) {
        self.batch.put(Family::Expiry, layout::expiring(REGION, at_ms, key), []);
    }

    fn unindex_fields(&mut self) {
        let row = layout::expiring_fields(REGION, DEADLINE_MS, &global("hash"));
        self.batch.delete(Family::Expiry, row);
    }

    fn reach_deadline(&mut self) {
        let last_timestamp = Timestamp::ZERO.at_unix_ms_or_later(DEADLINE_MS).0;
        let row = RegionRow { last_timestamp, ..RegionRow::default() };
        self.batch.put(Family::Region, layout::region(REGION), row.encode_to_vec());
    }

    fn shard(&mut self, start: &'static str, end: &'static str) {
        self.state.shard = Some(Shard { start: start.into(), end: end.into(), ..Shard::default() });
    }

    fn restore(&mut self, phase: Phase) {
        self.state.restore = Some(RestoreRow { phase: phase.into(), ..RestoreRow::default() });
    }

    /// Also checks that a scrub finds the same, and no corruption.
    fn audit(self, unswept_rows: u64) -> Report {
        let (engine, mut batch, mut state) = (MemoryEngine::new(), WriteBatch::new(), self.state);
        for (key, record) in &self.records {
            let global = GlobalKey::new(NAMESPACE, key);
            batch.put(Family::Data, global.as_bytes(), record.encode());
            if state.counts(record) {
                state.digest.add(key, record);
                state.keys += record.key_count();
                state.bytes += record.size_bytes(key);
                layout::expiry_rows(REGION, &global, record)
                    .for_each(|row| batch.put(Family::Expiry, row, []));
            }
        }
        if state.mode == Mode::Eventual {
            let NamespaceState { digest, keys, bytes, expired_through_ms, .. } = state;
            EventualState {
                digest,
                keys,
                bytes,
                expired_through_ms,
                unswept_rows,
                ..Default::default()
            }
            .write_row(REGION, NAMESPACE, &mut batch);
            (state.keys, state.bytes, state.expired_through_ms) = (0, 0, 0);
        }
        let state_key = layout::region_namespace(REGION, NAMESPACE);
        batch.put(Family::Region, state_key, state.to_row().encode_to_vec());
        engine.write(&batch).unwrap();
        engine.write(&self.batch).unwrap();

        let descriptor = layout::descriptor(REGION.0, 0);
        let report = audit(&engine, &descriptor, NAMESPACE).unwrap();
        let mut scrub = Scrub::with_audit(&descriptor, NAMESPACE);
        while scrub.step(&engine).unwrap() != Step::Done {}
        assert_eq!(scrub.take_report().unwrap().findings, report.findings);
        report
    }
}

/// Asserts the findings after a change, in both modes.
#[track_caller]
fn finds(expected: &[(Rule, &str)], change: impl Fn(&mut Replica)) {
    for mode in [Mode::Strong, Mode::Eventual] {
        let mut replica = Replica::new(mode);
        change(&mut replica);
        let findings = replica.audit(0).findings;
        let found = findings.iter().map(|it| (it.rule, str::from_utf8(&it.key).unwrap()));
        assert_eq!(Vec::from_iter(found), expected, "{mode}: {findings:?}");
    }
}

#[test]
fn a_consistent_replica_has_no_findings() {
    finds(&[], |_| {});
    finds(&[], |it| _ = it.header(Kind::SortedSet, &[]));
    assert!(!Replica::new(Mode::Strong).audit(0).is_partial);
}

#[test]
fn a_live_key_lies_in_its_shard() {
    finds(&[(Rule::Shard, "hash"), (Rule::Shard, "zset")], |it| it.shard("list", "zset"));
}

#[test]
fn a_header_counts_its_visible_rows() {
    let member = member_subkey(b's', b"m");
    finds(&[(Rule::Header, "set")], |it| it.remove("set", &member));
    finds(&[(Rule::Header, "set")], |it| it.row("set", &member).tombstone = true);
    finds(&[(Rule::Header, "set")], |it| it.row("set", &member).timestamp = CLEARED_AT);
    finds(&[(Rule::Header, "set")], |it| _ = it.row("set", &member_subkey(b's', b"other")));
    finds(&[(Rule::Header, "list")], |it| _ = it.header(Kind::List, &8u64.to_be_bytes()));
    finds(&[(Rule::Header, "stream")], |it| it.remove("stream", &entry(3, 5)));
    finds(&[(Rule::Header, "stream")], |it| it.remove("stream", b"g"));
    finds(&[(Rule::Header, "malformed")], |it| it.key("malformed").kind = Kind::Hash);
}

#[test]
fn indexes_and_their_bounds_match_the_members() {
    finds(&[(Rule::Header, "zset")], |it| it.remove("zset", &scored(2.0)));
    finds(&[(Rule::Header, "zset")], |it| _ = it.header(Kind::SortedSet, &bounds(1.0)));
    finds(&[(Rule::Header, "zset")], |it| {
        it.header(Kind::SortedSet, &[]);
        it.row("zset", &scored(1.0));
    });
    finds(&[(Rule::Header, "hash")], |it| it.remove("hash", &deadlines::subkey(DEADLINE_MS, b"f")));
    for (count, first_ms, last_ms) in [(2, 2000, 2000), (1, 2001, 2001), (1, 1999, 1999)] {
        let fields = Deadlines { count, first_ms, last_ms }.encode();
        finds(&[(Rule::Header, "hash")], |it| _ = it.header(Kind::Hash, &fields));
    }
}

#[test]
fn a_hidden_row_needs_a_sweep() {
    let others = ["absent", "deleted", "string", "set"].map(|owner| (owner, item(7)));
    let items = [6, 8].map(|index| ("list", item(index)));
    let entries = [entry(3, 4), entry(2, 5)].map(|subkey| ("stream", subkey));
    for (owner, subkey) in others.into_iter().chain(items).chain(entries) {
        finds(&[(Rule::LeakedRows, owner)], |it| _ = it.row(owner, &subkey));
        finds(&[], |it| {
            let sweep = Sweep::of_header(&global(owner), it.row(owner, &subkey));
            it.records.insert(sweep.marker_key().user_key(), sweep.marker(DEADLINE_MS, None));
        });
    }
}

#[test]
fn a_provisional_expiry_hides_rows_without_a_marker() {
    for (unswept_rows, expected) in [(0, (1, false)), (1, (0, true))] {
        let mut replica = Replica::new(Mode::Eventual);
        replica.row("set", &member_subkey(b's', b"old")).timestamp = CLEARED_AT;
        replica.index(layout::AT_ONCE_MS, &global("set"));
        let report = replica.audit(unswept_rows);
        assert_eq!((report.count, report.is_partial), expected);
    }
}

#[test]
fn rows_may_be_missing_while_they_are_deferred_or_restored() {
    for (timestamp, expected) in [(0, &[(Rule::Header, "list")][..]), (5, &[])] {
        finds(expected, |it| {
            it.remove("list", &item(7));
            it.state.deferred =
                vec![DeferredRows { key: "list".into(), timestamp, ..Default::default() }];
        });
    }
    for (phase, expected) in
        [(Phase::Finished, &[(Rule::Header, "list")][..]), (Phase::Loading, &[])]
    {
        finds(expected, |it| {
            it.remove("list", &item(7));
            it.restore(phase);
        });
    }
}

#[test]
fn the_expiry_index_matches_the_records() {
    finds(&[(Rule::MissingExpiry, "string")], |it| {
        it.batch.delete(Family::Expiry, layout::expiring(REGION, DEADLINE_MS, &global("string")));
    });
    finds(&[(Rule::MissingExpiry, "hash")], Replica::unindex_fields);
    for key in ["absent", "string"] {
        finds(&[(Rule::StaleExpiry, key)], |it| it.index(3000, &global(key)));
    }
    finds(&[(Rule::StaleExpiry, "hash")], |it| {
        it.batch.put(Family::Expiry, layout::expiring_fields(REGION, 3000, &global("hash")), []);
    });
}

#[test]
fn ticks_restores_and_splits_leave_the_expiry_index_inexact() {
    finds(&[], |it| {
        it.key("hash").expires_at_ms = DEADLINE_MS;
        it.reach_deadline();
        it.unindex_fields();
    });
    finds(&[], |it| {
        it.restore(Phase::Finished);
        it.reach_deadline();
        it.unindex_fields();
        it.batch.put(Family::Expiry, layout::expiring_fields(REGION, 3000, &global("hash")), []);
    });
    finds(&[], |it| {
        it.shard("", "zz");
        it.index(3000, &global("zz"));
        it.index(3000, &Sweep::of_header(&global("zz"), &Record::default()).marker_key());
    });
}

#[test]
fn quotas_count_the_stored_bytes() {
    finds(&[(Rule::Usage, "")], |it| it.state.bytes = 1);
}

#[test]
fn a_report_is_bounded() {
    let mut replica = Replica::new(Mode::Strong);
    for number in 0..150 {
        replica.row(&format!("{number:9000}"), b"row");
    }
    let Report { findings, count, .. } = replica.audit(0);
    assert_eq!((findings.len(), findings[0].key.len(), count), (MAX_FINDINGS, KEY_BYTES, 150));
}
