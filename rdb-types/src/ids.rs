//! Newtypes for store, region and namespace ids and for epochs.

use std::fmt;

/// The id of a store, which is one server process with one data directory. It ranges from 1 to 1023, because it is
/// packed into the low ten bits of every timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreId(u16);

impl StoreId {
    /// The largest id that fits in a timestamp.
    pub const MAX: u16 = 1023;

    /// `None` unless `id` is in 1..=1023.
    pub fn new(id: u64) -> Option<StoreId> {
        u16::try_from(id).ok().filter(|id| (1..=Self::MAX).contains(id)).map(StoreId)
    }

    /// The id as an integer.
    pub fn get(self) -> u16 {
        self.0
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A region: a contiguous range of the global key space, replicated by one Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionId(pub u64);

impl RegionId {
    /// The region that holds the namespace table, the store table and the region map.
    pub const META: RegionId = RegionId(1);
    /// The data region that a cluster starts with. Every store holds it.
    pub const FIRST_DATA: RegionId = RegionId(2);
}

impl fmt::Display for RegionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The id of a namespace. Ids are never reused, and 0 is reserved for the meta region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespaceId(pub u32);

impl NamespaceId {
    /// The internal namespace that holds the meta region's rows.
    pub const META: NamespaceId = NamespaceId(0);
    /// The namespace `default`, which exists from the start.
    pub const DEFAULT: NamespaceId = NamespaceId(1);
}

impl fmt::Display for NamespaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A namespace's counter in a region. Each step of a mode switch increments it, which fences off stale requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The epoch of a namespace that was just created.
    pub const FIRST: Epoch = Epoch(1);
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_ids_fit_in_a_timestamp() {
        assert_eq!(StoreId::new(0), None);
        assert_eq!(StoreId::new(1).map(StoreId::get), Some(1));
        assert_eq!(StoreId::new(1023).map(StoreId::get), Some(1023));
        assert_eq!(StoreId::new(1024), None);
        assert_eq!(StoreId::new(u64::from(u16::MAX) + 2), None);
    }
}
