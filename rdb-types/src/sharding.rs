//! How a namespace divides its keys among shards: by key range, or by Redis Cluster's slots.
//!
//! Both kinds share one model. Every key has a **position**, which is a byte string, and every shard holds a **span** of
//! positions. With ranges, a key is its own position. With slots, the position is the number of the key's shard.
//!
//! # Invariants
//!
//! - Keys that belong together are in one shard.
//! - The spans of a namespace's shards cover all positions, and the first starts at the empty one.

use crate::group;
use crate::key::prefix_end;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};

/// The number of Redis Cluster's slots.
pub const SLOTS: u16 = 16_384;
/// The numbers of shards that a namespace with slots can have.
pub const SLOT_SHARDS: RangeInclusive<u32> = 2..=256;

/// The positions from the first up to the second, or to the end.
pub type Span = (Bytes, Option<Bytes>);

/// The kind of sharding. A namespace that is not sharded counts as one range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sharding {
    /// 0 for ranges.
    slot_shards: u32,
}

impl Sharding {
    /// Sharding by key range.
    pub const RANGES: Sharding = Sharding { slot_shards: 0 };

    /// Sharding by slot into this many shards. 0 stands for ranges.
    pub fn of(slot_shards: u32) -> Sharding {
        Sharding { slot_shards: slot_shards.min(*SLOT_SHARDS.end()) }
    }

    /// The inverse of [`Sharding::of`].
    pub fn slot_shards(self) -> u32 {
        self.slot_shards
    }

    /// Whether shards can split and merge. Otherwise a key's shard never changes.
    pub fn can_split(self) -> bool {
        self.is_ordered()
    }

    fn is_ordered(self) -> bool {
        self.slot_shards == 0
    }

    /// Whether an atomic operation may use both keys.
    pub fn together(self, one: &[u8], other: &[u8]) -> bool {
        match self.is_ordered() {
            true => group::of(one) == group::of(other),
            false => one == other || slot_of(one) == slot_of(other),
        }
    }

    /// Whether all keys from `start` up to `end`, which is exclusive, belong together.
    pub fn holds_range(self, start: &[u8], end: Option<&[u8]>) -> bool {
        if self.is_ordered() {
            return group::holds_range(start, end);
        }
        let Some(end) = end else { return false };
        match tag_of(start) {
            Some(tag) => prefix_end(&start[..=tag.end]).is_some_and(|limit| *end <= *limit),
            None => end <= start || end.strip_prefix(start) == Some(&[0]),
        }
    }

    /// A key soon after this one, as an example of one that does not belong with it.
    pub fn next_apart(self, key: &[u8]) -> Bytes {
        let stem = match self.is_ordered() {
            true => group::of(key).strip_suffix(b"}"),
            false => tag_of(key).map(|tag| &key[..tag.end]),
        };
        stem.map_or_else(|| [key, b"0"].concat(), |stem| [stem, b"~"].concat()).into()
    }

    /// The position of a key.
    pub fn position(self, key: &Bytes) -> Bytes {
        if self.is_ordered() { key.clone() } else { position_of_shard(self.shard_number(key)) }
    }

    /// The number of a key's shard. Shards with ranges have no numbers, so all count as 0.
    pub fn shard_number(self, key: &[u8]) -> u32 {
        if self.is_ordered() { 0 } else { self.shard_of_slot(slot_of(key)) }
    }

    /// Like [`Sharding::shard_number`], for the keys of a slot.
    pub fn shard_of_slot(self, slot: u16) -> u32 {
        u32::from(slot) * self.slot_shards / u32::from(SLOTS)
    }

    /// The [number](Sharding::shard_number) of all keys from `start` up to `end`. `None` if any shard may have some of them,
    /// so that reading them in order needs a merge.
    pub fn number_of_range(self, start: &[u8], end: Option<&[u8]>) -> Option<u32> {
        (self.is_ordered() || self.holds_range(start, end)).then(|| self.shard_number(start))
    }

    /// Like [`Sharding::number_of_range`], for the keys with a prefix.
    pub fn number_of_prefix(self, prefix: &[u8]) -> Option<u32> {
        if self.is_ordered() {
            return Some(0);
        }
        self.number_of_range(prefix, prefix_end(prefix).as_deref())
    }

    /// Whether two shards may have keys that lie between each other's.
    pub fn interleaves(self) -> bool {
        self.number_of_range(&[], None).is_none()
    }

