//! Compares the rows of one key with its header, in constant memory.
//!
//! `rdb-redis` defines the header fields of lists, sorted sets and streams. This module reads only those that decide which rows
//! are visible. It does not check a stream's consumers and pending entries, which the header does not describe.

use bytes::Bytes;
use rdb_types::Record;
use rdb_types::collection::{Header, Kind, SORTED_BY_SCORE, index_of};
use rdb_types::deadlines::{BY_DEADLINE, Deadlines};
use xxhash_rust::xxh3::xxh3_64;

/// The offsets in a stream's header fields of its first id, its top id, its number of groups and its generation.
const STREAM_FIELDS: [usize; 4] = [0, 16, 72, 80];

/// The rows of one key so far.
#[derive(Default)]
pub(super) struct Tally {
    kind: Kind,
    header: Header,
    elements: u64,
    groups: u64,
    deadlines: Deadlines,
    /// The XOR of the hashes of the index rows that the members need, and of those that exist. Equal sets leave 0.
    index_difference: u64,
    /// The rows that no reader sees.
    pub(super) hidden: u64,
}

impl Tally {
    /// A record that is no header hides all rows.
    pub(super) fn of(record: &Record) -> Tally {
        Tally { kind: record.kind, header: record.header().unwrap_or_default(), ..Tally::default() }
    }

    pub(super) fn add(&mut self, subkey: &Bytes, row: &Record) {
        match (self.kind, &subkey[..]) {
            _ if row.timestamp <= self.header.cleared_at => self.hidden += 1,
            (kind, _) if Kind::of_member(subkey) == Some(kind) => {
                self.elements += 1;
                self.deadlines.replace(0, row.expires_at_ms);
                let index = index_of(subkey, &row.value, row.expires_at_ms);
                self.index_difference ^= index.map_or(0, |it| xxh3_64(&it));
            }
            (Kind::Hash, [BY_DEADLINE, ..]) => self.index_difference ^= xxh3_64(subkey),
            (Kind::SortedSet, [SORTED_BY_SCORE, ..]) if self.has_score(subkey) => {
                self.index_difference ^= xxh3_64(subkey);
            }
            (Kind::List, [b'l', index @ ..]) if self.has_item(index) => self.elements += 1,
            (Kind::Stream, [b'e', entry @ ..]) if self.has_entry(entry) => self.elements += 1,
            (Kind::Stream, [b'g', ..]) => self.groups += 1,
            (Kind::Stream, [b'n' | b'p', ..]) => {}
            _ => self.hidden += 1,
        }
    }

    /// How the header differs from all of its rows.
    pub(super) fn mismatch(&self) -> Option<String> {
        let (Tally { elements, deadlines, groups, .. }, count) = (self, self.header.count);
        let summary = Deadlines::decode(&self.header.fields);
        let has_deadlines = summary.count == deadlines.count
            && summary.first_ms <= deadlines.first_ms
            && summary.last_ms >= deadlines.last_ms;
        let [_, _, groups_at, _] = STREAM_FIELDS;
        let problem = match self.kind {
            _ if count != *elements => {
                format!("has {elements} elements, but its header counts {count}")
            }
            _ if self.index_difference != 0 => "has an index that differs from its elements".into(),
            Kind::Hash if !has_deadlines => "has other field deadlines than its header".into(),
            Kind::Stream if self.field(groups_at) != Some(&groups.to_be_bytes()) => {
                format!("has {groups} consumer groups, but its header counts another number")
            }
            Kind::Hash | Kind::List | Kind::Set | Kind::SortedSet if count == 0 => {
                "is empty".into()
            }
            _ => return None,
        };
        Some(format!("the {} {problem}", self.kind.as_str()))
    }

    fn field<const N: usize>(&self, at: usize) -> Option<&[u8; N]> {
        self.header.fields.get(at..)?.first_chunk()
    }

    /// The bounds may be absent, or truncated.
    fn has_score(&self, subkey: &[u8]) -> bool {
        self.header.fields.split_first().is_none_or(|(length, bounds)| {
            bounds.split_at_checked(usize::from(*length)).is_some_and(|(first, last)| {
                first <= subkey && (subkey <= last || subkey.starts_with(last))
            })
        })
    }

    fn has_item(&self, index: &[u8]) -> bool {
        self.field(0).zip(index.try_into().ok()).is_some_and(|(head, index)| {
            u64::from_be_bytes(index).wrapping_sub(u64::from_be_bytes(*head)) < self.header.count
        })
    }

    fn has_entry(&self, entry: &[u8]) -> bool {
        let [first_at, top_at, _, generation_at] = STREAM_FIELDS;
        entry.first_chunk::<8>() == self.field(generation_at)
            && (self.field(first_at)..=self.field(top_at)).contains(&entry.last_chunk::<16>())
    }
}
