//! Checks the order and the totals of a backup's blocks, and summarizes them.

use super::format::Decoder;
use crate::{output, text};
use bytes::Bytes;
use prost::Message;
use rdb_proto::backup::{Header, Namespace, Record, Trailer, block::Kind};
use rdb_proto::convert;
use rdb_status::text::bytes;
use rdb_status::text::mode;
use rdb_status::text::utc;
use rdb_types::NamespaceName;
use rdb_types::collection::{self, Kind as RecordKind};
use rdb_types::element::user_key;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::io::Read;

/// A summary of a backup.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) header: Header,
    pub(super) namespaces: Vec<Summary>,
}

/// A summary of one namespace in a backup.
#[derive(Debug, Default)]
pub(super) struct Summary {
    pub(super) namespace: Namespace,
    /// Strings and collections.
    pub(super) records: u64,
    pub(super) collections: u64,
    rows: u64,
    /// The key and the expiry time of the last record, if it belongs to a collection.
    owner: Option<(Bytes, u64)>,
    /// The size of the largest row in a request.
    pub(super) max_row_bytes: u64,
    pub(super) conflicts: u64,
    /// The total size of all records' keys and values.
    pub(super) bytes: u64,
    pub(super) max_key_bytes: u64,
    pub(super) max_value_bytes: u64,
}

/// Builds [`Contents`] block by block. Errors are messages for the user.
#[derive(Default)]
pub(super) struct Checker {
    header: Option<Header>,
    namespaces: Vec<Summary>,
    names: BTreeSet<String>,
    complete: bool,
}