    /// Finds a key's shard among some that are known by their first positions. An unknown range is taken for a part of the
    /// one before it, from which it has split.
    pub fn find<'s, T>(
        self,
        shards: &'s BTreeMap<Bytes, T>,
        key: &[u8],
    ) -> Option<(&'s Bytes, &'s T)> {
        match self.is_ordered() {
            true => shards.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back(),
            false => shards.get_key_value(&position_of_shard(self.shard_number(key))),
        }
    }

    /// Like [`Sharding::find`], but any shard of slots stands in for one that is unknown.
    pub fn guess<'s, T>(
        self,
        shards: &'s BTreeMap<Bytes, T>,
        key: &[u8],
    ) -> Option<(&'s Bytes, &'s T)> {
        self.find(shards, key).or_else(|| shards.first_key_value().filter(|_| !self.is_ordered()))
    }

    /// The positions that the keys from `start` up to `end` may have.
    pub fn span_of_keys(self, start: Bytes, end: Option<Bytes>) -> Span {
        let number = self.number_of_range(&start, end.as_deref());
        number.map(|it| self.span_of_shard(it, start, end)).unwrap_or_default()
    }

    /// The span of the shard with this number and these key bounds.
    pub fn span_of_shard(self, number: u32, start: Bytes, end: Option<Bytes>) -> Span {
        if self.is_ordered() {
            return (start, end);
        }
        let next = Some(number.saturating_add(1)).filter(|next| *next < self.slot_shards);
        (position_of_shard(number), next.map(position_of_shard))
    }

    /// The slots of a span. `None` with ranges.
    pub fn slots_in(self, (start, end): &Span) -> Option<RangeInclusive<u16>> {
        let number = |position: &Bytes| position.first().map_or(0, |it| u32::from(*it));
        let first_slot =
            |number: u32| (number * u32::from(SLOTS)).div_ceil(self.slot_shards) as u16;
        let last = || end.as_ref().map_or(SLOTS, |end| first_slot(number(end))).saturating_sub(1);
        (!self.is_ordered()).then(|| first_slot(number(start))..=last())
    }

    /// The slots of the shard with this number. `None` with ranges.
    pub fn slots_of(self, number: u32) -> Option<RangeInclusive<u16>> {
        self.slots_in(&self.span_of_shard(number, Bytes::new(), None))
    }

    /// What a set of keys that belong together is called.
    pub fn unit(self) -> &'static str {
        if self.is_ordered() { "key group" } else { "slot" }
    }

    /// How to make keys belong together. `keys` are two that do not.
    pub fn advice(self, keys: Option<(&[u8], &[u8])>) -> &'static str {
        match keys {
            _ if !self.is_ordered() => {
                "give the keys the same hash tag, as in name:{user1} and email:{user1}"
            }
            Some((one, other)) if slot_of(one) == slot_of(other) => {
                "give the keys the same prefix through the first }, as in {user1}:name and {user1}:email. They share a Redis Cluster slot, so a namespace created with --slot-shards accepts them as they are"
            }
            _ => {
                "give the keys the same prefix through the first }, as in {user1}:name and {user1}:email"
            }
        }
    }
}

/// Empty for the first shard, and one byte for the others.
fn position_of_shard(number: u32) -> Bytes {
    static BYTES: [u8; 256] = {
        let (mut bytes, mut at) = ([0; 256], 0);
        while at < bytes.len() {
            bytes[at] = at as u8;
            at += 1;
        }
        bytes
    };
    let at = usize::from(number as u8);
    Bytes::from_static(if at == 0 { &[] } else { &BYTES[at..=at] })
}

/// The place of the text between a key's first `{` and the next `}`, unless that is empty.
fn tag_of(key: &[u8]) -> Option<std::ops::Range<usize>> {
    let start = key.iter().position(|it| *it == b'{')? + 1;
    let len = key[start..].iter().position(|it| *it == b'}')?;
    (len > 0).then_some(start..start + len)
}

/// The Redis Cluster slot of a key: the CRC-16/XMODEM of its hash tag, or else of the whole key.
pub fn slot_of(key: &[u8]) -> u16 {
    let add = |crc: u16, byte: &u8| {
        let high = (crc >> 8) ^ u16::from(*byte);
        let high = high ^ (high >> 4);
        (crc << 8) ^ (high << 12) ^ (high << 5) ^ high
    };
    tag_of(key).map_or(key, |tag| &key[tag]).iter().fold(0, add) % SLOTS
}

/// Some shards of a namespace, by their [numbers](Sharding::shard_number). The default has all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardSet {
    /// A bit for each shard that is left out.
    missing: [u8; 32],
}

impl ShardSet {
    /// All shards.
    pub const ALL: ShardSet = ShardSet { missing: [0; 32] };

    /// Whether it has the shard with this number.
    pub fn contains(&self, number: u32) -> bool {
        self.missing.get(number as usize / 8).is_some_and(|bits| bits >> (number % 8) & 1 == 0)
    }

