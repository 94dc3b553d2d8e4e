//! Version vectors.
//!
//! Each store (an *origin*) numbers the writes that it accepts 1, 2, 3, ... per namespace and
//! region. A vector maps each origin to the highest sequence number seen without a gap (Parker et
//! al., "Detection of Mutual Inconsistency in Distributed Systems", 1983).
//!
//! Entries are sorted by origin id and exist only for origins with a seen write, so equivalent
//! vectors compare equal.

use crate::StoreId;
use std::fmt;

/// The identity of one write: its origin and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The store that accepted the write.
    pub origin: StoreId,
    /// The write's sequence number, from 1.
    pub sequence: u64,
}

/// Maps each origin to the highest sequence number seen without a gap. It has few entries and is cloned on every write,
/// so a list is faster than a map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct VersionVector(Vec<(StoreId, u64)>);

impl VersionVector {
    /// An empty vector.
    pub fn new() -> VersionVector {
        VersionVector::default()
    }

    /// The index of an origin's entry, or its insertion point.
    fn position(&self, origin: StoreId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&origin, |(of, _)| *of)
    }

    /// The highest sequence number seen from `origin`, or 0 for none.
    pub fn get(&self, origin: StoreId) -> u64 {
        self.position(origin).map_or(0, |at| self.0[at].1)
    }

    /// Raises an origin's sequence; a lower one changes nothing.
    pub fn raise(&mut self, origin: StoreId, sequence: u64) {
        match self.position(origin) {
            Ok(at) => self.0[at].1 = self.0[at].1.max(sequence),
            Err(at) if sequence > 0 => self.0.insert(at, (origin, sequence)),
            Err(_) => {}
        }
    }

    /// Whether a write was seen.
    pub fn has(&self, dot: Dot) -> bool {
        self.get(dot.origin) >= dot.sequence
    }

    /// Whether this vector includes every write in `other`.
    pub fn covers(&self, other: &VersionVector) -> bool {
        other.0.iter().all(|(origin, sequence)| self.get(*origin) >= *sequence)
    }

    /// Raises this vector to the least one that covers both.
    pub fn join(&mut self, other: &VersionVector) {
        for (origin, sequence) in &other.0 {
            self.raise(*origin, *sequence);
        }
    }

    /// The greatest vector that both cover.
    #[must_use]
    pub fn meet(&self, other: &VersionVector) -> VersionVector {
        self.0
            .iter()
            .map(|(origin, sequence)| (*origin, (*sequence).min(other.get(*origin))))
            .collect()
    }

    /// The number of writes in `other` that this vector lacks.
    pub fn missing(&self, other: &VersionVector) -> u64 {
        other.0.iter().map(|(origin, sequence)| sequence.saturating_sub(self.get(*origin))).sum()
    }

    /// Origins with their sequences, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (StoreId, u64)> + '_ {
        self.0.iter().copied()
    }

    /// Whether the vector covers no writes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<(StoreId, u64)> for VersionVector {
    fn from_iter<T: IntoIterator<Item = (StoreId, u64)>>(parts: T) -> VersionVector {
        let mut vector = VersionVector::new();
        for (origin, sequence) in parts {
            vector.raise(origin, sequence);
        }
        vector
    }
}

impl fmt::Display for VersionVector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (at, (origin, sequence)) in self.iter().enumerate() {
            let comma = if at == 0 { "" } else { ", " };
            write!(f, "{comma}{origin}: {sequence}")?;
        }
        f.write_str("}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn vectors() -> impl Strategy<Value = VersionVector> {
        prop::collection::vec((1u64..5, 0u64..6), 0..6).prop_map(|parts| {
            parts
                .into_iter()
                .map(|(origin, sequence)| (StoreId::new(origin).unwrap(), sequence))
                .collect()
        })
    }

    fn joined(a: &VersionVector, b: &VersionVector) -> VersionVector {
        let mut joined = a.clone();
        joined.join(b);
        joined
    }

    proptest! {
        #[test]
        fn join_is_the_least_upper_bound(a in vectors(), b in vectors(), c in vectors()) {
            let both = joined(&a, &b);
            prop_assert!(both.covers(&a) && both.covers(&b));
            prop_assert_eq!(&both, &joined(&b, &a));
            prop_assert_eq!(joined(&both, &c), joined(&a, &joined(&b, &c)));
            prop_assert_eq!(joined(&a, &a), a.clone());
            prop_assert_eq!(c.covers(&a) && c.covers(&b), c.covers(&both));
        }

        #[test]
        fn meet_is_the_greatest_lower_bound(a in vectors(), b in vectors(), c in vectors()) {
            let low = a.meet(&b);
            prop_assert!(a.covers(&low) && b.covers(&low));
            prop_assert_eq!(&low, &b.meet(&a));
            prop_assert_eq!(a.covers(&c) && b.covers(&c), low.covers(&c));
        }

        #[test]
        fn nothing_is_missing_exactly_where_all_is_covered(a in vectors(), b in vectors()) {
            prop_assert_eq!(a.missing(&b) == 0, a.covers(&b));
        }
    }
}
