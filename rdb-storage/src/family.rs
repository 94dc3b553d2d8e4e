//! The column families of a store.
//!
//! Their names are stored on disk and must never change. The code that writes a family defines its
//! key layout.

use std::fmt;

/// A column family: a separate ordered keyspace within the engine. A [`WriteBatch`](crate::WriteBatch) is atomic across
/// families.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// Users' records.
    Data,
    /// Entries of the replicated log: appended at the end, removed in ranges at the front.
    RaftLog,
    /// Votes, applied state and membership of each region: few, small, often rewritten.
    RaftState,
    /// Eventual writes, whether accepted locally or replicated from other stores.
    OriginLog,
    /// Metadata of each region and its namespaces.
    Region,
    /// Writes that lost to a concurrent one.
    Conflicts,
    /// Index of records by the time they expire.
    Expiry,
    /// The ids of completed requests, for deduplicating retries. The first 16 bytes of a key name its generation: a set
    /// of ids that expire together. Keys of more than 84 bytes are reserved for the engine.
    RequestIds,
}

impl Family {
    /// Every family, in the order of the enum.
    pub const ALL: [Family; 8] = [
        Family::Data,
        Family::RaftLog,
        Family::RaftState,
        Family::OriginLog,
        Family::Region,
        Family::Conflicts,
        Family::Expiry,
        Family::RequestIds,
    ];

    /// The name on disk and in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Family::Data => "data",
            Family::RaftLog => "raft_log",
            Family::RaftState => "raft_state",
            Family::OriginLog => "origin_log",
            Family::Region => "region",
            Family::Conflicts => "conflicts",
            Family::Expiry => "expiry",
            Family::RequestIds => "request_ids",
        }
    }

    /// The position in [`Family::ALL`], for tables with one slot per family.
    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_is_in_index_order_and_names_differ() {
        for (position, family) in Family::ALL.into_iter().enumerate() {
            assert_eq!(family.index(), position);
        }
        let names: std::collections::BTreeSet<_> =
            Family::ALL.into_iter().map(Family::name).collect();
        assert_eq!(names.len(), Family::ALL.len());
    }
}
