//! Compares the keys of a backup with those of a namespace, which is read later and has fewer if some expire.

use crate::cmd::import::write::now_ms;
use rdb_proto::backup::Record;
use rdb_types::collection::{Header, Kind};
use rdb_types::deadlines;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Deadlines beyond this count as none, which bounds the memory.
const HORIZON_S: u64 = 24 * 3600;

/// Hashes of keys, their contents and their deadlines, which do not depend on their order or versions.
#[derive(Debug)]
pub(super) struct Digest {
    began_s: u64,
    /// By the Unix second in which the records expire.
    sums: BTreeMap<u64, u64>,
}

impl Default for Digest {
    fn default() -> Digest {
        Digest { began_s: now_ms() / 1000, sums: BTreeMap::new() }
    }
}

impl Digest {
    /// An empty digest that can be compared with this one.
    pub(super) fn counterpart(&self) -> Digest {
        Digest { began_s: self.began_s, sums: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, record: &Record) {
        // A collection's header holds timestamps.
        let value = match Kind::from_number(record.stored_kind()) {
            // Its fields imply it, and it expires with the last of them.
            Some(Kind::Hash) => return,
            Some(Kind::Stream) => Header::decode(record.value.clone()).unwrap_or_default().fields,
            Some(kind) if kind.is_collection() => Default::default(),
            _ => record.value.clone(),
        };
        let field_ms = deadlines::parse_subkey(&record.subkey)
            .filter(|_| record.kind == deadlines::BACKUP_KIND)
            .map_or(0, |it| it.0);
        let due_s = [record.expires_at_ms, field_ms]
            .into_iter()
            .filter(|it| *it != 0 && it / 1000 < self.began_s + HORIZON_S)
            .min()
            .map_or(u64::MAX, |it| self.began_s.max(it / 1000));
        let deadline = record.expires_at_ms.to_le_bytes();
        let parts = [&record.key[..], &record.subkey[..], &value[..], &deadline].into_iter();
        let hash = parts.fold(record.kind.into(), |seed, part| xxh3_64_with_seed(part, seed));
        let sum = self.sums.entry(due_s).or_default();
        *sum = sum.wrapping_add(hash);
    }

    /// Whether both have the same records, except for those that expire by a Unix time or within the next second.
    pub(super) fn matches(&self, other: &Digest, now_ms: u64) -> bool {
        // The stores' clocks may be ahead.
        let from_s = now_ms / 1000 + 2;
        self.sums.range(from_s..).eq(other.sums.range(from_s..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 2_000_000_000_000;

    /// Each record is a key, a value and a deadline.
    fn digest(records: &[(&'static str, &'static str, u64)]) -> Digest {
        let mut digest = Digest { began_s: NOW_MS / 1000, sums: BTreeMap::new() };
        for &(key, value, expires_at_ms) in records {
            let (key, value) = (key.into(), value.into());
            digest.add(&Record { key, value, expires_at_ms, ..Record::default() });
        }
        digest
    }

    #[test]
    fn a_key_that_expires_between_two_reads_is_no_change() {
        let [kept, soon, later] =
            [("a", "1", 0), ("b", "1", NOW_MS + 5000), ("c", "1", NOW_MS + 60_000)];
        let saved = digest(&[kept, soon, later]);
        assert!(saved.matches(&digest(&[later, kept]), NOW_MS + 5000));
        assert!(!saved.matches(&digest(&[later, kept]), NOW_MS));
        assert!(!saved.matches(&digest(&[kept, ("c", "2", later.2)]), NOW_MS + 5000));
        assert!(!saved.matches(&digest(&[later]), NOW_MS + 2000 * HORIZON_S));
    }
}