    /// The stored form, which is empty for [`ShardSet::ALL`].
    pub fn encode(&self) -> Bytes {
        if *self == ShardSet::ALL { Bytes::new() } else { Bytes::copy_from_slice(&self.missing) }
    }

    /// The inverse of [`ShardSet::encode`].
    pub fn decode(bytes: &[u8]) -> ShardSet {
        ShardSet { missing: bytes.try_into().unwrap_or_default() }
    }
}

impl FromIterator<u32> for ShardSet {
    fn from_iter<I: IntoIterator<Item = u32>>(numbers: I) -> ShardSet {
        let mut missing = [u8::MAX; 32];
        for number in numbers {
            missing[number as usize / 8] &= !(1 << (number % 8));
        }
        ShardSet { missing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_is_the_crc_of_the_first_hash_tag() {
        assert_eq!(slot_of(b"123456789"), 0x31c3);
        assert_eq!(slot_of(b"a{123456789}{b}"), 0x31c3);
        assert_eq!(slot_of(b"a{{b}}c"), slot_of(b"{b"));
        assert_ne!(slot_of(b"a{}{b}"), slot_of(b"b"));
        assert_ne!(slot_of(b"a{}"), slot_of(b""));
    }

    #[test]
    fn keys_of_one_slot_belong_together_only_with_slots() {
        for (one, other) in [("state:{7}", "history:{7}"), ("lock", "fence:{lock}")] {
            let (one, other) = (one.as_bytes(), other.as_bytes());
            assert!(Sharding::of(4).together(one, other) && !Sharding::RANGES.together(one, other));
            assert!(Sharding::RANGES.advice(Some((one, other))).contains("--slot-shards"));
        }
        assert!(!Sharding::of(4).together(b"a}1", b"a}2"));
        assert!(!Sharding::RANGES.advice(Some((b"a", b"b"))).contains("--slot-shards"));
    }

    #[test]
    fn a_range_is_in_one_slot_only_after_a_whole_tag() {
        let holds = |start: &[u8], end: &[u8]| Sharding::of(4).holds_range(start, Some(end));
        assert!(holds(b"x{a}", b"x{a~") && holds(b"{a}1", b"{a}9") && holds(b"key", b"key\0"));
        assert!(!holds(b"{a}", b"{a~0") && !holds(b"a}", b"a~") && !holds(b"{}", b"{~"));
        assert!(!holds(b"{a", b"{b") && !Sharding::of(4).holds_range(b"{a}", None));
    }

    #[test]
    fn an_unknown_shard_is_found_in_its_parent_only_with_ranges() {
        let known = BTreeMap::from([(Bytes::new(), 'x'), (Bytes::from_static(&[2]), 'y')]);
        let find = |sharding: Sharding| {
            [b"b", b"c", b"d"].map(|key| sharding.find(&known, key).map(|it| *it.1))
        };
        assert_eq!(find(Sharding::of(4)), [Some('x'), None, Some('y')]);
        assert_eq!(find(Sharding::RANGES), [Some('y'); 3]);
        let numbers = [&b"x{a}"[..], b"x"].map(|it| Sharding::of(4).number_of_prefix(it));
        assert_eq!((numbers, Sharding::RANGES.number_of_prefix(b"x")), ([Some(3), None], Some(0)));
    }

    #[test]
    fn the_shards_of_every_count_cover_all_slots_and_positions() {
        for sharding in SLOT_SHARDS.map(Sharding::of) {
            let (mut slot, mut position) = (0, Some(Bytes::new()));
            for number in 0..sharding.slot_shards() {
                let span = sharding.span_of_shard(number, Bytes::new(), None);
                let slots = sharding.slots_of(number).unwrap();
                assert_eq!((*slots.start(), Some(&span.0)), (slot, position.as_ref()));
                let ends = [*slots.start(), *slots.end()];
                assert_eq!(ends.map(|it| sharding.shard_of_slot(it)), [number; 2]);
                (slot, position) = (slots.end() + 1, span.1);
            }
            assert_eq!((slot, position), (SLOTS, None));
        }
    }

    #[test]
    fn a_set_of_shards_survives_its_encoding() {
        let set = ShardSet::decode(&ShardSet::from_iter([0, 9, 255]).encode());
        assert_eq!(Vec::from_iter((0..256).filter(|it| set.contains(*it))), [0, 9, 255]);
        assert!(ShardSet::decode(&ShardSet::ALL.encode()).contains(200));
        assert!(!ShardSet::decode(&ShardSet::from_iter([]).encode()).contains(0));
    }
}