impl Checker {
    pub(super) fn add(&mut self, block: &Kind) -> Result<(), String> {
        let expects_header = self.header.is_none();
        match (block, self.namespaces.last_mut()) {
            _ if self.complete => return Err("it has data after its end".to_owned()),
            (Kind::Header(header), _) if expects_header => self.header = Some(header.clone()),
            _ if expects_header => return Err("it has no header".to_owned()),
            (Kind::Namespace(namespace), _) => {
                let name = &namespace.name;
                let valid = NamespaceName::parse(name).is_ok()
                    && convert::mode(namespace.mode).is_some()
                    && convert::policies(namespace.policies.as_ref())
                        .is_ok_and(|it| it.check().is_ok());
                if !valid || !self.names.insert(name.clone()) {
                    return Err(format!("its namespace {name:?} is invalid or repeated"));
                }
                self.namespaces
                    .push(Summary { namespace: namespace.clone(), ..Summary::default() });
            }
            (Kind::Records(batch), Some(summary)) => {
                let has_kinds = self.header.as_ref().is_some_and(|header| header.format >= 2);
                batch.records.iter().try_for_each(|record| summary.add(record, has_kinds))?;
            }
            (Kind::Conflicts(batch), Some(summary)) => {
                for conflict in &batch.conflicts {
                    summary.conflicts += 1;
                    let key = user_key(&conflict.key);
                    if key != conflict.key {
                        let bytes = conflict.encoded_len() as u64;
                        summary.max_row_bytes = summary.max_row_bytes.max(bytes);
                    }
                    summary.measure(&key, &conflict.value)?;
                }
            }
            (Kind::Trailer(trailer), _) => {
                let counted = Trailer {
                    namespaces: self.namespaces.len() as u64,
                    records: self.namespaces.iter().map(|summary| summary.records).sum(),
                    conflicts: self.namespaces.iter().map(|summary| summary.conflicts).sum(),
                    rows: self.namespaces.iter().map(|summary| summary.rows).sum(),
                };
                if counted != *trailer {
                    return Err("its totals do not match its contents".to_owned());
                }
                self.complete = true;
            }
            _ => return Err("its blocks are out of order".to_owned()),
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<Contents, String> {
        match self.header {
            Some(header) if self.complete => Ok(Contents { header, namespaces: self.namespaces }),
            _ => Err("it is incomplete: the last block is missing".to_owned()),
        }
    }
}

impl Summary {
    fn add(&mut self, record: &Record, has_kinds: bool) -> Result<(), String> {
        let invalid = |what| Err(format!("its namespace {} has {what}", self.namespace.name));
        let kind = RecordKind::from_number(record.stored_kind());
        let Some(kind) = kind.filter(|kind| has_kinds || *kind == RecordKind::String) else {
            return invalid("a record of an unknown kind");
        };
        let identity = || Some((record.key.clone(), record.expires_at_ms));
        if kind == RecordKind::Row {
            if self.owner != identity() {
                return invalid("a row that does not follow its collection");
            }
            self.rows += 1;
            self.bytes += (record.subkey.len() + record.value.len()) as u64;
            self.max_row_bytes = self.max_row_bytes.max(record.encoded_len() as u64);
            return Ok(());
        }
        if kind.is_collection() && collection::Header::decode(record.value.clone()).is_none() {
            return invalid("a malformed collection");
        }
        self.owner = kind.is_collection().then(identity).flatten();
        self.records += 1;
        self.collections += u64::from(kind.is_collection());
        self.bytes += (record.key.len() + record.value.len()) as u64;
        self.measure(&record.key, if kind.is_collection() { &[] } else { &record.value[..] })
    }

    fn measure(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        if key.is_empty() {
            return Err(format!("its namespace {} has an empty key", self.namespace.name));
        }
        self.max_key_bytes = self.max_key_bytes.max(key.len() as u64);
        self.max_value_bytes = self.max_value_bytes.max(value.len() as u64);
        Ok(())
    }
}

impl Contents {
    /// Reads and checks a whole file.
    pub(super) fn read(input: impl Read) -> Result<Contents, String> {
        let (mut decoder, mut checker) = (Decoder::new(input)?, Checker::default());
        while let Some(block) = decoder.next()? {
            checker.add(&block)?;
        }
        checker.finish()
    }

    /// One warning for each kind of data that the backup lacks.
    pub(super) fn warnings(&self) -> Vec<String> {
        let missed = match self.header.stale_store {
            0 => Vec::from_iter(self.header.missed_stores.iter().map(|store| {
                format!("store {store} was unreachable or not ready: eventual writes that only it held are not in the backup")
            })),
            store => vec![format!(
                "this is a stale backup of store {store}: writes that it had not applied are missing, in strong namespaces too"
            )],
        };
        let skipped = self.header.skipped_namespaces.iter();
        let skipped = skipped
            .map(|name| format!("namespace {name:?} was being restored, and is not in the backup"));
        let absent = self.header.absent_namespaces.iter().map(|name| {
            format!("namespace {name:?} had no replica on that store, and is not in the backup")
        });
        let gaps = self.header.gaps.iter().map(|gap| {
            let (name, start, end) = (&gap.namespace, text::cell(&gap.start), text::cell(&gap.end));
            let part = gap.first_slot.map_or_else(|| format!("keys [{start}..{end})"), |first| format!("slots {first}-{}", gap.last_slot));
format!("the {part} of namespace {name:?} had no replica on that store, and are not in the backup")
        });
        let times =
            "the strong namespaces are in several regions, and are not from one point in time";
        let times = self.header.spans_times.then(|| times.to_owned());
        missed.into_iter().chain(times).chain(skipped).chain(absent).chain(gaps).collect()
    }

    /// Whether it lacks data of this namespace, or of any if none is given. A stale backup was asked to lack the latest writes.
    pub(super) fn is_partial(&self, only: Option<&str>) -> bool {
        let Header {
            gaps, absent_namespaces, skipped_namespaces, missed_stores, stale_store, ..
        } = &self.header;
        let has_missed = *stale_store == 0 && !missed_stores.is_empty();
        let namespaces = self.namespaces.iter().map(|it| &it.namespace);
        let eventual =
            namespaces.filter(|it| has_missed && it.mode() == rdb_proto::kv::Mode::Eventual);
        let with_gaps = gaps.iter().map(|gap| &gap.namespace).chain(eventual.map(|it| &it.name));
        let mut names = with_gaps.chain(absent_namespaces).chain(skipped_namespaces);
        names.any(|name| only.is_none_or(|only| only == name))
    }

    pub(super) fn text(&self) -> String {
        let rows = self.namespaces.iter().map(|summary| {
            vec![
                summary.namespace.name.clone(),
                mode(summary.namespace.mode).to_owned(),
                summary.records.to_string(),
                bytes(summary.bytes),
                summary.conflicts.to_string(),
            ]
        });
        let table =
            output::table(&["NAMESPACE", "MODE", "RECORDS", "SIZE", "CONFLICTS"], rows.collect());
        let created = utc(self.header.created_at_ms);
        let cluster = self.header.cluster_id.escape_debug();
        let collections = match self.namespaces.iter().map(|it| it.collections).sum::<u64>() {
            0 => String::new(),
            count => format!("\n\nrecords that are collections: {count}"),
        };
        format!("backup from cluster {cluster}, taken at {created}\n\n{table}{collections}")
    }

    pub(super) fn json(&self) -> Value {
        let namespaces = self.namespaces.iter().map(|summary| {
            json!({
                "name": summary.namespace.name,
                "mode": mode(summary.namespace.mode),
                "records": summary.records.to_string(),
                "collections": summary.collections.to_string(),
                "bytes": summary.bytes.to_string(),
                "conflicts": summary.conflicts.to_string(),
                "replicas": summary.namespace.replicas,
                "sharded": summary.namespace.sharded,
                "slot_shards": summary.namespace.slot_shards,
            })
        });
        let gaps = self.header.gaps.iter().map(|gap| {
            let mut json = Map::from_iter([("namespace".to_owned(), json!(gap.namespace))]);
            text::insert(&mut json, "start", &gap.start);
            text::insert(&mut json, "end", &gap.end);
            json.extend(gap.first_slot.map(|first| {
                ("slots".to_owned(), json!({ "first": first, "last": gap.last_slot }))
            }));
            json
        });
        json!({
            "format": self.header.format.max(1),
            "backup_id": self.header.backup_id,
            "cluster_id": self.header.cluster_id,
            "created_at_ms": self.header.created_at_ms.to_string(),
            "tokens": self.header.tokens.iter().map(|token| &token.name).collect::<Vec<_>>(),
            "stale": self.header.stale_store != 0,
            "missed_stores": self.header.missed_stores,
            "skipped_namespaces": self.header.skipped_namespaces,
            "absent_namespaces": self.header.absent_namespaces,
            "gaps": gaps.collect::<Vec<_>>(),
            "namespaces": namespaces.collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::{Encoder, MAGIC};
    use super::*;
    use rdb_proto::backup::{Block, Records};

    fn blocks() -> Vec<Kind> {
        let records = |key: &'static str| {
            let record =
                Record { key: key.into(), value: vec![7; 1000].into(), ..Record::default() };
            Kind::Records(Records { records: vec![record] })
        };
        vec![
            Kind::Header(Header::default()),
            Kind::Namespace(Namespace { name: "cart".into(), mode: 2, ..Namespace::default() }),
            records("a"),
            records("b"),
            Kind::Trailer(Trailer { namespaces: 1, records: 2, conflicts: 0, rows: 0 }),
        ]
    }

    fn frames(blocks: Vec<Kind>) -> Vec<Vec<u8>> {
        let mut encoder = Encoder::default();
        let frame = |kind| encoder.encode(&Block { kind: Some(kind) }).unwrap();
        blocks.into_iter().map(frame).collect()
    }

    fn read(frames: &[Vec<u8>]) -> Result<Contents, String> {
        Contents::read(&frames.concat()[..])
    }

    #[test]
    fn a_file_is_compressed_and_reads_back() {
        let frames = frames(blocks());
        assert!(frames.concat().len() < 500);
        let summary = &read(&frames).unwrap().namespaces[0];
        assert_eq!((summary.records, summary.bytes, summary.max_value_bytes), (2, 2002, 1000));
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let file = frames(blocks()).concat();
        for at in 0..file.len() {
            assert!(Contents::read(&file[..at]).is_err(), "truncated to {at}");
            for bit in 0..8 {
                let mut flipped = file.clone();
                flipped[at] ^= 1 << bit;
                assert!(Contents::read(&flipped[..]).is_err(), "bit {bit} of byte {at}");
            }
        }
        assert!(read(&[file, vec![0]]).is_err());
    }

    #[test]
    fn moved_and_missing_blocks_are_detected() {
        let mut swapped = frames(blocks());
        swapped.swap(2, 3);
        assert!(read(&swapped).unwrap_err().contains("checksum"));
        for (omitted, why) in
            [(0, "no header"), (1, "out of order"), (2, "totals"), (4, "incomplete")]
        {
            let mut blocks = blocks();
            blocks.remove(omitted);
            assert!(read(&frames(blocks)).unwrap_err().contains(why), "{why}");
        }
    }

    #[test]
    fn collections_need_format_2_and_rows_follow_their_header() {
        let record = |key: &'static str, kind: RecordKind| Record {
            key: key.into(),
            kind: kind as u32,
            value: collection::Header::default().encode(),
            ..Record::default()
        };
        let file = |format, records| {
            let mut blocks = blocks();
            blocks[0] = Kind::Header(Header { format, ..Header::default() });
            blocks[3] = Kind::Records(Records { records });
            blocks[4] = Kind::Trailer(Trailer { namespaces: 1, records: 2, conflicts: 0, rows: 1 });
            frames(blocks)
        };
        let (header, row) = (record("b", RecordKind::Set), record("b", RecordKind::Row));
        let good = file(2, vec![header.clone(), row.clone()]);
        assert!(good[0].starts_with(b"FLAREBAK\0\0\0\x02"));
        assert_eq!(read(&good).unwrap().namespaces[0].collections, 1);
        for (format, records, why) in [
            (0, vec![header.clone(), row.clone()], "unknown kind"),
            (2, vec![Record { kind: 8, ..row.clone() }], "unknown kind"),
            (2, vec![row.clone(), header.clone()], "does not follow"),
            (2, vec![header.clone(), record("c", RecordKind::Row)], "does not follow"),
            (2, vec![Record { value: "short".into(), ..header.clone() }, row], "malformed"),
            (2, vec![header], "totals"),
        ] {
            assert!(read(&file(format, records)).unwrap_err().contains(why), "{why}");
        }
    }

    #[test]
    fn a_newer_format_is_named() {
        let error = Contents::read(&b"FLAREBAK\0\0\0\x05"[..]).unwrap_err();
        assert!(error.contains("format version 5"), "{error}");
    }

    /// Mutates a file, and the blocks inside valid frames, which the checksums would otherwise shield.
    #[test]
    fn fuzz_backup_files() {
        let file = include_bytes!("../../../tests/fixtures/format-1.backup");
        let (mut decoder, mut blocks) = (Decoder::new(&file[..]).unwrap(), Vec::new());
        while let Some(kind) = decoder.next().unwrap() {
            blocks.extend(Block { kind: Some(kind) }.encode_length_delimited_to_vec());
        }
        rdb_testkit::fuzz::fuzz(&[file.to_vec(), blocks], |mut input| {
            let (mut encoder, mut framed) = (Encoder::default(), Vec::new());
            if input.starts_with(MAGIC) {
                framed = input.to_vec();
            }
            while !input.starts_with(MAGIC) && !input.is_empty() {
                framed.extend(
                    encoder.encode(&Block::decode_length_delimited(&mut input).ok()?).unwrap(),
                );
            }
            let contents = Contents::read(&framed[..]).ok()?;
            assert!(!contents.text().contains('\x1b') && contents.json().is_object());
            Some(())
        });
    }
}
