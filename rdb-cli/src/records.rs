//! The text formats of `flaredb export` and `flaredb import`. `docs/reference/formats.md` specifies them.

mod consul;
pub(crate) mod csv;
mod elements;
mod etcd;
mod expiry;
mod fields;
pub(crate) mod foreign;
pub(crate) mod jsonl;
mod open;
mod rows;
mod scanner;

pub(crate) use expiry::now_ms;
pub(crate) use open::{decompress, read};

use crate::location::Location;
use bytes::Bytes;
use clap::ValueEnum;
use rdb_proto::collections::{Element, element};
use rdb_types::collection::Kind;

/// The limit of a record's text. It fits the largest value or element with every byte escaped.
const MAX_TEXT_BYTES: u64 = 100 << 20;
const BOM: &[u8] = b"\xEF\xBB\xBF";

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileFormat {
    /// JSON Lines; import also reads a JSON array
    #[value(alias = "json")]
    Jsonl,
    /// Comma-separated values, with a header row
    Csv,
    /// The snapshot format of Redis and Valkey
    Rdb,
}

impl FileFormat {
    /// The format that a file's name implies.
    pub(crate) fn of(location: &Location) -> Option<FileFormat> {
        FileFormat::of_extension(&location.extension()?)
    }

    pub(crate) fn of_extension(extension: &str) -> Option<FileFormat> {
        match extension {
            "rdb" => Some(FileFormat::Rdb),
            "csv" => Some(FileFormat::Csv),
            "json" | "jsonl" | "ndjson" => Some(FileFormat::Jsonl),
            _ => None,
        }
    }
}

/// A string, or a part of a collection.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Record {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// Unix time; 0: never.
    pub(crate) expires_at_ms: u64,
    /// Takes the place of `value`.
    pub(crate) part: Option<Part>,
    /// Whether it expires with a lease of etcd, at a time that the file lacks.
    pub(crate) has_lease: bool,
    /// Whether its times were moved to another clock, so that they stand for remaining lifetimes.
    pub(crate) has_lifetimes: bool,
}

/// Consecutive elements of a collection. A large one takes several records, so that none has to be held whole.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Part {
    pub(crate) kind: Kind,
    /// Counts from 1.
    pub(crate) number: u64,
    /// Whether the next record continues the collection.
    pub(crate) more: bool,
    pub(crate) elements: Vec<Element>,
}

impl Record {
    pub(crate) fn kind(&self) -> Kind {
        self.part.as_ref().map_or(Kind::String, |part| part.kind)
    }

    /// Gives it this lifetime from now, unless that is 0 or it has an expiry.
    pub(crate) fn with_default_ttl(mut self, ttl_ms: u64) -> Record {
        if self.expires_at_ms == 0 && ttl_ms > 0 {
            self.expires_at_ms = now_ms() + ttl_ms;
        }
        self
    }

    /// The size of its key, and of its value or elements.
    pub(crate) fn size_bytes(&self) -> u64 {
        let elements = self.elements().iter().map(prost::Message::encoded_len);
        (self.key.len() + self.value.len() + elements.sum::<usize>()) as u64
    }

    pub(crate) fn elements(&self) -> &[Element] {
        self.part.as_ref().map_or(&[], |part| &part.elements)
    }

    pub(crate) fn has_field_expiry(&self) -> bool {
        self.elements().iter().any(
            |it| matches!(&it.kind, Some(element::Kind::Field(field)) if field.expires_at_ms != 0),
        )
    }

    /// Whether the next record continues its collection.
    pub(crate) fn has_more(&self) -> bool {
        self.part.as_ref().is_some_and(|part| part.more)
    }

    /// Whether it continues the collection of the previous record.
    pub(crate) fn is_continuation(&self) -> bool {
        self.part.as_ref().is_some_and(|part| part.number > 1)
    }
}

/// A record and the line on which it starts, or a message that names the line of an error.
pub(crate) type Parsed = Result<(u64, Record), String>;

fn too_long() -> String {
    format!("the record is longer than {} MiB", MAX_TEXT_BYTES >> 20)
}

fn not_utf8() -> String {
    "the text is not UTF-8; save the file with that encoding".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    /// Records made of the pieces that text formats and spreadsheets treat specially.
    fn awkward_records() -> Vec<Record> {
        let text = "= + - @ \t \r \n , ; \" % %41 \0 \u{feff} \u{ff1d} \u{a0} key value 1 é \\ {";
        let mut pieces: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        pieces.extend([&b" "[..], b"\xFF", b"\xC3"]);
        let mut rng = StdRng::seed_from_u64(1);
        let mut bytes = |least| -> Bytes {
            let count = rng.random_range(least..5);
            (0..count).flat_map(|_| pieces.choose(&mut rng).unwrap().to_vec()).collect()
        };
        let record = |number: u64| Record {
            key: bytes(1),
            value: bytes(0),
            expires_at_ms: number % 2 * (1_800_000_000_000 + number),
            ..Record::default()
        };
        (0..3000).map(record).collect()
    }

    fn records(parsed: impl Iterator<Item = Parsed>) -> Vec<Record> {
        parsed.map(|parsed| parsed.unwrap().1).collect()
    }

    #[test]
    fn both_formats_are_lossless() {
        let given = awkward_records();
        let file = jsonl::encode(&given);
        assert_eq!(records(jsonl::read(&file[..], drop)), given);
        let file = [csv::HEADER, &csv::encode(&given).unwrap()].concat();
        assert_eq!(records(csv::Reader::new(&file[..]).unwrap()), given);
    }

    #[test]
    fn no_exported_cell_is_a_formula_whatever_the_delimiter() {
        let file = csv::encode(&awkward_records()).unwrap();
        for delimiter in *b",;\t" {
            let mut builder = ::csv::ReaderBuilder::new();
            let builder = builder.delimiter(delimiter).has_headers(false).flexible(true);
            for row in builder.from_reader(&file[..]).records() {
                for cell in &row.unwrap() {
                    assert!(
                        !cell.trim_start().starts_with(['=', '+', '-', '@', '\u{ff1d}']),
                        "{cell:?}"
                    );
                }
            }
        }
    }
}
