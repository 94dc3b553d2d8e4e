//! Quotas and the names of eviction policies.

use crate::raft::{Eviction, NamespaceRow, Quota};

impl Eviction {
    /// The name of each policy, by its number.
    pub const NAMES: [&str; 4] = ["none", "allkeys-lru", "volatile-lru", "volatile-ttl"];

    /// The name in flags and JSON.
    pub fn as_str(self) -> &'static str {
        Eviction::NAMES[self as usize]
    }

    /// The inverse of [`Eviction::as_str`], in any case.
    pub fn named(name: &str) -> Option<Eviction> {
        let number = Eviction::NAMES.iter().position(|it| it.eq_ignore_ascii_case(name))?;
        Eviction::try_from(number as i32).ok()
    }
}

impl Quota {
    /// Whether the namespace is a cache: it has an eviction policy, and a size for that to keep.
    pub fn evicts(&self) -> bool {
        self.evict() != Eviction::None && (self.max_keys > 0 || self.max_bytes > 0)
    }

    /// `max_keys` and `max_bytes`, with the highest number for no limit.
    pub fn size_limits(&self) -> [u64; 2] {
        [self.max_keys, self.max_bytes].map(|limit| if limit == 0 { u64::MAX } else { limit })
    }
}

impl NamespaceRow {
    /// See [`Quota::evicts`].
    pub fn evicts(&self) -> bool {
        !self.deleted && self.quota.is_some_and(|it| it.evicts())
    }
}
