//! Quotas and the names of eviction policies.

use crate::raft::{Eviction, EvictionOrder, NamespaceRow, Quota, SetQuota, SetQuotaCommand};

/// The name of every eviction policy, in flags and JSON.
pub const EVICTION_POLICIES: [&str; 8] = [
    "none",
    "allkeys-lru",
    "volatile-lru",
    "volatile-ttl",
    "allkeys-lfu",
    "volatile-lfu",
    "allkeys-random",
    "volatile-random",
];

/// The two fields of each of those.
const FIELDS: [(Eviction, EvictionOrder); 8] = [
    (Eviction::None, EvictionOrder::Recency),
    (Eviction::AllkeysLru, EvictionOrder::Recency),
    (Eviction::VolatileLru, EvictionOrder::Recency),
    (Eviction::VolatileTtl, EvictionOrder::Recency),
    (Eviction::AllkeysLru, EvictionOrder::Frequency),
    (Eviction::VolatileLru, EvictionOrder::Frequency),
    (Eviction::AllkeysLru, EvictionOrder::Random),
    (Eviction::VolatileLru, EvictionOrder::Random),
];

impl SetQuota {
    /// Also sets one of [`EVICTION_POLICIES`], in any case. Returns `None` for another name.
    pub fn with_policy(self, name: &str) -> Option<SetQuota> {
        let at = EVICTION_POLICIES.iter().position(|it| it.eq_ignore_ascii_case(name))?;
        let (evict, order) = FIELDS[at];
        Some(SetQuota { evict: Some(evict.into()), evict_order: order.into(), ..self })
    }
}

impl From<SetQuota> for SetQuotaCommand {
    fn from(request: SetQuota) -> SetQuotaCommand {
        let SetQuota { namespace, max_bytes, max_keys, max_rate, evict, evict_order } = request;
        let respects_protection = true;
        Self { namespace, max_bytes, max_keys, max_rate, evict, evict_order, respects_protection }
    }
}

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
    /// The name of its eviction policy.
    pub fn policy(&self) -> &'static str {
        let at = FIELDS.iter().position(|it| *it == (self.evict(), self.evict_order()));
        at.map_or(self.evict().as_str(), |at| EVICTION_POLICIES[at])
    }

    /// Whether the namespace is a cache: it has an eviction policy, and a size for that to keep.
    pub fn evicts(&self) -> bool {
        self.evict() != Eviction::None && (self.max_keys > 0 || self.max_bytes > 0)
    }

    /// Whether it may evict keys that were safe under `old`: it turns eviction on, or extends it to all keys.
    pub fn widens_eviction(&self, old: &Quota) -> bool {
        let takes_all = |it: &Quota| it.evict() == Eviction::AllkeysLru;
        self.evicts() && (!old.evicts() || (takes_all(self) && !takes_all(old)))
    }

    /// Whether it [widens eviction](Quota::widens_eviction), or lowers a size that eviction keeps.
    pub fn evicts_more(&self, old: &Quota) -> bool {
        let mut limits = self.size_limits().into_iter().zip(old.size_limits());
        self.widens_eviction(old) || (self.evicts() && limits.any(|(new, old)| new < old))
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
