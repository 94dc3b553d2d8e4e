//! The numbers of `SCAN` cursors, and the cursors of one transaction.

use bytes::Bytes;
use rand::{Rng, RngExt};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A cursor is a multiple of `FACTOR` in this range. Lua prints up to 14 digits exactly, and no timestamp looks like one.
const NUMBERS: Range<u64> = 30_000_000_000_000..100_000_000_000_000;
const DIGITS: usize = 14;
const FACTOR: u64 = 101;
/// The most cursors that outlive one transaction.
pub const MAX_OPEN: usize = 1024;

/// A new cursor. It is random, so that stores need not agree on it.
pub fn new_id(rng: &mut impl Rng) -> u64 {
    FACTOR * rng.random_range(NUMBERS.start / FACTOR + 1..NUMBERS.end / FACTOR)
}

/// Parses an argument that could be a cursor.
pub fn recognize(argument: &[u8]) -> Option<u64> {
    let id: u64 =
        std::str::from_utf8(Some(argument).filter(|it| it.len() == DIGITS)?).ok()?.parse().ok()?;
    (NUMBERS.contains(&id) && id.is_multiple_of(FACTOR)).then_some(id)
}

/// The key at which each cursor continues.
#[derive(Default)]
pub struct Cursors<'a> {
    /// Finds a cursor from before the transaction.
    pub earlier: Option<&'a dyn Fn(u64) -> Option<Bytes>>,
    keys: BTreeMap<u64, Bytes>,
    unused: BTreeSet<u64>,
}

impl Cursors<'_> {
    pub(crate) fn add(&mut self, key: Bytes, rng: &mut impl Rng) -> u64 {
        let id = new_id(rng);
        self.keys.insert(id, key);
        self.unused.insert(id);
        id
    }

    pub(crate) fn resume(&mut self, id: u64) -> Option<Bytes> {
        self.unused.remove(&id);
        self.keys.get(&id).cloned().or_else(|| self.earlier?(id))
    }

    /// The last cursor of each unfinished scan, with which the client may continue.
    pub fn open(&self) -> impl Iterator<Item = (u64, Bytes)> {
        self.unused.iter().take(MAX_OPEN).filter_map(|id| Some((*id, self.keys.get(id)?.clone())))
    }
}
