//! The [`Sharding`] of the messages that describe a shard.

use crate::kv::Receipt;
use crate::raft::{NamespaceRow, Shard};
use bytes::Bytes;
use rdb_types::Sharding;
use rdb_types::sharding::Span;
use std::ops::RangeInclusive;

impl Shard {
    /// That of its namespace.
    pub fn sharding(&self) -> Sharding {
        Sharding::of(self.slot_shards)
    }

    /// The positions that it holds.
    pub fn span(&self) -> Span {
        let end = Some(self.end.clone()).filter(|it| !it.is_empty());
        self.sharding().span_of_shard(self.number, self.start.clone(), end)
    }

    /// Its slots, if its namespace is sharded by slot.
    pub fn slots(&self) -> Option<RangeInclusive<u16>> {
        self.sharding().slots_of(self.number)
    }
}

impl NamespaceRow {
    /// How the namespace divides its keys.
    pub fn sharding(&self) -> Sharding {
        self.shard.as_ref().map(Shard::sharding).unwrap_or_default()
    }

    /// See [`Sharding::shard_number`].
    pub fn shard_number(&self) -> u32 {
        self.shard.as_ref().map_or(0, |shard| shard.number)
    }
}

impl Receipt {
    /// How the namespace divides its keys.
    pub fn sharding(&self) -> Sharding {
        Sharding::of(self.slot_shards)
    }

    /// The first position of the shard that has responded, if the namespace is sharded.
    pub fn shard_position(&self) -> Option<Bytes> {
        Some(self.sharding().span_of_shard(self.shard_number, self.shard_start.clone()?, None).0)
    }
}
