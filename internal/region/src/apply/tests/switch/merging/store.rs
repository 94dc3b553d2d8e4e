//! One of the three stores, and the invariants of its rows.

use super::commands::number_in;
use super::*;
use crate::eventual::checkpoints::Checkpoints;
use crate::eventual::{Report, Reports, listing};
use prost::Message;
use rdb_proto::raft::{ConflictRow, OriginEntry};
use rdb_types::collection::{MEMBER_AT, index_of, parse_row_key, row_key};

pub(super) struct Store {
    pub(super) me: StoreId,
    pub(super) skew_ms: u64,
    pub(super) replica: Replica,
    pub(super) local: EventualState,
    pub(super) checkpoints: Checkpoints,
    pub(super) reports: Reports,
    pub(super) max_hidden_bytes: usize,
}

impl Store {
    pub(super) fn new(at: usize, skew_ms: u64) -> Store {
        Store {
            me: StoreId::new(at as u64 + 1).unwrap(),
            skew_ms,
            replica: Replica::strong(),
            local: EventualState::default(),
            checkpoints: Checkpoints::default(),
            reports: Reports::default(),
            max_hidden_bytes: usize::MAX,
        }
    }

    /// Loads the state that a switch has written.
    pub(super) fn reload(&mut self) {
        self.local = self.replica.local();
    }

    pub(super) fn with_applier<T>(
        &mut self,
        work: impl FnOnce(&mut EventualApplier<'_>) -> T,
    ) -> T {
        let engine = &self.replica.region.engine;
        let ids = load_ids(REGION, engine).unwrap();
        let mut applier = EventualApplier::new(self.me, REGION, engine, ids);
        applier.resume(std::mem::take(&mut self.checkpoints));
        applier.list_hidden_within(self.max_hidden_bytes);
        applier.with(ONE, || self.local.clone());
        let result = work(&mut applier);
        let mut applied = applier.finish();
        engine.write(&applied.batch).unwrap();
        self.checkpoints = applied.checkpoints;
        if let Some(state) = applied.states.remove(&ONE) {
            self.local = state;
            self.check();
        }
        result
    }

    pub(super) fn others(&self) -> BTreeSet<StoreId> {
        (1..=3).filter_map(StoreId::new).filter(|other| *other != self.me).collect()
    }

    pub(super) fn report(&self) -> Report {
        Report {
            epoch: self.replica.namespace().epoch,
            vector: self.local.vector.clone(),
            digest: self.local.digest,
            expired_through_ms: self.local.expired_through_ms,
            partial: !self.local.partial.is_empty(),
            is_sweeping: self.local.unswept_rows > 0,
            ..Report::default()
        }
    }

    pub(super) fn records(&self) -> BTreeMap<Bytes, Record> {
        let range = KeyRange { start: GlobalKey::namespace_start(ONE), end: None };
        sweep::stored(&self.replica.region.engine, &range).map(Result::unwrap).collect()
    }

    pub(super) fn conflicts(&self) -> Vec<ConflictRow> {
        listing::listed(&self.replica.region.engine, REGION, ONE, None)
            .map(Result::unwrap)
            .collect()
    }

    pub(super) fn entries(&self, origin: StoreId, after: u64) -> Vec<(OriginEntry, Bytes)> {
        let range = eventual_layout::entries(REGION, ONE, origin, after + 1, u64::MAX - 1);
        let stored = self.replica.region.engine.scan(Family::OriginLog, &range, false);
        let encoded = stored.map(|row| row.unwrap().1);
        encoded.map(|it| (OriginEntry::decode(it.clone()).unwrap(), it)).collect()
    }

    /// The value of a key at a Unix time.
    pub(super) fn read(&self, key: usize, now_ms: u64) -> Option<Value> {
        let records = self.records();
        let is_live = |it: &&Record| !it.tombstone && !(1..=now_ms).contains(&it.expires_at_ms);
        let record = records.get(KEYS[key]).filter(is_live)?;
        let member = |(subkey, value): (Bytes, Bytes)| {
            let kind = RecordKind::of_member(&subkey)?;
            let element = u16::from_be_bytes(subkey[MEMBER_AT..].try_into().unwrap());
            Some((element, number_in(kind, &value)))
        };
        let elements = match record.kind {
            RecordKind::String => BTreeMap::from([(0, number_in(record.kind, &record.value))]),
            _ => visible_rows(&records, KEYS[key]).into_iter().filter_map(member).collect(),
        };
        Some(Value { kind: record.kind, elements, expires_at_ms: record.expires_at_ms })
    }

    /// Whether nothing is left to expire by a Unix time, to sweep or to collect.
    pub(super) fn is_clean(&self, now_ms: u64) -> bool {
        let engine = &self.replica.region.engine;
        let indexes =
            [layout::all_dead(REGION, ONE), layout::expiring_through(REGION, ONE, now_ms)];
        let is_live = |it: &Record| !it.tombstone && !(1..=now_ms).contains(&it.expires_at_ms);
        self.local.unswept_rows == 0
            && self.records().values().all(is_live)
            && indexes.iter().all(|it| engine.scan(Family::Expiry, it, false).next().is_none())
    }

    /// Checks the totals, the headers' counts and the index rows, and that hidden rows await a sweep.
    fn check(&self) {
        let (local, mut live) = (&self.local, self.records());
        live.retain(|_, record| local.is_live(record));
        let (mut digest, mut keys, mut bytes, mut collections) = (Digest::default(), 0, 0, 0);
        let mut visible = 0;
        for (key, record) in &live {
            digest.add(key, record);
            keys += record.key_count();
            bytes += record.size_bytes(key);
            let Some(header) = record.header() else { continue };
            let rows = visible_rows(&live, key);
            let is_member = |subkey: &Bytes| RecordKind::of_member(subkey) == Some(record.kind);
            let members = rows.iter().filter(|(subkey, _)| is_member(subkey));
            assert_eq!(members.clone().count() as u64, header.count, "the count of {key:?}");
            let deadline = |subkey| live[&row_key(key, subkey)].expires_at_ms;
            let index: BTreeSet<Bytes> = members
                .filter_map(|(subkey, value)| index_of(subkey, value, deadline(subkey)))
                .collect();
            let other_rows: BTreeSet<Bytes> =
                rows.keys().filter(|subkey| !is_member(subkey)).cloned().collect();
            assert_eq!(other_rows, index, "the index of {key:?}");
            collections += 1;
            visible += rows.len() as u64;
        }
        let stored = (local.digest, local.keys, local.bytes, local.collections);
        assert_eq!(stored, (digest, keys, bytes, collections), "the totals of {live:?}");
        let has_hidden_rows = live.len() as u64 > keys + visible;
        assert!(!has_hidden_rows || local.unswept_rows > 0, "rows have leaked: {live:?}");
    }
}

/// The values of the rows that an owner's header does not hide, by subkey.
fn visible_rows(records: &BTreeMap<Bytes, Record>, owner: &[u8]) -> BTreeMap<Bytes, Bytes> {
    let cleared_at = records[owner].header().unwrap().cleared_at;
    let rows = records.iter().filter(|(_, row)| !row.tombstone && row.timestamp > cleared_at);
    rows.filter_map(|(key, row)| {
        let (of, subkey) = parse_row_key(key)?;
        (of[..] == *owner).then(|| (subkey, row.value.clone()))
    })
    .collect()
}
