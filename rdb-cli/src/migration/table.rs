//! Sets and maps that stay small for millions of keys, because they hold only hashes.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The hash of a key. Two of ten million keys share one in about three runs of a million, and then not in the next run.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Id(pub(super) u64);

impl Id {
    pub(crate) fn of(key: &[u8]) -> Id {
        static SEED: LazyLock<u64> = LazyLock::new(rand::random);
        Id(xxh3_64_with_seed(key, *SEED))
    }

    fn split(self) -> (u16, [u8; 6]) {
        let [high, low, rest @ ..] = self.0.to_be_bytes();
        (u16::from_be_bytes([high, low]), rest)
    }
}

/// A map that takes six bytes for each key. Unlike a hash table, it never doubles.
#[derive(Default)]
pub(crate) struct Table<V>(HashMap<u16, Vec<([u8; 6], V)>>);

impl<V: Copy> Table<V> {
    pub(crate) fn get(&self, id: Id) -> Option<V> {
        let (prefix, rest) = id.split();
        let sorted = self.0.get(&prefix)?;
        Some(sorted[sorted.binary_search_by_key(&rest, |it| it.0).ok()?].1)
    }

    /// Inserts, replaces or removes a value, and returns the old one.
    pub(crate) fn set(&mut self, id: Id, value: Option<V>) -> Option<V> {
        let (prefix, rest) = id.split();
        let sorted = self.0.entry(prefix).or_default();
        match (sorted.binary_search_by_key(&rest, |it| it.0), value) {
            (Ok(at), Some(value)) => Some(std::mem::replace(&mut sorted[at].1, value)),
            (Ok(at), None) => Some(sorted.remove(at).1),
            (Err(at), Some(value)) => {
                if sorted.len() == sorted.capacity() {
                    sorted.reserve_exact(1 + sorted.len() / 8);
                }
                sorted.insert(at, (rest, value));
                None
            }
            (Err(_), None) => None,
        }
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(Id, &mut V) -> bool) {
        for (prefix, sorted) in &mut self.0 {
            let id = |rest: &[u8]| {
                Id(rest.iter().fold((*prefix).into(), |id, it| id << 8 | u64::from(*it)))
            };
            sorted.retain_mut(|(rest, value)| keep(id(rest), value));
        }
    }
}

/// Remembers at least the last [`Recent::COUNT`] hashes.
#[derive(Default)]
pub(super) struct Recent([HashSet<u128>; 2]);

impl Recent {
    const COUNT: usize = 200_000;

    pub(super) fn contains(&self, hash: u128) -> bool {
        self.0.iter().any(|it| it.contains(&hash))
    }

    /// Returns whether it is new.
    pub(super) fn insert(&mut self, hash: u128) -> bool {
        if self.0[0].len() >= Recent::COUNT {
            self.0[1] = std::mem::take(&mut self.0[0]);
        }
        self.0[0].insert(hash) && !self.0[1].contains(&hash)
    }
}
